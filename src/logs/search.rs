//! Searches an app's streams in time order, in bounded steps.
//!
//! Blocks are in order of collection, so their periods may overlap. One queue holds segments, blocks and
//! matched lines by their earliest time, and each is expanded only when it reaches the front. Memory therefore
//! depends on the overlap, not on the size of the result.
//!
//! A tail takes a first pass from the newest block backwards, which only chooses sequence numbers.

use crate::archive::{Archive, Key, Kind};
use crate::block::{Batch, Line, Meta};
use crate::pattern::Matcher;
use crate::query::{Gap, Query, RequestFilter, Summary, Tail, TailScope};
use crate::segment::{Block, Segment, SegmentFile};
use crate::{Error, NANOS_PER_MS, lock};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io;

/// A step ends after this many blocks, which take some tens of milliseconds, or with a full page.
const STEP_BLOCKS: usize = 64;
/// The same for a hurried search, whose last step goes on after its reader has left.
const HURRIED_STEP_BLOCKS: usize = 4;
const PAGE_BYTES: usize = 256 << 10;
/// The size of a line on the wire besides its text.
const LINE_OVERHEAD: usize = 128;
/// Each takes 16 bytes during the first pass.
pub const TAIL_LINES_MAX: usize = 1_000_000;
/// Enough for a slot's whole spool. It ends the wait for an app that writes faster than the node reads.
const CATCH_UP_ROUNDS: usize = 512;
const HURRIED_CATCH_UP_ROUNDS: usize = 3;

/// A time and a sequence number.
type Position = (u64, u64);

/// The result of one step. Lines come only with or after the first summary; later summaries add gaps.
#[derive(Debug, Default)]
pub struct Page {
    pub summary: Option<Summary>,
    pub lines: Vec<Line>,
}

pub struct Search {
    query: Query,
    matcher: Matcher,
    files: Vec<SegmentFile>,
    /// By earliest position; during the first pass of a tail, by latest.
    queue: BTreeMap<Position, Item>,
    /// Set during the first pass of a tail.
    newest: Option<Newest>,
    /// The sequence numbers that the first pass chose, sorted.
    chosen: Option<Vec<u64>>,
    /// Not sent yet.
    summary: Option<Summary>,
}

enum Item {
    Segment(SegmentFile),
    Block(Block),
    Lines(VecDeque<Line>),
}

/// The newest matches of each group so far.
struct Newest {
    tail: Tail,
    groups: BTreeMap<String, BinaryHeap<Reverse<Position>>>,
}

impl Archive {
    /// Starts a search, which includes everything that was written until now.
    pub fn search(&self, mut query: Query, now_ms: u64) -> Result<Search, Error> {
        let matcher = query.pattern.compile()?;
        let expired_ms = now_ms.saturating_sub(self.policy().of(&query.app).age_ms);
        query.since_nanos = query.since_nanos.max(expired_ms.saturating_mul(NANOS_PER_MS));

        let (mut files, mut summary) = match query.requests {
            Some(filter) => self.request_files(&query, filter, now_ms)?,
            None => self.output_files(&query, now_ms)?,
        };
        files.retain(|file| query.overlaps(file.segment.min_nanos, file.segment.max_nanos));
        summary.gaps.retain(|gap| {
            query.overlaps(gap.from_nanos, gap.until_nanos)
                && gap.until_nanos / NANOS_PER_MS >= query.created_ms
        });
        let newest = query.tail.map(|tail| Newest { tail, groups: BTreeMap::new() });

        let mut search = Search {
            query,
            matcher,
            files,
            queue: BTreeMap::new(),
            newest,
            chosen: None,
            summary: Some(summary),
        };
        search.queue_files();
        Ok(search)
    }

