//! The free space of a file system, and the threshold of disk pressure.

use super::Volumes;
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::Ordering;

/// Pressure begins below the smaller of these: a share suits small disks, an amount large ones.
const LOW_PERCENT: u64 = 15;
const LOW_BYTES: u64 = 5_000_000_000;

/// Several times what the directories of a writable layer and of a container's log take.
const LAYER_BYTES: u64 = 256 << 10;
const LAYER_INODES: u64 = 32;

/// Whether even root has no space or inodes for a new container on the file system of `path`.
pub fn is_full(path: &Path) -> bool {
    let Ok(stat) = rustix::fs::statvfs(path) else { return false };
    if stat.f_files > 0 && stat.f_ffree < LAYER_INODES {
        return true;
    }
    if stat.f_bavail.saturating_mul(stat.f_frsize) >= LAYER_BYTES {
        return false;
    }

    // Only a write tells: the count of root's free blocks includes some that ext4 keeps for itself.
    let written =
        tempfile::tempfile_in(path).and_then(|mut file| file.write_all(&vec![1; LAYER_BYTES as usize]));
    written
        .is_err_and(|error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
}

pub struct DiskSpace {
    pub free_bytes: u64,
    pub low_bytes: u64,
}

impl DiskSpace {
    /// # Errors
    /// The path does not exist.
    pub fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        let total_bytes = stat.f_blocks.saturating_mul(stat.f_frsize);
        Ok(Self {
            free_bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
            low_bytes: (total_bytes / 100 * LOW_PERCENT).min(LOW_BYTES),
        })
    }

    /// Pressure ends only a fifth above the threshold, so that the condition does not flap.
    pub fn is_low(&self, was_low: bool) -> bool {
        self.free_bytes < self.low_bytes + if was_low { self.low_bytes / 5 } else { 0 }
    }
}

impl Volumes {
    /// Whether the pressure has outlasted the deletion of everything else that the node may delete. Always true
    /// without a disk budget.
    pub fn may_empty_trash(&self) -> bool {
        self.may_empty_trash.load(Ordering::Relaxed)
    }

    pub fn allow_emptying_trash(&self, is_allowed: bool) {
        self.may_empty_trash.store(is_allowed, Ordering::Relaxed);
    }

    /// Whether the file system that holds the volumes, or will hold the first one, is under pressure.
    pub fn is_low_on_space(&self, was_low: bool) -> bool {
        let path = if self.root.exists() { self.root.as_path() } else { self.data_dir() };
        DiskSpace::of(path).is_ok_and(|space| space.is_low(was_low)) || super::is_low_on_inodes(path, was_low)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::NodeId;

    #[test]
    fn trash_may_be_emptied_unless_a_disk_budget_defers_it() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::new(directory.path(), NodeId(1));
        assert!(volumes.may_empty_trash());

        volumes.allow_emptying_trash(false);
        assert!(!volumes.may_empty_trash());
    }
}
