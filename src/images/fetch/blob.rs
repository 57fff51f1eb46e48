//! Downloads one blob from peers, resuming from another peer if needed, and verifies it before
//! making it visible.

use super::super::error::Error;
use super::super::limits::Limits;
use super::super::store::Store;
use super::super::streams::Hashed;
use super::Peer;
use nodectl_model::ids::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

/// Partial downloads kept for a retry. More than this suggests that they were abandoned.
const PARTS_KEPT: usize = 8;
/// How often each peer is asked for one blob.
const ROUNDS: usize = 3;
const BUFFER_BYTES: usize = 256 * 1024;

/// Downloads in progress. Concurrent requests for a blob wait for the first. If all peers fail, the partial
/// download is kept for this process's next attempt.
#[derive(Default)]
pub(crate) struct Fetches(Mutex<BTreeMap<Digest, Arc<Slot>>>);

#[derive(Default)]
pub(crate) struct Slot(Mutex<Option<Part>>);

impl Fetches {
    /// Returns the slot that serializes downloads of this blob.
    pub fn slot(&self, digest: &Digest) -> Arc<Slot> {
        let mut slots = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        slots.retain(|_, slot| Arc::strong_count(slot) > 1 || slot.lock().is_some());
        while slots.len() > PARTS_KEPT
            && let Some(idle) = idle(&slots)
        {
            slots.remove(&idle);
        }
        slots.entry(digest.clone()).or_default().clone()
    }

    /// Drops partial downloads that no fetch is using.
    pub fn forget_parts(&self) {
        let mut slots = self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        slots.retain(|_, slot| Arc::strong_count(slot) > 1);
    }
}

fn idle(slots: &BTreeMap<Digest, Arc<Slot>>) -> Option<Digest> {
    slots.iter().find(|(_, slot)| Arc::strong_count(slot) == 1).map(|(digest, _)| digest.clone())
}

impl Slot {
    pub fn lock(&self) -> MutexGuard<'_, Option<Part>> {
        // Poisoning is harmless: a part is verified before use.
        self.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}

/// A partial download. Its file is deleted on drop.
pub struct Part {
    path: PathBuf,
    file: File,
    hash: Hashed,
    bytes: u64,
    /// The peers that supplied the bytes.
    from: BTreeSet<String>,
}

impl Part {
    fn create(store: &Store) -> io::Result<Part> {
        let path = store.temporary_path("fetch");
        let file = File::options().write(true).create_new(true).open(&path)?;
        Ok(Part { path, file, hash: Hashed::default(), bytes: 0, from: BTreeSet::new() })
    }

    fn add(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // The file may have moved into the store. Any leftover is removed at the next start.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// The peers of one fetch, and their results.
pub(super) struct BlobFetch<'a> {
    pub store: &'a Store,
    pub limits: &'a Limits,
    peers: &'a [Arc<dyn Peer>],
    met: Mutex<Vec<Met>>,
    progress: &'a (dyn Fn(u64) + Sync),
}

#[derive(Clone, Default)]
struct Met {
    failures: u32,
    /// The peer sent wrong bytes and is not asked again.
    is_out: bool,
    last: Option<String>,
}

/// Why a transfer from a peer ended early.
enum TransferError {
    Peer(String),
    /// The data cannot be the blob.
    Lied(String),
    Disk(io::Error),
}

impl<'a> BlobFetch<'a> {
    pub fn new(
        store: &'a Store,
        peers: &'a [Arc<dyn Peer>],
        limits: &'a Limits,
        progress: &'a (dyn Fn(u64) + Sync),
    ) -> Self {
        BlobFetch { store, limits, peers, met: Mutex::new(vec![Met::default(); peers.len()]), progress }
    }

