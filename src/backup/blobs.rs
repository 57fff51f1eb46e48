//! Fetches the blobs of a restore. Neighbours in a pack share a request, and a blob that cannot be read is
//! taken from another pack that has it.

use crate::error::{Error, Result};
use crate::pack::{self, Blob, TRAILER_BYTES};
use crate::parallel::try_map;
use crate::repository::Session;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::{IndexFile, Tree};
use rustic_core::{FileType, Id};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Mutex, OnceLock};

/// Each thread holds one range in memory.
const RANGE_BYTES_MAX: u64 = 4 << 20;
/// Downloading this much takes about as long as another request.
const GAP_BYTES_MAX: u64 = 512 << 10;
/// Leaves work for all threads when the files are tiny.
const RANGE_BLOBS_MAX: usize = 2000;
/// Of each copy of a blob, since a read may be garbled.
const READS_MAX: usize = 2;

/// The index, with every copy of each blob.
pub(crate) struct Blobs<'a> {
    session: &'a Session,
    /// With the time of the upload, if an index file has it.
    packs: Vec<(Id, Option<Timestamp>)>,
    /// By id, then newest first: a blob is uploaded again when its pack is damaged or in cold storage.
    copies: Vec<BlobCopy>,
    /// The first refusal to hand out a file. A blob that is not found may be in that file.
    refusal: OnceLock<Error>,
}

#[derive(Clone, Copy)]
struct BlobCopy {
    blob: Blob,
    pack: u32,
}

/// One read from a pack.
struct Request<T> {
    pack: u32,
    range: Range<u64>,
    wanted: Vec<(Blob, T)>,
}

impl<'a> Blobs<'a> {
    /// Reads the index files, and the headers of the packs that none of them lists.
    pub fn load(session: &'a Session) -> Result<Self> {
        let repository = session.repository();
        let mut this = Self { session, packs: Vec::new(), copies: Vec::new(), refusal: OnceLock::new() };

        let found = Mutex::new((Vec::new(), Vec::new()));
        let add = |id: Id, time: Option<Timestamp>, blobs: &mut dyn Iterator<Item = Blob>| {
            let (packs, copies) = &mut *found.lock().expect("no panic while it is held");
            copies.extend(blobs.map(|blob| BlobCopy { blob, pack: packs.len() as u32 }));
            packs.push((id, time));
        };

        let indexed = try_map(repository.files(FileType::Index)?, |(id, _)| {
            let index = this.if_readable(repository.read_json::<IndexFile>(FileType::Index, &id))?;
            let packs = index.flatten().unwrap_or_default().packs;
            packs.iter().for_each(|pack| add(*pack.id, pack.time, &mut pack.blobs.iter().map(Blob::of)));
            Ok(packs.iter().map(|pack| *pack.id).collect::<Vec<Id>>())
        })?;

        let indexed: BTreeSet<Id> = indexed.into_iter().flatten().collect();
        let mut unindexed = repository.files(FileType::Pack)?;
        unindexed.retain(|(id, size)| !indexed.contains(id) && *size >= TRAILER_BYTES);
        try_map(unindexed, |(id, size)| {
            add(id, None, &mut this.read_header(&id, size.into())?.into_iter().flatten());
            Ok(())
        })?;

        let (packs, mut copies) = found.into_inner().expect("no panic while it is held");
        copies.sort_unstable_by(|a, b| {
            let age = |copy: &BlobCopy| Reverse(packs[copy.pack as usize].1);
            a.blob.id.cmp(&b.blob.id).then_with(|| age(a).cmp(&age(b)))
        });
        (this.packs, this.copies) = (packs, copies);
        Ok(this)
    }

    /// The error for data that could not be had. It is damage, unless the store withheld a file.
    pub fn loss(&self, cause: String) -> Error {
        self.refusal.get().cloned().unwrap_or_else(|| self.session.repository().corrupt(cause))
    }

    pub fn content_bytes(&self, id: &Id) -> Option<u32> {
        self.copies_of(id).first().map(|copy| copy.blob.content_bytes())
    }