    fn output_files(&self, query: &Query, now_ms: u64) -> Result<(Vec<SegmentFile>, Summary), Error> {
        let key = Key::new(query.copy_of.clone().map_or(Kind::Output, Kind::Copy), &query.app);
        let shared = self.stream(&key, now_ms)?;
        let caught_up = if key.kind == Kind::Output { self.catch_up(query, now_ms) } else { Ok(true) };
        let missing_reason = match caught_up {
            Ok(false) if query.is_hurried => Some("they are not archived yet".to_owned()),
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        };

        let stream = lock(&shared);
        let files = stream.files(query.from, query.since_nanos)?;
        let mut gaps = stream.gaps().to_vec();
        if let Some(reason) = missing_reason {
            let from_nanos = stream.segments().next_back().map_or(0, |segment| segment.max_nanos);
            gaps.push(Gap { from_nanos, until_nanos: u64::MAX, reason });
        }
        // An empty stream may be replaced by one with other numbers.
        let end = stream.segments().next_back().map_or(query.from, |segment| segment.end);
        drop(stream);

        Ok((files, Summary { end, gaps, copies: self.copies_of(&query.app), ..Summary::default() }))
    }

    fn request_files(
        &self,
        query: &Query,
        filter: RequestFilter,
        now_ms: u64,
    ) -> Result<(Vec<SegmentFile>, Summary), Error> {
        let mut files = Vec::new();
        let mut summary = Summary { has_requests: true, ..Summary::default() };

        let until_nanos = self.requests_since_ms.saturating_mul(NANOS_PER_MS);
        if query.since_nanos < until_nanos {
            let reason = "the node did not keep requests before its upgrade to version 0.5".into();
            summary.gaps.push(Gap { from_nanos: query.since_nanos, until_nanos, reason });
        }

        // Just after start-up, the streams may not be open yet.
        if let Err(error) = self.load(now_ms) {
            summary.gaps.push(Gap { from_nanos: 0, until_nanos: u64::MAX, reason: error.to_string() });
        }
        for shared in self.request_streams(&query.app, filter) {
            let stream = lock(&shared);
            files.extend(stream.files(0, query.since_nanos)?);
            summary.gaps.extend_from_slice(stream.gaps());
        }
        Ok((files, summary))
    }

