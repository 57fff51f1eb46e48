//! The run directory for container launch data. It is kept in memory because it contains secrets.

use anyhow::Context;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use std::path::{Path, PathBuf};

/// That of the node with this tag. `/run` is in memory nearly everywhere; where it is not, this folder is.
///
/// # Errors
/// The kernel refuses.
pub fn make(tag: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new("/run/nodectl").join(tag);
    std::fs::create_dir_all(&path).with_context(|| format!("could not create {}", path.display()))?;
    if !is_in_memory(&path) {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("tmpfs"), &path, Some("tmpfs"), flags, Some("mode=755"))
            .with_context(|| format!("could not keep {} in memory", path.display()))?;
    }
    Ok(path)
}

fn is_in_memory(path: &Path) -> bool {
    statfs(path).is_ok_and(|of| of.filesystem_type() == TMPFS_MAGIC)
}

/// Removes it if nothing is left in it: what lives on needs its files.
pub fn remove(path: &Path) {
    if std::fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_none()) {
        // Where it is no mount of its own there is nothing to undo.
        let _ = umount2(path, MntFlags::MNT_DETACH);
        let _ = std::fs::remove_dir(path);
    }
}
