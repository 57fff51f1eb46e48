//! The threshold of disk pressure for inodes. A disk without them refuses new files, however much space it has.

use std::path::Path;

/// Pressure begins below the smaller of these.
const LOW_PERCENT: u64 = 5;
const LOW_INODES: u64 = 100_000;

/// Pressure ends only a fifth above the threshold. btrfs reports a total of 0, and so is never low.
pub fn is_low_on_inodes(path: &Path, was_low: bool) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|stat| {
        let threshold = (stat.f_files / 100 * LOW_PERCENT).min(LOW_INODES);
        stat.f_favail < threshold + if was_low { threshold / 5 } else { 0 }
    })
}
