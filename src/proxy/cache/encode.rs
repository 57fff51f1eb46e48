//! Compresses each stored text once, on a thread of its own, with gzip and then with Brotli.

use super::store::{Charged, Key};
use crate::routing::compress::accepts;
use bytes::Bytes;
use http::HeaderMap;
use quick_cache::sync::Cache;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, LazyLock, OnceLock, Weak};

/// More than the scripts of one page. A text that finds the queue full tries again at its next hit.
const QUEUED_MAX: usize = 64;
/// A body that is no longer listed is only compressed again.
const BODIES_MAX: usize = 8192;
/// Up to this size, Brotli's slow search takes a second or two. It saves a tenth.
const THOROUGH_BYTES_MAX: usize = 1 << 20;
/// Requests and apps come first.
const NICENESS: i32 = 10;

/// The thread starts with the first text. Seccomp lets the proxy start threads, and lower their priority.
static QUEUE: LazyLock<SyncSender<Job>> = LazyLock::new(|| {
    let (queue, jobs) = sync_channel(QUEUED_MAX);
    if let Err(error) = std::thread::Builder::new().name("compress".into()).spawn(move || work(jobs)) {
        tracing::warn!(%error, "could not start the thread that compresses cached files");
    }
    queue
});

/// By the hash of the body. Clients can make many keys for one file, and most files outlast a release.
static BY_BODY: LazyLock<Cache<Key, Weak<Encodings>>> = LazyLock::new(|| Cache::new(BODIES_MAX));

/// The compressed forms of one body, which appear as they are made.
#[derive(Debug, Default)]
pub struct Encodings {
    is_requested: AtomicBool,
    gzip: OnceLock<Bytes>,
    brotli: OnceLock<Bytes>,
}

struct Job {
    /// An entry that was evicted meanwhile needs no work.
    encodings: Weak<Encodings>,
    body: Bytes,
}

impl Encodings {
    /// Those of another entry with the same body, or else new ones.
    pub fn of(body: &[u8]) -> Arc<Self> {
        let key: Key = blake3::hash(body).into();
        BY_BODY.get(&key).and_then(|shared| shared.upgrade()).unwrap_or_else(|| {
            let encodings = Arc::<Self>::default();
            BY_BODY.insert(key, Arc::downgrade(&encodings));
            encodings
        })
    }

    pub fn request(self: &Arc<Self>, body: &Bytes) {
        if !self.is_requested.load(Relaxed) && !self.is_requested.swap(true, Relaxed) {
            let job = Job { encodings: Arc::downgrade(self), body: body.clone() };
            if QUEUE.try_send(job).is_err() {
                self.is_requested.store(false, Relaxed);
            }
        }
    }

    /// The smallest form that is ready and that the client accepts, with its name.
    pub fn best_for(&self, request: &HeaderMap) -> Option<(&'static str, Bytes)> {
        [("br", &self.brotli), ("gzip", &self.gzip)].into_iter().find_map(|(coding, encoded)| {
            let encoded = encoded.get()?;
            accepts(request, coding).then(|| (coding, encoded.clone()))
        })
    }

    /// Both forms together may take as much memory as the body.
    fn make(&self, body: &[u8]) -> io::Result<()> {
        let gzip = flate2::read::GzEncoder::new(body, flate2::Compression::default());
        let Some(gzip) = read_up_to(gzip, body.len())? else { return Ok(()) };
        let gzip_bytes = self.gzip.get_or_init(|| gzip).len();

        let quality = if body.len() <= THOROUGH_BYTES_MAX { 10 } else { 6 };
        // The encoder's memory grows with its window, which need not exceed the body.
        let window_bits = body.len().next_power_of_two().ilog2().clamp(16, 22);
        let brotli = brotli::CompressorReader::new(body, 16 << 10, quality, window_bits);
        if let Some(brotli) = read_up_to(brotli, gzip_bytes.min(body.len() - gzip_bytes))? {
            self.brotli.get_or_init(|| brotli);
        }
        Ok(())
    }
}

fn work(jobs: Receiver<Job>) {
    // On Linux this affects only the calling thread. If it fails, compression merely competes with requests.
    let _ = rustix::process::nice(NICENESS);
    for job in jobs {
        if let Some(encodings) = job.encodings.upgrade()
            && let Err(error) = encodings.make(&job.body)
        {
            tracing::warn!(%error, "could not compress a cached file");
        }
    }
}

/// `None` if the output is longer than `bytes_max`, or the budget has no room for it.
fn read_up_to(mut encoder: impl Read, bytes_max: usize) -> io::Result<Option<Bytes>> {
    let mut output = Vec::new();
    encoder.read_to_end(&mut output)?;
    let mut charged = Charged::new();
    Ok(charged.append(&output, bytes_max).then(|| charged.freeze()))
}
