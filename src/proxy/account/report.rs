//! The ledgers on the control socket: each worker lists its own, and the node sums them.

use crate::control::{convert, wire};
use crate::stats::ServiceCounters;
use nodectl_model::ids::{ProcessKey, ReleaseNumber};
use nodectl_model::routes::account::{Account, coarse_bucket};
use nodectl_model::routes::counted::Counted;
use prost::Message;
use std::collections::BTreeMap;
use std::time::Instant;

/// By process: the requests of clients, and with a release, the attempts at that release.
pub type Accounts = BTreeMap<(ProcessKey, Option<ReleaseNumber>), Account>;

/// One ledger of one worker. The counters are those of [`Account`].
#[derive(Clone, PartialEq, Message)]
pub struct LedgerReport {
    #[prost(message, required, tag = "1")]
    key: wire::Process,
    #[prost(uint64, optional, tag = "2")]
    release: Option<u64>,
    #[prost(uint64, tag = "3")]
    arrivals: u64,
    #[prost(uint64, tag = "4")]
    requests: u64,
    #[prost(uint64, tag = "5")]
    errors: u64,
    #[prost(uint64, tag = "6")]
    abandoned: u64,
    #[prost(uint64, tag = "7")]
    rejected: u64,
    #[prost(uint64, tag = "8")]
    bad_requests: u64,
    #[prost(uint64, tag = "9")]
    waiting: u64,
    #[prost(btree_map = "uint32, uint64", tag = "10")]
    fine_latency: BTreeMap<u32, u64>,
}

/// The ledgers of a service that have counted anything.
pub(crate) fn of_service(key: &ProcessKey, counters: &ServiceCounters) -> Vec<LedgerReport> {
    if counters.ledger.is_unused() {
        return Vec::new();
    }

    let now = Instant::now();
    let mut reports = vec![LedgerReport::new(key, None, counters.ledger.snapshot(now))];
    for (release, ledger) in counters.releases.ledgers().iter().filter(|(_, ledger)| !ledger.is_unused()) {
        reports.push(LedgerReport::new(key, Some(release.0), ledger.snapshot(now)));
    }
    reports
}

/// Sums the workers' ledgers.
pub fn sum(reports: Vec<LedgerReport>) -> Accounts {
    let mut accounts = Accounts::new();
    for report in reports {
        let Ok(key) = convert::key_from_wire(&report.key) else { continue };
        accounts.entry((key, report.release.map(ReleaseNumber))).or_default().add(&report.into_account());
    }
    accounts
}

impl LedgerReport {
    fn new(key: &ProcessKey, release: Option<u64>, account: Account) -> Self {
        let Account { counted, arrivals, abandoned, rejected, bad_requests, fine_latency } = account;
        let Counted { requests, errors, waiting, .. } = counted;
        let key = convert::key_to_wire(key);
        Self {
            key,
            release,
            arrivals,
            requests,
            errors,
            abandoned,
            rejected,
            bad_requests,
            waiting,
            fine_latency,
        }
    }

    fn into_account(self) -> Account {
        let Self {
            arrivals, requests, errors, abandoned, rejected, bad_requests, waiting, fine_latency, ..
        } = self;
        let mut counted = Counted { requests, errors, waiting, ..Counted::default() };
        for (bucket, requests) in &fine_latency {
            counted.latency[coarse_bucket(*bucket as usize)] += requests;
        }
        Account { counted, arrivals, abandoned, rejected, bad_requests, fine_latency }
    }
}