    /// `None` if no copy can be read.
    pub fn tree(&self, id: &Id) -> Result<Option<Tree>> {
        for copy in self.copies_of(id) {
            let pack = self.if_readable(self.session.0.tree_pack(&self.packs[copy.pack as usize].0))?;
            let content = pack.and_then(|pack| copy.blob.decode(&self.session.repository().key, &pack, 0));
            if let Some(content) = content {
                return Ok(serde_json::from_slice(&content).ok());
            }
        }
        Ok(None)
    }

    /// Passes each item with its blob's content to `take`, on several threads. Returns the items whose blobs
    /// could not be read.
    pub fn fetch<T: Send>(
        &self,
        mut wanted: Vec<(Id, T)>,
        take: impl Fn(T, &[u8]) -> Result<()> + Sync,
    ) -> Result<Vec<T>> {
        let (mut lost, mut round) = (Vec::new(), 0);
        while !wanted.is_empty() {
            let mut located = Vec::new();
            for (id, item) in wanted {
                match self.copies_of(&id) {
                    copies if round < copies.len() * READS_MAX => {
                        located.push((copies[round % copies.len()], item))
                    }
                    _ => lost.push(item),
                }
            }

            let failed = try_map(plan_requests(located), |request| self.perform(request, &take))?;
            (wanted, round) = (failed.into_iter().flatten().collect(), round + 1);
        }
        Ok(lost)
    }

    /// Returns the items whose blobs it could not read.
    fn perform<T>(&self, request: Request<T>, take: impl Fn(T, &[u8]) -> Result<()>) -> Result<Vec<(Id, T)>> {
        let Request { pack, range, wanted } = request;
        let part = self.read(&self.packs[pack as usize].0, range.clone())?;

        // Many files may have the same content, and a sparse one repeats its zeros.
        let (mut failed, mut last) = (Vec::new(), None::<(Id, Option<Vec<u8>>)>);
        for (blob, item) in wanted {
            let same = last.take().filter(|(id, _)| *id == blob.id);
            let decode = || (blob.id, blob.decode(&self.session.repository().key, &part, range.start));
            match &last.insert(same.unwrap_or_else(decode)).1 {
                Some(content) => take(item, content)?,
                None => failed.push((blob.id, item)),
            }
        }
        Ok(failed)
    }

    fn copies_of(&self, id: &Id) -> &[BlobCopy] {
        let rest = &self.copies[self.copies.partition_point(|copy| copy.blob.id < *id)..];
        &rest[..rest.iter().take_while(|copy| copy.blob.id == *id).count()]
    }

    fn read_header(&self, pack: &Id, size: u64) -> Result<Option<Vec<Blob>>> {
        let trailer = self.read(pack, size - u64::from(TRAILER_BYTES)..size)?;
        let Some(start) = pack::tail_bytes(&trailer).and_then(|tail| size.checked_sub(tail)) else {
            return Ok(None);
        };
        Ok(pack::read_header(&self.session.repository().key, &self.read(pack, start..size)?))
    }

    /// Empty if the pack is missing or withheld.
    fn read(&self, pack: &Id, range: Range<u64>) -> Result<bytes::Bytes> {
        let repository = self.session.repository();
        let part = repository.store.get(&repository.file(FileType::Pack, pack), Some(range));
        Ok(self.if_readable(part)?.flatten().unwrap_or_default())
    }

    /// `None` for a failure that concerns only one file.
    fn if_readable<T>(&self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Error::Corrupt { .. }) => Ok(None),
            Err(refusal @ Error::Unavailable { .. }) => {
                let _ = self.refusal.set(refusal);
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

fn plan_requests<T>(mut wanted: Vec<(BlobCopy, T)>) -> Vec<Request<T>> {
    wanted.sort_unstable_by_key(|(copy, _)| (copy.pack, copy.blob.range().start));

    let mut requests: Vec<Request<T>> = Vec::new();
    for (BlobCopy { blob, pack }, item) in wanted {
        let range = blob.range();
        let can_extend = |last: &&mut Request<T>| {
            last.pack == pack
                && range.start <= last.range.end + GAP_BYTES_MAX
                && range.end - last.range.start <= RANGE_BYTES_MAX
                && last.wanted.len() < RANGE_BLOBS_MAX
        };
        match requests.last_mut().filter(can_extend) {
            Some(last) => {
                last.range.end = last.range.end.max(range.end);
                last.wanted.push((blob, item));
            }
            None => requests.push(Request { pack, range, wanted: vec![(blob, item)] }),
        }
    }
    requests
}
