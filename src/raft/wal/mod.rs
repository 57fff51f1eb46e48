//! The write-ahead log: entries, the vote and log metadata in append-only segments.
//!
//! Each write is one group (`group.rs`), synced before the next is written. A crash can therefore tear only
//! the last group: an unreadable group followed by an intact one, in the same segment or the next, is
//! corruption. A segment (`segment.rs`) begins with the current value of every named record, so older
//! segments can be deleted as soon as their entries are no longer needed.
//!
//! ```text
//! log/  0000000000000007.wal   0000000000000008.wal   spare
//!       block | group group …  block | names+group …  an old one, to be written again
//! ```
//!
//! sled is not used because it failed to reopen after a full disk, and its writes cost four times as much
//! (docs/design/0001). Records are opaque here; `recover.rs` checks their contents and consistency.

mod group;
mod replay;
mod segment;
#[cfg(test)]
mod tests;

use super::storage::disk::{Name, Op};
use crate::error::is_out_of_space;
use bytes::Bytes;
use group::HEADER_BYTES;
use segment::{START, Segment};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

/// Blocks are zeroed this far ahead of the groups that need them, so that a later sync writes only data and
/// no file metadata.
const AHEAD_BYTES: u64 = 512 << 10;
/// They are zeroed a page at a time. Linux caches a larger write as one folio, and would count and scan all of it for
/// each small group that follows.
const ZERO_PAGE: [u8; 4096] = [0; 4096];
/// A group's buffer is kept for the next one up to this size.
const BUFFER_BYTES: usize = 1 << 20;

pub(super) struct Wal {
    dir: PathBuf,
    segment_bytes: u64,
    /// The sealed store identity, which each segment carries.
    identity: Bytes,
    /// State of the single writer.
    tail: Mutex<Tail>,
    /// State shared with readers.
    held: Mutex<WalIndex>,
}

/// The append position.
struct Tail {
    segment: Arc<Segment>,
    offset: u64,
    /// The offset up to which the segment's blocks have been written.
    written: u64,
    /// Sequence number of the last group.
    sequence: u64,
    unsynced: bool,
    /// Whether part of a torn group may follow the end of the log.
    is_torn: bool,
    buffer: Vec<u8>,
    spare: Option<Arc<Segment>>,
    /// No segment with a lower number becomes the spare.
    first_reusable: u64,
}

/// The log's segments, and the location of each record.
#[derive(Debug, Default)]
struct WalIndex {
    segments: BTreeMap<u64, Arc<Segment>>,
    entries: Entries,
    names: BTreeMap<Name, Bytes>,
}

/// The location of each entry. Indexes are consecutive.
#[derive(Debug, Default, PartialEq, Eq)]
struct Entries {
    first: u64,
    places: VecDeque<RecordLocation>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RecordLocation {
    segment: u64,
    offset: u32,
    length: u32,
}

impl Entries {
    fn end(&self) -> u64 {
        self.first + self.places.len() as u64
    }

    /// Appends the entry; `false` if `index` is not the next one.
    #[must_use]
    fn push(&mut self, index: u64, location: RecordLocation) -> bool {
        if self.places.is_empty() {
            self.first = index;
        }
        let fits = index == self.end();
        if fits {
            self.places.push_back(location);
        }
        fits
    }

    /// Removes entries from the front or the back; `false` if that would leave a gap.
    #[must_use]
    fn remove(&mut self, range: &Range<u64>) -> bool {
        let (first, end) = (self.first, self.end());
        if range.start >= range.end || range.end <= first || range.start >= end {
            return true;
        }
        if range.start <= first {
            self.places.drain(..(range.end.min(end) - first) as usize);
            self.first = range.end.min(end);
            return true;
        }
        if range.end < end {
            return false;
        }

        self.places.truncate((range.start - first) as usize);
        true
    }

    fn get(&self, index: u64) -> Option<RecordLocation> {
        self.places.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }
}

impl Wal {
    /// Creates an empty log in `dir`. Each of its segments will carry `identity`.
    pub fn create(dir: &Path, segment_bytes: u64, identity: Bytes) -> io::Result<Wal> {
        std::fs::create_dir_all(dir)?;
        let (segment, written) = segment::create(dir, 1, 0, segment_bytes, &identity)?;
        let segment = Arc::new(segment);
        let held = WalIndex { segments: BTreeMap::from([(1, segment.clone())]), ..WalIndex::default() };
        let tail = Tail::new(segment, START, written, 0);
        Ok(Wal::new(dir, segment_bytes, identity, tail, held))
    }

    fn new(dir: &Path, segment_bytes: u64, identity: Bytes, tail: Tail, held: WalIndex) -> Wal {
        let (tail, held) = (Mutex::new(tail), Mutex::new(held));
        Wal { dir: dir.to_owned(), segment_bytes, identity, tail, held }
    }

    /// Whether there is a log in `dir`, whatever its condition.
    ///
    /// # Errors
    /// I/O errors. An unreadable directory is not treated as empty.
    pub fn exists(dir: &Path) -> io::Result<bool> {
        match segment::list(dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
            numbers => Ok(!numbers?.is_empty()),
        }
    }