    /// Archives the app's latest lines, and returns whether none are left.
    fn catch_up(&self, query: &Query, now_ms: u64) -> Result<bool, Error> {
        for _ in 0..if query.is_hurried { HURRIED_CATCH_UP_ROUNDS } else { CATCH_UP_ROUNDS } {
            if !self.collect(&query.app, now_ms)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Search {
    /// Returns `None` at the end. A page may be empty.
    pub fn step(&mut self) -> Result<Option<Page>, Error> {
        if self.newest.is_some() && !self.choose_tail()? {
            return Ok(Some(Page::default()));
        }
        if self.queue.is_empty() && self.summary.is_none() {
            return Ok(None);
        }

        let (mut lines, mut bytes, mut blocks) = (Vec::new(), 0, 0);
        let blocks_max = if self.query.is_hurried { HURRIED_STEP_BLOCKS } else { STEP_BLOCKS };
        while bytes < PAGE_BYTES
            && blocks < blocks_max
            && let Some((_, item)) = self.queue.pop_first()
        {
            match item {
                Item::Segment(file) => self.expand(&file),
                Item::Block(block) => {
                    blocks += 1;
                    match self.matches(&block) {
                        Ok(found) => self.queue_lines(found.into()),
                        Err(error) => self.add_gap(block.header.min_nanos, block.header.max_nanos, &error),
                    }
                }
                Item::Lines(mut found) => {
                    let next = self.queue.first_key_value().map(|(position, _)| *position);
                    while bytes < PAGE_BYTES
                        && let Some(line) =
                            found.pop_front_if(|line| next.is_none_or(|next| position(line) < next))
                    {
                        bytes += line.text.len() + LINE_OVERHEAD;
                        lines.push(line);
                    }
                    self.queue_lines(found);
                }
            }
        }

        Ok(Some(Page { summary: self.summary.take(), lines }))
    }

    /// Takes a step of the first pass, and returns whether it is complete.
    fn choose_tail(&mut self) -> Result<bool, Error> {
        for _ in 0..STEP_BLOCKS {
            let next = self.queue.pop_last();
            let is_wanted = |(latest, _): &(Position, Item)| {
                self.newest.as_ref().is_some_and(|newest| newest.may_gain(latest.0))
            };
            match next.filter(is_wanted) {
                Some((_, Item::Segment(file))) => self.expand(&file),
                Some((_, Item::Block(block))) => {
                    if let Err(error) = self.offer(&block) {
                        self.add_gap(block.header.min_nanos, block.header.max_nanos, &error);
                    }
                }
                Some((_, Item::Lines(_))) | None => {
                    self.finish_first_pass();
                    return Ok(true);
                }
            }

            if self.newest.iter().flat_map(|it| it.groups.values()).map(BinaryHeap::len).sum::<usize>()
                > TAIL_LINES_MAX
            {
                return Err(Error::Invalid(format!(
                    "--tail selects more than {TAIL_LINES_MAX} lines: lower it, or use --since instead"
                )));
            }
        }

        Ok(false)
    }

    fn offer(&mut self, block: &Block) -> io::Result<()> {
        let Some(newest) = &mut self.newest else { return Ok(()) };
        let bytes = block.read()?;
        let meta = block.header.decode_meta(&bytes)?;

        let groups: Vec<String> = meta
            .sources
            .iter()
            .map(|source| newest.tail.scope.group(&source.label(), source.instance))
            .collect();
        let may_gain =
            |(source, group)| self.query.selects(source) && newest.has_room(group, block.header.max_nanos);
        if !meta.sources.iter().zip(groups.iter().map(String::as_str)).any(may_gain) {
            return Ok(());
        }

        let mut indexes = match self.matcher.matches_all() {
            true => (0..meta.times.len()).collect(),
            false => self.matcher.find_lines(&block.header.decode_text(&bytes)?),
        };
        retain_selected(&mut indexes, &self.query, block, &meta);
        for index in indexes.into_iter().rev() {
            newest
                .add(&groups[meta.source_of(index)], (meta.times[index], block.header.first + index as u64));
        }
        Ok(())
    }

    fn finish_first_pass(&mut self) {
        let Some(newest) = self.newest.take() else { return };
        let summary = self.summary.get_or_insert_default();
        // A gap before every full tail took nothing from the result.
        summary.gaps.retain(|gap| match newest.groups.is_empty() {
            true => newest.tail.lines > 0,
            false => newest.groups.keys().any(|group| newest.has_room(group, gap.until_nanos)),
        });

        let groups = newest.groups;
        summary.counts = groups.iter().map(|(group, heap)| (group.clone(), heap.len() as u64)).collect();

        let mut chosen: Vec<u64> =
            groups.into_values().flatten().map(|Reverse((_, sequence))| sequence).collect();
        chosen.sort_unstable();
        self.chosen = Some(chosen);
        self.queue_files();
    }

    fn queue_files(&mut self) {
        self.queue.clear();
        for file in self.files.clone() {
            self.enqueue(file.segment, Item::Segment(file));
        }
    }

    fn expand(&mut self, file: &SegmentFile) {
        let Segment { min_nanos, max_nanos, bytes, .. } = file.segment;
        let blocks = match file.blocks() {
            Ok(blocks) => blocks,
            Err(error) => return self.add_gap(min_nanos, max_nanos, &error),
        };
        if blocks.iter().map(|block| block.header.block_bytes() as u64).sum::<u64>() < bytes {
            let from_nanos = blocks.last().map_or(min_nanos, |block| block.header.max_nanos);
            self.add_gap(from_nanos, max_nanos, &crate::block::damaged());
        }

        for block in blocks {
            self.enqueue(Segment::extended(None, &block.header), Item::Block(block));
        }
    }

    /// Queues a segment or a block, unless its ranges rule out a match.
    fn enqueue(&mut self, ranges: Segment, item: Item) {
        let has_chosen = |chosen: &Vec<u64>| {
            chosen
                .get(chosen.partition_point(|sequence| *sequence < ranges.first))
                .is_some_and(|at| *at < ranges.end)
        };
        if ranges.end > self.query.from
            && self.query.overlaps(ranges.min_nanos, ranges.max_nanos)
            && self.chosen.as_ref().is_none_or(has_chosen)
        {
            let time = if self.newest.is_some() { ranges.max_nanos } else { ranges.min_nanos };
            self.queue.insert((time, ranges.first), item);
        }
    }

    fn queue_lines(&mut self, lines: VecDeque<Line>) {
        if let Some(first) = lines.front() {
            self.queue.insert(position(first), Item::Lines(lines));
        }
    }

    /// The block's matching lines, in order.
    fn matches(&self, block: &Block) -> io::Result<Vec<Line>> {
        let (header, bytes) = (&block.header, block.read()?);
        let text = header.decode_text(&bytes)?;
        let mut indexes = match &self.chosen {
            Some(chosen) => {
                let from_first = &chosen[chosen.partition_point(|sequence| *sequence < header.first)..];
                let within = from_first.iter().take_while(|sequence| **sequence < header.end());
                within.map(|sequence| (sequence - header.first) as usize).collect()
            }
            None => self.matcher.find_lines(&text),
        };
        if indexes.is_empty() {
            return Ok(Vec::new());
        }

        let meta = header.decode_meta(&bytes)?;
        retain_selected(&mut indexes, &self.query, block, &meta);
        let mut indexes = indexes.into_iter().peekable();
        let mut lines =
            Batch { meta, text }.lines(header.first, |index| indexes.next_if_eq(&index).is_some());
        lines.sort_by_key(position);
        Ok(lines)
    }

    fn add_gap(&mut self, from_nanos: u64, until_nanos: u64, error: &io::Error) {
        let reason = match error.kind() {
            io::ErrorKind::NotFound => "they were deleted during the search".to_owned(),
            _ => format!("they cannot be read: {error}"),
        };

        let gaps = &mut self.summary.get_or_insert_default().gaps;
        match gaps.last_mut().filter(|last| last.reason == reason) {
            Some(last) => {
                last.from_nanos = last.from_nanos.min(from_nanos);
                last.until_nanos = last.until_nanos.max(until_nanos);
            }
            None => gaps.push(Gap { from_nanos, until_nanos, reason }),
        }
    }
}

impl Newest {
    /// Whether a line at `at_nanos` could enter the group.
    fn has_room(&self, group: &str, at_nanos: u64) -> bool {
        let full = self.groups.get(group).filter(|heap| heap.len() >= self.tail.lines as usize);
        full.and_then(BinaryHeap::peek).is_none_or(|Reverse(oldest)| at_nanos >= oldest.0)
    }

    /// Whether a line at `at_nanos` could enter any group, including one that has not been seen yet.
    fn may_gain(&self, at_nanos: u64) -> bool {
        self.tail.lines > 0 && (self.tail.scope != TailScope::All || self.has_room("", at_nanos))
    }

    fn add(&mut self, group: &str, position: Position) {
        if !self.has_room(group, position.0) {
            return;
        }

        let heap = self.groups.entry(group.to_owned()).or_default();
        heap.push(Reverse(position));
        if heap.len() > self.tail.lines as usize {
            heap.pop();
        }
    }
}

fn position(line: &Line) -> Position {
    (line.at_nanos, line.sequence)
}

/// Keeps the indexes of the lines whose source, time and sequence number the query selects.
fn retain_selected(indexes: &mut Vec<usize>, query: &Query, block: &Block, meta: &Meta) {
    let sources: Vec<bool> = meta.sources.iter().map(|source| query.selects(source)).collect();
    indexes.retain(|&index| {
        meta.times.get(index).is_some_and(|time| query.overlaps(*time, *time))
            && sources[meta.source_of(index)]
            && block.header.first + index as u64 >= query.from
    });
}
