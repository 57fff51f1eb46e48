//! The allow-list for host-path volumes.
//!
//! The list is a file on each node, not cluster state, so that permission to deploy does not
//! include access to the node's files. It is read at every container start.

use crate::launch::{Mount, MountSource};
use crate::rootfs::layer_files::path_in_root;
use nodectl_model::syntax::text::without_mark;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// In the data directory: one absolute path per line, optionally followed by `:ro`.
const ALLOW_LIST: &str = "allowed-host-paths";
/// Holds every container's environment and control socket.
const RUN_DIR: &str = "/run/nodectl";

/// Returns the mounts with every host path checked and its symlinks resolved. A path in one of the container's
/// own `layers` gives no access to the host, and stays as it is.
pub(crate) fn authorize(data_dir: &Path, mounts: &[Mount], layers: &[PathBuf]) -> Result<Vec<Mount>, String> {
    let mut mounts = mounts.to_vec();
    for mount in mounts.iter_mut().filter(|mount| path_in_root(mount, layers).is_none()) {
        if let MountSource::Host { path } = &mut mount.source {
            *path = resolve(data_dir, path, mount.read_only)?;
        }
    }
    Ok(mounts)
}

fn resolve(data_dir: &Path, path: &Path, read_only: bool) -> Result<PathBuf, String> {
    let file = data_dir.join(ALLOW_LIST);
    let (name, file_name) = (path.display(), file.display());
    let list = match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|error| format!("could not read {file_name}: {error}"))?,
    };

    // A missing path is reported only when it is listed, so errors reveal nothing about the rest.
    let real = canonical(path);
    let matches = entries(&list).filter(|(root, _)| real.starts_with(root));
    let writable = matches.max_by_key(|(root, _)| root.components().count()).map(|(_, writable)| writable);

    let private = [data_dir, Path::new(RUN_DIR)].map(canonical);
    match writable {
        None => Err(format!("host path {name} is not allowed on this node: add it to {file_name}")),
        Some(false) if !read_only => {
            Err(format!("host path {name} is read-only in {file_name}: add :ro to the volume"))
        }
        _ if !real.exists() => Err(format!("host path {name} does not exist on this node")),
        _ if private.iter().any(|dir| real.starts_with(dir) || dir.starts_with(&real)) => Err(format!(
            "host path {name} overlaps the node's data directory or {RUN_DIR}, which hold secrets"
        )),
        _ => Ok(real),
    }
}

/// Each allowed path and whether it may be written to. Other lines are comments.
fn entries(list: &str) -> impl Iterator<Item = (PathBuf, bool)> {
    let lines = without_mark(list).lines().map(str::trim);
    lines.filter(|line| line.starts_with('/')).map(|line| match line.strip_suffix(":ro") {
        Some(path) => (canonical(Path::new(path)), false),
        None => (canonical(Path::new(line)), true),
    })
}

fn canonical(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_paths_are_allowed() {
        let dir = tempfile::tempdir().unwrap();
        let root = canonical(dir.path());
        for name in ["data", "media/photos", "media/originals", "media-private", "certs"] {
            fs::create_dir_all(root.join(name)).unwrap();
        }
        std::os::unix::fs::symlink("../media-private", root.join("media/link")).unwrap();
        let check = |name: &str, read_only| resolve(&root.join("data"), &root.join(name), read_only);
        assert!(check("media", true).unwrap_err().contains(ALLOW_LIST));

        let list = format!(
            "# uploads\r\n\r\n{0}/media/\r\n{0}/certs:ro\n{0}/media/originals:ro\n{0}/data",
            root.display()
        );
        fs::write(root.join("data").join(ALLOW_LIST), list).unwrap();
        assert_eq!(check("media/photos", false), Ok(root.join("media/photos")));
        assert_eq!(check("certs", true), Ok(root.join("certs")));
        for (name, reason) in [
            ("media-private", "not allowed"),
            ("media/link", "not allowed"),
            ("media/missing", "does not exist"),
            ("certs", "read-only"),
            ("media/originals", "read-only"),
            ("data", "data directory"),
        ] {
            assert!(check(name, false).unwrap_err().contains(reason), "{name}");
        }
    }
}
