//! Finds the files of a repository that are damaged or that the store withholds, and repairs the index.
//!
//! A backup refers to the blobs that the index lists. A repair removes lost and damaged packs from the index, so
//! the next backup uploads their blobs again, which also heals the older snapshots that use them. It deletes no
//! pack, since the store may only have failed to return it: one that reads well later is adopted again, and a
//! prune deletes it once no snapshot can need it.

use crate::error::{Error, Result};
use crate::key::hash;
use crate::pack::{self, Blob};
use crate::parallel::try_map;
use crate::repository::{Session, Stored};
use rand::seq::SliceRandom;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{BlobType, IndexFile, IndexPack};
use rustic_core::{FileType, Id, RepairIndexOptions};
use std::collections::{BTreeMap, BTreeSet};

/// Each backup also reads this much of the older data, chosen at random: all of it, for a small volume.
const SAMPLE_BYTES: u64 = 128 << 20;
/// Lifecycle rules archive the oldest objects first, but skip small ones.
const OLDEST_PROBED: usize = 16;

/// A comparison of the index with the packs in the store.
#[derive(Default)]
pub(crate) struct Survey {
    indexes: Vec<Id>,
    damaged_indexes: Vec<Id>,
    withheld_indexes: Vec<Id>,
    indexed_packs: Vec<Pack>,
    unindexed_packs: Vec<Id>,
    missing_packs: BTreeSet<Id>,
    damaged_packs: BTreeSet<Id>,
    /// Such as those in cold storage. They stay in the index.
    withheld_packs: BTreeSet<Id>,
    /// The store's reason for withholding the first file.
    refusal: Option<Error>,
}

#[derive(Clone, Copy)]
struct Pack {
    id: Id,
    size: u32,
    time: Option<Timestamp>,
    has_trees: bool,
}

impl Survey {
    pub fn take(session: &Session) -> Result<Self> {
        let (repository, mut survey, mut indexed) = (session.repository(), Self::default(), BTreeMap::new());
        for (id, _) in repository.files(FileType::Index)? {
            match survey.unless_withheld(repository.read_json::<IndexFile>(FileType::Index, &id))? {
                Some(Some(index)) => {
                    indexed.extend(index.packs.iter().map(|pack| (*pack.id, Pack::of(pack))));
                    survey.indexes.push(id);
                }
                Some(None) => survey.damaged_indexes.push(id),
                None => survey.withheld_indexes.push(id),
            }
        }

        for (id, size) in repository.files(FileType::Pack)? {
            match indexed.remove(&id) {
                Some(pack) if pack.size == size => survey.indexed_packs.push(pack),
                Some(_) => drop(survey.damaged_packs.insert(id)),
                None => survey.unindexed_packs.push(id),
            }
        }
        survey.missing_packs = indexed.into_keys().collect();
        Ok(survey)
    }

    pub fn is_sound(&self) -> bool {
        self.damage(0).is_none() && self.unindexed_packs.is_empty()
    }

    /// `replaced_files` is the number of config and key files that were written again.
    pub fn damage(&self, replaced_files: usize) -> Option<String> {
        let count =
            self.damaged_indexes.len() + self.missing_packs.len() + self.damaged_packs.len() + replaced_files;
        let files = if count == 1 { "file of this repository was" } else { "files of this repository were" };
        (count > 0).then(|| format!("{count} {files} missing or damaged in the store"))
    }

    pub fn refusal(&self) -> Option<&Error> {
        self.refusal.as_ref()
    }

    pub fn withheld_packs(&self) -> &BTreeSet<Id> {
        &self.withheld_packs
    }

    /// Keeps the session from using the files that cannot be read. A repair does not suffice: it leaves withheld
    /// packs in the index, and the store may refuse to delete an outdated index file.
    pub fn restrict(&self, session: &Session) {
        self.damaged_indexes.iter().chain(&self.withheld_indexes).for_each(|id| session.0.hide(*id));
        session.0.exclude(&(&self.missing_packs | &self.damaged_packs) | &self.withheld_packs);
    }

    pub fn read_sample(&mut self, session: &Session) -> Result<()> {
        let mut packs = self.indexed_packs.clone();
        packs.shuffle(&mut rand::rng());

        let mut read_bytes = 0;
        for Pack { id, size, .. } in packs {
            if self.read_pack(session, &id)?.is_some_and(|stored| !matches!(stored, Stored::Intact(_))) {
                self.damaged_packs.insert(id);
            }

            read_bytes += u64::from(size);
            if read_bytes >= SAMPLE_BYTES {
                return self.find_withheld(session);
            }
        }
        Ok(())
    }

    /// Asks for one byte of the packs with directories and of the oldest, and of all if one is withheld.
    pub fn find_withheld(&mut self, session: &Session) -> Result<()> {
        let mut packs = self.indexed_packs.clone();
        packs.sort_by_key(|pack| (!pack.has_trees, pack.time));
        let likely = packs.iter().filter(|pack| pack.has_trees).count() + OLDEST_PROBED;
        let others = packs.split_off(likely.min(packs.len()));

        self.probe(session, packs)?;
        if self.refusal.is_some() {
            self.probe(session, others)?;
        }
        Ok(())
    }

