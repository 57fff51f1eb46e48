//! The run directory for container launch data. It is kept in memory because it contains secrets.

use crate::setup::data_dir::DataDir;
use anyhow::Context;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::path::{Path, PathBuf};

/// The subdirectory with the run directories of containers.
pub const CONTAINERS: &str = "containers";

/// Creates the run directory of a node. Mounts a tmpfs on it in the rare case that `/run` is
/// not in memory.
///
/// # Errors
/// The directory cannot be created or mounted.
pub fn make(data_dir: &DataDir) -> anyhow::Result<PathBuf> {
    let is_trial = nodectl_base::trial::is_enabled();
    let path = of(data_dir);
    std::fs::create_dir_all(&path).with_context(|| format!("could not create {}", path.display()))?;
    if !is_trial && !is_in_memory(&path) {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some("mode=755"))
            .with_context(|| format!("could not keep {} in memory", path.display()))?;
    }
    Ok(path)
}

pub fn of(data_dir: &DataDir) -> PathBuf {
    if nodectl_base::trial::is_enabled() { trial_path(&data_dir.path) } else { path(&data_dir.tag()) }
}

pub fn path(tag: &str) -> PathBuf {
    Path::new("/run/nodectl").join(tag)
}

/// In trial mode, the data directory is the only one that is certain to be private and writable.
pub fn trial_path(data_dir: &Path) -> PathBuf {
    data_dir.join("run")
}

fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|of| of.filesystem_type() == TMPFS_MAGIC)
}

/// Removes the directory if it is empty. Processes that keep running still need their files.
pub fn remove(path: &Path) {
    if std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        // Fails harmlessly if the directory is not a mount point.
        let _ = umount2(path, MntFlags::MNT_DETACH);
        let _ = std::fs::remove_dir(path);
    }
}
