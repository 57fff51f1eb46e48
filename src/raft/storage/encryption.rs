//! Encrypts log entries and snapshots on their way to the disk, with the node's own key.
//!
//! ```text
//! log entry:  its record           ─► one record of the kind `Encrypted`
//! snapshot:   its bytes, in parts  ─► one such record for each part
//! ```
//!
//! Everything above this module sees the plain bytes, and so do peers: a snapshot's size and hash are those of its
//! plain form. Entries are encrypted on the writer's thread. Votes have no values, and stay plain.
//!
//! A store with plain files starts a new segment for its first encrypted entry. Two snapshots then replace those files.

use super::disk::{Disk, Name, Op};
use super::envelope::{Fault, HEADER_BYTES, Kind, has_kind, open, payload_length, seal};
use super::parts::Parts;
use bytes::{Buf, Bytes};
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_pki::StorageKey;
use std::borrow::Cow;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// The plain size of a snapshot's part.
pub(crate) const PART_BYTES: usize = 256 << 10;

/// The key of a store, and whether the store uses it for writing. The default has no key.
///
/// A store that version 0.8 has written stays plain while its node may still return to that version.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encryption {
    key: Option<StorageKey>,
    is_on: Arc<AtomicBool>,
    /// Whether this process has read or written a plain entry or snapshot.
    has_seen_plain: Arc<AtomicBool>,
    /// The first entry after the segments that may have plain bytes.
    end_of_plain: Arc<OnceLock<u64>>,
}

impl Encryption {
    pub fn new(key: Option<StorageKey>) -> Self {
        Self { key, ..Self::default() }
    }

    pub fn turn_on(&self) {
        self.is_on.store(true, Relaxed);
    }

    pub fn follow_level(&self, feature_level: u32) {
        if feature_level >= LEVEL_9 {
            self.turn_on();
        }
    }

    /// The index that the oldest snapshot must reach for all plain files to be deleted. `None` if there were none, or
    /// if they are still needed.
    pub fn end_of_plain(&self) -> Option<u64> {
        self.end_of_plain.get().copied()
    }

    /// Opens a snapshot file of either form, to read its plain bytes.
    pub fn open_snapshot(&self, path: &Path) -> io::Result<Box<dyn Read + Send>> {
        let file = File::open(path)?;
        let mut header = [0; HEADER_BYTES];
        let length = file.read_at(&mut header, 0)?;
        if !has_kind(&header[..length], Kind::Encrypted) {
            self.has_seen_plain.store(true, Relaxed);
            return Ok(Box::new(file));
        }
        Ok(Box::new(PartReader { file, encryption: self.clone(), plain: Bytes::new() }))
    }

    /// The form for one new snapshot file. It does not change halfway through the file.
    pub fn snapshot_form(&self) -> SnapshotForm {
        SnapshotForm(self.writing_key().cloned())
    }

    fn writing_key(&self) -> Option<&StorageKey> {
        if self.is_on.load(Relaxed) { self.key.as_ref() } else { None }
    }

    /// # Errors
    /// `InvalidData` for damage, and `PermissionDenied` for an intact record that has another key.
    fn decrypt(&self, place: &[u8], record: &Bytes) -> io::Result<Bytes> {
        let frame: Bytes = open(Kind::Encrypted, place, record)?;
        let Some(plain) = self.key.as_ref().and_then(|key| key.decrypt(&frame)) else {
            let reason = "it is encrypted with a key that is not in this node's directory `keys`";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        };

        // A restarted server may append entries before it has replayed the feature level.
        self.turn_on();
        Ok(plain.into())
    }
}

/// Either encrypted with a key, or plain.
pub(crate) struct SnapshotForm(Option<StorageKey>);

impl SnapshotForm {
    /// The bytes to store for the next `plain` bytes of the snapshot.
    pub fn encode<'a>(&self, plain: &'a [u8]) -> Cow<'a, [u8]> {
        let Some(key) = &self.0 else { return Cow::Borrowed(plain) };
        let mut stored = Vec::new();
        for part in plain.chunks(PART_BYTES) {
            stored.extend_from_slice(&encrypt(key, b"", part));
        }
        Cow::Owned(stored)
    }
}

/// Stores each write as parts of a snapshot, so it belongs behind a buffer of [`PART_BYTES`].
pub(crate) struct PartWriter {
    pub file: File,
    pub form: SnapshotForm,
}

impl Write for PartWriter {
    fn write(&mut self, plain: &[u8]) -> io::Result<usize> {
        self.file.write_all(&self.form.encode(plain))?;
        Ok(plain.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

struct PartReader {
    file: File,
    encryption: Encryption,
    /// The unread rest of the current part.
    plain: Bytes,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.plain.is_empty() {
            self.plain = self.next_part()?;
        }

        let length = buffer.len().min(self.plain.len());
        self.plain.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

impl PartReader {
    /// Empty at the end of the file.
    fn next_part(&self) -> io::Result<Bytes> {
        let mut record = Vec::new();
        if (&self.file).take(HEADER_BYTES as u64).read_to_end(&mut record)? == 0 {
            return Ok(Bytes::new());
        }

        let Some(length) = payload_length(&record).filter(|length| *length <= 2 * PART_BYTES) else {
            return Err(Fault::Damaged("has something else where a part should start".into()).into());
        };
        (&self.file).take(length as u64).read_to_end(&mut record)?;
        self.encryption.decrypt(b"", &record.into())
    }
}

/// A disk whose log entries are encrypted.
pub(crate) struct EncryptedDisk {
    pub disk: Parts,
    pub encryption: Encryption,
}

impl Disk for EncryptedDisk {
    fn write(&self, ops: &[Op]) -> io::Result<()> {
        let Encryption { has_seen_plain, end_of_plain, .. } = &self.encryption;
        let first_index = ops.iter().find_map(|op| match op {
            Op::PutEntry { index, .. } => Some(*index),
            Op::RemoveEntries(_) | Op::Put { .. } => None,
        });
        let Some(first_index) = first_index else { return self.disk.write(ops) };
        let Some(key) = self.encryption.writing_key() else {
            has_seen_plain.store(true, Relaxed);
            return self.disk.write(ops);
        };

        if has_seen_plain.load(Relaxed) && end_of_plain.get().is_none() {
            self.disk.retire_segments()?;
            end_of_plain.get_or_init(|| first_index);
        }

        let stored = |op: &Op| match op {
            Op::PutEntry { index, record } => {
                Op::PutEntry { index: *index, record: encrypt(key, &index.to_be_bytes(), record).into() }
            }
            other => other.clone(),
        };
        self.disk.write(&ops.iter().map(stored).collect::<Vec<_>>())
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync()
    }

    fn get(&self, name: Name) -> io::Result<Option<Bytes>> {
        self.disk.get(name)
    }

    fn entries(&self, range: Range<u64>, limit_bytes: usize) -> io::Result<Vec<(u64, Bytes)>> {
        let mut entries = self.disk.entries(range, limit_bytes)?;
        for (index, record) in &mut entries {
            if has_kind(record, Kind::Encrypted) {
                *record = self.encryption.decrypt(&index.to_be_bytes(), record)?;
            } else {
                self.encryption.has_seen_plain.store(true, Relaxed);
            }
        }
        Ok(entries)
    }

    fn size_bytes(&self) -> u64 {
        self.disk.size_bytes()
    }
}

/// `place` is the one that version 0.8 expects there, so that it reports a newer store, and not a damaged one.
fn encrypt(key: &StorageKey, place: &[u8], plain: &[u8]) -> Vec<u8> {
    seal(Kind::Encrypted, place, &Bytes::from(key.encrypt(plain)))
}
