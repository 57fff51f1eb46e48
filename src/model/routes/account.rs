//! The account of a process's or a release's requests, which proxies keep and servers sum.

use super::counted::{Counted, LATENCY_BOUNDS_US};
use std::collections::BTreeMap;

/// The bounds of the fine buckets above 100 µs, which repeat in each decade. The middle of a bucket is within 7 %
/// of both its bounds. Stored histories and older nodes depend on these values.
const DECADE_US: [u64; 20] =
    [110, 125, 140, 160, 180, 200, 220, 250, 280, 320, 360, 400, 450, 500, 550, 600, 680, 770, 880, 1000];

/// Seven decades, with one bucket below them and one above.
pub const FINE_BUCKETS: usize = 7 * DECADE_US.len() + 2;

/// Upper bounds from 100 µs to 1,000 s. They include all of [`LATENCY_BOUNDS_US`].
pub const FINE_BOUNDS_US: [u64; FINE_BUCKETS - 1] = {
    let mut bounds = [100; FINE_BUCKETS - 1];
    let mut index = 0;
    while index + 1 < bounds.len() {
        bounds[index + 1] = DECADE_US[index % DECADE_US.len()] * 10u64.pow((index / DECADE_US.len()) as u32);
        index += 1;
    }
    bounds
};

/// All but `counted.waiting` only increase during a proxy's lifetime.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// The requests with an outcome.
    pub counted: Counted,
    /// The requests that began, including those whose client left at once.
    pub arrivals: u64,
    /// The errors that are clients who gave up waiting.
    pub abandoned: u64,
    /// The responses with a 4xx status, from the app or its route.
    pub rejected: u64,
    /// Those with the status 400, 413 or 429.
    pub bad_requests: u64,
    /// `counted.latency` by fine bucket.
    pub fine_latency: BTreeMap<u32, u64>,
}

impl Account {
    pub fn add(&mut self, more: &Account) {
        self.combine(more, u64::saturating_add);
        self.counted.waiting += more.counted.waiting;
    }

    /// The increase since `earlier`, or everything if a new proxy has counted from zero.
    pub fn since(&self, earlier: &Account) -> Account {
        let mut increase = self.clone();
        if earlier.arrivals <= self.arrivals && earlier.counted.requests <= self.counted.requests {
            increase.combine(earlier, u64::saturating_sub);
        }
        increase
    }

    fn combine(&mut self, other: &Account, operation: fn(u64, u64) -> u64) {
        let counters = [
            (&mut self.counted.requests, other.counted.requests),
            (&mut self.counted.errors, other.counted.errors),
            (&mut self.arrivals, other.arrivals),
            (&mut self.abandoned, other.abandoned),
            (&mut self.rejected, other.rejected),
            (&mut self.bad_requests, other.bad_requests),
        ];
        let buckets = self.counted.latency.iter_mut().zip(other.counted.latency);
        for (own, theirs) in counters.into_iter().chain(buckets) {
            *own = operation(*own, theirs);
        }

        for (bucket, theirs) in &other.fine_latency {
            let own = self.fine_latency.entry(*bucket).or_default();
            *own = operation(*own, *theirs);
        }
        self.fine_latency.retain(|_, count| *count > 0);
    }
}

/// The fine bucket of a latency.
#[inline]
pub fn fine_bucket(latency_us: u64) -> usize {
    FINE_BOUNDS_US.partition_point(|bound| *bound < latency_us)
}

/// The bucket of [`LATENCY_BOUNDS_US`] that contains a fine bucket.
pub fn coarse_bucket(fine_bucket: usize) -> usize {
    let upper_us = FINE_BOUNDS_US.get(fine_bucket).copied().unwrap_or(u64::MAX);
    LATENCY_BOUNDS_US.partition_point(|bound| *bound < upper_us)
}
