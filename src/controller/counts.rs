//! Aggregates per-release request counters for canary analysis. Nodes send cumulative proxy
//! counters with their heartbeats, and this module sums them over time. The sums are kept in
//! memory, so a new leader starts with less data. Time is an argument.

use super::canary_analysis::Counts;
use nodectl_model::ids::{AppKey, NodeId, ReleaseNumber};
use nodectl_model::routes::counted::{Counted, Sums};
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The minimum interval between samples, and so the precision of a window's start.
const NOTE_EVERY: Duration = Duration::from_millis(500);
/// Above this many samples the history is thinned. A window then starts early by at most 1/`EXACT_TO` of its
/// length.
const NOTES: usize = 512;
const EXACT_TO: u32 = 32;
/// A release that no node has reported for this long is no longer a canary, and is dropped.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// Heartbeats arrive every second.
const SILENT_AFTER: Duration = Duration::from_secs(10);

/// Request counters shared between the heartbeat receiver and canary analysis.
#[derive(Clone, Debug, Default)]
pub struct Ledger(Arc<Mutex<Book>>);

#[derive(Debug, Default)]
struct Book {
    /// The latest counters reported by each node.
    reported: BTreeMap<NodeId, Sums>,
    pages: BTreeMap<(AppKey, ReleaseNumber), Page>,
}

/// The counters of one release of an app.
#[derive(Debug, Default)]
struct Page {
    sum: Counted,
    /// Timestamped samples of `sum`.
    notes: VecDeque<(Timestamp, Counted)>,
    heard: Timestamp,
    /// The latest number of waiting requests reported by each node.
    waiting: BTreeMap<NodeId, (Timestamp, u64)>,
}

impl Ledger {
    /// Records the proxy counters that a node reported.
    pub fn record(&self, node: NodeId, sums: &Sums, now: Timestamp) {
        if sums.is_empty() {
            return;
        }

        let mut book = self.0.lock().expect("no panic while it is locked");
        let Book { reported, pages } = &mut *book;
        let before = reported.entry(node).or_default();
        for (key, counted) in sums {
            // A node's first report for an app covers an unknown period, so it is only a baseline. A release
            // that appears in a later report started since then, so it counts in full.
            let known = before.keys().any(|(app, _)| *app == key.0);
            let more = match before.get(key) {
                Some(last) => since(last, counted),
                None if known => Counted { waiting: 0, ..*counted },
                None => Counted::default(),
            };
            let page = pages.entry(key.clone()).or_default();
            page.sum.add(&more);
            page.waiting.insert(node, (now, counted.waiting));
            page.note(now);
        }

        // Keep releases missing from this report: a proxy that responds too slowly reports none.
        before.extend(sums.iter().map(|(key, counted)| (key.clone(), *counted)));
        pages.retain(|_, page| now.since(page.heard) < FORGOTTEN_AFTER);
        before.retain(|key, _| pages.contains_key(key));
    }

    /// Clears all counters. Called when this server is not the leader.
    pub fn clear(&self) {
        *self.0.lock().expect("no panic while it is locked") = Book::default();
    }
}

impl Counts for Ledger {
    fn window(&self, app: &AppKey, release: ReleaseNumber, begin: Timestamp) -> Counted {
        let book = self.0.lock().expect("no panic while it is locked");
        let Some(page) = book.pages.get(&(app.clone(), release)) else { return Counted::default() };
        let earlier = page.notes.partition_point(|(at, _)| *at <= begin);
        let base = earlier.checked_sub(1).map(|last| page.notes[last].1).unwrap_or_default();
        // Requests that were waiting on a node that stopped reporting are no longer waiting.
        let is_recent = |(at, _): &&(Timestamp, u64)| page.heard.since(*at) < SILENT_AFTER;
        let waiting = page.waiting.values().filter(is_recent).map(|(_, waiting)| waiting).sum();
        Counted { waiting, ..since(&base, &page.sum) }
    }
}

impl Page {
    fn note(&mut self, now: Timestamp) {
        self.heard = self.heard.max(now);
        if self.notes.back().is_some_and(|(at, _)| now.since(*at) < NOTE_EVERY) {
            return;
        }
        self.notes.push_back((now, self.sum));
        if self.notes.len() > NOTES {
            self.thin(now);
        }
    }

    fn thin(&mut self, now: Timestamp) {
        let mut all = std::mem::take(&mut self.notes).into_iter().peekable();
        while let Some((at, sum)) = all.next() {
            let is_needless = match (self.notes.back(), all.peek()) {
                (Some((before, _)), Some((next, _))) => next.since(*before) * EXACT_TO <= now.since(*next),
                _ => false,
            };
            if !is_needless {
                self.notes.push_back((at, sum));
            }
        }
    }
}

