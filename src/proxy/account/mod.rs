//! The rules by which requests are counted for alerts, canaries, `top` and the history.
//!
//! A [`Ledger`] has the counters of a service, as its clients saw it, or those of one release's attempts. A request
//! opens an [`Entry`] when it arrives, and closes it with its outcome. `stopwatch.rs` measures the time for which the
//! app kept it waiting, `long_polls.rs` recognizes requests that are meant to wait, and `report.rs` takes the
//! counters to the node. `response.rs` decides as which status an app's response counts.

mod long_polls;
pub mod report;
pub mod response;
mod stopwatch;
#[cfg(test)]
mod tests;
mod waiting;

pub use stopwatch::{ClientDelay, Stopwatch};

use crate::stats::count;
use crate::tick;
use crate::upstream::exchange::UpstreamRequest;
use http::StatusCode;
use long_polls::{Caller, LongPolls};
use nodectl_model::routes::account::{Account, FINE_BUCKETS, coarse_bucket, fine_bucket};
use std::cell::{Cell, OnceCell};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use stopwatch::RequestKind;
use waiting::Waiting;

/// A client that disconnects after waiting this long counts as a failure. An earlier one may just have
/// cancelled.
const GIVES_UP_AFTER: Duration = Duration::from_secs(2);

/// The counters of one worker.
#[derive(Debug, Default)]
pub struct Ledger {
    arrivals: Cell<u64>,
    requests: Cell<u64>,
    errors: Cell<u64>,
    abandoned: Cell<u64>,
    rejected: Cell<u64>,
    bad_requests: Cell<u64>,
    /// Allocated on first use, like `long_polls`, because every worker has ledgers for every app.
    latency: OnceCell<Box<[Cell<u64>; FINE_BUCKETS]>>,
    latency_sum_us: Cell<u64>,
    waiting: Waiting,
    long_polls: OnceCell<Box<LongPolls>>,
}

/// A request or an attempt, until its outcome is known. Dropping it means that the client disconnected.
/// The default counts nothing.
#[derive(Debug, Default)]
pub struct Entry(Option<OpenEntry>);

#[derive(Debug)]
struct OpenEntry {
    ledger: Rc<Ledger>,
    stopwatch: Stopwatch,
    /// The second in which it joined `Ledger::waiting`. Uploads and long polls do not join.
    waiting_since: Option<u64>,
    /// `None` for an attempt.
    caller: Option<Caller>,
}

impl Ledger {
    /// Counts the arrival of a client's request, and starts its stopwatch.
    pub fn begin_request(
        self: &Rc<Self>,
        request: &UpstreamRequest,
        client: IpAddr,
        began: Instant,
    ) -> Entry {
        let long_polls = self.long_polls.get_or_init(Box::default);
        let caller = Caller::new(request, client);
        let kind = long_polls.classify(request, caller, began);

        let client_delay = request.upload.as_ref().map(|upload| upload.client_delay());
        let stopwatch = request.stopwatch.get_or_init(|| Stopwatch::new(began, client_delay, kind));
        self.begin(stopwatch.clone(), Some(caller))
    }

    pub fn begin_attempt(self: &Rc<Self>, stopwatch: Stopwatch) -> Entry {
        self.begin(stopwatch, None)
    }

    /// Counts a request that a route's policy or the cache answered.
    pub fn count_own_response(self: &Rc<Self>, status: StatusCode, began: Instant) {
        self.begin(Stopwatch::new(began, None, RequestKind::Ordinary), None).refused(status);
    }

    pub fn is_unused(&self) -> bool {
        self.arrivals.get() == 0
    }

    pub fn latency_sum_us(&self) -> u64 {
        self.latency_sum_us.get()
    }

