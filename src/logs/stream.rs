//! One app's lines on one node: a directory of finished segments, the segment being written, and a state file.
//!
//! Blocks are not synced one by one. After a power cut, the damaged end of the open segment is cut off, which
//! also sets the spool cursors back, so those lines are collected again.

use crate::NANOS_PER_MS;
use crate::block::{Batch, Cursor, Header};
use crate::query::Gap;
use crate::segment::{self, Block, Segment, SegmentFile};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

const OPEN_FILE: &str = "open";
const STATE_FILE: &str = "state.json";
/// About a minute of an app that writes steadily.
const SMALL_BLOCKS_MAX: usize = 128;
/// A segment of this size is finished after a compaction, so that the next one does not copy it again.
const COMPACTED_BYTES_MAX: u64 = 256 << 10;
const GAPS_MAX: usize = 16;

pub struct Stream {
    dir: PathBuf,
    state: State,
    /// Oldest first.
    finished: VecDeque<Segment>,
    open: Option<Segment>,
    small_blocks: usize,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The first sequence number. It is the time of creation in nanoseconds, so that numbers also rise when a
    /// stream is deleted and created again.
    origin: u64,
    next: u64,
    /// By container.
    cursors: BTreeMap<String, Cursor>,
    gaps: Vec<Gap>,
}

impl Stream {
    /// Creates nothing on disk before the first line.
    pub fn open(dir: PathBuf, origin: u64) -> io::Result<Self> {
        let mut finished = Vec::new();
        for name in segment::list_directory(&dir)? {
            finished.extend(Segment::parse(&name, fs::metadata(dir.join(&name))?.len()));
        }
        finished.sort();

        let stored = match fs::read(dir.join(STATE_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            bytes => serde_json::from_slice(&bytes?).ok(),
        };
        let state = stored.unwrap_or(State { origin, next: origin, ..State::default() });

        let mut stream = Stream { dir, state, finished: finished.into(), open: None, small_blocks: 0 };
        stream.recover_open_segment()?;
        let end = stream.segments().map(|segment| segment.end).max();
        stream.state.next = stream.state.next.max(end.unwrap_or(0));
        stream.state.origin = stream.state.origin.min(stream.first());
        Ok(stream)
    }

    fn recover_open_segment(&mut self) -> io::Result<()> {
        let path = self.dir.join(OPEN_FILE);
        let file = match File::options().read(true).write(true).open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            file => Arc::new(file?),
        };

        for block in segment::list_blocks(&file, file.metadata()?.len())? {
            let Ok(batch) = Batch::decode(&block.read()?) else { break };
            self.record(&block.header, batch.meta.cursors);
        }
        file.set_len(self.open.map_or(0, |open| open.bytes))
    }

    pub fn origin(&self) -> u64 {
        self.state.origin
    }

    /// The sequence number of the oldest line that is kept.
    pub fn first(&self) -> u64 {
        self.segments().next().map_or(self.state.next, |segment| segment.first)
    }

    pub fn next(&self) -> u64 {
        self.state.next
    }

    /// Whether it has never had a line.
    pub fn is_new(&self) -> bool {
        self.state.next == self.state.origin
    }

    /// Lets a new stream begin with older lines from elsewhere.
    pub fn renumber_if_new(&mut self, first: u64) {
        if self.is_new() && first < self.state.origin {
            (self.state.origin, self.state.next) = (first, first);
        }
    }

    pub fn bytes(&self) -> u64 {
        self.segments().map(|segment| segment.bytes).sum()
    }

