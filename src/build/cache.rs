//! A node's build cache: the layers that steps produced, the directories of cache mounts, and the mirrors of sources.
//!
//! ```text
//! ROOT/ID/data/        the content
//! ROOT/ID/entry.json   key, size and last use; written only after the content was synced, unless it is a mirror
//! ```
//! A directory without `entry.json` is temporary or incomplete, and is deleted at the next start.

use super::layer;
use super::mirror::Index;
use nodectl_base::clock;
use nodectl_model::ids::Digest;
use nodectl_runtime::remove_all;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io};

const RECORD_FILE: &str = "entry.json";
/// Bounds the memory of the mirrors' indexes to about 100 MB.
const MIRRORED_FILES_MAX: usize = 400_000;
/// About a megabyte of memory.
const REPLACED_PARTS_MAX: usize = 4096;

pub struct Cache {
    root: PathBuf,
    /// An entry is in use, and safe from eviction, while another reference to it exists.
    entries: Mutex<Vec<Arc<Entry>>>,
    /// The archives of the parts that [`Cache::replace_parts`] has deleted, by their keys.
    replaced_parts: Mutex<BTreeMap<String, (String, u64)>>,
}

/// A cache that is opened on first use, so that a full disk does not keep the node from starting.
pub struct LazyCache {
    root: PathBuf,
    opened: Mutex<Option<Arc<Cache>>>,
}

impl LazyCache {
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self { root: data_dir.join("tasks/cache"), opened: Mutex::default() }
    }

    /// Blocks while the cache is read from the disk.
    pub fn open(&self) -> io::Result<Arc<Cache>> {
        let mut opened = self.opened.lock().expect("no panic while it is held");
        match &*opened {
            Some(cache) => Ok(cache.clone()),
            None => Ok(opened.insert(Arc::new(Cache::open(&self.root)?)).clone()),
        }
    }

    /// `None` on a node that has never built.
    pub fn open_existing(&self) -> io::Result<Option<Arc<Cache>>> {
        self.root.exists().then(|| self.open()).transpose()
    }
}

/// A directory in the cache. It is deleted on drop unless it has been saved.
pub struct Entry {
    directory: PathBuf,
    record: Mutex<Record>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Record {
    key: String,
    used_at_ms: u64,
    pub size_bytes: u64,
    /// Digest and size of the layer's archive, once it has been exported.
    pub archive: Option<(String, u64)>,
    /// For a part of a divided `COPY`: the step that used it last.
    #[serde(default)]
    step: String,
    /// For a mirror: those of its index, which is not saved.
    #[serde(default)]
    pub built_layers: Vec<Digest>,
    #[serde(skip)]
    is_dirty: bool,
    /// For a mirror, unless the node has restarted or needed the memory.
    #[serde(skip)]
    pub index: Option<Index>,
}

impl Cache {
    pub fn open(root: &Path) -> io::Result<Self> {
        fs::create_dir_all(root)?;
        let mut entries = Vec::new();
        for item in fs::read_dir(root)? {
            let directory = item?.path();
            match serde_json::from_slice(&fs::read(directory.join(RECORD_FILE)).unwrap_or_default()) {
                Ok(record) => entries.push(Arc::new(Entry { directory, record: Mutex::new(record) })),
                Err(_) => remove_all(&directory)?,
            }
        }

        entries.sort_by_key(|entry| entry.record().used_at_ms);
        Ok(Self { root: root.to_owned(), entries: Mutex::new(entries), replaced_parts: Mutex::default() })
    }

    /// Creates an empty entry that is not in the index.
    pub fn temporary(&self) -> io::Result<Entry> {
        let directory = self.root.join(format!("{:032x}", clock::random_u128()));
        fs::create_dir(&directory)?;
        let entry = Entry { directory, record: Mutex::default() };
        fs::create_dir(entry.data())?;
        let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        layer::Attributes::directory(if owner.0 == 0 { (0, 0) } else { owner }).apply(&entry.data())?;
        Ok(entry)
    }

    /// Returns the newest entry with this key.
    pub(super) fn get(&self, key: &str) -> Option<Arc<Entry>> {
        self.entries().iter().rfind(|entry| entry.record().key == key).map(touch)
    }

    /// Returns an entry with this key that no other build is using.
    pub(super) fn get_exclusive(&self, key: &str) -> Option<Arc<Entry>> {
        self.entries().iter().rfind(|entry| is_idle(entry) && entry.record().key == key).map(touch)
    }

    pub(super) fn insert(&self, key: &str, entry: Entry) -> Arc<Entry> {
        entry.record().key = key.to_owned();
        entry.measure();
        let entry = Arc::new(entry);
        self.entries().push(touch(&entry));
        entry
    }

    /// Deletes the step's earlier parts, each of which has many files that one of its new `parts` has too.
    ///
    /// A part that returns gets its archive back, so that undoing a change gives the same image in spite of new times.
    pub(super) fn replace_parts(&self, step: &str, parts: &[Arc<Entry>]) {
        let mut archives = self.replaced_parts.lock().expect("no panic while it is held");
        for part in parts {
            let mut record = part.record();
            let earlier = archives.remove(&record.key);
            record.archive = record.archive.take().or(earlier);
            step.clone_into(&mut record.step);
        }

        let replaced = self.remove_idle(|record| record.step == step);
        for part in &replaced {
            let record = part.record();
            if archives.len() == REPLACED_PARTS_MAX {
                archives.pop_first();
            }
            archives.extend(record.archive.clone().map(|archive| (record.key.clone(), archive)));
        }
        // Deleting the parts is slow.
        drop(archives);
    }