    /// Decrypts every indexed pack, and returns their size.
    pub fn read_all(&mut self, session: &Session) -> Result<u64> {
        let mut read_bytes = 0;
        for_each_pack(session, &self.indexes.clone(), |id, blobs| {
            let is_whole = match self.read_pack(session, &id)? {
                None => true,
                Some(Stored::Intact(content)) => {
                    read_bytes += content.len() as u64;
                    blobs.iter().all(|blob| blob.decode(&session.repository().key, &content, 0).is_some())
                }
                Some(_) => self.missing_packs.contains(&id),
            };
            self.damaged_packs.extend((!is_whole).then_some(id));
            Ok(())
        })?;
        Ok(read_bytes)
    }

    /// Makes the index list no damaged pack, and every whole one. Returns the packs in the store that it leaves
    /// out, and hides them from `session`, which must have the exclusive lock.
    pub fn repair(&self, session: &Session) -> Result<BTreeSet<Id>> {
        // Another process may have changed the repository since this survey.
        let (key, mut current) = (&session.repository().key, Self::take(session)?);
        current.damaged_packs.extend(&self.damaged_packs);

        let mut damaged = BTreeMap::new();
        for id in current.unindexed_packs.clone() {
            let Some(stored) = current.read_pack(session, &id)? else { continue };
            let is_intact = matches!(stored, Stored::Intact(_));
            let content = stored.content().unwrap_or_default();
            match pack::read_header(key, &content) {
                Some(blobs) if is_intact && blobs.iter().all(|it| it.decode(key, &content, 0).is_some()) => {}
                blobs => drop(damaged.insert(id, blobs.unwrap_or_default())),
            }
        }
        if !damaged.is_empty() || !current.damaged_packs.is_empty() {
            current.salvage(session, &mut damaged)?;
        }

        let left_out: BTreeSet<Id> = damaged.keys().chain(&current.withheld_packs).copied().collect();
        left_out.iter().for_each(|id| session.0.hide(*id));
        current.restrict(session);
        rebuild_index(session)?;

        // Only now are they known to hold nothing that the new index lacks.
        for id in current.damaged_indexes.iter().filter(|_| current.withheld_packs.is_empty()) {
            session.0.delete(FileType::Index, id)?;
        }
        Ok(left_out)
    }

    /// Adds the damaged packs of the index to `damaged`, and copies the intact blobs that no other pack has.
    fn salvage(&self, session: &Session, damaged: &mut BTreeMap<Id, Vec<Blob>>) -> Result<()> {
        let (repository, mut saved) = (session.repository(), BTreeSet::new());
        for_each_pack(session, &self.indexes, |id, blobs| {
            if self.damaged_packs.contains(&id) {
                damaged.insert(id, blobs);
            } else if !self.missing_packs.contains(&id) {
                saved.extend(blobs.iter().map(|blob| blob.id));
            }
            Ok(())
        })?;

        for (id, blobs) in damaged.iter_mut() {
            let content = repository.read_file(FileType::Pack, id)?.content().unwrap_or_default();
            blobs.retain(|blob| blob.decode(&repository.key, &content, 0).is_some() && saved.insert(blob.id));
            if let Some(pack) =
                pack::copy_blobs(&repository.key, &content, blobs).filter(|_| !blobs.is_empty())
            {
                session.0.write(FileType::Pack, &hash(&pack), &[pack.into()])?;
            }
        }
        Ok(())
    }

    fn probe(&mut self, session: &Session, packs: Vec<Pack>) -> Result<()> {
        let repository = session.repository();
        let refusals = try_map(packs, |Pack { id, .. }| {
            match repository.store.get(&repository.file(FileType::Pack, &id), Some(0..1)) {
                Err(refusal @ Error::Unavailable { .. }) => Ok(Some((id, refusal))),
                read => read.map(|_| None),
            }
        })?;

        for (id, refusal) in refusals.into_iter().flatten() {
            self.withheld_packs.insert(id);
            self.refusal.get_or_insert(refusal);
        }
        Ok(())
    }

    /// `None` if the store withholds it.
    fn read_pack(&mut self, session: &Session, id: &Id) -> Result<Option<Stored>> {
        let stored = self.unless_withheld(session.repository().read_file(FileType::Pack, id))?;
        self.withheld_packs.extend(stored.is_none().then_some(*id));
        Ok(stored)
    }

    fn unless_withheld<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(refusal @ Error::Unavailable { .. }) => {
                self.refusal.get_or_insert(refusal);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

impl Pack {
    fn of(pack: &IndexPack) -> Self {
        let has_trees = pack.blob_type() == BlobType::Tree;
        Self { id: *pack.id, size: pack.pack_size(), time: pack.time, has_trees }
    }
}

/// Makes the index list exactly the packs in the store that the session does not hide.
pub(crate) fn rebuild_index(session: &Session) -> Result<()> {
    // rustic_core must see the entries that it is to remove.
    let excluded = session.0.exclude(BTreeSet::new());
    let rebuilt = session.run(session.open()?.repair_index(&RepairIndexOptions::default(), false));
    session.0.exclude(excluded);
    rebuilt
}

fn for_each_pack(
    session: &Session,
    indexes: &[Id],
    mut visit: impl FnMut(Id, Vec<Blob>) -> Result<()>,
) -> Result<()> {
    let repository = session.repository();
    for id in indexes {
        let unreadable = || repository.corrupt(format!("index {id} could be read only once"));
        for pack in repository.read_json::<IndexFile>(FileType::Index, id)?.ok_or_else(unreadable)?.packs {
            visit(*pack.id, pack.blobs.iter().map(Blob::of).collect())?;
        }
    }
    Ok(())
}
