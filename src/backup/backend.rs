//! Connects rustic_core to a [`Store`](crate::Store).
//!
//! rustic_core logs some errors and carries on. The backend therefore remembers the store's first failure and
//! refuses every later change. It keeps the snapshots that rustic_core writes in memory, as drafts: only
//! [`Backend::write`] stores one, after its content was checked.

use crate::error::{Error, Result};
use crate::lock::Lock;
use crate::repository::{Repository, Stored};
use bytes::Bytes;
use rustic_core::repofile::IndexFile;
use rustic_core::{BytesList, ErrorKind, FileType, Id, ReadBackend, RusticError, RusticResult, WriteBackend};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::thread::JoinHandle;

/// Hides the latency of a request, and the time that reading back takes. Each holds a pack in memory.
const UPLOADS_MAX: usize = 3;
/// Directories are small blobs, so their packs are fetched whole and kept.
const TREE_CACHE_BYTES: usize = 8 << 20;

pub(crate) struct Backend {
    pub repository: Repository,
    /// `None` for a reader.
    lock: Mutex<Option<Lock>>,
    uploads: Mutex<VecDeque<JoinHandle<Result<()>>>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    failure: Option<Error>,
    drafts: BTreeMap<Id, Bytes>,
    /// Files that are damaged or cannot be read, which are left out of listings.
    hidden: BTreeSet<Id>,
    /// Packs that are left out of the index files, so that nothing builds on them.
    excluded: BTreeSet<Id>,
    /// Snapshots that are listed even if the store's listing lacks them.
    kept_snapshots: Vec<Id>,
    /// The packs in index files that the store refused to delete. They would count as lost.
    kept_packs: BTreeSet<Id>,
    /// The packs that were written after the last index file.
    unindexed: Vec<Id>,
    tree_packs: VecDeque<(Id, Bytes)>,
    uploaded_bytes: u64,
}

impl Backend {
    pub fn new(repository: Repository, lock: Option<Lock>) -> Self {
        Self { repository, lock: Mutex::new(lock), uploads: Mutex::default(), state: Mutex::default() }
    }

    /// Releases the lock now; rustic_core's threads may keep the backend alive for a moment.
    pub fn close(&self) {
        let _ = self.finish_uploads(0);
        if matches!(self.failure(), Some(Error::Full { .. })) {
            // They would keep the store too full even for the lock of a prune.
            let packs = std::mem::take(&mut self.state().unindexed);
            for pack in packs {
                let _ = self.repository.store.delete(&self.repository.file(FileType::Pack, &pack));
            }
        }
        self.lock.lock().expect("no panic while it is held").take();
    }

    pub fn failure(&self) -> Option<Error> {
        self.state().failure.clone()
    }

    pub fn uploaded_bytes(&self) -> u64 {
        self.state().uploaded_bytes
    }

    pub fn hide(&self, id: Id) {
        self.state().hidden.insert(id);
    }

    /// Replaces the set of packs that rustic_core does not find in the index, and returns the earlier one.
    pub fn exclude(&self, packs: BTreeSet<Id>) -> BTreeSet<Id> {
        std::mem::replace(&mut self.state().excluded, packs)
    }

    pub fn keep_snapshots(&self, ids: Vec<Id>) {
        self.state().kept_snapshots = ids;
    }

    /// Prefers the store's failure to rustic_core's account of it. Its other errors are about damaged data.
    pub fn explain(&self, error: &RusticError) -> Error {
        self.failure().unwrap_or_else(|| {
            let text = error.display_log();
            let text = text.trim_start_matches("Error: ").split(" (kind: ").next().unwrap_or_default();
            self.repository.corrupt(text.replace('\n', " "))
        })
    }

    pub fn files(&self, kind: FileType) -> Result<Vec<(Id, u32)>> {
        self.finish_uploads(0)?;
        let mut files = self.remember(self.repository.files(kind))?;
        let state = self.state();
        files.retain(|(id, _)| !state.hidden.contains(id));
        if kind == FileType::Snapshot {
            let listed: BTreeSet<Id> = files.iter().map(|(id, _)| *id).collect();
            files.extend(state.kept_snapshots.iter().filter(|id| !listed.contains(id)).map(|id| (*id, 0)));
        }
        Ok(files)
    }

    /// Writes a file once all packs are stored, since it may refer to them.
    pub fn write(&self, kind: FileType, id: &Id, content: &[Bytes]) -> Result<()> {
        self.prepare_change()?;
        if kind == FileType::Index {
            // Before the write, which may take effect even if it fails.
            self.state().unindexed.clear();
        }

        self.remember(self.repository.store.put(&self.repository.file(kind, id), content))?;
        self.state().uploaded_bytes += size(content);
        Ok(())
    }

    /// Returns false if the file stays, because the store protects it or an index file that lists it.
    pub fn delete(&self, kind: FileType, id: &Id) -> Result<bool> {
        self.prepare_change()?;
        if self.state().kept_packs.contains(id) {
            return Ok(false);
        }

        let is_deleted = self.remember(self.repository.store.try_delete(&self.repository.file(kind, id)))?;
        if !is_deleted && kind == FileType::Index {
            let index = self.remember(self.repository.read_json::<IndexFile>(kind, id))?;
            self.state().kept_packs.extend(index.iter().flat_map(|index| &index.packs).map(|pack| *pack.id));
        }
        Ok(is_deleted)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic while it is held")
    }

