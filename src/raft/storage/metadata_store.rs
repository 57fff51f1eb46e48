//! Rarely written metadata in sled: the store's identity and the list of snapshots. Using sled
//! safely requires the following:
//!
//! - `flush()` does not survive a power cut (it uses sync_file_range, which commits neither the
//!   file's length nor the drive's cache): each write is a flush and then fdatasync of sled's
//!   file.
//! - Its page cache may grow to 1 GiB by default.
//! - It panics on some damaged files (see `guarded`), and after a start on a full disk it may not open again.
//!   `parts.rs` can rebuild its contents from the snapshots.

use super::disk::Name;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Mutex;
use tokio::sync::oneshot;

/// Many times the size of the stored data.
const CACHE_BYTES: u64 = 256 << 10;
const SEGMENT_BYTES: usize = 64 << 10;

pub(crate) struct MetadataStore {
    backend: Backend,
    /// Dropped last, to notify the receiver that the files are closed.
    _released: oneshot::Sender<()>,
}

enum Backend {
    /// `file` is sled's, for the sync that sled leaves out.
    Sled {
        db: sled::Db,
        file: File,
    },
    Memory(Mutex<BTreeMap<Name, Bytes>>),
}

impl MetadataStore {
    /// Opens or creates the database in `dir`.
    ///
    /// # Errors
    /// Any sled error or panic. `InvalidData` means corruption.
    pub fn open(dir: &Path) -> io::Result<(Self, oneshot::Receiver<()>)> {
        std::fs::create_dir_all(dir)?;
        let db = retried(|| {
            let db = sled::Config::new()
                .path(dir)
                .cache_capacity(CACHE_BYTES)
                .segment_size(SEGMENT_BYTES)
                // Each write is synced; sled's own timer would only burn CPU.
                .flush_every_ms(None)
                .open()?;
            db.flush()?;
            Ok(db)
        })?;

        let file = File::options().read(true).write(true).open(dir.join("db"))?;
        file.sync_all()?;

        // Make the directory entries of `db` and `conf` durable too.
        for path in [dir, dir.parent().unwrap_or(dir)] {
            File::open(path)?.sync_all()?;
        }

        let (_released, released) = oneshot::channel();
        Ok((Self { backend: Backend::Sled { db, file }, _released }, released))
    }

    /// An empty store that saves nothing, for a start on a full disk.
    pub fn in_memory() -> (Self, oneshot::Receiver<()>) {
        let (_released, released) = oneshot::channel();
        (Self { backend: Backend::Memory(Mutex::default()), _released }, released)
    }

    pub fn get(&self, name: Name) -> io::Result<Option<Bytes>> {
        match &self.backend {
            Backend::Sled { db, .. } => {
                guarded(|| Ok(db.get(name.as_str())?.map(|value| Bytes::copy_from_slice(&value))))
            }
            Backend::Memory(records) => {
                Ok(records.lock().expect("no panic while it is locked").get(&name).cloned())
            }
        }
    }

    /// Durable when this returns, unless the store is in memory.
    pub fn put(&self, name: Name, record: &[u8]) -> io::Result<()> {
        match &self.backend {
            Backend::Sled { db, file } => {
                guarded(|| {
                    db.insert(name.as_str(), record)?;
                    db.flush().map(drop)
                })?;
                file.sync_data()
            }
            Backend::Memory(records) => {
                records
                    .lock()
                    .expect("no panic while it is locked")
                    .insert(name, Bytes::copy_from_slice(record));
                Ok(())
            }
        }
    }
}

/// Retries while sled's file is locked: a sled thread of a store just closed in this process may hold the
/// lock briefly. No other process can, because we already hold the directory lock.
fn retried<T>(work: impl Fn() -> sled::Result<T>) -> io::Result<T> {
    for _ in 0..200 {
        match guarded(&work) {
            Err(e) if e.to_string().contains("could not acquire lock") => {
                std::thread::sleep(std::time::Duration::from_millis(10));
            }
            other => return other,
        }
    }
    guarded(work)
}

/// Converts sled's panics on some damaged files into errors.
fn guarded<T>(work: impl FnOnce() -> sled::Result<T>) -> io::Result<T> {
    let invalid = |reason: String| io::Error::new(io::ErrorKind::InvalidData, reason);
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        // Pass OS errors through; others, such as "failed to fill whole buffer", mean corruption.
        Ok(Err(sled::Error::Io(e))) if e.raw_os_error().is_some() => Err(e),
        Ok(Err(e)) => Err(invalid(format!("sled: {e}"))),
        Err(panic) => {
            let text = panic
                .downcast_ref::<String>()
                .map(String::as_str)
                .or_else(|| panic.downcast_ref::<&str>().copied())
                .unwrap_or("no reason given");
            Err(invalid(format!("sled gave up: {text}")))
        }
    }
}