    pub fn snapshot(&self, now: Instant) -> Account {
        for wait in self.long_polls.get().into_iter().flat_map(|polls| polls.take_decided(now)) {
            self.count_outcome(false, wait);
        }

        let mut account = Account {
            arrivals: self.arrivals.get(),
            abandoned: self.abandoned.get(),
            rejected: self.rejected.get(),
            bad_requests: self.bad_requests.get(),
            ..Account::default()
        };
        account.counted.requests = self.requests.get();
        account.counted.errors = self.errors.get();
        account.counted.waiting = self.waiting.late(second());

        let buckets = self.latency.get().into_iter().flat_map(|buckets| buckets.iter().map(Cell::get));
        for (bucket, requests) in buckets.enumerate().filter(|(_, requests)| *requests > 0) {
            account.fine_latency.insert(bucket as u32, requests);
            account.counted.latency[coarse_bucket(bucket)] += requests;
        }
        account
    }

    fn begin(self: &Rc<Self>, stopwatch: Stopwatch, caller: Option<Caller>) -> Entry {
        count(&self.arrivals, 1);
        let waiting_since = stopwatch.never_pauses().then(second);
        if let Some(second) = waiting_since {
            self.waiting.begin(second);
        }
        Entry(Some(OpenEntry { ledger: Rc::clone(self), stopwatch, waiting_since, caller }))
    }

    fn count_rejection(&self, status: StatusCode) {
        count(&self.rejected, 1);
        count(
            &self.bad_requests,
            matches!(
                status,
                StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::TOO_MANY_REQUESTS
            )
            .into(),
        );
    }

    fn count_outcome(&self, is_error: bool, wait: Option<Duration>) {
        count(&self.requests, 1);
        count(&self.errors, is_error.into());
        if let Some(wait) = wait {
            let wait_us = wait.as_micros() as u64;
            let buckets = self.latency.get_or_init(|| Box::new([const { Cell::new(0) }; FINE_BUCKETS]));
            count(&buckets[fine_bucket(wait_us)], 1);
            count(&self.latency_sum_us, wait_us);
        }
    }
}

impl Entry {
    /// Records that the response has begun, although its status is still open. Returns the entry's ledger.
    fn end_wait(&mut self) -> Option<Rc<Ledger>> {
        let open = self.0.as_mut()?;
        if let Some(began) = open.waiting_since.take() {
            open.ledger.waiting.end(began, second());
        }
        Some(Rc::clone(&open.ledger))
    }

    /// Records the head of the app's response.
    pub fn answered(mut self, status: StatusCode, now: Instant) {
        let Some(open) = self.0.take() else { return };
        let ledger = &open.ledger;
        if status.is_client_error() {
            ledger.count_rejection(status);
        } else if !status.is_server_error()
            && let Some((caller, long_polls)) = open.caller.zip(ledger.long_polls.get())
            && long_polls.holds_back(caller, &open.stopwatch, now)
        {
            return;
        }
        ledger.count_outcome(status.is_server_error(), open.stopwatch.wait(now));
    }

    /// Records a response of the proxy's own.
    pub fn refused(mut self, status: StatusCode) {
        if let Some(open) = self.0.take() {
            if status.is_client_error() {
                open.ledger.count_rejection(status);
            }
            open.ledger.count_outcome(status.is_server_error(), open.stopwatch.wait(tick::now()));
        }
    }

    /// Records that the app received the request and did not respond.
    pub fn failed(mut self) {
        if let Some(open) = self.0.take() {
            open.ledger.count_outcome(true, None);
        }
    }

    /// Records a timeout.
    pub fn late(self) {
        self.refused(StatusCode::GATEWAY_TIMEOUT);
    }

    /// Discards an attempt that never reached the release, or failed because of the client.
    pub fn forget(mut self) {
        self.0 = None;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let Some(open) = self.0.take() else { return };
        let wait = open.stopwatch.wait(Instant::now());
        if open.stopwatch.is_ordinary() && wait >= Some(GIVES_UP_AFTER) {
            count(&open.ledger.abandoned, 1);
            open.ledger.count_outcome(true, wait);
        }
    }
}

impl Drop for OpenEntry {
    fn drop(&mut self) {
        if let Some(began) = self.waiting_since {
            self.ledger.waiting.end(began, second());
        }
    }
}

fn second() -> u64 {
    tick::now_ms() / 1000
}
