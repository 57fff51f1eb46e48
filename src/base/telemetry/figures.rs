//! Process-wide metrics that any module can update with an atomic addition. They start at 0 in each
//! process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Changes that were proposed here, until they were durable, committed and applied.
pub static PROPOSALS: Timings = Timings::new();
pub static PROPOSALS_FAILED: Count = Count::new();
/// Of the log: written and synced, one for all who waited.
pub static SYNCS: Timings = Timings::new();
/// The scheduler's plans, on a leader.
pub static PLANS: Timings = Timings::new();
/// Changes that were planned and taken; and those that were refused since something had moved.
pub static CHANGES: Count = Count::new();
pub static CHANGES_REFUSED: Count = Count::new();
/// Containers, from the order until they execute.
pub static STARTS: Timings = Timings::new();
pub static STARTS_FAILED: Count = Count::new();

/// A number that only rises.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    pub const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Upper bounds of the buckets, in microseconds; one more bucket is above the last.
pub const BOUNDS_US: [u64; 14] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000,
    5_000_000,
];
const BUCKETS: usize = BOUNDS_US.len() + 1;

/// How long something took, each time.
#[derive(Debug)]
pub struct Timings {
    buckets: [AtomicU64; BUCKETS],
    sum_us: AtomicU64,
}

/// [`Timings`] as they were at one moment, more or less.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// In the buckets of [`BOUNDS_US`], each for itself.
    pub buckets: [u64; BUCKETS],
    pub sum_us: u64,
}

impl Timings {
    pub const fn new() -> Self {
        Self { buckets: [const { AtomicU64::new(0) }; BUCKETS], sum_us: AtomicU64::new(0) }
    }

    pub fn took(&self, time: Duration) {
        let us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let bucket = BOUNDS_US.partition_point(|bound| *bound < us);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    pub fn taken(&self) -> Taken {
        Taken {
            buckets: std::array::from_fn(|at| self.buckets[at].load(Ordering::Relaxed)),
            sum_us: self.sum_us.load(Ordering::Relaxed),
        }
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_bucket_upper_bounds_are_inclusive() {
        let timings = Timings::new();
        for us in [1, 100, 101, 5_000_000, 5_000_001] {
            timings.took(Duration::from_micros(us));
        }
        let taken = timings.taken();
        assert_eq!((taken.buckets[0], taken.buckets[1]), (2, 1));
        assert_eq!((taken.buckets[13], taken.buckets[14]), (1, 1));
        assert_eq!(taken.sum_us, 10_000_203);
    }
}
