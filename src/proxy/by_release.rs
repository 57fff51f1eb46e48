//! Per-release response counters for canary analysis (docs/design/0009) and dashboards. The ingress
//! proxy counts every attempt, so a successful retry on another release does not hide a failure.

use super::stats::{LATENCY_BOUNDS_US, count};
use super::tick;
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes::counted::{Counted, LATE_AFTER, LATENCY_BUCKETS};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Releases remembered after their last instance has gone, so that a crash does not erase their counts.
const REMEMBERED: usize = 8;
/// A client that disconnects after waiting this long counts as a failure. An earlier one may just have
/// cancelled.
const GIVES_UP_AFTER: Duration = Duration::from_secs(2);
/// In whole seconds of [`tick::now_ms`], plus one because the first may be partly over.
const LATELY: u64 = LATE_AFTER.as_secs() + 1;

/// The response counts and latency of one release.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReleaseStats {
    pub counted: Counted,
    pub latency_sum_us: u64,
}

impl ReleaseStats {
    pub(super) fn add(&mut self, other: &ReleaseStats) {
        self.counted.add(&other.counted);
        self.latency_sum_us += other.latency_sum_us;
    }
}

#[derive(Debug, Default)]
struct Cells {
    requests: Cell<u64>,
    errors: Cell<u64>,
    latency: [Cell<u64>; LATENCY_BUCKETS],
    latency_sum_us: Cell<u64>,
    /// All requests that are waiting for a response.
    waiting: Cell<u64>,
    /// (second, count) of the waiting requests that started in each recent second.
    lately: [Cell<(u64, u64)>; LATELY as usize],
}

impl Cells {
    fn begins(&self, second: u64) {
        count(&self.waiting, 1);
        let lately = &self.lately[(second % LATELY) as usize];
        let (of, number) = lately.get();
        lately.set((second, if of == second { number + 1 } else { 1 }));
    }

    fn ends(&self, began: u64, now: u64) {
        self.waiting.set(self.waiting.get() - 1);
        if now < began + LATELY {
            let lately = &self.lately[(began % LATELY) as usize];
            lately.set((began, lately.get().1 - 1));
        }
    }

    /// Returns the number of requests that have waited at least [`LATE_AFTER`].
    fn late(&self, now: u64) -> u64 {
        let lately = self.lately.iter().map(Cell::get).filter(|(second, _)| now < second + LATELY);
        self.waiting.get() - lately.map(|(_, number)| number).sum::<u64>()
    }

    fn took(&self, took: Duration) {
        let us = took.as_micros() as u64;
        count(&self.latency[LATENCY_BOUNDS_US.partition_point(|bound| *bound < us)], 1);
        count(&self.latency_sum_us, us);
    }

    fn failed(&self) {
        count(&self.requests, 1);
        count(&self.errors, 1);
    }
}

fn second() -> u64 {
    tick::now_ms() / 1000
}

/// One service's counters in one worker, newest release last.
#[derive(Debug, Default)]
pub struct ByRelease(RefCell<Vec<(ReleaseNumber, Rc<Cells>)>>);

impl ByRelease {
    /// Tracks the releases that have instances, and evicts the oldest others beyond the limit.
    pub fn has(&self, listed: &BTreeSet<ReleaseNumber>) {
        let mut releases = self.0.borrow_mut();
        for release in listed {
            if let Err(at) = releases.binary_search_by_key(release, |(known, _)| *known) {
                releases.insert(at, (*release, Rc::default()));
            }
        }

        while releases.len() > REMEMBERED.max(listed.len()) {
            let Some(oldest) = releases.iter().position(|(release, _)| !listed.contains(release)) else {
                return;
            };
            releases.remove(oldest);
        }
    }

    /// Starts an attempt at a release. `since` is its start time, or `None` if this proxy does not count it.
    pub fn attempt(&self, release: ReleaseNumber, since: Option<Instant>, uploads: bool) -> Attempt {
        let Some(since) = since else { return Attempt::default() };
        let releases = self.0.borrow();
        // Nearly always one or two.
        let cells = releases.iter().find(|(known, _)| *known == release).map(|(_, cells)| Rc::clone(cells));
        let waits = |cells: &Rc<Cells>| InFlightRequest::new(Rc::clone(cells));
        let waits = cells.as_ref().filter(|_| !uploads).map(waits);
        Attempt { counts: cells.map(|cells| (cells, since)), waits }
    }

    pub fn snapshot(&self) -> BTreeMap<ReleaseNumber, ReleaseStats> {
        let snapshot = |(release, cells): &(ReleaseNumber, Rc<Cells>)| {
            let counted = Counted {
                requests: cells.requests.get(),
                errors: cells.errors.get(),
                latency: std::array::from_fn(|at| cells.latency[at].get()),
                waiting: cells.late(second()),
            };
            (*release, ReleaseStats { counted, latency_sum_us: cells.latency_sum_us.get() })
        };

        self.0.borrow().iter().map(snapshot).collect()
    }
}