    /// The sealed identity of the store that owns this log.
    pub fn identity(&self) -> &Bytes {
        &self.identity
    }

    fn held(&self) -> MutexGuard<'_, WalIndex> {
        self.held.lock().expect("no panic while it is locked")
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().expect("no panic while it is locked")
    }

    /// See [`super::storage::disk::Disk::write`].
    pub fn write(&self, ops: &[Op]) -> io::Result<()> {
        if ops.is_empty() {
            return Ok(());
        }

        let mut tail = self.tail();
        if tail.unsynced {
            tail.sync()?;
        }

        let mut buffer = std::mem::take(&mut tail.buffer);
        self.encode(&mut buffer, ops, tail.offset == START);
        if tail.offset + buffer.len() as u64 > tail.segment.length {
            self.encode(&mut buffer, ops, true);
            self.next_segment(&mut tail, START + buffer.len() as u64)?;
        }
        tail.forget_torn()?;

        let (segment, offset) = (tail.segment.clone(), tail.offset);
        group::seal(&mut buffer, &segment.key, offset, tail.sequence + 1);
        tail.write_ahead(buffer.len() as u64)?;
        tail.unsynced = true;
        segment.file.write_all_at(&buffer, offset)?;

        let base = u32::try_from(offset).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
        self.held().take(segment.number, &buffer, 0, base)?;
        tail.sequence += 1;
        tail.offset += buffer.len() as u64;
        if buffer.capacity() <= BUFFER_BYTES {
            tail.buffer = buffer;
        }

        Ok(())
    }

    /// The first group of a segment has all named records before its own operations.
    fn encode(&self, buffer: &mut Vec<u8>, ops: &[Op], is_first: bool) {
        let names: Vec<Op> = if is_first {
            let put = |(name, record): (&Name, &Bytes)| Op::Put { name: *name, record: record.clone() };
            self.held().names.iter().map(put).collect()
        } else {
            Vec::new()
        };
        buffer.clear();
        group::encode(buffer, names.iter().chain(ops));
    }

    fn next_segment(&self, tail: &mut Tail, least_bytes: u64) -> io::Result<()> {
        // A reader may still be using the spare's old contents.
        if tail.spare.take().is_some_and(|spare| Arc::try_unwrap(spare).is_err()) {
            std::fs::remove_file(self.dir.join(segment::SPARE))?;
        }

        let number = tail.segment.number + 1;
        let length = self.segment_bytes.max(least_bytes);
        let (segment, written) = segment::create(&self.dir, number, tail.sequence, length, &self.identity)?;
        tail.segment = Arc::new(segment);
        (tail.offset, tail.written) = (START, written);
        tail.is_torn = false;
        self.held().segments.insert(number, tail.segment.clone());

        Ok(())
    }

