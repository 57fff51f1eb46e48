//! Proxy metrics: per-worker counters and the totals that the node reads. Counters start at 0 with
//! each proxy process.

use super::account::Ledger;
use super::by_release::{ByRelease, ReleaseStats};
use super::control::{convert, wire};
use super::tick;
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey, ReleaseNumber};
use nodectl_model::routes::policy::BlockedCall;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

pub use nodectl_model::routes::counted::{LATENCY_BOUNDS_US, LATENCY_BUCKETS as BUCKETS};

/// 1xx, 2xx, 3xx, 4xx, 5xx.
const CLASSES: usize = 5;

/// All metrics, summed over the workers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub services: BTreeMap<ProcessKey, ServiceStats>,
    /// By (instance, attempt), for local instances in the table.
    pub instances: BTreeMap<(InstanceId, u32), InstanceStats>,
    /// Clients connected now.
    pub connections: u64,
    /// Requests that no service has seen: no rule, refused, or malformed beyond the framing.
    pub unrouted: u64,
    /// Requests and TCP connections of containers that the network policy denied.
    pub denied: u64,
    /// The recent ones among them, with a count that changes at each denial.
    pub blocked: BTreeMap<BlockedCall, u64>,
    /// Nodes that this proxy's pings suggest are down.
    pub suspected: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceStats {
    /// Responses by class: 1xx (101), 2xx, 3xx, 4xx, 5xx.
    pub by_class: [u64; CLASSES],
    pub in_flight: u64,
    /// Requests by time to the head of the response, in the buckets of [`LATENCY_BOUNDS_US`].
    pub latency: [u64; BUCKETS],
    pub latency_sum_us: u64,
    /// Body bytes, excluding heads.
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// Attempts after the first.
    pub retries: u64,
    /// Requests waiting for an instance now, and the total that ever waited.
    pub waiting: u64,
    pub waited: u64,
    /// Outlier ejections.
    pub left_out: u64,
    /// Responses from the cache.
    pub cache_hits: u64,
    /// By release, for current and recent releases.
    pub releases: BTreeMap<ReleaseNumber, ReleaseStats>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceStats {
    pub requests: u64,
    pub in_flight: u64,
}

impl Stats {
    /// Ignores extra buckets, and skips services with an invalid key.
    pub(super) fn from_wire(stats: wire::Stats) -> Self {
        let service = |service: wire::ServiceStats| {
            let mut into = ServiceStats {
                in_flight: service.in_flight,
                bytes_in: service.bytes_in,
                bytes_out: service.bytes_out,
                retries: service.retries,
                latency_sum_us: service.latency_sum_us,
                waiting: service.waiting,
                waited: service.waited,
                left_out: service.left_out,
                cache_hits: service.cache_hits,
                releases: service.releases.into_iter().map(convert::release_from_wire).collect(),
                ..Default::default()
            };

            into.by_class.iter_mut().zip(service.by_class).for_each(|(to, from)| *to = from);
            into.latency.iter_mut().zip(service.latency).for_each(|(to, from)| *to = from);
            Some((convert::key_from_wire(&service.key).ok()?, into))
        };

        let instance = |instance: wire::InstanceStats| {
            let counts = InstanceStats { requests: instance.requests, in_flight: instance.in_flight };
            ((InstanceId(instance.instance), instance.attempt), counts)
        };
        Self {
            services: stats.services.into_iter().filter_map(service).collect(),
            instances: stats.instances.into_iter().map(instance).collect(),
            connections: stats.connections,
            unrouted: stats.unrouted,
            denied: stats.denied,
            blocked: stats.blocked.iter().filter_map(convert::blocked_from_wire).collect(),
            suspected: stats
                .suspected
                .iter()
                .filter_map(|id| convert::id_from_wire(id).ok().map(NodeId))
                .collect(),
        }
    }

    pub(super) fn to_wire(&self, request: u64) -> wire::Stats {
        let service = |(key, service): (&ProcessKey, &ServiceStats)| wire::ServiceStats {
            key: convert::key_to_wire(key),
            by_class: service.by_class.to_vec(),
            in_flight: service.in_flight,
            latency: service.latency.to_vec(),
            bytes_in: service.bytes_in,
            bytes_out: service.bytes_out,
            retries: service.retries,
            latency_sum_us: service.latency_sum_us,
            waiting: service.waiting,
            waited: service.waited,
            left_out: service.left_out,
            cache_hits: service.cache_hits,
            releases: service.releases.iter().map(convert::release_to_wire).collect(),
        };

        let instance = |(key, counts): (&(InstanceId, u32), &InstanceStats)| wire::InstanceStats {
            instance: key.0.0,
            attempt: key.1,
            requests: counts.requests,
            in_flight: counts.in_flight,
        };
        wire::Stats {
            is_unchanged: false,
            request,
            services: self.services.iter().map(service).collect(),
            instances: self.instances.iter().map(instance).collect(),
            connections: self.connections,
            unrouted: self.unrouted,
            denied: self.denied,
            blocked: self.blocked.iter().map(convert::blocked_to_wire).collect(),
            suspected: self.suspected.iter().map(|node| convert::id_to_wire(node.0)).collect(),
            long_responses: Vec::new(),
            ledgers: Vec::new(),
            unrouted_hosts: BTreeMap::new(),
            unanswered: Vec::new(),
        }
    }

    /// Adds what another worker counted.
    pub(super) fn add(&mut self, other: Stats) {
        for (key, theirs) in other.services {
            let ours = self.services.entry(key).or_default();
            ours.by_class.iter_mut().zip(theirs.by_class).for_each(|(to, from)| *to += from);
            ours.latency.iter_mut().zip(theirs.latency).for_each(|(to, from)| *to += from);
            ours.in_flight += theirs.in_flight;
            ours.latency_sum_us += theirs.latency_sum_us;
            ours.bytes_in += theirs.bytes_in;
            ours.bytes_out += theirs.bytes_out;
            ours.retries += theirs.retries;
            ours.waiting += theirs.waiting;
            ours.waited += theirs.waited;
            ours.left_out += theirs.left_out;
            ours.cache_hits += theirs.cache_hits;

            for (release, theirs) in &theirs.releases {
                ours.releases.entry(*release).or_default().add(theirs);
            }
        }

        for (key, theirs) in other.instances {
            let ours = self.instances.entry(key).or_default();
            ours.requests += theirs.requests;
            ours.in_flight += theirs.in_flight;
        }

        self.connections += other.connections;
        self.unrouted += other.unrouted;
        self.denied += other.denied;
        for (call, count) in other.blocked {
            *self.blocked.entry(call).or_default() += count;
        }
        self.suspected.extend(other.suspected);
    }
}

/// One service's counters in one worker. Cells: a worker is one thread.
#[derive(Debug, Default)]
pub(super) struct ServiceCounters {
    by_class: [Cell<u64>; CLASSES],
    latency: [Cell<u64>; BUCKETS],
    latency_sum_us: Cell<u64>,
    pub in_flight: Cell<u64>,
    pub bytes_in: Cell<u64>,
    pub bytes_out: Cell<u64>,
    pub retries: Cell<u64>,
    pub waiting: Cell<u64>,
    pub waited: Cell<u64>,
    pub left_out: Cell<u64>,
    pub cache_hits: Cell<u64>,
    /// The requests of clients. `by_class` and `latency` count only responses, for Prometheus.
    pub ledger: Rc<Ledger>,
    pub releases: ByRelease,
    /// Requests awaiting a response, responses from instances, and the start of the current wait without one.
    pub unanswered: Cell<u64>,
    pub answers: Cell<u64>,
    pub silent_since_ms: Cell<u64>,
}

/// Counts a request as in flight until it is dropped.
pub(super) struct InFlightGuard(Rc<ServiceCounters>);

impl InFlightGuard {
    pub fn new(counters: &Rc<ServiceCounters>) -> Self {
        if counters.unanswered.get() == 0 {
            counters.silent_since_ms.set(tick::now_ms());
        }
        counters.unanswered.set(counters.unanswered.get() + 1);
        Self(Rc::clone(counters))
    }

    pub fn answered(self) {
        count(&self.0.answers, 1);
        self.0.silent_since_ms.set(tick::now_ms());
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.unanswered.set(self.0.unanswered.get() - 1);
    }
}

/// Adds to a counter.
pub(super) fn count(cell: &Cell<u64>, more: u64) {
    cell.set(cell.get().wrapping_add(more));
}

impl ServiceCounters {
    /// Records one response: its status and the time to its head.
    pub fn answered(&self, status: http::StatusCode, took: Duration) {
        let class = usize::from(status.as_u16() / 100).clamp(1, CLASSES) - 1;
        count(&self.by_class[class], 1);
        let us = took.as_micros() as u64;
        count(&self.latency[LATENCY_BOUNDS_US.partition_point(|bound| *bound < us)], 1);
        count(&self.latency_sum_us, us);
    }

    pub fn snapshot(&self) -> ServiceStats {
        ServiceStats {
            by_class: std::array::from_fn(|i| self.by_class[i].get()),
            in_flight: self.in_flight.get(),
            latency: std::array::from_fn(|i| self.latency[i].get()),
            latency_sum_us: self.latency_sum_us.get(),
            bytes_in: self.bytes_in.get(),
            bytes_out: self.bytes_out.get(),
            retries: self.retries.get(),
            waiting: self.waiting.get(),
            waited: self.waited.get(),
            left_out: self.left_out.get(),
            cache_hits: self.cache_hits.get(),
            releases: self.releases.snapshot(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_fall_into_the_bucket_whose_bound_they_do_not_exceed() {
        let counters = ServiceCounters::default();
        for us in [0, 500, 501, 60_000_000, 60_000_001] {
            counters.answered(http::StatusCode::OK, Duration::from_micros(us));
        }
        let stats = counters.snapshot();
        assert_eq!((stats.latency[0], stats.latency[1]), (2, 1));
        assert_eq!((stats.latency[BUCKETS - 2], stats.latency[BUCKETS - 1]), (1, 1));
        assert_eq!(stats.by_class, [0, 5, 0, 0, 0]);
    }

    #[test]
    fn stats_round_trip() {
        let key = convert::key_from_wire(&wire::Process {
            tenant: "default".into(),
            app: "shop".into(),
            process: "web".into(),
        })
        .unwrap();

        let mut release = ReleaseStats { latency_sum_us: 7, ..Default::default() };
        (release.counted.requests, release.counted.errors, release.counted.latency[3]) = (3, 1, 2);

        let service = ServiceStats {
            by_class: [0, 3, 0, 1, 0],
            bytes_in: 9,
            waiting: 1,
            waited: 2,
            left_out: 3,
            cache_hits: 4,
            releases: [(ReleaseNumber(4), release)].into(),
            ..Default::default()
        };

        let call = BlockedCall { caller: key.app.clone(), is_rehearsal: true, callee: Some(key.app.clone()) };
        let one = Stats {
            services: [(key, service)].into(),
            instances: [((InstanceId(1), 2), InstanceStats { requests: 4, in_flight: 1 })].into(),
            connections: 2,
            unrouted: 1,
            denied: 3,
            blocked: [(call, 3)].into(),
            suspected: [NodeId(7)].into(),
        };

        let mut sum = one.clone();
        sum.add(one.clone());
        assert_eq!(sum.connections, 4);

        let service = sum.services.values().next().unwrap();
        assert_eq!(service.by_class, [0, 6, 0, 2, 0]);
        assert_eq!(service.releases[&ReleaseNumber(4)].counted.latency[3], 4);
        assert_eq!(Stats::from_wire(sum.to_wire(1)), sum);
    }
}