/// The increase since `before`. A counter that decreased means that the proxy restarted.
fn since(before: &Counted, now: &Counted) -> Counted {
    let pairs = before.latency.iter().zip(&now.latency);
    let fell =
        now.requests < before.requests || now.errors < before.errors || pairs.clone().any(|(b, n)| n < b);
    if fell {
        return Counted { waiting: 0, ..*now };
    }

    Counted {
        requests: now.requests - before.requests,
        errors: now.errors - before.errors,
        latency: std::array::from_fn(|at| now.latency[at] - before.latency[at]),
        waiting: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{AppName, TenantName};

    const OLD: ReleaseNumber = ReleaseNumber(12);
    const NEW: ReleaseNumber = ReleaseNumber(13);

    fn app() -> AppKey {
        AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() }
    }

    fn sums(of: &[(ReleaseNumber, u64)]) -> Sums {
        let counted = |requests| {
            let mut counted = Counted { requests, errors: requests / 10, ..Counted::default() };
            counted.latency[3] = requests;
            counted
        };
        of.iter().map(|(release, requests)| ((app(), *release), counted(*requests))).collect()
    }

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_unix_ms(1_000_000 + seconds * 1000)
    }

    fn seen(ledger: &Ledger, release: ReleaseNumber, begin: u64) -> u64 {
        let window = ledger.window(&app(), release, at(begin));
        assert_eq!(window.latency[3], window.requests);
        window.requests
    }

    #[test]
    fn window_sums_counts_from_all_nodes() {
        let ledger = Ledger::default();
        for second in 0..=20 {
            ledger.record(NodeId(1), &sums(&[(OLD, 1000 + 10 * second)]), at(second));
            ledger.record(NodeId(2), &sums(&[(OLD, 7 * second)]), at(second));
        }

        assert_eq!(seen(&ledger, OLD, 20), 7, "the second node's last words are of that time");
        assert_eq!(seen(&ledger, OLD, 10), 7 + 17 * 10);
        assert_eq!(seen(&ledger, OLD, 0), 17 * 20);
        assert_eq!(seen(&ledger, NEW, 0), 0);

        ledger.clear();
        assert_eq!(seen(&ledger, OLD, 0), 0);
    }

    #[test]
    fn first_report_is_a_baseline_but_new_releases_count_from_zero() {
        let ledger = Ledger::default();
        ledger.record(NodeId(1), &sums(&[(OLD, 1000)]), at(0));
        assert_eq!(seen(&ledger, OLD, 0), 0);
        ledger.record(NodeId(1), &sums(&[(OLD, 1010), (NEW, 5)]), at(1));
        assert_eq!((seen(&ledger, OLD, 0), seen(&ledger, NEW, 0)), (10, 5));
    }

    #[test]
    fn proxy_counter_reset_loses_no_recorded_counts() {
        let ledger = Ledger::default();
        for (second, requests) in [(0, 100), (1, 150), (2, 20), (3, 30)] {
            ledger.record(NodeId(1), &sums(&[(OLD, requests)]), at(second));
        }
        assert_eq!(seen(&ledger, OLD, 0), 50 + 30);
        ledger.record(NodeId(1), &Sums::new(), at(4));
        ledger.record(NodeId(1), &sums(&[(OLD, 31)]), at(5));
        assert_eq!(seen(&ledger, OLD, 0), 50 + 31, "it had not answered once");
    }

    /// Waiting requests are a gauge for both releases, however long each has been running.
    #[test]
    fn waiting_requests_are_a_gauge() {
        let ledger = Ledger::default();
        let report = |node, release, waiting, second| {
            let mut reported = sums(&[(release, 100)]);
            reported.values_mut().for_each(|counted| counted.waiting = waiting);
            ledger.record(NodeId(node), &reported, at(second));
        };
        let waiting = |release| ledger.window(&app(), release, at(5)).waiting;
        report(1, OLD, 400, 0);
        (1..9).for_each(|second| report(1, OLD, 400, second));
        report(2, OLD, 7, 8);
        report(1, NEW, 3, 8);
        assert_eq!((waiting(OLD), waiting(NEW)), (407, 3));

        report(1, OLD, 0, 9);
        assert_eq!(waiting(OLD), 7);
        report(1, OLD, 1, 30);
        assert_eq!(waiting(OLD), 1, "the second node is silent");
    }

    #[test]
    fn samples_are_bounded_and_finished_canaries_are_dropped() {
        let ledger = Ledger::default();
        for second in 0..10_000 {
            ledger.record(NodeId(1), &sums(&[(OLD, second)]), at(second));
        }

        assert!(ledger.0.lock().unwrap().pages[&(app(), OLD)].notes.len() <= NOTES);
        assert_eq!(seen(&ledger, OLD, 0), 9999);
        assert_eq!(seen(&ledger, OLD, 9990), 9, "what is recent is exact");
        assert!((5000..5170).contains(&seen(&ledger, OLD, 5000)), "{}", seen(&ledger, OLD, 5000));

        ledger.record(NodeId(1), &sums(&[(NEW, 1)]), at(20_000));
        let book = ledger.0.lock().unwrap();
        assert_eq!((book.pages.len(), book.reported[&NodeId(1)].len()), (1, 1));
    }
}