    /// Oldest first.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.finished.iter().chain(&self.open)
    }

    pub fn open_segment(&self) -> Option<Segment> {
        self.open
    }

    pub fn gaps(&self) -> &[Gap] {
        &self.state.gaps
    }

    pub fn cursors(&mut self) -> &mut BTreeMap<String, Cursor> {
        &mut self.state.cursors
    }

    /// Adds the lines and advances the batch's cursors, or does neither.
    pub fn append(&mut self, mut batch: Batch) -> io::Result<()> {
        if batch.is_empty() {
            self.state.cursors.append(&mut batch.meta.cursors);
            return Ok(());
        }

        let cursors = batch.meta.cursors.clone();
        self.append_block(&batch.encode(self.state.next)?, cursors)
    }

    /// The block's sequence numbers must not be below [`Stream::next`].
    pub fn append_block(&mut self, block: &[u8], cursors: BTreeMap<String, Cursor>) -> io::Result<()> {
        let header = Header::parse(block)?;
        if self.is_new() {
            self.save()?;
        }

        let length = self.open.map_or(0, |open| open.bytes);
        let file = segment::open_for_writing(&self.dir.join(OPEN_FILE))?;
        file.write_all_at(block, length).inspect_err(|_| drop(file.set_len(length)))?;
        self.record(&header, cursors);

        // The lines are stored, so a failure only postpones the compaction.
        if self.small_blocks >= SMALL_BLOCKS_MAX
            && self.compact().is_ok_and(|bytes| bytes >= COMPACTED_BYTES_MAX)
        {
            let _ = self.finish_segment();
        }
        Ok(())
    }

    fn record(&mut self, header: &Header, cursors: BTreeMap<String, Cursor>) {
        self.open = Some(Segment::extended(self.open, header));
        self.small_blocks += usize::from(!header.is_full());
        self.state.next = self.state.next.max(header.end());
        for (container, cursor) in cursors {
            let known = self.state.cursors.entry(container).or_default();
            *known = cursor.max(*known);
        }
    }

    /// Returns the new size of the open segment.
    fn compact(&mut self) -> io::Result<u64> {
        self.small_blocks = 0;
        let Some(open) = &mut self.open else { return Ok(0) };
        let path = self.dir.join(OPEN_FILE);

        let content = segment::compact(&segment::list_blocks(&Arc::new(File::open(&path)?), open.bytes)?)?;
        segment::replace(&path, &content, true)?;
        open.bytes = content.len() as u64;
        Ok(open.bytes)
    }

    pub fn finish_segment(&mut self) -> io::Result<()> {
        if self.small_blocks > 1 {
            // A full disk must not keep the segment open.
            let _ = self.compact();
        }
        let Some(open) = self.open else { return Ok(()) };

        // Only the open segment's cursors are read at start-up.
        self.save()?;
        fs::rename(self.dir.join(OPEN_FILE), self.dir.join(open.file_name()))?;
        self.finished.push_back(open);
        self.open = None;
        Ok(())
    }

    /// Deletes the oldest segment, which may be the open one. Needs no free space.
    pub fn remove_oldest(&mut self) -> io::Result<Option<Segment>> {
        let name = self.finished.front().map_or(OPEN_FILE.to_owned(), Segment::file_name);
        match fs::remove_file(self.dir.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let removed = self.finished.pop_front().or_else(|| self.open.take());
        if self.open.is_none() {
            self.small_blocks = 0;
        }
        Ok(removed)
    }

    /// Remembers a period with lost lines. It reaches the disk with the next [`Stream::save`].
    pub fn add_gap(&mut self, gap: Gap) {
        const ADJACENT_NANOS: u64 = 60_000 * NANOS_PER_MS;

        let gaps = &mut self.state.gaps;
        let is_crowded = gaps.len() >= GAPS_MAX;
        match gaps.iter_mut().rfind(|known| known.reason == gap.reason) {
            Some(known)
                if is_crowded || gap.from_nanos <= known.until_nanos.saturating_add(ADJACENT_NANOS) =>
            {
                known.from_nanos = known.from_nanos.min(gap.from_nanos);
                known.until_nanos = known.until_nanos.max(gap.until_nanos);
            }
            _ => gaps.push(gap),
        }
    }

    pub fn forget_gaps_before(&mut self, nanos: u64) {
        self.state.gaps.retain(|gap| gap.until_nanos >= nanos);
    }

    pub fn save(&self) -> io::Result<()> {
        // The stored cursors must not be ahead of the stored lines.
        if self.open.is_some() {
            File::open(self.dir.join(OPEN_FILE))?.sync_data()?;
        }
        segment::replace(&self.dir.join(STATE_FILE), &serde_json::to_vec(&self.state)?, true)
    }

    pub fn delete(&self) {
        let _ = fs::remove_dir_all(&self.dir);
    }

    /// The segments with lines from the sequence number `from` and the time `since_nanos` on, oldest first.
    pub fn files(&self, from: u64, since_nanos: u64) -> io::Result<Vec<SegmentFile>> {
        let is_wanted = |segment: &Segment| segment.end > from && segment.max_nanos >= since_nanos;
        let finished = self.finished.iter().copied().filter(is_wanted);
        let mut files: Vec<SegmentFile> = finished
            .map(|segment| SegmentFile { segment, path: self.dir.join(segment.file_name()), file: None })
            .collect();

        if let Some(segment) = self.open.filter(is_wanted) {
            let path = self.dir.join(OPEN_FILE);
            files.push(SegmentFile { segment, file: Some(Arc::new(File::open(&path)?)), path });
        }
        Ok(files)
    }

    /// As [`Stream::files`], for the blocks of the first segment that has any.
    pub fn next_blocks(&self, from: u64, since_nanos: u64) -> io::Result<Vec<Block>> {
        for file in self.files(from, since_nanos)? {
            let mut blocks = match file.blocks() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                blocks => blocks?,
            };
            blocks.retain(|block| block.header.end() > from && block.header.max_nanos >= since_nanos);
            if !blocks.is_empty() {
                return Ok(blocks);
            }
        }

        Ok(Vec::new())
    }
}
