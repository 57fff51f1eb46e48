//! Finds damage in a repository, and keeps later backups from building on it.
//!
//! A backup refers to the blobs that the index lists. A repair removes lost and damaged blobs from the index,
//! so the next backup uploads them again, which also heals the older snapshots that use them.

use crate::error::{Error, Result};
use crate::key::{Key, hash};
use crate::lock::{Mode, PATIENCE};
use crate::repository::{Repository, Session};
use crate::snapshot::Snapshot;
use bytes::Bytes;
use rand::seq::SliceRandom;
use rustic_core::repofile::{BlobType, IndexBlob, IndexFile, IndexPack};
use rustic_core::{FileType, Id, IndexedFullStatus, RepairIndexOptions, TreeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each backup also reads this much of the older data, chosen at random: all of it, for a small volume.
const SAMPLE_BYTES: u64 = 128 << 20;
/// A pack ends with the length of its header.
const PACK_BYTES_MIN: u32 = 4;

pub(crate) type Indexed = rustic_core::Repository<IndexedFullStatus>;

#[derive(Debug, Default)]
pub struct Verification {
    /// Oldest first. Those that cannot be restored have `damage` set.
    pub snapshots: Vec<Snapshot>,
    pub read_bytes: u64,
    /// Describes the damaged files, whether or not a snapshot needs them.
    pub warning: Option<String>,
}

impl Repository {
    /// Reads and decrypts all data, repairs the index if some is damaged, and checks every snapshot.
    ///
    /// # Errors
    /// The store fails, the key is wrong, or the repository is locked.
    pub fn verify(&self) -> Result<Verification> {
        if !self.exists()? {
            return Ok(Verification::default());
        }
        let replaced_files = self.create()?;
        let session = self.lock(Mode::Shared, PATIENCE)?;
        let mut survey = Survey { replaced_files, ..Survey::take(&session)? };
        let read_bytes = survey.read_all(&session)?;
        let (session, warning) = (self.repair_if_needed(session, &survey)?, survey.damage());

        let files = self.snapshot_files()?;
        let indexed = session.run(session.open()?.to_indexed())?;
        let mut checker = TreeChecker::new(&session, &indexed);
        let mut snapshots: Vec<_> = files.damaged.iter().map(Snapshot::unreadable).collect();
        for file in &files.readable {
            snapshots.push(Snapshot { damage: checker.find_damage(file.tree)?, ..Snapshot::of(file) });
        }
        Ok(Verification { snapshots, read_bytes, warning })
    }

    /// Starts the session of a backup, with an index that lists no data known to be damaged. Also returns a
    /// description of the damage that was found.
    pub(crate) fn prepare_backup(&self) -> Result<(Session, Option<String>)> {
        let replaced_files = self.create()?;
        let session = self.lock(Mode::Shared, PATIENCE)?;
        let mut survey = Survey { replaced_files, ..Survey::take(&session)? };
        survey.read_sample(&session)?;
        Ok((self.repair_if_needed(session, &survey)?, survey.damage()))
    }

    /// Takes and returns a session with a shared lock.
    fn repair_if_needed(&self, session: Session, survey: &Survey) -> Result<Session> {
        if survey.is_sound() {
            return Ok(session);
        }

        // Packs of an interrupted backup are adopted to save their upload, which is not worth a wait.
        drop(session);
        let is_damaged = survey.damage().is_some();
        match self.lock(Mode::Exclusive, if is_damaged { PATIENCE } else { Duration::ZERO }) {
            Err(Error::Locked { .. }) if !is_damaged => {}
            exclusive => survey.repair(&exclusive?)?,
        }
        self.lock(Mode::Shared, PATIENCE)
    }
}

/// A comparison of the index with the packs in the store.
#[derive(Default)]
pub(crate) struct Survey {
    indexes: Vec<Id>,
    damaged_indexes: Vec<Id>,
    /// With their sizes.
    indexed_packs: Vec<(Id, u32)>,
    unindexed_packs: Vec<Id>,
    missing_packs: usize,
    /// The config and key files that were written again.
    replaced_files: usize,
    damaged_packs: BTreeSet<Id>,
}

impl Survey {
    /// Also hides damaged index files and truncated packs from the session.
    pub fn take(session: &Session) -> Result<Self> {
        let mut survey = Self::default();
        let mut indexed = BTreeMap::new();
        for (id, _) in session.0.files(FileType::Index)? {
            match session.repository().read_json::<IndexFile>(FileType::Index, &id)? {
                Some(index) => {
                    indexed.extend(index.packs.iter().map(|pack| (*pack.id, pack.pack_size())));
                    survey.indexes.push(id);
                }
                None => {
                    session.0.hide(id);
                    survey.damaged_indexes.push(id);
                }
            }
        }

        for (id, size) in session.repository().files(FileType::Pack)? {
            let expected = indexed.remove(&id);
            // rustic_core would look for the header before the start of the file.
            if size < PACK_BYTES_MIN || expected.is_some_and(|expected| expected != size) {
                session.0.hide(id);
            }

            match expected {
                Some(expected) if expected == size => survey.indexed_packs.push((id, size)),
                Some(_) => drop(survey.damaged_packs.insert(id)),
                None => survey.unindexed_packs.push(id),
            }
        }
        survey.missing_packs = indexed.len();
        Ok(survey)
    }

    pub fn is_sound(&self) -> bool {
        self.damage().is_none() && self.unindexed_packs.is_empty()
    }

    fn damage(&self) -> Option<String> {
        let count =
            self.damaged_indexes.len() + self.missing_packs + self.damaged_packs.len() + self.replaced_files;
        let files = if count == 1 { "file of this repository was" } else { "files of this repository were" };
        (count > 0).then(|| format!("{count} {files} missing or damaged in the store"))
    }

    fn read_sample(&mut self, session: &Session) -> Result<()> {
        self.indexed_packs.shuffle(&mut rand::rng());
        let mut read_bytes = 0;
        for (id, size) in &self.indexed_packs {
            if hash(&read_pack(session, id)?) != *id {
                self.damaged_packs.insert(*id);
            }

            read_bytes += u64::from(*size);
            if read_bytes >= SAMPLE_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn read_all(&mut self, session: &Session) -> Result<u64> {
        let (key, mut read_bytes) = (&session.repository().key, 0);
        for_each_pack(session, &self.indexes, |pack| {
            let content = read_pack(session, &pack.id)?;
            read_bytes += content.len() as u64;

            let is_whole = || pack.blobs.iter().all(|blob| intact(key, &content, blob).is_some());
            if !content.is_empty() && (hash(&content) != *pack.id || !is_whole()) {
                self.damaged_packs.insert(*pack.id);
            }
            Ok(())
        })?;
        Ok(read_bytes)
    }

    /// Makes the index list exactly the intact blobs. `session` must have the exclusive lock.
    pub fn repair(&self, session: &Session) -> Result<()> {
        // Another process may have changed the repository since this survey.
        let mut current = Self::take(session)?;
        current.damaged_packs.extend(&self.damaged_packs);
        for id in &current.unindexed_packs {
            let content = read_pack(session, id)?;
            if content.len() < PACK_BYTES_MIN as usize {
                session.0.delete(FileType::Pack, id)?;
            } else if hash(&content) != *id {
                current.damaged_packs.insert(*id);
            }
        }

        for id in &current.damaged_indexes {
            session.0.delete(FileType::Index, id)?;
        }
        let rebuild = || session.run(session.open()?.repair_index(&RepairIndexOptions::default(), false));
        let salvage_all = |damaged: &mut BTreeSet<Id>| {
            let indexes: Vec<Id> = session.0.files(FileType::Index)?.iter().map(|(id, _)| *id).collect();
            for_each_pack(session, &indexes, |pack| {
                if damaged.remove(&pack.id) { salvage(session, pack) } else { Ok(()) }
            })
        };

        salvage_all(&mut current.damaged_packs)?;
        rebuild()?;
        if !current.damaged_packs.is_empty() {
            // These were in no index, so their blobs are known only now.
            salvage_all(&mut current.damaged_packs)?;
            rebuild()?;
        }
        Ok(())
    }
}

fn for_each_pack(
    session: &Session,
    indexes: &[Id],
    mut visit: impl FnMut(&IndexPack) -> Result<()>,
) -> Result<()> {
    for id in indexes {
        let index = session.repository().read_json::<IndexFile>(FileType::Index, id)?;
        index.iter().flat_map(|index| &index.packs).try_for_each(&mut visit)?;
    }
    Ok(())
}

/// Empty if the pack is missing.
fn read_pack(session: &Session, id: &Id) -> Result<Bytes> {
    let repository = session.repository();
    Ok(repository.store.get(&repository.file(FileType::Pack, id), None)?.unwrap_or_default())
}

/// The encrypted bytes of a blob, if they decode to the content that its id names.
fn intact(key: &Key, pack: &Bytes, blob: &IndexBlob) -> Option<Bytes> {
    let start = blob.location.offset as usize;
    let sealed = pack.get(start..start + blob.location.length as usize)?;
    let mut plain = key.decrypt(sealed)?;
    if let Some(length) = blob.location.uncompressed_length {
        plain = zstd::bulk::decompress(&plain, length.get() as usize).ok()?;
    }
    (hash(&plain) == *blob.id).then(|| pack.slice_ref(sealed))
}

/// Replaces a damaged pack with one that has its intact blobs.
fn salvage(session: &Session, pack: &IndexPack) -> Result<()> {
    let (key, content) = (&session.repository().key, read_pack(session, &pack.id)?);
    let (mut salvaged, mut header, mut is_whole) = (Vec::new(), Vec::new(), hash(&content) == *pack.id);
    for blob in &pack.blobs {
        let Some(sealed) = intact(key, &content, blob) else {
            is_whole = false;
            continue;
        };
        salvaged.extend_from_slice(&sealed);

        // The entry of a pack's header, from restic's design document.
        let uncompressed = blob.location.uncompressed_length;
        header.push(u8::from(blob.tpe == BlobType::Tree) | u8::from(uncompressed.is_some()) << 1);
        header.extend(blob.location.length.to_le_bytes());
        header.extend(uncompressed.iter().flat_map(|length| length.get().to_le_bytes()));
        header.extend(data_encoding::HEXLOWER.decode(blob.id.to_hex().as_bytes()).expect("it is hex"));
    }

    // A store that returns other bytes each time may still have the right ones.
    if is_whole || read_pack(session, &pack.id)? != content {
        return Ok(());
    }
    if !header.is_empty() {
        let header = key.encrypt(&header);
        salvaged.extend_from_slice(&header);
        salvaged.extend(u32::try_from(header.len()).map_err(Error::failed)?.to_le_bytes());
        session.0.write(FileType::Pack, &hash(&salvaged), &[salvaged.into()])?;
    }
    session.0.delete(FileType::Pack, &pack.id)
}

/// Checks that the index has every blob of a snapshot.
pub(crate) struct TreeChecker<'a> {
    session: &'a Session,
    indexed: &'a Indexed,
    whole: BTreeSet<TreeId>,
}

impl<'a> TreeChecker<'a> {
    pub fn new(session: &'a Session, indexed: &'a Indexed) -> Self {
        Self { session, indexed, whole: BTreeSet::new() }
    }

    /// The reason that the tree cannot be restored.
    pub fn find_damage(&mut self, root: TreeId) -> Result<Option<String>> {
        let (mut left, mut visited) = (vec![root], BTreeSet::new());
        while let Some(id) = left.pop() {
            if self.whole.contains(&id) || !visited.insert(id) {
                continue;
            }
            let Ok(tree) = self.indexed.get_tree(&id) else {
                return self.session.run(Ok(Some("a directory is missing or damaged in the store".into())));
            };

            for node in tree.nodes {
                if node.content.iter().flatten().any(|blob| self.indexed.get_index_entry(blob).is_err()) {
                    return Ok(Some(format!(
                        "data of the file {:?} is missing or damaged in the store",
                        node.name()
                    )));
                }
                left.extend(node.subtree);
            }
        }

        self.whole.append(&mut visited);
        Ok(None)
    }
}
