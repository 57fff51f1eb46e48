//! Stores WAL as it is written, without waiting for a segment to fill.
//!
//! A chunk is a range of one segment, from one timeline. Its file is `wal/TIMELINE-START-END-TIME`, compressed
//! and encrypted with the repository's key. Chunks may overlap, so an upload can always be repeated.

use super::history::History;
use super::{DataDirectory, Position, SEGMENT_BYTES, segment_start};
use crate::error::{Error, Result};
use crate::repository::Repository;
use rustic_core::FileType;
use std::collections::BTreeSet;

/// Lets the caller release a backlog step by step.
const CHUNKS_PER_UPLOAD_MAX: usize = 32;
/// Requests in flight, to hide the store's latency. Each may hold a segment in memory.
pub(super) const PARALLEL: usize = 4;
const ZSTD_LEVEL: i32 = 1;
/// A file with a chunk's name and this suffix marks it as damaged. The chunk stays, since the read may have been at
/// fault.
const DAMAGED_SUFFIX: &str = ".damaged";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Chunk {
    pub timeline: u32,
    pub start: u64,
    pub end: u64,
    /// Every commit that was acknowledged before this time precedes `end`. 0 if more WAL was waiting.
    pub time_ms: u64,
}

impl Chunk {
    fn name(&self) -> String {
        format!("{:08X}-{:016X}-{:016X}-{}", self.timeline, self.start, self.end, self.time_ms)
    }

    fn parse(name: &str) -> Option<Self> {
        let [timeline, start, end, time] = name.split('-').collect::<Vec<_>>()[..] else { return None };
        let chunk = Self {
            timeline: u32::from_str_radix(timeline, 16).ok()?,
            start: u64::from_str_radix(start, 16).ok()?,
            end: u64::from_str_radix(end, 16).ok()?,
            time_ms: time.parse().ok()?,
        };
        (chunk.start < chunk.end && segment_start(chunk.start) == segment_start(chunk.end - 1))
            .then_some(chunk)
    }
}

/// The WAL to add to an archive.
#[derive(Clone, Copy, Debug)]
pub struct Upload {
    /// The archive's end; `None` to begin anew.
    pub from: Option<Position>,
    /// The primary's timeline, and the position up to which its WAL cannot be lost in a failover.
    pub to: Position,
    /// The database's clock just before `to` was read.
    pub time_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The archive now ends here. It is short of the goal if there was much to upload.
    Continued(Position),
    /// As `Continued`, but a failover has abandoned some of the archived WAL.
    Rewound(Position),
    /// The WAL after the archive's end is gone from the member, so the upload began anew.
    Gap(Position),
    /// The archive has vanished, or holds another history. Nothing was added to it.
    Foreign,
}

impl Repository {
    /// Uploads WAL from a primary's data directory, and reads it back.
    ///
    /// # Errors
    /// The store or the disk fails.
    pub fn archive_wal(&self, data: &DataDirectory, upload: Upload) -> Result<Progress> {
        let Upload { from, to, .. } = upload;
        let history = data.history(to.timeline)?;
        let fresh_start = segment_start(to.lsn.saturating_sub(1));

        let (start, is_rewound) = match from.map(|from| (from.lsn, history.end_of(from.timeline))) {
            None => (fresh_start, false),
            Some((_, None)) => return Ok(Progress::Foreign),
            Some((lsn, Some(end))) => (lsn.min(end), end < lsn),
        };
        if from.is_none() {
            self.create()?;
        } else if self.store.get(&self.file(FileType::Config, &Default::default()), None)?.is_none() {
            return Ok(Progress::Foreign);
        }
        if !self.store_histories(&history, from.map_or(history.owner(start), |from| from.timeline))? {
            return Ok(Progress::Foreign);
        }

        match self.upload_from(data, &history, start, upload)? {
            Some(end) if is_rewound => Ok(Progress::Rewound(end)),
            Some(end) => Ok(Progress::Continued(end)),
            None => match self.upload_from(data, &history, fresh_start, upload)? {
                Some(end) => Ok(Progress::Gap(end)),
                None => Err(Error::failed("the database's current WAL file is missing")),
            },
        }
    }

    /// Returns false if the archive has another history for one of the timelines from `oldest`.
    fn store_histories(&self, history: &History, oldest: u32) -> Result<bool> {
        for timeline in history.timelines().filter(|timeline| *timeline >= oldest.max(2)) {
            let own = history.until(timeline);
            match self.read_history(timeline)? {
                Some(stored) if stored != own => return Ok(false),
                Some(_) => {}
                None => self.put_sealed(&History::file_name(timeline), own.text().as_bytes())?,
            }
        }
        Ok(true)
    }

