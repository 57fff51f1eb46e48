//! The entries of all workers, within one budget of memory.
//!
//! Each tenant has a `quick_cache` of its own. Any of them may grow to the whole budget, and room is always made in the
//! largest, so that a tenant loses entries only while it has more than each of the others.

use super::entry::Entry;
use crate::http::budget::{Budget, Reservation};
use bytes::Bytes;
use nodectl_model::ids::TenantName;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// A sixteenth of a server with 1 GB.
const ENTRIES_BYTES_MAX: u64 = 64 << 20;
/// The responses to one URL that differ by `Vary`.
const VARIANTS_MAX: usize = 4;
/// After this, a request no longer waits for another's response, and asks the app itself.
const TURN_TIMEOUT: Duration = Duration::from_secs(10);
const SITE_FLAGS_MAX: usize = 16_384;

pub static STORE: Store = Store::new(ENTRIES_BYTES_MAX);
/// All bodies: those of entries, those being received, and evicted ones that slow clients still read.
static BODIES: Budget = Budget::new(96 << 20);
static FETCHING: Mutex<BTreeMap<Key, watch::Receiver<()>>> = Mutex::new(BTreeMap::new());
static SITE_FLAGS: LazyLock<Cache<Key, Arc<AtomicBool>>> = LazyLock::new(|| Cache::new(SITE_FLAGS_MAX));

/// A BLAKE3 hash, so that a long URL takes no memory.
pub type Key = [u8; 32];
/// Newest first.
pub type Variants = Arc<[Arc<Entry>]>;
pub type TenantEntries = Cache<Key, Variants, ByMemory>;

#[derive(Clone, Debug)]
pub struct ByMemory;

impl Weighter<Key, Variants> for ByMemory {
    fn weight(&self, _: &Key, variants: &Variants) -> u64 {
        variants.iter().map(|entry| entry.memory_bytes() as u64).sum()
    }
}

#[derive(Debug)]
pub struct Store {
    bytes_max: u64,
    /// Hits do not take this lock.
    tenants: Mutex<BTreeMap<TenantName, Arc<TenantEntries>>>,
}

impl Store {
    const fn new(bytes_max: u64) -> Self {
        Self { bytes_max, tenants: Mutex::new(BTreeMap::new()) }
    }

    pub fn entries_of(&self, tenant: &TenantName) -> Arc<TenantEntries> {
        let mut tenants = lock(&self.tenants);
        if let Some(entries) = tenants.get(tenant) {
            return Arc::clone(entries);
        }

        // `set_capacity` rounds the hot share down, which only a share of 1 survives.
        let options =
            OptionsBuilder::new().shards(1).hot_allocation(1.0).weight_capacity(self.bytes_max).build();
        let options = options.expect("the capacity is set");
        let entries = Arc::new(Cache::with_options(
            options,
            ByMemory,
            DefaultHashBuilder::default(),
            DefaultLifecycle::default(),
        ));
        tenants.retain(|_, other| Arc::strong_count(other) > 1 || !other.is_empty());
        tenants.insert(tenant.clone(), Arc::clone(&entries));
        entries
    }

    /// Adds an entry in the place of the same variant, and evicts others until all fit.
    pub fn insert(&self, entries: &TenantEntries, key: Key, entry: &Arc<Entry>) {
        let tenants = lock(&self.tenants);
        let mut variants = entries.peek(&key).map(|others| others.to_vec()).unwrap_or_default();
        variants.retain(|other| !other.is_same_variant(entry));
        variants.insert(0, Arc::clone(entry));
        variants.truncate(VARIANTS_MAX);
        entries.insert(key, variants.into());

        while tenants.values().map(|it| it.weight()).sum::<u64>() > self.bytes_max {
            let Some(largest) = tenants.values().max_by_key(|it| it.weight()) else { return };
            largest.set_capacity(largest.weight().saturating_sub(1));
            largest.set_capacity(self.bytes_max);
        }
    }
}

/// The flag that says whether a release is a static site. One that was evicted is learned again.
pub fn site_flag(release: Key) -> Arc<AtomicBool> {
    let new = || Ok::<_, std::convert::Infallible>(Arc::default());
    let Ok(flag) = SITE_FLAGS.get_or_insert_with(&release, new);
    flag
}

/// The right to fetch a key for all requests that want it.
#[derive(Debug)]
pub struct Turn {
    key: Key,
    _done: watch::Sender<()>,
}

impl Turn {
    /// Returns `None` after waiting for another request's turn. Requests wait only once, so that those for a response
    /// that is never stored do not form a queue.
    pub async fn take_or_wait(key: Key) -> Option<Self> {
        let mut other = {
            let mut fetching = lock(&FETCHING);
            let Some(other) = fetching.get(&key) else {
                let (done, waiting) = watch::channel(());
                fetching.insert(key, waiting);
                return Some(Self { key, _done: done });
            };
            other.clone()
        };
        // Nothing is ever sent, so this ends when the sender is dropped.
        let _ = tokio::time::timeout(TURN_TIMEOUT, other.changed()).await;
        None
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        lock(&FETCHING).remove(&self.key);
    }
}

/// Bytes that count against the budget for as long as anything refers to them.
#[derive(Debug)]
pub struct Charged {
    data: Vec<u8>,
    reservation: Reservation,
}

impl Charged {
    pub fn new() -> Self {
        Self { data: Vec::new(), reservation: Reservation::empty(&BODIES) }
    }

    /// Makes room for `bytes` in all. Returns false if the budget has none.
    pub fn reserve(&mut self, bytes: usize) -> bool {
        if bytes > self.data.capacity() {
            self.reservation.resize(bytes);
            if self.reservation.bytes() < bytes {
                return false;
            }
            self.data.reserve_exact(bytes - self.data.len());
        }
        true
    }

    /// Returns false, and appends nothing, if the budget has no room or the result would exceed `bytes_max`.
    pub fn append(&mut self, more: &[u8], bytes_max: usize) -> bool {
        let needed = self.data.len() + more.len();
        let doubled = needed.max(2 * self.data.len()).min(bytes_max);
        let fits = needed <= bytes_max && (needed <= self.data.capacity() || self.reserve(doubled));
        if fits {
            self.data.extend_from_slice(more);
        }
        fits
    }

    pub fn freeze(mut self) -> Bytes {
        self.data.shrink_to_fit();
        self.reservation.resize(self.data.len());
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::super::entry::Head;
    use super::*;
    use crate::upstream::exchange::UpstreamRequest;
    use std::time::Instant;

    #[test]
    fn tenant_that_floods_the_cache_evicts_only_down_to_an_equal_share() {
        let store = Store::new(1_000_000);
        let fill = |tenant: &str, count: u8| {
            let entries = store.entries_of(&TenantName::new(tenant).unwrap());
            for number in 0..count {
                let head = Head::new(&UpstreamRequest::default(), &http::HeaderMap::new(), None).unwrap();
                let entry = Entry::new(head, vec![0; 49_000].into(), Instant::now());
                store.insert(&entries, [number; 32], &Arc::new(entry));
            }
            entries
        };

        let small = fill("small", 2);
        let first = fill("first", 100);
        assert_eq!([small.len(), first.len()], [2, 18]);

        let flooding = fill("flooding", 250);
        assert_eq!([small.len(), first.len(), flooding.len()], [2, 9, 9]);
    }

    #[test]
    fn body_stops_growing_at_its_limit() {
        let mut body = Charged::new();
        assert!(body.append(b"abc", 5) && body.append(b"de", 5) && !body.append(b"f", 5));
        assert_eq!(body.freeze(), "abcde");
    }
}
