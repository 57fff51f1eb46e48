//! Reads the files that shims write into an app's stream, and deletes those that are no longer needed.
//!
//! A shim appends lines in CRI's format to `PROCESS/SLOT/START-INSTANCE.ATTEMPT.NUMBER.log`. It outlives the
//! node process and may be of any released version, so these files are the only interface to it.

use crate::NANOS_PER_MS;
use crate::archive::Instance;
use crate::block::{Batch, Channel, Cursor, Source, split_lines};
use crate::query::Gap;
use crate::segment::list_directory;
use crate::stream::Stream;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// Read from one container at a time. Longer lines are stored in pieces.
const CHUNK_BYTES: u64 = 512 << 10;
/// The files that a slot keeps after they are archived, for readers of the current output.
const FILES_KEPT: usize = 4;
/// The start of a line waits this long for its end.
const PARTIAL_WAIT_MS: u64 = 2000;
/// A shim stamps all lines of one read alike. Times this close below the last one are raised above it, because
/// Loki drops a line that has the time and text of another.
const SAME_READ_NANOS: u64 = NANOS_PER_MS;

const OVERRUN: &str = "they were overwritten before the node could archive them";
const UNWRITTEN: &str = "they could not be written, probably because the disk was full";

/// One app's spool directory.
pub struct Spool {
    pub dir: PathBuf,
    /// By id, each with whether it is still assigned to this node.
    pub instances: BTreeMap<u64, (Instance, bool)>,
    pub now_ms: u64,
    /// Finished files that were last written before this time are deleted.
    pub expired_ms: u64,
}

/// Sorts by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Container {
    start_ms: u64,
    instance: u64,
    attempt: u32,
}

struct Slot {
    dir: PathBuf,
    process: String,
    number: u32,
    /// Each container's file numbers.
    files: BTreeMap<Container, BTreeSet<u32>>,
}

impl Spool {
    /// Returns whether more is waiting.
    pub fn collect(&self, stream: &mut Stream) -> io::Result<bool> {
        let slots = self.slots()?;
        let (mut batch, mut gaps, mut has_more) = (Batch::default(), Vec::new(), false);
        for slot in &slots {
            for container in slot.files.keys() {
                let cursor = stream.cursors().get(&container.key()).copied();
                has_more |= self.read(slot, container, cursor, &mut batch, &mut gaps)?;
                if batch.is_full() {
                    stream.append(std::mem::take(&mut batch))?;
                }
            }
        }
        stream.append(batch)?;

        if !gaps.is_empty() {
            gaps.into_iter().for_each(|gap| stream.add_gap(gap));
            stream.save()?;
        }

        let present: BTreeSet<String> =
            slots.iter().flat_map(|slot| slot.files.keys()).map(Container::key).collect();
        stream.cursors().retain(|key, _| present.contains(key));
        for slot in &slots {
            self.trim(slot, stream.cursors());
        }
        Ok(has_more)
    }

    fn slots(&self) -> io::Result<Vec<Slot>> {
        let mut slots = Vec::new();
        for process in list_directory(&self.dir)? {
            for name in list_directory(&self.dir.join(&process))? {
                let Ok(number) = name.parse() else { continue };
                let dir = self.dir.join(&process).join(name);

                let mut files: BTreeMap<Container, BTreeSet<u32>> = BTreeMap::new();
                for (container, file) in list_directory(&dir)?.iter().filter_map(|name| parse_name(name)) {
                    files.entry(container).or_default().insert(file);
                }
                slots.push(Slot { dir, process: process.clone(), number, files });
            }
        }

        Ok(slots)
    }

    /// Adds the container's next chunk to `batch`. Returns whether more is waiting.
    fn read(
        &self,
        slot: &Slot,
        container: &Container,
        stored: Option<Cursor>,
        batch: &mut Batch,
        gaps: &mut Vec<Gap>,
    ) -> io::Result<bool> {
        let mut cursor = stored.unwrap_or(Cursor { created_ms: container.start_ms, ..Cursor::default() });
        if let Some((instance, _)) = self.instances.get(&container.instance) {
            (cursor.release, cursor.created_ms) = (instance.release, instance.created_ms);
        }

        let mut remaining = slot.files[container].range(cursor.file..).copied();
        let (Some(file), has_successor) = (remaining.next(), remaining.next().is_some()) else {
            return Ok(false);
        };
        let lost_from = (file != cursor.file)
            .then(|| cursor.at_nanos.max(container.start_ms.saturating_mul(NANOS_PER_MS)));
        if lost_from.is_some() {
            (cursor.file, cursor.offset) = (file, 0);
        }

        let bytes = match read_chunk(&slot.path(container, file), cursor.offset) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            bytes => bytes?,
        };
        if bytes.is_empty() && !has_successor {
            return Ok(false);
        }

