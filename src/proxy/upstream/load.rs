//! The measurements that the balancer uses: each backend's load, and each peer's round trip.
//!
//! All workers share them. With counts of its own, each worker would take a busy instance for an idle one.

use super::backend::Key;
use crate::control::wire;
use crate::tick;
use nodectl_model::ids::NodeId;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

/// The time assumed for a request that nothing is known about. It is worth a hop to a nearby zone, but not to
/// another continent, because the request may be a long poll that delays nobody.
const UNKNOWN_REQUEST_US: u64 = 20_000;
/// The proxy cannot see whether a TCP connection is busy. This spreads them evenly over nearby zones only.
const CONNECTION_US: u64 = 4_000;
/// Most WebSockets and event streams are idle, so it takes several to outweigh a hop.
const ENDLESS_US: u64 = 100;
/// A new sample has one part in this many of a moving average, as in TCP (RFC 6298).
const SMOOTHING: u64 = 8;

/// Values that the threads of this process share by key.
pub type Registry<K, V> = Mutex<BTreeMap<K, Weak<V>>>;

static LOADS: Registry<Key, Load> = Mutex::new(BTreeMap::new());
static ROUND_TRIPS: Registry<NodeId, RoundTrip> = Mutex::new(BTreeMap::new());
static EPOCH: LazyLock<Instant> = LazyLock::new(tick::now);

/// A kind of load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    Request,
    Connection,
    /// A response that has no end of its own: see `endless.rs`.
    Endless,
}

/// The work that this proxy has given to one backend. Work from peers is left out: it is known only for local
/// backends, which would always look busier than remote ones.
#[derive(Debug, Default)]
pub struct Load {
    /// By [`Work`].
    counts: [AtomicU64; 3],
    /// The average time by which one request delays the next; 0 before the first response.
    request_us: AtomicU64,
    /// The time of the last response, or of a later request to the idle backend.
    progress_at_us: AtomicU64,
    /// The times of a local backend's last HTTP request and response, including those of peers; 0 before the first.
    requested_at_us: AtomicU64,
    responded_at_us: AtomicU64,
}

/// One unit of a [`Load`], counted until it is dropped.
#[derive(Debug)]
pub struct Counted {
    load: Arc<Load>,
    work: Work,
    /// The units of the same kind that were there before it.
    ahead: u64,
    began_us: u64,
}

/// The round trip to a peer; 0 before the first ping.
#[derive(Debug, Default)]
pub struct RoundTrip(AtomicU64);

/// Microseconds on a clock that all workers share.
pub fn now_us() -> u64 {
    tick::now().saturating_duration_since(*EPOCH).as_micros() as u64
}

/// The local backends that have sent no response since their last request. The agent finds hung instances by them.
pub fn unanswered() -> Vec<wire::Unanswered> {
    let loads = LOADS.lock().unwrap_or_else(PoisonError::into_inner);
    let all = loads.iter().filter_map(|((instance, attempt), load)| {
        let load = load.upgrade()?;
        Some(wire::Unanswered {
            instance: instance.0,
            attempt: *attempt,
            requested_at_us: load.requested_at_us.load(Relaxed),
            responded_at_us: load.responded_at_us.load(Relaxed),
        })
    });
    all.filter(|it| it.requested_at_us > it.responded_at_us).collect()
}

impl Load {
    pub fn of(backend: Key) -> Arc<Self> {
        find_or_insert(&LOADS, backend)
    }

    pub fn begin(self: &Arc<Self>, work: Work, now_us: u64) -> Counted {
        let ahead = self.counts[work as usize].fetch_add(1, Relaxed);
        if ahead == 0 && work == Work::Request {
            self.progress_at_us.store(now_us, Relaxed);
        }
        Counted { load: Arc::clone(self), work, ahead, began_us: now_us }
    }

    pub fn record_local_request(&self) {
        self.requested_at_us.store(now_us().max(1), Relaxed);
    }

    pub fn record_local_response(&self) {
        self.responded_at_us.store(now_us().max(1), Relaxed);
    }

    /// Orders the backends of one zone. Idle streams weigh little, or an instance without any would get every request.
    pub fn weight(&self) -> u64 {
        self.wait_us(UNKNOWN_REQUEST_US)
    }

    /// The time that each request in flight is expected to take. It grows while a usually fast backend is silent.
    pub fn request_us(&self, now_us: u64) -> u64 {
        let silent_us = now_us.saturating_sub(self.progress_at_us.load(Relaxed));
        match self.request_us.load(Relaxed) {
            0 => UNKNOWN_REQUEST_US,
            average => average.max(silent_us.min(UNKNOWN_REQUEST_US)),
        }
    }

    /// The expected wait behind the present work, if a request takes `request_us`.
    pub fn wait_us(&self, request_us: u64) -> u64 {
        let count = |work: Work| self.counts[work as usize].load(Relaxed);
        count(Work::Request) * request_us
            + count(Work::Connection) * CONNECTION_US
            + count(Work::Endless) * ENDLESS_US
    }
}

impl Counted {
    /// Records the head of a response. For a server with one worker, the sample is the time of one request. For a
    /// concurrent server it shrinks with the load, so that its requests do not look like a queue.
    pub fn handle_response(&self, now_us: u64) {
        let sample = (now_us.saturating_sub(self.began_us) / (self.ahead + 1)).max(1);
        // A sample that is lost to another worker's does not matter.
        self.load.request_us.store(smooth(self.load.request_us.load(Relaxed), sample), Relaxed);
        self.load.progress_at_us.store(now_us, Relaxed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.load.counts[self.work as usize].fetch_sub(1, Relaxed);
    }
}

impl RoundTrip {
    pub fn of(node: NodeId) -> Arc<Self> {
        find_or_insert(&ROUND_TRIPS, node)
    }

    /// The estimate falls at once and rises slowly, because a busy CPU only ever lengthens a ping.
    pub fn record(&self, sample: Duration) {
        let sample = sample.as_micros() as u64;
        self.0.store(smooth(self.micros(), sample).min(sample), Relaxed);
    }

    pub fn micros(&self) -> u64 {
        self.0.load(Relaxed)
    }
}

fn smooth(average: u64, sample: u64) -> u64 {
    if average == 0 { sample } else { (average * (SMOOTHING - 1) + sample) / SMOOTHING }
}

pub fn find_or_insert<K: Ord, V: Default>(registry: &Registry<K, V>, key: K) -> Arc<V> {
    let mut entries = registry.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(found) = entries.get(&key).and_then(Weak::upgrade) {
        return found;
    }

    // A sweep on every insertion would make a large first table take quadratic time.
    if entries.len().is_power_of_two() {
        entries.retain(|_, entry| entry.strong_count() > 0);
    }
    let new = Arc::default();
    entries.insert(key, Arc::downgrade(&new));
    new
}
