//! The lines that a sink has not received yet.
//!
//! The archive itself is the buffer: an outbox is only a position in each stream. A sink that is down
//! therefore takes no memory and never delays an app, and retention bounds its backlog.

use super::{Record, Sink, spans};
use crate::archive::{Archive, Kind, Shared};
use crate::segment::{list_directory, replace};
use crate::stream::Stream;
use crate::{Error, NANOS_PER_MS, lock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

const DAMAGED: &str = "a part of the archive was damaged";

/// One node's deliveries to a sink. The counts are lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// `None` before the first attempt has ended.
    pub is_working: Option<bool>,
    pub sent: u64,
    pub waiting: u64,
    pub dropped: u64,
    /// The current failure, or else the reason for the last dropped lines.
    pub error: String,
}

pub struct Outbox {
    archive: Arc<Archive>,
    sink: Sink,
    progress: Progress,
    /// The positions after the lines that were taken but are not confirmed, and the number of those lines.
    taken: BTreeMap<String, u64>,
    taken_lines: u64,
    /// The unreadable lines before those positions.
    skipped_lines: u64,
    outcome: Option<Result<(), String>>,
}

/// Stored without syncing: an older version only repeats lines.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Progress {
    /// Tells this sink from an earlier one of the same name.
    created_ms: u64,
    /// The first unconfirmed sequence number, by stream.
    positions: BTreeMap<String, u64>,
    sent: u64,
    dropped: u64,
    drop_reason: String,
}

impl Archive {
    /// Deletes the progress of sinks that no longer exist.
    pub fn retain_outboxes(&self, exists: impl Fn(&str) -> bool) {
        lock(&self.sinks).retain(|name, _| exists(name));
        for file in list_directory(&self.dir.join("sinks")).unwrap_or_default() {
            if file.strip_suffix(".json").is_some_and(|name| !exists(name)) {
                let _ = std::fs::remove_file(self.dir.join("sinks").join(file));
            }
        }
    }
}

