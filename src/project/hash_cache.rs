//! Remembers the hashes of a source's files between commands, as Git's index does, so that only changed files are read.
//!
//! A file counts as unchanged while its device, inode, size, modification time and change time are. No program can set
//! the change time, so an edit that keeps the size and the modification time is noticed.
//!
//! ```text
//! ~/.cache/nodectl/hashes/HASH_OF_THE_ROOT   records of a stamp and a hash, and then a checksum
//! ```

use super::file_list::{self, Hash};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// A file could change again within the resolution of its times, which is two seconds on FAT. The hash of a younger
/// file is not kept. Git calls such an entry racily clean.
const SETTLED_AFTER_S: i64 = 3;
/// Less than this is read again faster than the cache is written.
const SAVED_BYTES_MIN: u64 = 1 << 20;
const STAMP_BYTES: usize = 16;
const RECORD_BYTES: usize = STAMP_BYTES + blake3::OUT_LEN;
/// The caches of other sources go, beginning with the one that was written longest ago.
const SOURCES_MAX: usize = 50;

/// The state of a file, without its content.
#[derive(Clone, Copy, Debug)]
pub struct Stamp {
    id: u128,
    /// The later of its two times, in Unix seconds.
    changed_s: i64,
    size_bytes: u64,
}

/// A cache that cannot be read or written only costs time.
#[derive(Default)]
pub struct HashCache {
    /// `None` if nothing is kept.
    file: Option<PathBuf>,
    hashes: BTreeMap<u128, Hash>,
    opened_s: i64,
    /// The cost of computing the new hashes again.
    unsaved_bytes: u64,
}

impl Stamp {
    /// `metadata` must be read before the content.
    pub fn of(metadata: &Metadata) -> Self {
        let fields = [
            metadata.dev().to_le_bytes(),
            metadata.ino().to_le_bytes(),
            metadata.len().to_le_bytes(),
            metadata.mtime().to_le_bytes(),
            metadata.mtime_nsec().to_le_bytes(),
            metadata.ctime().to_le_bytes(),
            metadata.ctime_nsec().to_le_bytes(),
        ];
        // Without a change time, as on some shared directories of virtual machines, an edit could go unnoticed.
        let changed_s = if metadata.ctime() > 0 { metadata.ctime().max(metadata.mtime()) } else { i64::MAX };
        Self {
            id: stamp_id(blake3::hash(fields.as_flattened()).as_bytes()),
            changed_s,
            size_bytes: metadata.len(),
        }
    }
}

impl HashCache {
    /// Opens the user's cache for the source at `root`, which has this many `entries`.
    pub fn of_user(root: &Path, entries: usize) -> Self {
        let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let caches = absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")));
        // A cache inside the source would change it.
        let place = caches.zip(root.canonicalize().ok()).filter(|(caches, root)| !caches.starts_with(root));
        let Some((caches, root)) = place else { return Self::default() };

        let name = blake3::hash(root.as_os_str().as_encoded_bytes()).to_string();
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs() as i64);
        Self::open(caches.join("nodectl/hashes").join(name), entries, now_s)
    }

    fn open(file: PathBuf, entries: usize, now_s: i64) -> Self {
        let bytes = fs::read(&file).unwrap_or_default();
        let records = match bytes.split_last_chunk::<{ blake3::OUT_LEN }>() {
            Some((records, checksum)) if blake3::hash(records) == *checksum => records,
            _ => &[],
        };

        // The records of earlier versions of files accumulate, until they are the majority.
        let records = records.as_chunks::<RECORD_BYTES>().0;
        let records = if records.len() > 2 * entries { &[] } else { records };
        let hashes = records.iter().filter_map(|record| Some((stamp_id(record), *record.last_chunk()?)));
        Self { file: Some(file), hashes: hashes.collect(), opened_s: now_s, unsaved_bytes: 0 }
    }

    /// The hash of the file at `path`, which is called only if the file must be read.
    pub fn hash(&mut self, stamp: Stamp, path: impl FnOnce() -> PathBuf) -> io::Result<Hash> {
        if let Some(known) = self.hashes.get(&stamp.id) {
            return Ok(*known);
        }

        let hash = file_list::hash_file(&path())?;
        if stamp.changed_s <= self.opened_s - SETTLED_AFTER_S {
            self.hashes.insert(stamp.id, hash);
            self.unsaved_bytes += stamp.size_bytes + file_list::ENTRY_BYTES;
        }
        Ok(hash)
    }

    pub fn save(self) {
        if let Some(file) = self.file.as_ref().filter(|_| self.unsaved_bytes >= SAVED_BYTES_MIN) {
            let _ = self.write(file);
        }
    }

    /// The checksum exposes a write that was interrupted, or that overlapped another.
    fn write(&self, file: &Path) -> io::Result<()> {
        let mut bytes = Vec::new();
        for (id, hash) in &self.hashes {
            bytes.extend_from_slice(&id.to_le_bytes());
            bytes.extend_from_slice(hash);
        }
        let checksum = blake3::hash(&bytes);
        bytes.extend_from_slice(checksum.as_bytes());

        let directory = file.parent().unwrap_or(file);
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        fs::write(file, bytes)?;
        remove_oldest(directory)
    }
}

fn stamp_id(bytes: &[u8]) -> u128 {
    u128::from_le_bytes(*bytes.first_chunk::<STAMP_BYTES>().expect("hashes and records are longer"))
}

fn remove_oldest(directory: &Path) -> io::Result<()> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files.push((entry.metadata()?.modified()?, entry.path()));
    }
    files.sort();
    files.iter().rev().skip(SOURCES_MAX).try_for_each(|(_, path)| fs::remove_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Hashes the file with the cache as a command would at `age_s` after its last change. Also returns whether it
    /// was read.
    fn hash_at(directory: &Path, age_s: i64) -> (Hash, bool) {
        let path = directory.join("file");
        let metadata = fs::metadata(&path).unwrap();
        let mut cache = HashCache::open(directory.join("cache/one"), 1, metadata.ctime() + age_s);
        let mut is_read = false;
        let hash = cache.hash(Stamp::of(&metadata), || {
            is_read = true;
            path
        });
        cache.save();
        (hash.unwrap(), is_read)
    }

    #[test]
    fn a_file_is_read_until_it_has_settled_and_again_after_any_edit() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(directory.join("file"), vec![b'a'; 1 << 20]).unwrap();
        assert_eq!([0, 2, 3, 3].map(|age_s| hash_at(directory, age_s).1), [true, true, true, false]);

        // The same inode, size and modification time. The loop waits for the next tick of the kernel's clock.
        let script = "touch -r file time; before=$(stat -c %z file); printf b 1<>file; touch -r time file
            while [ \"$(stat -c %z file)\" = \"$before\" ]; do touch -r time file; done";
        assert!(Command::new("sh").args(["-ec", script]).current_dir(directory).status().unwrap().success());
        let edited: Hash = blake3::hash(&fs::read(directory.join("file")).unwrap()).into();
        assert_eq!(hash_at(directory, 3), (edited, true));
    }

    #[test]
    fn a_damaged_cache_is_not_used() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(directory.join("file"), vec![b'a'; 1 << 20]).unwrap();
        let first = hash_at(directory, 3);

        let mut bytes = fs::read(directory.join("cache/one")).unwrap();
        bytes[STAMP_BYTES] ^= 1;
        fs::write(directory.join("cache/one"), bytes).unwrap();
        assert_eq!(hash_at(directory, 3), first);
    }
}
