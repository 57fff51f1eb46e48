//! Decides when a node frees disk space, and what it deletes. Pure.

/// A share suits small disks, and an amount large ones. Both are above the level at which disk pressure ends, so
/// images and the build cache go before the node reports a condition or empties the volumes' trash.
const FREE_PERCENT: u64 = 20;
const FREE_BYTES_MAX: u64 = 7_000_000_000;
/// Several images with a large `node_modules`.
const FREE_INODES_MAX: u64 = 500_000;
/// Beyond this, a write takes long enough for the periodic check to keep up with it.
const UNKNOWN_WRITE_BYTES_MAX: u64 = 2_000_000_000;
/// Logs and history cannot be made again, so they give up only what exceeds these shares of the disk.
const LOGS_PERCENT: u64 = 5;
const HISTORY_PERCENT: u64 = 1;
/// Logs give up their share too, to leave this much to the Raft log and the apps.
const LAST_FREE_BYTES: u64 = 512_000_000;
/// The last logs explain why the disk is full.
const LOG_BYTES_MIN: u64 = 32_000_000;

/// The file system of the data directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    pub total_bytes: u64,
    pub free_bytes: u64,
    /// Zero if the file system allocates inodes on demand.
    pub total_inodes: u64,
    pub free_inodes: u64,
}

/// A kind of data that a node may delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// Images that nothing refers to, and spare copies of those that other nodes hold.
    UnneededImages,
    /// Old images that a rollback can pull again.
    PulledImages,
    BuildCache,
    /// Partial copies of volumes that nothing is writing.
    Staging,
    /// The oldest lines of the log archive.
    Logs,
    /// Metrics that are older than a week.
    History,
    /// Old images that may exist nowhere else.
    OldReleases,
}

impl Tier {
    /// The smallest loss comes first. Removed volumes leave the trash only after all of these.
    pub const ORDER: [Tier; 7] = [
        Tier::UnneededImages,
        Tier::PulledImages,
        Tier::BuildCache,
        Tier::Staging,
        Tier::Logs,
        Tier::History,
        Tier::OldReleases,
    ];

    /// The tiers that a pull or a build brings back.
    pub const REPRODUCIBLE: [Tier; 3] = [Tier::UnneededImages, Tier::PulledImages, Tier::BuildCache];
}

impl Disk {
    pub fn target_free_bytes(&self) -> u64 {
        (self.total_bytes / 100 * FREE_PERCENT).min(FREE_BYTES_MAX)
    }

    /// Whether more of `tier` must go before a write of `write_bytes`.
    pub fn must_free(&self, tier: Tier, write_bytes: u64) -> bool {
        let wanted_inodes = (self.total_inodes / 100 * FREE_PERCENT).min(FREE_INODES_MAX);
        let frees_inodes = !matches!(tier, Tier::Logs | Tier::History);
        self.missing_bytes(tier, write_bytes) > 0 || (frees_inodes && self.free_inodes < wanted_inodes)
    }

    /// The size to which a log archive of `used_bytes` shrinks in its turn.
    pub fn shrunk_log_bytes(&self, used_bytes: u64, write_bytes: u64) -> u64 {
        let share = (self.total_bytes / 100 * LOGS_PERCENT).max(LOG_BYTES_MIN);
        used_bytes.saturating_sub(self.missing_bytes(Tier::Logs, write_bytes)).max(share)
    }

    /// The size that a log archive of `used_bytes` may never exceed. A flood would not wait for its turn.
    pub fn log_bytes_max(&self, used_bytes: u64) -> u64 {
        used_bytes.saturating_add(self.free_bytes).saturating_sub(LAST_FREE_BYTES).max(LOG_BYTES_MIN)
    }

    pub fn history_share_bytes(&self) -> u64 {
        self.total_bytes / 100 * HISTORY_PERCENT
    }

    fn missing_bytes(&self, tier: Tier, write_bytes: u64) -> u64 {
        // Data that cannot be made again is not given up for a write that could never fit.
        let is_futile =
            matches!(tier, Tier::Logs | Tier::History | Tier::OldReleases) && write_bytes > self.total_bytes;
        let wanted_bytes = self.target_free_bytes().saturating_add(if is_futile { 0 } else { write_bytes });
        wanted_bytes.saturating_sub(self.free_bytes)
    }

    /// The size to assume for a restore or an upload that does not announce one.
    pub fn unknown_write_bytes(&self) -> u64 {
        (self.total_bytes / 4).min(UNKNOWN_WRITE_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    fn disk(total_gb: u64, free_gb: u64) -> Disk {
        Disk { total_bytes: total_gb * GB, free_bytes: free_gb * GB, total_inodes: 0, free_inodes: 0 }
    }

    #[test]
    fn target_follows_the_size_of_the_disk_and_of_the_write() {
        for (total, free, write, expected) in
            [(20, 4, 0, false), (20, 3, 0, true), (20, 5, 2, true), (1000, 7, 0, false), (1000, 6, 0, true)]
        {
            assert_eq!(
                disk(total, free).must_free(Tier::BuildCache, write * GB),
                expected,
                "{free} of {total}"
            );
        }
    }

    #[test]
    fn lack_of_inodes_counts_on_an_empty_disk() {
        let must_free = |free_inodes| {
            Disk { total_inodes: 1000, free_inodes, ..disk(20, 19) }.must_free(Tier::BuildCache, 0)
        };
        assert_eq!([199, 200].map(must_free), [true, false]);
    }

    #[test]
    fn write_that_cannot_fit_costs_no_rollback_target() {
        assert_eq!(
            Tier::ORDER.map(|tier| disk(20, 10).must_free(tier, u64::MAX)),
            [true, true, true, true, false, false, false]
        );
    }

    #[test]
    fn logs_keep_their_share_until_the_disk_is_almost_full() {
        assert_eq!(disk(20, 3).shrunk_log_bytes(3 * GB, 0), 2 * GB);
        assert_eq!(disk(20, 1).shrunk_log_bytes(3 * GB, 0), GB);
        assert_eq!(disk(20, 0).log_bytes_max(GB), 488_000_000);
        assert_eq!(disk(20, 0).log_bytes_max(GB / 2), 32_000_000);
    }
}