    /// Returns the archive's new end, or `None` if the member lacks some of the WAL.
    fn upload_from(
        &self,
        data: &DataDirectory,
        history: &History,
        start: u64,
        upload: Upload,
    ) -> Result<Option<Position>> {
        let chunks = split(history, start, upload);
        let store = |chunk: &Chunk| -> Result<bool> {
            // The segment in which a timeline begins has a copy of the WAL before that.
            let file_timeline = history.owner(segment_start(chunk.start) + SEGMENT_BYTES - 1);
            let Some(content) = data.read_wal(file_timeline, chunk.start..chunk.end)? else {
                return Ok(false);
            };
            self.put_sealed(&chunk.name(), &content).map(|()| true)
        };

        // The last chunk has the time, which must not be in the store before the WAL that it vouches for.
        let (earlier, last) = chunks.split_at(chunks.len().saturating_sub(1));
        for group in earlier.chunks(PARALLEL).chain([last]) {
            if in_parallel(group, &store).into_iter().collect::<Result<Vec<bool>>>()?.contains(&false) {
                return Ok(None);
            }
        }

        let lsn = chunks.last().map_or(start, |last| last.end);
        Ok(Some(Position { timeline: history.owner(lsn), lsn }))
    }

    /// The chunks by their start: those that can be used, and those that are marked as damaged.
    pub(super) fn list_wal(&self) -> Result<(Vec<Chunk>, Vec<Chunk>)> {
        let files = self.store.list(&self.wal_path())?;
        let marked: BTreeSet<&str> =
            files.iter().filter_map(|(name, _)| name.strip_suffix(DAMAGED_SUFFIX)).collect();

        let mut chunks: Vec<Chunk> = files.iter().filter_map(|(name, _)| Chunk::parse(name)).collect();
        chunks.sort_by_key(|chunk| (chunk.start, chunk.end));
        Ok(chunks.into_iter().partition(|chunk| !marked.contains(chunk.name().as_str())))
    }

    /// Reads all WAL, marks the chunks that cannot be read and unmarks the others. Returns a warning for each mark.
    ///
    /// # Errors
    /// The store fails.
    pub fn verify_wal(&self) -> Result<Vec<String>> {
        let (usable, marked) = self.list_wal()?;
        let is_intact = |chunk: &Chunk| match self.read_chunk(chunk) {
            Err(Error::Corrupt { .. }) => Ok(false),
            read => read.map(|_| true),
        };

        let mut warnings = Vec::new();
        for group in [&usable[..], &marked[..]].concat().chunks(PARALLEL) {
            for (chunk, is_intact) in group.iter().zip(in_parallel(group, &is_intact)) {
                let (mark, is_intact) = (chunk.name() + DAMAGED_SUFFIX, is_intact?);
                match (is_intact, marked.contains(chunk)) {
                    (true, true) => self.store.delete(&format!("{}/{mark}", self.wal_path()))?,
                    (false, false) => self.put_sealed(&mark, &[])?,
                    _ => {}
                }
                warnings.extend((!is_intact).then(|| format!("wal/{} is damaged", chunk.name())));
            }
        }
        Ok(warnings)
    }

    /// Without a file, the timeline has no ancestors in this archive.
    pub(super) fn history_of(&self, timeline: u32) -> Result<History> {
        Ok(self.read_history(timeline)?.unwrap_or_else(|| History::first(timeline)))
    }

    pub(super) fn read_chunk(&self, chunk: &Chunk) -> Result<Vec<u8>> {
        let content = self.get_sealed(&chunk.name())?;
        let content = content.filter(|content| content.len() as u64 == chunk.end - chunk.start);
        content.ok_or_else(|| self.corrupt(format!("wal/{} is missing or damaged", chunk.name())))
    }

    pub(super) fn write_chunk(&self, chunk: &Chunk, content: &[u8]) -> Result<()> {
        self.put_sealed(&chunk.name(), content)
    }

    pub(super) fn delete_chunk(&self, chunk: &Chunk) -> Result<()> {
        self.store.delete(&format!("{}/{}", self.wal_path(), chunk.name()))
    }

