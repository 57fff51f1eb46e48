//! Per-release request counters, kept small so that summing across nodes is cheap.

use crate::ids::{AppKey, ReleaseNumber};
use std::collections::BTreeMap;
use std::time::Duration;

/// Upper bounds of the latency buckets, in microseconds; one more bucket is above the last.
/// Roughly three a decade from 0.5 ms, as dashboards expect, and finer below a second.
pub const LATENCY_BOUNDS_US: [u64; 14] = [
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    10_000_000, 60_000_000,
];
pub const LATENCY_BUCKETS: usize = LATENCY_BOUNDS_US.len() + 1;

/// How long a request must be in flight to count as waiting.
pub const LATE_AFTER: Duration = Duration::from_secs(5);

/// Counters by app and release, summed over all processes.
pub type Sums = BTreeMap<(AppKey, ReleaseNumber), Counted>;

/// An instance that has sent no response since its last request. The times are on a clock of the proxy's own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unanswered {
    pub requested_at_us: u64,
    /// 0 if this proxy has had no response from it.
    pub responded_at_us: u64,
}

/// Request counts and outcomes. All but `waiting` only increase during a proxy's lifetime.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    pub requests: u64,
    /// 5xx responses and unanswered requests.
    pub errors: u64,
    /// A histogram of the time to the response headers, in the buckets of [`LATENCY_BOUNDS_US`].
    pub latency: [u64; LATENCY_BUCKETS],
    /// Requests in flight for at least [`LATE_AFTER`] without a response. Not yet included in `requests`.
    pub waiting: u64,
}

impl Counted {
    pub fn add(&mut self, more: &Counted) {
        self.requests += more.requests;
        self.errors += more.errors;
        self.latency.iter_mut().zip(more.latency).for_each(|(to, more)| *to += more);
        self.waiting += more.waiting;
    }

    /// The counters with waiting requests treated as failed.
    pub fn without_patience(&self) -> Counted {
        let waiting = self.waiting;
        let mut counted = Counted { waiting: 0, ..*self };
        counted.requests += waiting;
        counted.errors += waiting;
        let late = LATE_AFTER.as_micros() as u64;
        counted.latency[LATENCY_BOUNDS_US.partition_point(|bound| *bound < late)] += waiting;
        counted
    }
}
