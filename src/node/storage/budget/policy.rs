//! Decides when a node frees disk space, and what it deletes. Pure.

/// A share suits small disks, and an amount large ones. Both are above the level at which disk pressure ends, so
/// images and the build cache go before the node reports a condition or empties the volumes' trash.
const FREE_PERCENT: u64 = 20;
const FREE_BYTES_MAX: u64 = 7_000_000_000;
/// Several images with a large `node_modules`.
const FREE_INODES_MAX: u64 = 500_000;
/// Beyond this, a write takes long enough for the periodic check to keep up with it.
const UNKNOWN_WRITE_BYTES_MAX: u64 = 2_000_000_000;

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
    /// Old images that may exist nowhere else.
    OldReleases,
}

impl Tier {
    /// The smallest loss comes first.
    pub const ORDER: [Tier; 4] =
        [Tier::UnneededImages, Tier::PulledImages, Tier::BuildCache, Tier::OldReleases];
}

impl Disk {
    pub fn target_free_bytes(&self) -> u64 {
        (self.total_bytes / 100 * FREE_PERCENT).min(FREE_BYTES_MAX)
    }

    /// Whether more of `tier` must go before a write of `write_bytes`.
    pub fn must_free(&self, tier: Tier, write_bytes: u64) -> bool {
        // Rollback targets are not given up for a write that could never fit.
        let is_futile = tier == Tier::OldReleases && write_bytes > self.total_bytes;
        let wanted_bytes = self.target_free_bytes().saturating_add(if is_futile { 0 } else { write_bytes });
        let wanted_inodes = (self.total_inodes / 100 * FREE_PERCENT).min(FREE_INODES_MAX);
        self.free_bytes < wanted_bytes || self.free_inodes < wanted_inodes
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
        assert_eq!(Tier::ORDER.map(|tier| disk(20, 10).must_free(tier, u64::MAX)), [true, true, true, false]);
    }
}