    /// Downloads and verifies a blob. `size` comes from its descriptor; without one, the document limit
    /// applies. If all peers fail, the partial download stays in `slot`.
    pub fn download(
        &self,
        digest: &Digest,
        size: Option<u64>,
        slot: &mut Option<Part>,
    ) -> Result<Part, Error> {
        let disk = |error| Error::from_io(format!("write blob {digest}"), error, self.store.root());
        // Set after a digest mismatch on bytes from several peers. Each must then send the whole blob.
        let mut alone = false;
        for _ in 0..ROUNDS {
            for (n, peer) in self.order() {
                let name = peer.name();
                if alone && slot.as_ref().is_some_and(|part| part.from.iter().any(|from| *from != name)) {
                    *slot = None;
                }

                let part = match slot {
                    Some(part) => part,
                    None => slot.insert(Part::create(self.store).map_err(disk)?),
                };
                match self.take_from(&*peer, &name, digest, size, part) {
                    Ok(()) => {}
                    Err(TransferError::Peer(reason)) => {
                        self.note(n, reason, false);
                        continue;
                    }
                    Err(TransferError::Lied(reason)) => {
                        *slot = None;
                        self.note(n, reason, true);
                        continue;
                    }
                    Err(TransferError::Disk(error)) => {
                        *slot = None;
                        return Err(disk(error));
                    }
                }

                let Some(part) = slot.take() else { continue };
                let actual = part.hash.clone().finish();
                if actual == *digest {
                    return Ok(part);
                }

                let sent_all = part.from.iter().all(|from| *from == name);
                alone |= !sent_all;
                self.note(n, format!("digest mismatch (got {actual}, expected {digest})"), sent_all);
            }
        }

        Err(self.nobody(digest))
    }

    fn take_from(
        &self,
        peer: &dyn Peer,
        name: &str,
        digest: &Digest,
        size: Option<u64>,
        part: &mut Part,
    ) -> Result<(), TransferError> {
        if size == Some(part.bytes) {
            return Ok(());
        }

        let mut reader =
            peer.open(digest, part.bytes).map_err(|error| TransferError::Peer(error.to_string()))?;
        let most = size.unwrap_or(self.limits.max_document_bytes);

        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let read = match reader.read(&mut buffer) {
                Ok(read) => read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // All bytes have arrived; the caller verifies them.
                Err(_) if size == Some(part.bytes) => return Ok(()),
                Err(error) => return Err(TransferError::Peer(error.to_string())),
            };
            if read == 0 {
                return match size {
                    Some(size) if part.bytes < size => {
                        Err(TransferError::Peer(format!("it ended after {} of {size} bytes", part.bytes)))
                    }
                    _ => Ok(()),
                };
            }
            if part.bytes + read as u64 > most {
                return Err(TransferError::Lied(format!("it sent more than {most} bytes")));
            }
            if !part.from.contains(name) {
                part.from.insert(name.to_owned());
            }
            part.add(&buffer[..read]).map_err(TransferError::Disk)?;
            (self.progress)(read as u64);
        }
    }

    /// The usable peers, fewest failures first, otherwise in the given order.
    fn order(&self) -> Vec<(usize, Arc<dyn Peer>)> {
        let met = self.met().clone();
        let mut order: Vec<usize> = (0..self.peers.len()).filter(|n| !met[*n].is_out).collect();
        order.sort_by_key(|n| met[*n].failures);
        order.into_iter().map(|n| (n, self.peers[n].clone())).collect()
    }

    fn note(&self, n: usize, reason: String, is_out: bool) {
        let met = &mut self.met()[n];
        tracing::debug!(peer = self.peers[n].name(), why = reason, "could not fetch a blob from a peer");
        met.failures += 1;
        met.is_out |= is_out;
        met.last = Some(reason);
    }

    fn nobody(&self, digest: &Digest) -> Error {
        let met = self.met();
        let asked = self.peers.iter().zip(met.iter());
        let mut asked: Vec<String> = asked
            .map(|(peer, met)| format!("{}: {}", peer.name(), met.last.as_deref().unwrap_or("not asked")))
            .collect();
        if asked.is_empty() {
            asked.push("no node that is up is known to hold it".to_owned());
        }
        Error::NoSource { what: digest.to_string(), asked }
    }

    fn met(&self) -> MutexGuard<'_, Vec<Met>> {
        self.met.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }
}
