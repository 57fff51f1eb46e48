//! A worker's encoded projection on disk, so that it can start without a server.
//!
//! ```text
//! whole:    hash, projection                    only read: workers before 0.6 stored it
//! journal:  MAGIC, then for each change: length, inverted length, hash, patch
//! ```
//! Once no node can return to version 0.8, the patches are encrypted, because they hold the apps' variables.
//!
//! A projection is its routes, followed by the rest. Most changes only add entries to the end of the routes, where they
//! replace earlier entries with the same key, so the routes need not be encoded or compared again.
//!
//! The file is not synced: if a power cut loses it, a server resends the state.

use anyhow::Context;
use nodectl_pki::StorageKey;
use nodectl_proto::difference::patch;
use nodectl_proto::v1;
use prost::Message;
use std::io::{self, Write};
use std::path::PathBuf;

const MAGIC: &[u8] = b"nodectl projection journal 1\n";
const ENCRYPTED_MAGIC: &[u8] = b"nodectl projection journal 2\n";
/// Each entry costs a copy of the projection when the worker starts.
const ENTRIES_MAX: usize = 500;
/// The patches may take as much space as the projection, and this much more.
const SLACK_BYTES: usize = 64 << 10;

pub(super) struct CacheFile {
    path: PathBuf,
    key: StorageKey,
    is_encrypted: bool,
    /// `None` if the next change must rewrite the file.
    journal: Option<Journal>,
}

/// The contents of a journal that this process has written.
struct Journal {
    projection: Vec<u8>,
    routes_bytes: usize,
    entries: usize,
    patch_bytes: usize,
    /// The size of the projection without replaced entries, when it was last encoded whole.
    whole_bytes: usize,
}

impl CacheFile {
    pub fn new(path: PathBuf, key: StorageKey) -> Self {
        Self { path, key, is_encrypted: false, journal: None }
    }

    /// Encrypts the file from the next write on.
    pub fn encrypt(&mut self) {
        if !self.is_encrypted {
            self.is_encrypted = true;
            self.discard_history();
        }
    }

    /// Returns the stored projection, or `None` if there is no file.
    pub fn read(&self) -> anyhow::Result<Option<Vec<u8>>> {
        let bytes = match std::fs::read(&self.path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if let Some(entries) = bytes.strip_prefix(ENCRYPTED_MAGIC) {
            return replay(entries, Some(&self.key)).map(Some);
        }
        match bytes.strip_prefix(MAGIC) {
            Some(entries) => replay(entries, None).map(Some),
            None => Ok(Some(verify(&bytes)?.to_vec())),
        }
    }

    /// Makes the next write remove all earlier projections from the file.
    pub fn discard_history(&mut self) {
        self.journal = None;
    }

    pub fn write(&mut self, routes: &[u8], rest: &[u8]) -> io::Result<()> {
        let projection = [routes, rest].concat();
        // A failure may leave half an entry, so only success puts the journal back.
        let journal = self.journal.take().filter(Journal::has_capacity);

        let (entries, patch_bytes) = match journal {
            Some(old) => {
                let appended = self.append(&patch::between(&old.projection, &projection))?;
                (old.entries + 1, old.patch_bytes + appended)
            }
            None => {
                let magic = if self.is_encrypted { ENCRYPTED_MAGIC } else { MAGIC };
                let entry = encode_entry(&patch::between(&[], &projection), self.writing_key());
                self.replace(&[magic, &entry[..]].concat())?;
                (1, 0)
            }
        };
        let whole_bytes = projection.len();
        self.journal =
            Some(Journal { projection, routes_bytes: routes.len(), entries, patch_bytes, whole_bytes });
        Ok(())
    }

    /// Adds `more_routes` to the stored routes, and replaces the rest. Returns `false` if the file needs a whole
    /// projection instead.
    pub fn extend(&mut self, more_routes: &[u8], rest: &[u8]) -> io::Result<bool> {
        let Some(mut journal) = self.journal.take().filter(Journal::has_capacity) else { return Ok(false) };
        let kept_bytes = journal.routes_bytes;

        let mut patch = patch::between(&journal.projection[kept_bytes..], rest);
        patch.steps.iter_mut().for_each(|step| step.copy_offset += kept_bytes as u32);
        let kept = v1::PatchStep { copy_length: kept_bytes as u32, ..Default::default() };
        let added = v1::PatchStep { literal: more_routes.to_vec().into(), ..Default::default() };
        patch.steps.splice(..0, [kept, added]);
        journal.patch_bytes += self.append(&patch)?;

        journal.entries += 1;
        journal.routes_bytes += more_routes.len();
        journal.projection.truncate(kept_bytes);
        journal.projection.extend_from_slice(more_routes);
        journal.projection.extend_from_slice(rest);
        self.journal = Some(journal);
        Ok(true)
    }

    fn writing_key(&self) -> Option<&StorageKey> {
        self.is_encrypted.then_some(&self.key)
    }

    /// Returns the size of the entry.
    fn append(&self, patch: &v1::Patch) -> io::Result<usize> {
        let entry = encode_entry(patch, self.writing_key());
        std::fs::OpenOptions::new().append(true).open(&self.path)?.write_all(&entry)?;
        Ok(entry.len())
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let temporary = self.path.with_extension("new");
        std::fs::write(&temporary, bytes)?;
        std::fs::rename(&temporary, &self.path)
    }
}

impl Journal {
    fn has_capacity(&self) -> bool {
        self.entries < ENTRIES_MAX && self.patch_bytes < self.whole_bytes + SLACK_BYTES
    }
}

fn encode_entry(patch: &v1::Patch, key: Option<&StorageKey>) -> Vec<u8> {
    let plain = patch.encode_to_vec();
    let entry = match key {
        Some(key) => with_hash(&key.encrypt(&plain)),
        None => with_hash(&plain),
    };
    let length = entry.len() as u32;
    [&length.to_le_bytes()[..], &(!length).to_le_bytes()[..], &entry[..]].concat()
}

/// Ignores an incomplete last entry, which a crash may leave. Other damage is an error, because the projection
/// before it could be of any age.
fn replay(mut entries: &[u8], key: Option<&StorageKey>) -> anyhow::Result<Vec<u8>> {
    let mut projection = Vec::new();
    while let Some((length, rest)) = entries.split_first_chunk::<4>()
        && let Some((inverted, rest)) = rest.split_first_chunk::<4>()
    {
        // A damaged length could point past the end of the file, like that of an incomplete entry.
        let length = u32::from_le_bytes(*length);
        let is_intact = length == !u32::from_le_bytes(*inverted);
        anyhow::ensure!(is_intact, "it is damaged");
        let Some((entry, rest)) = rest.split_at_checked(length as usize) else { break };

        let stored = verify(entry)?;
        let change = match key {
            Some(key) => v1::Patch::decode(&key.decrypt(stored).context("it has another node's key")?[..])?,
            None => v1::Patch::decode(stored)?,
        };
        projection = patch::apply(&projection, &change)?;
        entries = rest;
    }
    anyhow::ensure!(!projection.is_empty(), "it is truncated");
    Ok(projection)
}

fn with_hash(body: &[u8]) -> Vec<u8> {
    [&blake3::hash(body).as_bytes()[..], body].concat()
}

fn verify(bytes: &[u8]) -> anyhow::Result<&[u8]> {
    let (hash, body) = bytes.split_at_checked(32).context("it is truncated")?;
    anyhow::ensure!(blake3::hash(body).as_bytes() == hash, "it is damaged");
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// About 50 kB, of which only the index changes.
    fn projection(index: u64) -> Vec<u8> {
        let edge = v1::SealedSecrets { ciphertext: vec![7; 50_000].into(), ..Default::default() };
        let version = v1::ViewVersion { incarnation: 1, index };
        v1::Projection { version: Some(version), edge: Some(edge), ..Default::default() }.encode_to_vec()
    }

    #[test]
    fn change_appends_its_own_size_until_the_journal_is_full() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = CacheFile::new(dir.path().join("projection"), StorageKey::derive(&[1; 32]));
        let mut sizes = Vec::new();
        for index in 0..510 {
            cache.write(&[], &projection(index)).unwrap();
            sizes.push(std::fs::metadata(&cache.path).unwrap().len());
        }

        assert!((1..100).contains(&(sizes[2] - sizes[1])), "{sizes:?}");
        assert!(sizes[500] < 50_200, "{sizes:?}");
        assert_eq!(cache.read().unwrap(), Some(projection(509)));
    }