        let is_cut = bytes.len() as u64 == CHUNK_BYTES;
        let source = batch.add_source(&Source {
            app_number: 0,
            process: slot.process.clone(),
            slot: slot.number,
            instance: container.instance,
            attempt: container.attempt,
            release: cursor.release,
            created_ms: cursor.created_ms,
        });
        let first_line = batch.len();
        let mut parser = Parser { batch, source, last_nanos: cursor.at_nanos, gaps };
        let consumed = parser.parse(&bytes, is_cut, has_successor && !is_cut, self.now_ms);

        let times = &batch.meta.times[first_line..];
        if let Some(from_nanos) = lost_from {
            let until_nanos = times.first().copied().unwrap_or(self.now_ms.saturating_mul(NANOS_PER_MS));
            gaps.push(Gap { from_nanos, until_nanos, reason: OVERRUN.into() });
        }

        cursor.at_nanos = times.last().copied().unwrap_or(cursor.at_nanos);
        cursor.offset += consumed as u64;
        if has_successor && !is_cut {
            (cursor.file, cursor.offset) = (file + 1, 0);
        }
        batch.meta.cursors.insert(container.key(), cursor);
        Ok(is_cut || has_successor || (consumed > 0 && consumed < bytes.len()))
    }

    /// Deletes the archived files that are old or beyond the slot's share. Errors leave them for the next call.
    fn trim(&self, slot: &Slot, cursors: &BTreeMap<String, Cursor>) {
        let files =
            slot.files.iter().flat_map(|(container, files)| files.iter().map(move |file| (container, *file)));
        let surplus = files.clone().count().saturating_sub(FILES_KEPT);

        for (index, (container, file)) in files.enumerate() {
            let cursor = cursors.get(&container.key()).copied().unwrap_or_default();
            let is_assigned = self.instances.get(&container.instance).is_some_and(|known| known.1);
            let is_restarted = |other: &Container| other.instance == container.instance && other > container;
            let is_running = is_assigned && !slot.files.keys().any(is_restarted);
            if file > cursor.file || (file == cursor.file && is_running) {
                continue;
            }

            let path = slot.path(container, file);
            let Ok(metadata) = fs::metadata(&path) else { continue };
            let is_archived = file < cursor.file || cursor.offset >= metadata.len();
            if (index < surplus && is_archived) || modified_ms(&metadata) < self.expired_ms {
                let _ = fs::remove_file(path);
            }
        }

        // A new shim holds its empty directory open, so only old ones go.
        let is_old = |metadata: fs::Metadata| modified_ms(&metadata) < self.expired_ms;
        if slot.files.is_empty() && self.instances.is_empty() && fs::metadata(&slot.dir).is_ok_and(is_old) {
            let _ = slot.dir.ancestors().take(3).try_for_each(fs::remove_dir);
        }
    }
}

impl Container {
    fn key(&self) -> String {
        format!("{:013}-{}.{}", self.start_ms, self.instance, self.attempt)
    }
}

impl Slot {
    fn path(&self, container: &Container, file: u32) -> PathBuf {
        self.dir.join(format!("{}.{file:06}.log", container.key()))
    }
}

fn parse_name(name: &str) -> Option<(Container, u32)> {
    let (start_ms, rest) = name.strip_suffix(".log")?.split_once('-')?;
    let mut numbers = rest.split('.');
    let (instance, attempt) = (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?);
    let (container, file) =
        (Container { start_ms: start_ms.parse().ok()?, instance, attempt }, numbers.next()?.parse().ok()?);
    (name == format!("{}.{file:06}.log", container.key())).then_some((container, file))
}

fn modified_ms(metadata: &fs::Metadata) -> u64 {
    let since_epoch = metadata.modified().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    since_epoch.map_or(u64::MAX, |time| time.as_millis() as u64)
}

fn read_chunk(path: &Path, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; fs::metadata(path)?.len().saturating_sub(offset).min(CHUNK_BYTES) as usize];
    if !bytes.is_empty() {
        File::open(path)?.read_exact_at(&mut bytes, offset)?;
    }
    Ok(bytes)
}