    fn remember<T>(&self, result: Result<T>) -> Result<T> {
        result.map_err(|error| self.state().failure.get_or_insert(error).clone())
    }

    fn prepare_change(&self) -> Result<()> {
        self.finish_uploads(0)?;
        let lock = self.lock.lock().expect("no panic while it is held");
        self.remember(
            lock.as_ref().map_or_else(|| Err(Error::failed("the repository is not locked")), Lock::confirm),
        )
    }

    /// Waits until at most `left` uploads are running.
    fn finish_uploads(&self, left: usize) -> Result<()> {
        let mut uploads = self.uploads.lock().expect("no panic while it is held");
        let surplus = uploads.len().saturating_sub(left);
        for upload in uploads.drain(..surplus) {
            let _ = self.remember(upload.join().unwrap_or_else(|_| Err(Error::failed("an upload crashed"))));
        }
        self.failure().map_or(Ok(()), Err)
    }

    fn start_upload(&self, id: &Id, content: Vec<Bytes>) -> Result<()> {
        self.finish_uploads(UPLOADS_MAX - 1)?;
        {
            let mut state = self.state();
            state.unindexed.push(*id);
            state.uploaded_bytes += size(&content);
        }

        let (store, path) = (self.repository.store.clone(), self.repository.file(FileType::Pack, id));
        let upload = std::thread::spawn(move || store.put(&path, &content));
        self.uploads.lock().expect("no panic while it is held").push_back(upload);
        Ok(())
    }

    /// A missing or short file is damage to some snapshots, and no failure of the store.
    fn read(&self, kind: FileType, id: &Id, range: Option<std::ops::Range<u64>>) -> Result<Bytes> {
        let path = self.repository.file(kind, id);
        let content = match range {
            Some(_) => self.repository.store.get(&path, range),
            None => self.repository.read_file(kind, id).map(Stored::content),
        };
        match content {
            Ok(content) => content.ok_or_else(|| self.repository.corrupt(format!("{path} is missing"))),
            Err(error @ Error::Corrupt { .. }) => Err(error),
            Err(error) => self.remember(Err(error)),
        }
    }

    fn read_index(&self, id: &Id) -> Result<Bytes> {
        let (content, key) = (self.read(FileType::Index, id, None)?, &self.repository.key);
        if self.state().excluded.is_empty() {
            return Ok(content);
        }

        let Some(mut index) = key.decrypt_json::<IndexFile>(&content) else { return Ok(content) };
        index.packs.retain(|pack| !self.state().excluded.contains(&*pack.id));
        Ok(key.encrypt_json(&index).into())
    }

    pub fn tree_pack(&self, id: &Id) -> Result<Bytes> {
        if let Some((_, pack)) = self.state().tree_packs.iter().find(|(cached, _)| cached == id) {
            return Ok(pack.clone());
        }

        let pack = self.read(FileType::Pack, id, None)?;
        let cache = &mut self.state().tree_packs;
        while cache.iter().map(|(_, pack)| pack.len()).sum::<usize>() > TREE_CACHE_BYTES {
            cache.pop_front();
        }
        cache.push_back((*id, pack.clone()));
        Ok(pack)
    }
}

impl ReadBackend for Backend {
    fn location(&self) -> String {
        self.repository.url()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        match kind {
            FileType::Config => Ok(vec![(Id::default(), 0)]),
            _ => self.files(kind).map_err(to_rustic),
        }
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        if kind == FileType::Config {
            return Ok(self.repository.sealed_config());
        }
        if kind == FileType::Index {
            return self.read_index(id).map_err(to_rustic);
        }
        let draft = self.state().drafts.get(id).cloned();
        draft.map_or_else(|| self.read(kind, id, None), Ok).map_err(to_rustic)
    }

    fn read_partial(
        &self,
        kind: FileType,
        id: &Id,
        is_tree: bool,
        offset: u32,
        length: u32,
    ) -> RusticResult<Bytes> {
        let (start, end) = (offset as usize, offset as usize + length as usize);
        let content = match is_tree {
            true => self.tree_pack(id).map(|pack| pack.slice(start.min(pack.len())..end.min(pack.len()))),
            false => self.read(kind, id, Some(start as u64..end as u64)),
        };

        let short = || self.repository.corrupt(format!("{} is cut short", self.repository.file(kind, id)));
        content
            .and_then(|part| if part.len() == end - start { Ok(part) } else { Err(short()) })
            .map_err(to_rustic)
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.repository.file(kind, id)
    }
}

impl WriteBackend for Backend {
    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        match kind {
            FileType::Snapshot => {
                self.state().drafts.insert(*id, content.slice().concat().into());
                Ok(())
            }
            FileType::Pack => self.start_upload(id, content.into_vec()).map_err(to_rustic),
            _ => self.write(kind, id, content.slice()).map_err(to_rustic),
        }
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        self.delete(kind, id).map(drop).map_err(to_rustic)
    }
}

pub(crate) fn to_rustic(error: Error) -> Box<RusticError> {
    match error {
        Error::Corrupt { cause, .. } => RusticError::new(ErrorKind::Backend, cause),
        error => RusticError::new(ErrorKind::Backend, error.to_string()),
    }
}

fn size(content: &[Bytes]) -> u64 {
    content.iter().map(|piece| piece.len() as u64).sum()
}