/// A request that has no response yet.
#[derive(Debug)]
struct InFlightRequest {
    cells: Rc<Cells>,
    second: u64,
}

impl InFlightRequest {
    fn new(cells: Rc<Cells>) -> Self {
        let second = second();
        cells.begins(second);
        Self { cells, second }
    }
}

impl Drop for InFlightRequest {
    fn drop(&mut self) {
        self.cells.ends(self.second, second());
    }
}

/// One attempt at a release, until its outcome is known. Dropping it means that the client disconnected.
#[derive(Debug, Default)]
pub struct Attempt {
    counts: Option<(Rc<Cells>, Instant)>,
    /// `None` if the request has a body, since the client may then be the slow side.
    waits: Option<InFlightRequest>,
}

impl Attempt {
    /// Records the arrival of the response head.
    pub fn answered(mut self, status: http::StatusCode, now: Instant) {
        if let Some((cells, since)) = self.counts.take() {
            count(&cells.requests, 1);
            count(&cells.errors, u64::from(status.is_server_error()));
            cells.took(now.saturating_duration_since(since));
        }
    }

    /// Records that the app received the request and did not respond.
    pub fn failed(mut self) {
        if let Some((cells, _)) = self.counts.take() {
            cells.failed();
        }
    }

    /// Records a timeout.
    pub fn late(mut self) {
        if let Some((cells, since)) = self.counts.take() {
            cells.failed();
            cells.took(since.elapsed());
        }
    }

    /// Discards an attempt that never reached the release, or failed because of the client.
    pub fn forget(mut self) {
        self.counts = None;
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        if let Some((cells, since)) = self.counts.take().filter(|_| self.waits.is_some()) {
            let waited = since.elapsed();
            if waited >= GIVES_UP_AFTER {
                cells.failed();
                cells.took(waited);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    const ONE: ReleaseNumber = ReleaseNumber(1);

    fn counted(releases: &ByRelease) -> (u64, u64, u64) {
        let counted = releases.snapshot()[&ONE].counted;
        (counted.requests, counted.errors, counted.latency.iter().sum())
    }

    #[test]
    fn request_outcome_is_counted_once() {
        let releases = ByRelease::default();
        releases.has(&[ONE].into());
        let now = Instant::now();
        let attempt = || releases.attempt(ONE, Some(now), false);
        attempt().answered(StatusCode::NOT_FOUND, now);
        assert_eq!(counted(&releases), (1, 0, 1));

        attempt().answered(StatusCode::BAD_GATEWAY, now);
        assert_eq!(counted(&releases), (2, 1, 2));
        attempt().failed();
        attempt().late();
        assert_eq!(counted(&releases), (4, 3, 3));

        attempt().forget();
        drop(attempt());
        releases.attempt(ONE, None, false).failed();
        releases.attempt(ReleaseNumber(2), Some(now), false).failed();
        assert_eq!(counted(&releases), (4, 3, 3));
    }

    #[test]
    fn client_timeout_counts_as_an_error_unless_still_uploading() {
        let releases = ByRelease::default();
        releases.has(&[ONE].into());
        let Some(long_ago) = Instant::now().checked_sub(GIVES_UP_AFTER) else { return };
        drop(releases.attempt(ONE, Some(long_ago), true));
        assert_eq!(counted(&releases), (0, 0, 0));
        drop(releases.attempt(ONE, Some(long_ago), false));
        assert_eq!(counted(&releases), (1, 1, 1));
    }

    #[test]
    fn slow_request_counts_as_waiting_until_it_ends() {
        let cells = Cells::default();
        for second in [100, 100, 101, 103] {
            cells.begins(second);
        }

        cells.ends(100, 105);
        assert_eq!([105, 106, 107, 109].map(|now| cells.late(now)), [0, 1, 2, 3]);
        cells.begins(109);
        cells.ends(103, 110);
        assert_eq!([110, 115].map(|now| cells.late(now)), [2, 3]);

        for (began, now) in [(109, 115), (100, 115), (101, 200)] {
            cells.ends(began, now);
        }
        assert_eq!((cells.late(300), cells.waiting.get()), (0, 0));
    }

    #[test]
    fn stats_are_kept_for_active_and_recent_releases() {
        let releases = ByRelease::default();
        let known = |releases: &ByRelease| releases.snapshot().keys().map(|r| r.0).collect::<Vec<_>>();
        (1..=20).for_each(|number| releases.has(&[ONE, ReleaseNumber(number)].into()));
        assert_eq!(known(&releases), [1, 14, 15, 16, 17, 18, 19, 20]);
        let all: BTreeSet<_> = (1..=12).map(ReleaseNumber).collect();
        releases.has(&all);
        assert_eq!(known(&releases), (1..=12).collect::<Vec<_>>());
    }
}