    #[test]
    fn encryption_leaves_no_plain_entry_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = CacheFile::new(dir.path().join("projection"), StorageKey::derive(&[1; 32]));
        let is_plain =
            |cache: &CacheFile| std::fs::read(&cache.path).unwrap().windows(32).any(|it| it == [7; 32]);
        cache.write(&[], &projection(1)).unwrap();
        assert!(is_plain(&cache));

        cache.encrypt();
        for index in [2, 3] {
            cache.write(&[], &projection(index)).unwrap();
        }

        assert!(!is_plain(&cache));
        assert_eq!(cache.read().unwrap(), Some(projection(3)));
        assert!(CacheFile::new(cache.path.clone(), StorageKey::derive(&[2; 32])).read().is_err());
    }

    #[test]
    fn stored_whole_projection_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let cache = CacheFile::new(dir.path().join("projection"), StorageKey::derive(&[1; 32]));
        std::fs::write(&cache.path, [blake3::hash(b"routes").as_bytes(), &b"routes"[..]].concat()).unwrap();
        assert_eq!(cache.read().unwrap(), Some(b"routes".to_vec()));
    }

    #[test]
    fn torn_entry_is_ignored_and_other_damage_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut cache = CacheFile::new(dir.path().join("projection"), StorageKey::derive(&[1; 32]));
        for index in 1..=3 {
            cache.write(&[], &projection(index)).unwrap();
        }
        let mut bytes = std::fs::read(&cache.path).unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&cache.path, bytes).unwrap();
            cache.read()
        };

        assert_eq!(read(&bytes[..bytes.len() - 1]).unwrap(), Some(projection(2)));
        assert_eq!(read(&bytes[..1000]).unwrap_err().to_string(), "it is truncated");
        bytes[1000] ^= 1;
        assert_eq!(read(&bytes).unwrap_err().to_string(), "it is damaged");
    }

    #[test]
    fn damage_to_any_byte_of_a_later_entry_differs_from_a_cut_there() {
        let first = encode_entry(&patch::between(&[], &projection(1)), None);
        let entries =
            [first.clone(), encode_entry(&patch::between(&projection(1), &projection(2)), None)].concat();

        for position in first.len()..entries.len() {
            let mut damaged = entries.clone();
            damaged[position] ^= 0x80;
            assert_eq!(replay(&damaged, None).unwrap_err().to_string(), "it is damaged", "{position}");
            assert_eq!(replay(&entries[..position], None).unwrap(), projection(1), "{position}");
        }
    }
}