impl Outbox {
    pub fn open(archive: Arc<Archive>, sink: Sink) -> Self {
        let progress = Progress { created_ms: sink.created_ms, ..Progress::default() };
        let mut outbox = Self {
            archive,
            sink,
            progress,
            taken: BTreeMap::new(),
            taken_lines: 0,
            skipped_lines: 0,
            outcome: None,
        };

        let stored = std::fs::read(outbox.path()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        if let Some(stored) = stored.filter(|stored: &Progress| stored.created_ms == outbox.sink.created_ms) {
            outbox.progress = stored;
            outbox.progress.positions.retain(|name, _| outbox.archive.dir.join(name).exists());
        }
        outbox.publish();
        outbox
    }

    /// Returns the next lines, up to about `bytes_max` when encoded. They are sent again unless
    /// [`Outbox::confirm`] follows.
    pub fn take(&mut self, bytes_max: usize) -> Result<Vec<Record>, Error> {
        let (mut records, mut bytes) = (Vec::new(), 0);
        for (name, app, shared) in self.backlogs()? {
            let mut position = self.position(&name);
            let stream = lock(&shared);
            let (blocks, end) = (stream.next_blocks(position, self.since_nanos())?, stream.next());
            drop(stream);
            if blocks.is_empty() {
                position = end;
            }

            for block in blocks {
                let first = block.header.first;
                let Ok(batch) = block.decode() else {
                    self.skipped_lines += block.header.end().saturating_sub(position.max(first));
                    position = block.header.end();
                    continue;
                };

                let texts: Vec<&[u8]> = crate::block::split_lines(&batch.text).collect();
                let lines = batch.lines(first, |index| {
                    if first + (index as u64) < position || bytes >= bytes_max {
                        return false;
                    }
                    position = first + index as u64 + 1;
                    let is_sent = batch.meta.times[index] >= self.since_nanos()
                        && (!self.sink.is_for_spans || spans::has_span(texts[index]));
                    bytes += if is_sent { encoded_bytes(texts[index].len()) } else { 0 };
                    is_sent
                });
                records.extend(lines.into_iter().map(|line| Record { app: app.clone(), line }));
                if bytes >= bytes_max {
                    break;
                }
            }

            self.taken.insert(name, position);
            if bytes >= bytes_max {
                break;
            }
        }

        self.taken_lines += records.len() as u64;
        if self.taken_lines == 0 {
            let has_moved = !self.taken.is_empty();
            self.advance();
            // Otherwise a node without spans would search all its access logs again at each start.
            if has_moved && self.sink.is_for_spans {
                self.save();
            }
        }
        self.publish();
        Ok(records)
    }

    /// Returns the newest line that was not taken yet, if any, and leaves it waiting.
    pub fn newest(&mut self) -> Result<Vec<Record>, Error> {
        let mut newest = Vec::new();
        for (_, app, shared) in self.backlogs()? {
            let stream = lock(&shared);
            let blocks = stream.next_blocks(stream.next() - 1, self.since_nanos())?;
            drop(stream);

            for block in blocks {
                let Ok(batch) = block.decode() else { continue };
                let last = batch.lines(block.header.first, |index| index + 1 == batch.len());
                newest.extend(last.into_iter().map(|line| Record { app: app.clone(), line }));
            }
        }
        Ok(Vec::from_iter(newest.into_iter().max_by_key(|record| record.line.at_nanos)))
    }

    /// The receiver has every line that was taken.
    pub fn confirm(&mut self) {
        self.progress.sent += std::mem::take(&mut self.taken_lines);
        self.advance();
        self.outcome = Some(Ok(()));
        self.save();
        self.publish();
    }

    /// As [`Outbox::confirm`], but the receiver has refused `lines` of them for good.
    pub fn reject(&mut self, lines: u64, reason: &str) {
        let lines = lines.min(self.taken_lines);
        let is_total = lines > 0 && lines == self.taken_lines;
        self.taken_lines -= lines;
        self.drop_lines(lines, reason);
        self.confirm();

        if is_total {
            self.fail(reason.to_owned());
        }
    }

    /// The lines that were taken must be sent again.
    pub fn put_back(&mut self) {
        (self.taken, self.taken_lines, self.skipped_lines) = (BTreeMap::new(), 0, 0);
    }

    /// As [`Outbox::put_back`], because the sink does not work.
    pub fn fail(&mut self, reason: String) {
        self.put_back();
        self.outcome = Some(Err(reason));
        self.publish();
    }

    /// On a full disk the progress is kept in memory.
    fn save(&self) {
        if let Ok(json) = serde_json::to_vec(&self.progress) {
            let _ = replace(&self.path(), &json, false);
        }
    }

    /// Moves the positions past the lines that were taken.
    fn advance(&mut self) {
        self.progress.positions.append(&mut self.taken);
        let skipped = std::mem::take(&mut self.skipped_lines);
        self.drop_lines(skipped, DAMAGED);
    }

    /// The streams with lines to take, each with its name and app. Quiet ones come first, so that a flood
    /// cannot delay them.
    fn backlogs(&mut self) -> io::Result<Vec<(String, Arc<str>, Shared)>> {
        let streams = self.streams();
        let mut backlogs = Vec::new();
        for (name, app, shared) in streams {
            let stream = lock(&shared);
            if stream.next() == stream.origin() {
                continue;
            }

            let confirmed = match self.progress.positions.get(&name) {
                Some(position) => (*position).clamp(stream.origin(), stream.next()),
                None => self.start_of(&stream)?,
            };

            let position = self.taken.get(&name).copied().unwrap_or(confirmed);
            let deleted = stream.first().saturating_sub(position);
            self.drop_lines(deleted, "lines reached the retention limits before they could be sent");
            self.progress
                .positions
                .insert(name.clone(), if deleted > 0 { stream.first() } else { confirmed });

            let backlog = stream.next().saturating_sub(self.position(&name));
            drop(stream);
            if backlog > 0 {
                backlogs.push((backlog, (name, app, shared)));
            }
        }

        backlogs.sort_by_key(|(backlog, _)| *backlog);
        Ok(backlogs.into_iter().map(|(_, stream)| stream).collect())
    }

    /// The position of a stream that the sink has not seen before.
    fn start_of(&self, stream: &Stream) -> io::Result<u64> {
        if stream.origin() >= self.since_nanos() {
            return Ok(stream.origin());
        }
        let blocks = stream.next_blocks(0, self.since_nanos())?;
        Ok(blocks.first().map_or(stream.next(), |block| block.header.first))
    }

    fn position(&self, name: &str) -> u64 {
        self.taken.get(name).max(self.progress.positions.get(name)).copied().unwrap_or(0)
    }

    fn streams(&self) -> Vec<(String, Arc<str>, Shared)> {
        let shipped = self.archive.streams().into_iter().filter(|(key, _)| {
            let is_shipped = match key.kind {
                Kind::Output => !self.sink.is_for_spans && !self.sink.would_loop(&key.app),
                Kind::Access => self.sink.ships_access_log,
                _ => false,
            };
            is_shipped && self.sink.covers(&key.app)
        });
        shipped.map(|(key, shared)| (key.path(), key.app.into(), shared)).collect()
    }

    fn drop_lines(&mut self, lines: u64, reason: &str) {
        if lines > 0 {
            self.progress.dropped += lines;
            reason.clone_into(&mut self.progress.drop_reason);
        }
    }

    fn publish(&self) {
        let waiting = self.streams().into_iter().filter_map(|(name, _, shared)| {
            let stream = lock(&shared);
            Some(stream.next().saturating_sub(stream.first().max(*self.progress.positions.get(&name)?)))
        });

        let status = Status {
            is_working: self.outcome.as_ref().map(Result::is_ok),
            sent: self.progress.sent,
            waiting: waiting.sum(),
            dropped: self.progress.dropped,
            error: self
                .outcome
                .clone()
                .and_then(Result::err)
                .unwrap_or_else(|| self.progress.drop_reason.clone()),
        };
        lock(&self.archive.sinks).insert(self.sink.name.clone(), status);
    }

    fn since_nanos(&self) -> u64 {
        self.sink.created_ms.saturating_mul(NANOS_PER_MS)
    }

    fn path(&self) -> PathBuf {
        self.archive.dir.join("sinks").join(format!("{}.json", self.sink.name))
    }
}

/// About the size of a line in a request.
pub(super) fn encoded_bytes(text_bytes: usize) -> usize {
    text_bytes + 160
}
