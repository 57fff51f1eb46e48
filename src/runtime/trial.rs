//! Runs a static site as a plain process, in trial mode. Its shim keeps the logs and the exit, as for a container.
//!
//! Nothing confines the process to its image, so the image supplies only the files to serve. The program is this
//! binary, and its arguments are fixed.

use crate::launch::{ContainerConfig, Launch, UserNamespace};
use crate::wiring::{Attachment, Reply, Wiring};
use nodectl_model::cluster::trial::Unsupported;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// The hidden command of a site's process. It reads its address from standard input, and exits when that closes.
pub const SITE_VERB: &str = "trial-site";

const ENTRYPOINT: [&str; 4] = ["/nodectl", "static-server", "--root", "/site"];
/// The directories of an image that the file server reads.
const DIRECTORIES: [&str; 2] = ["site", "retained"];

/// Gives each instance a loopback address.
pub struct Loopback;

impl Wiring for Loopback {
    /// Chooses one of eight million addresses at random, so that nodes and clusters need not coordinate. After a
    /// collision the site cannot listen, and its next attempt gets another. Nodes use those below 127.128.0.0.
    fn attach(&self, _key: &str, _netns: OwnedFd, _owner: Option<String>) -> Reply<'_, Option<Attachment>> {
        let [second, third, fourth] = nodectl_base::clock::random_bytes::<3>();
        let address = IpAddr::from([127, 128 + second % 127, third, fourth]);
        Box::pin(std::future::ready(Ok(Some(Attachment { address, gateway: Ipv4Addr::LOCALHOST.into() }))))
    }

    fn detach(&self, _key: &str) -> Reply<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    fn gateway(&self) -> Option<IpAddr> {
        None
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Container(#[from] Unsupported),
    #[error(transparent)]
    HostProcess(#[from] crate::host_process::Error),
}

/// Refuses every launch but that of a static site or a host process. A site loses the variables that the file server
/// does not read: `LD_PRELOAD` would run code as the node's user, and secrets must stay out of a run directory that
/// is on disk.
pub(crate) fn restrict(mut launch: Launch) -> Result<Launch, Refusal> {
    let is_site = !launch.layers.is_empty()
        && crate::launch::args(&launch.image, None).is_ok_and(|args| args == ENTRYPOINT);
    if !is_site || !launch.mounts.is_empty() || launch.options.idle_for.is_some() {
        return Err(Unsupported("containers").into());
    }
    if launch.command.is_some() {
        return Ok(crate::host_process::admit(launch)?);
    }

    let kept = launch.env.iter().filter(|(name, _)| is_server_variable(name));
    launch.env = kept.cloned().collect::<Vec<_>>().into();
    launch.user_namespace = UserNamespace::Host;
    Ok(launch)
}

fn is_server_variable(name: &str) -> bool {
    matches!(name, "PORT" | "NODECTL_TENANT" | "NODECTL_APP" | "NODECTL_PROCESS")
        || name.starts_with("STATIC_SITE_")
}

/// Merges the site's layers into its scratch directory, and returns the command that serves them.
pub(crate) fn prepare(order: &ContainerConfig) -> io::Result<Command> {
    merge_layers(&order.layers, &order.scratch)?;

    let mut command = Command::new("/proc/self/exe");
    // The path is relative because the process may become a user who cannot enter the data directory.
    command.arg0("nodectl").args([SITE_VERB, "--root", "site"]).current_dir(&order.scratch);
    command.env_clear().envs(order.env.iter().filter(|(name, _)| is_server_variable(name)).cloned());
    Ok(command)
}

/// `layers` has the top one first.
fn merge_layers(layers: &[PathBuf], merged: &Path) -> io::Result<()> {
    fs::create_dir(merged)?;
    for layer in layers {
        for name in DIRECTORIES {
            match file_type(&layer.join(name))? {
                Some(kind) if kind.is_dir() => link_missing(layer.join(name), merged.join(name))?,
                // A link could lead to any of the user's files. The server keeps links inside these from escaping.
                Some(_) => return Err(io::Error::other(format!("/{name} in the image is not a directory"))),
                None => {}
            }
        }
    }
    Ok(())
}

/// Hard-links the entries below `source` that `target` lacks. Follows no symbolic link on either side.
fn link_missing(source: PathBuf, target: PathBuf) -> io::Result<()> {
    let mut pending = vec![(source, target)];
    while let Some((source, target)) = pending.pop() {
        let is_directory = fs::symlink_metadata(&source)?.is_dir();
        match file_type(&target)? {
            Some(upper) if !upper.is_dir() => continue,
            Some(_) => {}
            None if is_directory => fs::create_dir(&target)?,
            None => fs::hard_link(&source, &target)?,
        }

        if is_directory {
            for entry in fs::read_dir(&source)? {
                let name = entry?.file_name();
                pending.push((source.join(&name), target.join(&name)));
            }
        }
    }
    Ok(())
}

fn file_type(path: &Path) -> io::Result<Option<fs::FileType>> {
    match fs::symlink_metadata(path) {
        Ok(metadata) => Ok(Some(metadata.file_type())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn upper_layer_wins_and_its_links_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for file in
            ["top/site/a", "top/retained/1/b", "low/site/a", "low/site/c", "low/site/link/d", "low/nodectl"]
        {
            fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            fs::write(at(file), file).unwrap();
        }
        symlink(dir.path(), at("top/site/link")).unwrap();

        merge_layers(&[at("top"), at("low")], &at("merged")).unwrap();
        let merged = ["site/a", "retained/1/b", "site/c"]
            .map(|file| fs::read_to_string(at("merged").join(file)).unwrap());
        assert_eq!(merged, ["top/site/a", "top/retained/1/b", "low/site/c"]);
        assert!(!at("d").exists() && !at("merged/nodectl").exists());
    }

    #[test]
    fn site_that_is_a_link_is_refused() {
        for name in ["site", "retained"] {
            let layer = tempfile::tempdir().unwrap();
            symlink(".", layer.path().join(name)).unwrap();

            let error = merge_layers(&[layer.path().to_owned()], &layer.path().join("merged")).unwrap_err();
            assert_eq!(error.to_string(), format!("/{name} in the image is not a directory"));
        }
    }
}