    /// Deletes the base backups in `forget`, and the WAL that precedes the remaining ones. If none remains,
    /// the whole archive is deleted.
    ///
    /// # Errors
    /// The store fails, or the repository is locked.
    pub fn expire_archive(&self, forget: &[String]) -> Result<Option<String>> {
        let pruned = self.prune(forget, None)?;
        // A base backup whose file cannot be read may need any of the WAL.
        if pruned.remaining.iter().any(|snapshot| snapshot.damage.is_some()) {
            return Ok(pruned.warning);
        }
        let bases: Vec<_> = pruned.remaining.iter().filter_map(super::Base::of).collect();
        let needed_from = bases.iter().map(|base| base.wal_end()).min();

        let is_unused = |name: &str| match needed_from {
            Some(lsn) => {
                Chunk::parse(name.trim_end_matches(DAMAGED_SUFFIX)).is_some_and(|chunk| chunk.end <= lsn)
            }
            None => pruned.remaining.is_empty(),
        };
        let mut unused = self.store.list(&self.wal_path())?;
        unused.retain(|(name, _)| is_unused(name));
        let delete = |file: &(String, u64)| self.store.delete(&format!("{}/{}", self.wal_path(), file.0));
        for group in unused.chunks(PARALLEL * 4) {
            in_parallel(group, &delete).into_iter().collect::<Result<()>>()?;
        }

        if pruned.remaining.is_empty() {
            for kind in [FileType::Index, FileType::Pack, FileType::Key] {
                self.files(kind)?.iter().try_for_each(|(id, _)| self.store.delete(&self.file(kind, id)))?;
            }
            self.store.delete(&self.file(FileType::Config, &Default::default()))?;
        }
        Ok(pruned.warning)
    }

    fn read_history(&self, timeline: u32) -> Result<Option<History>> {
        let text = self.get_sealed(&History::file_name(timeline))?;
        Ok(text.and_then(|text| History::parse(timeline, &String::from_utf8_lossy(&text))))
    }

    pub(super) fn wal_path(&self) -> String {
        format!("{}/wal", self.path)
    }

    /// The name is encrypted with the content, so that no file can pass for another.
    fn put_sealed(&self, name: &str, content: &[u8]) -> Result<()> {
        let compressed = zstd::bulk::compress(content, ZSTD_LEVEL).map_err(Error::failed)?;
        let sealed = self.key.encrypt(&[name.as_bytes(), &compressed[..]].concat());

        let path = format!("{}/{name}", self.wal_path());
        let stored = self.store.put(&path, &[sealed.into()]);
        if matches!(stored, Err(Error::Corrupt { .. })) {
            let _ = self.store.delete(&path);
        }
        stored
    }

    /// `None` if the file is absent or damaged.
    fn get_sealed(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let sealed = self.store.get(&format!("{}/{name}", self.wal_path()), None)?;
        let plain = sealed.and_then(|sealed| self.key.decrypt(&sealed));
        let compressed = plain.as_deref().and_then(|plain| plain.strip_prefix(name.as_bytes()));
        Ok(compressed.and_then(|compressed| zstd::decode_all(compressed).ok()))
    }
}

/// Cuts the WAL from `start` at the ends of segments and of timelines.
fn split(history: &History, mut start: u64, upload: Upload) -> Vec<Chunk> {
    let mut chunks = Vec::new();
    while start < upload.to.lsn && chunks.len() < CHUNKS_PER_UPLOAD_MAX {
        let timeline = history.owner(start);
        let end = upload.to.lsn.min(segment_start(start).saturating_add(SEGMENT_BYTES));
        let end = end.min(history.end_of(timeline).unwrap_or(u64::MAX));

        let time_ms = if end == upload.to.lsn { upload.time_ms } else { 0 };
        chunks.push(Chunk { timeline, start, end, time_ms });
        start = end;
    }
    chunks
}

/// Runs `work` on a thread for each item, and returns the results in order.
pub(super) fn in_parallel<T: Sync, R: Send>(items: &[T], work: &(impl Fn(&T) -> R + Sync)) -> Vec<R> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = items.iter().map(|item| scope.spawn(move || work(item))).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results.map(|result| result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_wal_keeps_its_timeline_and_only_the_last_chunk_has_a_time() {
        let history = History::parse(4, "1\t0/2000100\tpromoted\n").unwrap();
        let upload = Upload { from: None, to: Position { timeline: 4, lsn: 0x200_0900 }, time_ms: 77 };

        let chunks = split(&history, 0x1FF_0000, upload);
        let names: Vec<String> = chunks.iter().map(Chunk::name).collect();
        assert_eq!(
            names,
            [
                "00000001-0000000001FF0000-0000000002000000-0",
                "00000001-0000000002000000-0000000002000100-0",
                "00000004-0000000002000100-0000000002000900-77",
            ]
        );
        assert_eq!(Chunk::parse(&names[2]), Some(chunks[2]));
        assert_eq!(Chunk::parse(&format!("{}.tmp-0a", names[2])), None);
    }
}
