//! `nodectl node service uninstall`: removes the units and everything that the node runs on this machine.

use super::unit::{SHUTDOWN_PATHS, TEARDOWN_VERB, UNIT_PATH, WORKLOADS_UNIT_PATH, installed_data_dir};
use super::{DEFAULT_DATA_DIR, has_systemd, systemctl};
use crate::confirm;
use crate::failure::Failure;
use crate::output::{Out, OutputArguments};
use crate::views;
use clap::{Args, ValueHint};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The link that `systemctl enable` makes.
const ENABLED_LINK: &str = "/etc/systemd/system/multi-user.target.wants/nodectl.service";

#[derive(Args, Debug)]
pub struct ServiceUninstallArguments {
    /// Also delete the data directory: the node's state, keys, images and volumes
    #[arg(long)]
    pub delete_data: bool,
    /// Data directory [default: that of the service, or /var/lib/nodectl]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,
    /// Do not ask before deleting the data
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub output: OutputArguments,
}

pub fn run(args: ServiceUninstallArguments) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new("only root may uninstall the service")
            .hint("sudo nodectl node service uninstall")
            .into());
    }

    let data_dir =
        choose_data_dir(args.data_dir.map(std::path::absolute).transpose()?, installed_data_dir())?;
    let shown = data_dir.display();
    let (has_data, is_member) = (data_dir.join("identity").exists(), data_dir.join("node.toml").exists());
    let deletes_data = args.delete_data && has_data;
    if deletes_data && !args.yes && confirm::is_interactive(&out) {
        confirm::require(&format!("Delete {shown}, with this node's state, keys and volumes?"))?;
    }

    // The units go last, so that a failed run can be repeated.
    let units: Vec<&str> = [WORKLOADS_UNIT_PATH, UNIT_PATH]
        .into_iter()
        .filter(|path| Path::new(path).is_symlink() || Path::new(path).exists())
        .collect();
    stop_units(&units, &out)?;
    remove_workloads(&data_dir, deletes_data)?;
    remove_units(&units)?;

    if out.is_json() {
        let removed = units.into_iter().map(str::to_owned).collect();
        return out.json(&views::Uninstalled {
            removed,
            data_dir: shown.to_string(),
            data_deleted: deletes_data,
        });
    }
    out.line(if units.is_empty() { "no service is installed" } else { "removed the service" })?;
    if !has_data {
        out.note(format!("{shown} holds no node"));
        return Ok(());
    }

    out.line("no container, proxy, bridge, firewall rule or cgroup of the node remains")?;
    if deletes_data {
        out.line(format!("deleted {shown}"))?;
    } else {
        out.line(format!("kept the data in {shown}; --delete-data deletes it"))?;
    }
    if is_member {
        out.note("if the cluster has other nodes, remove this one there with `nodectl node rm`");
    }
    Ok(())
}

fn choose_data_dir(given: Option<PathBuf>, installed: Option<PathBuf>) -> Result<PathBuf, Failure> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    match (given, installed) {
        (Some(given), Some(installed)) if real(&given) != real(&installed) => Err(Failure::usage(format!(
            "the service runs the node in {}, not in {}",
            installed.display(),
            given.display()
        ))
        .hint("omit --data-dir")),
        (given, installed) => Ok(given.or(installed).unwrap_or_else(|| DEFAULT_DATA_DIR.into())),
    }
}

/// Stopping the workloads' unit first lets a running node drain and stop its instances itself.
fn stop_units(paths: &[&str], out: &Out) -> Result<(), Failure> {
    if paths.is_empty() || !has_systemd() {
        return Ok(());
    }

    out.note("stopping the node and its containers");
    paths.iter().try_for_each(|path| systemctl(&format!("stop {}", unit_name(path))))
}

/// Runs in another process, because the client does not link the container runtime.
fn remove_workloads(data_dir: &Path, deletes_data: bool) -> anyhow::Result<()> {
    let mut teardown = Command::new(std::env::current_exe()?);
    teardown.arg(TEARDOWN_VERB).arg(data_dir).args(deletes_data.then_some("--delete-data"));

    let output = teardown.output()?;
    if output.status.success() {
        return Ok(());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(Failure::new(format!("could not remove the node: {}", cause.trim().trim_start_matches("error: ")))
        .into())
}

fn remove_units(paths: &[&str]) -> Result<(), Failure> {
    for path in [ENABLED_LINK].iter().chain(&SHUTDOWN_PATHS).chain(paths) {
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Failure::new(format!("could not remove {path}: {error}")));
            }
            _ => {}
        }
    }
    // A directory with other drop-ins stays.
    for directory in SHUTDOWN_PATHS.iter().filter_map(|path| Path::new(path).parent()) {
        _ = std::fs::remove_dir(directory);
    }
    if paths.is_empty() || !has_systemd() {
        return Ok(());
    }

    // systemd keeps listing a unit that has failed. For any other, this call fails harmlessly.
    for path in paths {
        let _ = systemctl(&format!("reset-failed {}", unit_name(path)));
    }
    systemctl("daemon-reload")
}

fn unit_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directory_must_be_that_of_the_service() {
        let choose = |given: Option<&str>, installed: Option<&str>| {
            choose_data_dir(given.map(PathBuf::from), installed.map(PathBuf::from)).ok()
        };
        assert_eq!(choose(None, None), Some(DEFAULT_DATA_DIR.into()));
        assert_eq!(choose(None, Some("/srv/a")), Some("/srv/a".into()));
        assert_eq!(choose(Some("/srv/a/"), Some("/srv/a")), Some("/srv/a".into()));
        assert_eq!(choose(Some("/srv/b"), None), Some("/srv/b".into()));
        assert_eq!(choose(Some("/srv/b"), Some("/srv/a")), None);
    }
}