    /// Continues in a new file, and reuses no earlier one, so that their bytes go when their entries do. On a full
    /// disk, it continues in the present file.
    pub fn retire_segments(&self) -> io::Result<()> {
        let mut tail = self.tail();
        tail.sync()?;
        tail.first_reusable = tail.segment.number + 1;
        tail.spare = None;
        match std::fs::remove_file(self.dir.join(segment::SPARE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        match self.next_segment(&mut tail, START) {
            Err(error) if is_out_of_space(&error) => Ok(()),
            result => result,
        }
    }

    /// See [`super::storage::disk::Disk::sync`].
    pub fn sync(&self) -> io::Result<()> {
        let mut tail = self.tail();
        tail.sync()?;
        self.reclaim(&mut tail)
    }

    /// Allocates a segment for a full disk, if none is left and there is space.
    pub fn replenish_reserve(&self) {
        if let Err(error) = segment::replenish_reserve(&self.dir, self.segment_bytes) {
            tracing::debug!(%error, "could not reserve disk space for the Raft log");
        }
    }

    /// Removes the oldest segments whose entries are no longer needed. Their named records are repeated at
    /// the start of a later segment.
    fn reclaim(&self, tail: &mut Tail) -> io::Result<()> {
        // Until the newest segment has a group, the named records are only in the previous one.
        if tail.offset == START {
            return Ok(());
        }

        loop {
            let oldest = {
                let mut held = self.held();
                let needed =
                    held.entries.places.front().map_or(tail.segment.number, |location| location.segment);
                match held.segments.first_key_value() {
                    Some((number, _)) if *number < needed => held.segments.pop_first(),
                    _ => return Ok(()),
                }
            };
            let Some((number, segment)) = oldest else { return Ok(()) };

            let path = segment::path(&self.dir, number);
            if tail.spare.is_none() && number >= tail.first_reusable && segment.length == self.segment_bytes {
                std::fs::rename(path, self.dir.join(segment::SPARE))?;
                tail.spare = Some(segment);
            } else {
                std::fs::remove_file(path)?;
            }

            // Sync each removal so that the file system cannot reorder them: a gap would look like
            // corruption.
            std::fs::File::open(&self.dir)?.sync_all()?;
        }
    }

    /// See [`super::storage::disk::Disk::get`].
    pub fn get(&self, name: Name) -> Option<Bytes> {
        self.held().names.get(&name).cloned()
    }

    /// See [`super::storage::disk::Disk::entries`].
    pub fn entries(&self, range: Range<u64>, limit_bytes: usize) -> io::Result<Vec<(u64, Bytes)>> {
        let mut found = Vec::new();
        let mut taken = 0;
        let mut next = range.start;
        while next < range.end && (taken < limit_bytes || found.is_empty()) {
            let Some((start, segment, locations)) = self.run(next, range.end, limit_bytes - taken) else {
                break;
            };
            if start != next && !found.is_empty() {
                break;
            }

            next = start;
            let (Some(front), Some(back)) = (locations.first(), locations.last()) else { break };
            let from = front.offset;
            let mut bytes = vec![0; (back.offset + back.length - from) as usize];
            segment.file.read_exact_at(&mut bytes, u64::from(from))?;

            let bytes = Bytes::from(bytes);
            for location in &locations {
                let start = (location.offset - from) as usize;
                found.push((next, bytes.slice(start..start + location.length as usize)));
                taken += location.length as usize;
                next += 1;
            }
        }

        Ok(found)
    }

    /// Locates the first stored entry at or after `start`, and those that follow it in its segment: as many
    /// as fit in `limit_bytes`, but at least one. Uses one lock, because the first may be purged
    /// concurrently.
    fn run(
        &self,
        start: u64,
        end: u64,
        limit_bytes: usize,
    ) -> Option<(u64, Arc<Segment>, Vec<RecordLocation>)> {
        let held = self.held();
        let start = start.max(held.entries.first);
        let first = held.entries.get(start)?;
        let run: Vec<RecordLocation> = (start..end)
            .map_while(|index| held.entries.get(index))
            .take_while(|location| {
                *location == first
                    || location.segment == first.segment
                        && location.offset > first.offset
                        && (location.offset + location.length - first.offset) as usize <= limit_bytes
            })
            .collect();

        Some((start, held.segments.get(&first.segment)?.clone(), run))
    }

    pub fn size_bytes(&self) -> u64 {
        self.held().segments.values().map(|segment| segment.length).sum()
    }
}

impl Tail {
    fn new(segment: Arc<Segment>, offset: u64, written: u64, sequence: u64) -> Tail {
        Tail {
            segment,
            offset,
            written,
            sequence,
            unsynced: false,
            is_torn: false,
            buffer: Vec::new(),
            spare: None,
            first_reusable: 0,
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.unsynced) {
            self.segment.sync()?;
        }
        Ok(())
    }

    /// Zeroes the header of a group torn by a crash. Otherwise the next group written at this offset could
    /// complete it, if the two have the same bytes in the missing sectors. Not done on open, because a failed
    /// start must change nothing.
    fn forget_torn(&mut self) -> io::Result<()> {
        if std::mem::take(&mut self.is_torn) && self.offset + HEADER_BYTES as u64 <= self.segment.length {
            self.segment.file.write_all_at(&[0; HEADER_BYTES], self.offset)?;
            self.segment.sync()?;
        }
        Ok(())
    }

    /// Zeroes the blocks after a group of `length` bytes, if the group reaches unwritten blocks.
    fn write_ahead(&mut self, length: u64) -> io::Result<()> {
        let end = self.offset + length;
        if end > self.written {
            let upto = (end + AHEAD_BYTES).min(self.segment.length);
            let page_bytes = ZERO_PAGE.len() as u64;
            let mut start = end;
            while start < upto {
                let next = (start + 1).next_multiple_of(page_bytes).min(upto);
                self.segment.file.write_all_at(&ZERO_PAGE[..(next - start) as usize], start)?;
                start = next;
            }
            self.written = upto;
        }
        Ok(())
    }
}

impl WalIndex {
    /// Applies the group at `group[start..]`, which is stored at `offset` in `segment`, to the index.
    fn take(&mut self, segment: u64, group: &[u8], start: usize, offset: u32) -> io::Result<()> {
        let bytes = &group[start..];
        let record = |at: u32, length: u32| {
            let from = (at - offset) as usize;
            Bytes::copy_from_slice(&bytes[from..from + length as usize])
        };
        for piece in group::pieces(bytes, offset)? {
            let fits = match piece {
                group::Piece::Entry { index, offset, length } => {
                    self.entries.push(index, RecordLocation { segment, offset, length })
                }
                group::Piece::Gone(range) => self.entries.remove(&range),
                group::Piece::Named { name, offset, length } => {
                    self.names.insert(name, record(offset, length));
                    true
                }
            };

            if !fits {
                let description = format!("the log has a hole before or after entry {}", self.entries.end());
                return Err(super::storage::envelope::Fault::Damaged(description).into());
            }
        }

        Ok(())
    }
}

const _: () = assert!(START as usize > HEADER_BYTES);