/// Turns a chunk into lines, joining the pieces of long ones.
struct Parser<'a> {
    batch: &'a mut Batch,
    source: u32,
    last_nanos: u64,
    gaps: &'a mut Vec<Gap>,
}

impl Parser<'_> {
    /// Returns the number of bytes consumed. `is_cut`: the file continues after the chunk. `is_last`: nothing
    /// will ever follow it.
    fn parse(&mut self, bytes: &[u8], is_cut: bool, is_last: bool, now_ms: u64) -> usize {
        let mut unfinished: BTreeMap<Channel, (u64, Vec<u8>)> = BTreeMap::new();
        // The last position at which no line was unfinished, with the size of the batch there.
        let mut boundary = (0, self.batch.len(), self.batch.text.len());
        let (mut consumed, mut stamps) = (0, Stamps::default());

        for line in split_lines(bytes) {
            consumed += line.len() + 1;
            match parse_entry(line, &mut stamps) {
                Some((at_nanos, Some(channel), true, text)) => {
                    let start = unfinished.entry(channel).or_default();
                    start.0 = at_nanos;
                    start.1.extend_from_slice(text);
                }
                Some((at_nanos, Some(channel), false, text)) => match unfinished.remove(&channel) {
                    Some((_, start)) => self.push(at_nanos, channel, false, &[&start, text].concat()),
                    None => self.push(at_nanos, channel, false, text),
                },
                Some((until_nanos, None, _, text)) => {
                    let from_nanos = stamps.parse(text).unwrap_or(self.last_nanos);
                    self.gaps.push(Gap { from_nanos, until_nanos, reason: UNWRITTEN.into() });
                }
                None => {}
            }
            if unfinished.is_empty() {
                boundary = (consumed, self.batch.len(), self.batch.text.len());
            }
        }

        let is_stale =
            unfinished.values().any(|(at, _)| now_ms.abs_diff(at / NANOS_PER_MS) > PARTIAL_WAIT_MS);
        if !is_last && (boundary.0 > 0 || !(is_cut || is_stale)) {
            self.batch.truncate(boundary.1, boundary.2);
            return boundary.0;
        }

        for (channel, (at_nanos, text)) in unfinished {
            self.push(at_nanos, channel, true, &text);
        }
        // A whole chunk without a newline is the remains of a crash.
        if consumed == 0 && is_cut { bytes.len() } else { consumed }
    }

    fn push(&mut self, at_nanos: u64, channel: Channel, is_partial: bool, text: &[u8]) {
        let is_same_read = self.last_nanos.checked_sub(at_nanos).is_some_and(|ahead| ahead < SAME_READ_NANOS);
        self.last_nanos = if is_same_read { self.last_nanos + 1 } else { at_nanos };
        self.batch.push(self.source, self.last_nanos, channel, is_partial, text);
    }
}

/// Parses `TIME stdout F text` into its time, channel, partial flag and text. No channel: the shim's note that
/// it could write nothing since the time in the text.
fn parse_entry<'a>(
    line: &'a [u8],
    stamps: &mut Stamps<'a>,
) -> Option<(u64, Option<Channel>, bool, &'a [u8])> {
    let (stamp, rest) = line.split_at_checked(30)?;
    let (fields, text) = rest.split_at_checked(10)?;
    let (channel, is_partial) = match fields {
        b" stdout F " => (Some(Channel::Stdout), false),
        b" stderr F " => (Some(Channel::Stderr), false),
        b" stdout P " => (Some(Channel::Stdout), true),
        b" stderr P " => (Some(Channel::Stderr), true),
        b" missed F " => (None, false),
        _ => return None,
    };
    Some((stamps.parse(stamp)?, channel, is_partial, text))
}

/// Remembers the last timestamp, which most lines repeat.
#[derive(Default)]
struct Stamps<'a>(Option<(&'a [u8], u64)>);

impl<'a> Stamps<'a> {
    fn parse(&mut self, text: &'a [u8]) -> Option<u64> {
        if self.0.is_none_or(|(last, _)| last != text) {
            let time: jiff::Timestamp = std::str::from_utf8(text).ok()?.parse().ok()?;
            self.0 = Some((text, u64::try_from(time.as_nanosecond()).ok()?));
        }
        self.0.map(|(_, nanos)| nanos)
    }
}
