//! Watches the free space of the member's volume, and keeps a reserve in it for the time that it runs out.

use crate::log;
use rustix::fs::{FallocateFlags, StatVfsMountFlags};
use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

const RESERVE_FILE: &str = "reserve";
/// Two WAL segments: enough to recover from a crash, and to drop a table.
const RESERVE_BYTES: u64 = 32 << 20;
/// Less than one WAL segment.
const EXHAUSTED_BELOW_BYTES: u64 = 16 << 20;
/// Too little for the few WAL segments that Postgres needs to make progress.
const LOW_BELOW_BYTES: u64 = 64 << 20;
/// Far enough above the other limits that members do not keep trading their roles.
const ENOUGH_FROM_BYTES: u64 = 128 << 20;
/// The writer that is filling the disk must fail first, or it would take the reserve too.
const RELEASE_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Space {
    #[default]
    Enough,
    /// The member reports its disk as full, and so avoids being the primary.
    Low,
    /// Transactions are read-only by default, so that apps leave the released reserve to the operator.
    Exhausted,
}

#[derive(Default)]
pub(crate) struct Disk {
    space: Space,
    exhausted_at: Option<Instant>,
}

impl Disk {
    /// Measures the volume, and creates or releases the reserve.
    pub fn update(&mut self, volume: &Path) -> Space {
        let Some(free_bytes) = free_bytes(volume) else { return self.space };
        self.space = self.space.next(free_bytes);
        self.exhausted_at =
            (self.space == Space::Exhausted).then(|| self.exhausted_at.unwrap_or_else(Instant::now));

        let reserve = volume.join(RESERVE_FILE);
        if self.exhausted_at.is_some_and(|at| at.elapsed() >= RELEASE_AFTER)
            && fs::remove_file(&reserve).is_ok()
        {
            log("the disk is full: released the reserve; transactions are read-only by default");
        } else if free_bytes >= ENOUGH_FROM_BYTES && !reserve.exists() {
            // Where the file system cannot allocate ahead, the file stays empty.
            let _ = File::create(reserve)
                .map(|file| rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES));
        }
        self.space
    }
}

impl Space {
    /// Measures the volume, for a member that keeps no reserve.
    pub fn measured(self, volume: &Path) -> Self {
        free_bytes(volume).map_or(self, |free_bytes| self.next(free_bytes))
    }

    fn next(self, free_bytes: u64) -> Self {
        match (self, free_bytes) {
            (_, ENOUGH_FROM_BYTES..) | (Space::Enough, LOW_BELOW_BYTES..) => Space::Enough,
            (_, LOW_BELOW_BYTES..) | (Space::Enough | Space::Low, EXHAUSTED_BELOW_BYTES..) => Space::Low,
            _ => Space::Exhausted,
        }
    }
}

/// A file system without free inodes, or one that an error has made read-only, has none.
fn free_bytes(volume: &Path) -> Option<u64> {
    let space = rustix::fs::statvfs(volume).ok()?;
    let is_unwritable =
        space.f_flag.contains(StatVfsMountFlags::RDONLY) || (space.f_files > 0 && space.f_ffree == 0);
    Some(if is_unwritable { 0 } else { space.f_bavail.saturating_mul(space.f_frsize) })
}

#[cfg(test)]
mod tests {
    use super::Space::{self, Enough, Exhausted, Low};

    #[test]
    fn released_reserve_does_not_count_as_recovery() {
        let mut space = Space::default();
        for (free_mib, expected) in [
            (70, Enough),
            (60, Low),
            (100, Low),
            (10, Exhausted),
            (42, Exhausted),
            (70, Low),
            (128, Enough),
            (96, Enough),
        ] {
            space = space.next(free_mib << 20);
            assert_eq!(space, expected, "{free_mib} MiB");
        }
    }
}
