//! The free space of a file system, and the threshold of disk pressure.

use super::Volumes;
use std::io;
use std::path::Path;
use std::sync::atomic::Ordering;

/// Pressure begins below the smaller of these: a share suits small disks, an amount large ones.
const LOW_PERCENT: u64 = 15;
const LOW_BYTES: u64 = 5_000_000_000;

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
    #[doc(hidden)]
    pub fn may_empty_trash(&self) -> bool {
        self.may_empty_trash.load(Ordering::Relaxed)
    }

    #[doc(hidden)]
    pub fn allow_emptying_trash(&self, is_allowed: bool) {
        self.may_empty_trash.store(is_allowed, Ordering::Relaxed);
    }

    /// Whether the file system that holds the volumes is under pressure.
    #[doc(hidden)]
    pub fn is_low_on_space(&self, was_low: bool) -> bool {
        DiskSpace::of(&self.root).is_ok_and(|space| space.is_low(was_low))
            || super::is_low_on_inodes(&self.root, was_low)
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