    /// Removes a mirror from the cache, until its user inserts it again.
    pub(super) fn take_mirror(&self, key: &str) -> Option<Entry> {
        Arc::into_inner(self.remove_idle(|record| record.key == key).pop()?)
    }

    /// Replaces any other mirror with this key, and drops the oldest indexes if there are too many files.
    pub(super) fn insert_mirror(&self, key: &str, entry: Entry, index: Index) {
        drop(self.take_mirror(key));
        let mut files = index.len();
        let mut record = entry.record();
        record.key = key.to_owned();
        record.used_at_ms = clock::now().unix_ms;
        record.size_bytes = index.size_bytes();
        record.built_layers.clone_from(&index.built_layers);
        record.index = Some(index);
        if let Err(error) = entry.write_record(&record) {
            tracing::warn!(%error, "could not save the copy of a source, which a restart will delete");
        }
        drop(record);

        let mut entries = self.entries();
        for other in entries.iter().rev() {
            let mut record = other.record();
            files += record.index.as_ref().map_or(0, Index::len);
            if files > MIRRORED_FILES_MAX {
                record.index = None;
            }
        }
        entries.push(Arc::new(entry));
    }

    /// Returns the selected entries that no build is using. Dropping them deletes them.
    fn remove_idle(&self, is_selected: impl Fn(&Record) -> bool) -> Vec<Arc<Entry>> {
        let mut entries = self.entries();
        let removed = entries.extract_if(.., |entry| is_idle(entry) && is_selected(&entry.record()));
        let removed: Vec<_> = removed.collect();
        for entry in &removed {
            let _ = fs::remove_file(entry.directory.join(RECORD_FILE));
        }
        removed
    }

    /// Makes new and changed entries survive a restart. Entries in use are left for a later call.
    pub fn save(&self) -> io::Result<()> {
        let is_due = |entry: &&Arc<Entry>| is_idle(entry) && entry.record().is_dirty;
        let due: Vec<_> = self.entries().iter().filter(is_due).map(Arc::downgrade).collect();
        rustix::fs::syncfs(fs::File::open(&self.root)?)?;

        let _no_eviction = self.entries();
        for entry in due.iter().filter_map(std::sync::Weak::upgrade) {
            let mut record = entry.record();
            entry.write_record(&record)?;
            record.is_dirty = false;
        }

        Ok(())
    }

    /// The size of all entries, including those in use.
    pub fn size_bytes(&self) -> u64 {
        self.entries().iter().map(|entry| entry.record().size_bytes).sum()
    }

    /// Deletes the least recently used idle entries until `max_bytes` remain. Returns the bytes freed.
    pub fn evict(&self, max_bytes: u64) -> u64 {
        self.evict_from("", max_bytes)
    }

    /// As [`Cache::evict`], among the entries whose keys start with `namespace`.
    pub fn evict_from(&self, namespace: &str, max_bytes: u64) -> u64 {
        let is_inside = |entry: &Entry| entry.record().key.starts_with(namespace);
        let mut entries = self.entries();
        entries.sort_by_key(|entry| entry.record().used_at_ms);

        let total: u64 =
            entries.iter().filter(|entry| is_inside(entry)).map(|entry| entry.record().size_bytes).sum();
        let mut freed = 0;
        let evicted = entries.extract_if(.., |entry| {
            let evict = total.saturating_sub(freed) > max_bytes && is_idle(entry) && is_inside(entry);
            freed += if evict { entry.record().size_bytes } else { 0 };
            evict
        });
        let evicted: Vec<_> = evicted.collect();
        drop(entries);

        for entry in evicted {
            // Without its record, dropping the entry deletes it.
            let _ = fs::remove_file(entry.directory.join(RECORD_FILE));
        }

        freed
    }

    fn entries(&self) -> MutexGuard<'_, Vec<Arc<Entry>>> {
        self.entries.lock().expect("no panic while it is held")
    }
}

fn is_idle(entry: &Arc<Entry>) -> bool {
    Arc::strong_count(entry) == 1
}

fn touch(entry: &Arc<Entry>) -> Arc<Entry> {
    let mut record = entry.record();
    record.used_at_ms = clock::now().unix_ms;
    record.is_dirty = true;
    entry.clone()
}

impl Entry {
    /// The entry's directory, which has the layout of a volume and can be mounted as one.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    pub(super) fn key(&self) -> String {
        self.record().key.clone()
    }

    fn write_record(&self, record: &Record) -> io::Result<()> {
        fs::write(self.directory.join(RECORD_FILE), serde_json::to_vec(record)?)
    }

    /// Updates the recorded size after the content changed.
    pub(super) fn measure(&self) {
        let size_bytes = layer::disk_usage(&self.directory);
        self.record().size_bytes = size_bytes;
    }

    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("no panic while it is held")
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if !self.directory.join(RECORD_FILE).exists()
            && let Err(error) = remove_all(&self.directory)
        {
            tracing::warn!(%error, path = %self.directory.display(), "could not delete a build directory");
        }
    }
}
