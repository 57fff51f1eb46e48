//! Reading logs: the last N lines, everything since a time, and following while they grow.
//!
//! Follows across rotation, container restarts and later instances, since all write to the slot's directory.
//! Reads are small blocking steps; the async [`follow`] runs them and polls for growth.

use super::format::{Entry, looks_like_entry, parse};
use super::instances::{dir_of, parse_key};
use super::{FileName, files};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Selects the initial lines.
#[derive(Clone, Copy, Debug, Default)]
pub struct Query {
    /// The maximum number of most recent lines; `None` is all retained lines.
    pub tail: Option<usize>,
    pub since: Option<SystemTime>,
}

/// A cursor in a slot's logs.
#[derive(Debug)]
pub struct Reader {
    dir: PathBuf,
    /// The current file and offset; `None` before the first file exists.
    at: Option<(FileName, u64)>,
    torn: Vec<u8>,
    only: Option<InstanceFilter>,
}

/// One instance's part of a slot's log.
#[derive(Debug)]
struct InstanceFilter {
    data_dir: PathBuf,
    instance: u64,
    sidecar: Option<String>,
    /// Earlier attempts are skipped; `None` until the first listing finds the latest attempt.
    from_attempt: Option<u32>,
}

impl Reader {
    pub fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), at: None, torn: Vec::new(), only: None }
    }

    /// Reads one instance's logs, from all attempts or from the latest onward. The instance need not have
    /// written anything yet.
    pub fn of_instance(data_dir: &Path, instance: u64, earlier_attempts: bool) -> Self {
        let only = InstanceFilter {
            data_dir: data_dir.to_owned(),
            instance,
            sidecar: None,
            from_attempt: earlier_attempts.then_some(0),
        };
        Self { dir: PathBuf::new(), at: None, torn: Vec::new(), only: Some(only) }
    }

    /// Reads the logs of an instance's sidecar, across its restarts.
    pub fn of_sidecar(data_dir: &Path, instance: u64, sidecar: &str) -> Self {
        let mut reader = Self::of_instance(data_dir, instance, true);
        if let Some(only) = &mut reader.only {
            only.sidecar = Some(sidecar.to_owned());
        }
        reader
    }

    /// The files to read, oldest first.
    fn files(&mut self) -> Vec<FileName> {
        let Some(only) = self.only.as_mut() else { return files(&self.dir) };
        if self.dir.as_os_str().is_empty() {
            let Some(dir) = dir_of(&only.data_dir, only.instance, only.sidecar.as_deref()) else {
                return Vec::new();
            };
            self.dir = dir;
        }

        let mut files = files(&self.dir);
        let attempt_of =
            |file: &FileName| parse_key(&file.key).filter(|(i, _)| *i == only.instance).map(|(_, a)| a);
        let last = files.iter().filter_map(attempt_of).max();
        let from = *only.from_attempt.get_or_insert(last.unwrap_or(0));
        files.retain(|file| attempt_of(file).is_some_and(|attempt| attempt >= from));

        files
    }

    /// Returns the existing entries that match the query, oldest first, and leaves the reader at or slightly
    /// past their end. Terminates however fast the log grows.
    pub fn begin(&mut self, query: Query) -> Vec<Entry> {
        if let (None, Some(tail), None) = (&self.at, query.tail, query.since) {
            self.skip_to_last(tail);
        }

        // Find the end after skipping; otherwise the cursor could be in a newer file and read nothing.
        let Some(end) = self.end() else { return Vec::new() };
        let mut entries = std::collections::VecDeque::new();
        while self.at.as_ref().is_none_or(|at| *at < end) {
            let more = self.read_on();
            if more.is_empty() {
                break;
            }

            for entry in more {
                if query.since.is_some_and(|since| entry.time < since) {
                    continue;
                }
                entries.push_back(entry);
                if query.tail.is_some_and(|tail| entries.len() > tail) {
                    entries.pop_front();
                }
            }
        }

        entries.into()
    }

    /// The current end of the log.
    fn end(&mut self) -> Option<(FileName, u64)> {
        let newest = self.files().pop()?;
        let length = std::fs::metadata(self.dir.join(newest.to_string())).map_or(0, |meta| meta.len());
        Some((newest, length))
    }

    /// Seeks to a little before the last `tail` lines, so that the cost does not depend on the log's size.
    fn skip_to_last(&mut self, tail: usize) {
        let mut wanted = tail;
        for file in self.files().into_iter().rev() {
            let (offset, found) =
                find_last_lines(&self.dir.join(file.to_string()), wanted).unwrap_or_default();
            self.at = Some((file, offset));
            if found >= wanted {
                return;
            }
            wanted -= found;
        }
    }

    /// Returns the entries written since the last call; empty at the end. Reads at most 1 MiB at a time.
    pub fn read_on(&mut self) -> Vec<Entry> {
        loop {
            let all = self.files();
            let (name, offset) = match self.at.take() {
                Some(at) => at,
                None => match all.first() {
                    Some(first) => (first.clone(), 0),
                    None => return Vec::new(),
                },
            };

            // Check before reading: a file that has a successor is complete.
            let next = all.into_iter().find(|file| *file > name);
            let entries = self.read_file(&name, offset);
            match (entries.is_empty(), next) {
                (true, Some(next)) => {
                    self.torn.clear();
                    self.at = Some((next, 0));
                }
                _ => return entries,
            }
        }
    }

    fn read_file(&mut self, name: &FileName, offset: u64) -> Vec<Entry> {
        let mut bytes = Vec::new();
        // A missing file was rotated away; continue with the next.
        let read = File::open(self.dir.join(name.to_string())).and_then(|mut file| {
            file.seek(SeekFrom::Start(offset))?;
            file.take(1 << 20).read_to_end(&mut bytes)
        });
        self.at = Some((name.clone(), offset + read.unwrap_or(0) as u64));
        self.torn.extend_from_slice(&bytes);

        let whole = self.torn.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let lines: Vec<u8> = self.torn.drain(..whole).collect();
        let attempt = parse_key(&name.key).map_or(0, |(_, attempt)| attempt);
        let entries = lines.split(|byte| *byte == b'\n').filter_map(parse);
        entries.map(|entry| Entry { attempt, ..entry }).collect()
    }
}

/// The start of a line that at least `wanted` entries follow, or else 0, and the number of those entries.
fn find_last_lines(path: &Path, wanted: usize) -> std::io::Result<(u64, usize)> {
    /// Several times the longest line.
    const FIRST_BYTES: u64 = 64 << 10;

    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut window = FIRST_BYTES;
    loop {
        let start = length.saturating_sub(window);
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(start))?;
        (&file).take(length - start).read_to_end(&mut bytes)?;

        let mut lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let torn_bytes = if start > 0 { lines.next().map_or(0, <[u8]>::len) } else { 0 };
        let found = lines.filter(|line| line.ends_with(b"\n") && looks_like_entry(line)).count();
        if found >= wanted || start == 0 {
            return Ok((start + torn_bytes as u64, found));
        }
        window *= 8;
    }
}

/// Returns a container's last lines for a report, oldest first. Reads only the last 16 KiB of its newest
/// file, so the cost does not depend on the log's size.
pub fn last_words(dir: &Path, key: &str, lines: usize) -> Vec<String> {
    const ENOUGH: u64 = 16 << 10;

    let Some(file) = files(dir).into_iter().rev().find(|file| file.key == key) else { return Vec::new() };
    let mut bytes = Vec::new();
    let read = File::open(dir.join(file.to_string())).and_then(|mut file| {
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(ENOUGH)))?;
        file.take(ENOUGH).read_to_end(&mut bytes)
    });
    if read.is_err() {
        return Vec::new();
    }

    let mut last: Vec<String> = bytes
        .split(|byte| *byte == b'\n')
        .rev()
        .filter_map(parse)
        .take(lines)
        .map(|entry| entry.text)
        .collect();
    last.reverse();

    last
}

/// When the container with this `key` last logged a line.
pub fn last_write(dir: &Path, key: &str) -> Option<SystemTime> {
    let file = files(dir).into_iter().rev().find(|file| file.key == key)?;
    dir.join(file.to_string()).metadata().ok()?.modified().ok()
}

/// Sends the entries that match the query, then each new line, until the receiver is dropped.
///
/// Polls every 100 ms, which is cheap and too short for a user to notice.
///
/// # Cancel safety
/// Dropping the future stops reading; nothing is left behind.
pub async fn follow(dir: PathBuf, query: Query, to: tokio::sync::mpsc::Sender<Entry>) {
    let mut reader = Reader::new(&dir);
    let mut entries = reader.begin(query);
    loop {
        for entry in entries {
            if to.send(entry).await.is_err() {
                return;
            }
        }
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
            () = to.closed() => return,
        }
        entries = reader.read_on();
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::Stream;
    use super::super::writer::Writer;
    use super::*;
    use crate::launch::LogLimits;

    fn texts(entries: &[Entry]) -> Vec<&str> {
        entries.iter().map(|entry| entry.text.as_str()).collect()
    }

    #[test]
    fn reader_continues_across_rotation_and_restart() {
        let dir = tempfile::tempdir().expect("tempdir");
        let limits = LogLimits { file_bytes: 200, files: 100 };
        let mut reader = Reader::new(dir.path());
        assert!(reader.begin(Query::default()).is_empty());

        let mut seen = Vec::new();
        let start = SystemTime::now();
        for (attempt, key) in ["7.1", "7.2"].iter().enumerate() {
            let started = start + Duration::from_secs(attempt as u64);
            let mut writer = Writer::new(dir.path().into(), key, limits, started);
            for line in 0..50 {
                writer.feed(Stream::Stdout, format!("{key} {line}\n").as_bytes(), SystemTime::now());
                if line % 7 == 0 {
                    seen.extend(reader.read_on());
                }
            }
        }

        loop {
            let more = reader.read_on();
            if more.is_empty() {
                break;
            }
            seen.extend(more);
        }

        let expected: Vec<String> =
            ["7.1", "7.2"].iter().flat_map(|key| (0..50).map(move |line| format!("{key} {line}"))).collect();
        assert_eq!(texts(&seen), expected);
    }

    #[test]
    fn initial_read_terminates_while_the_log_keeps_growing() {
        use std::sync::atomic::{AtomicBool, Ordering};

        let dir = tempfile::tempdir().expect("tempdir");
        let limits = LogLimits { file_bytes: 1 << 20, files: 3 };
        let mut writer = Writer::new(dir.path().into(), "7.1", limits, SystemTime::now());
        let line = format!("{}\n", "x".repeat(99)).repeat(5000).into_bytes();
        writer.feed(Stream::Stdout, &line, SystemTime::now());

        let (done, (sender, answer)) = (AtomicBool::new(false), std::sync::mpsc::channel());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    writer.feed(Stream::Stdout, &line, SystemTime::now());
                }
            });

            let dir = dir.path();
            let reads = scope.spawn(move || {
                for query in [Query::default(), Query { tail: Some(2), since: None }] {
                    let _ = sender.send(Reader::new(dir).begin(query).len());
                }
            });
            let read = || answer.recv_timeout(Duration::from_secs(60));
            let answers = (read(), read());
            done.store(true, Ordering::Relaxed);
            assert!(answers.0.is_ok_and(|lines| lines > 0), "all of it");
            assert_eq!(answers.1, Ok(2));
            let _ = reads.join();
        });
    }

    #[test]
    fn tail_spans_rotated_files_and_follow_continues_after_it() {
        let dir = tempfile::tempdir().expect("tempdir");
        let limits = LogLimits { file_bytes: 200, files: 100 };
        let mut writer = Writer::new(dir.path().into(), "7.1", limits, SystemTime::now());
        let mut feed = |line: u32| {
            writer.feed(Stream::Stdout, format!("{line}\n").as_bytes(), SystemTime::now());
        };
        (0..50).for_each(&mut feed);

        let mut reader = Reader::new(dir.path());
        let tail = reader.begin(Query { tail: Some(20), since: None });
        let expected: Vec<String> = (30..50).map(|line| line.to_string()).collect();
        assert_eq!(texts(&tail), expected);
        feed(50);

        let mut more = reader.read_on();
        if more.is_empty() {
            more = reader.read_on();
        }
        assert_eq!(texts(&more), ["50"]);
    }

    #[test]
    fn tail_and_since_select_the_start_position() {
        let dir = tempfile::tempdir().expect("tempdir");
        let mut writer = Writer::new(dir.path().into(), "7.1", LogLimits::default(), SystemTime::now());
        let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        for second in 0..10u64 {
            let stream = if second % 2 == 0 { Stream::Stdout } else { Stream::Stderr };
            writer.feed(stream, format!("{second}\n").as_bytes(), start + Duration::from_secs(second));
        }

        let begin = |query| Reader::new(dir.path()).begin(query);
        assert_eq!(texts(&begin(Query { tail: Some(3), since: None })), ["7", "8", "9"]);

        let since = Some(start + Duration::from_secs(8));
        assert_eq!(texts(&begin(Query { tail: None, since })), ["8", "9"]);
        assert_eq!(begin(Query::default())[1].stream, Stream::Stderr);
    }

    #[test]
    fn tail_of_a_long_file_starts_near_its_end_at_a_whole_line() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("log");
        let line = format!("2026-11-21T12:00:00.123456789Z stdout F {}\n", "x".repeat(59));
        std::fs::write(&path, line.repeat(10_000)).expect("written");

        assert_eq!(find_last_lines(&path, 1).expect("read"), (934_500, 655));
        assert_eq!(find_last_lines(&path, 656).expect("read"), (475_800, 5242));
        assert_eq!(find_last_lines(&path, 20_000).expect("read"), (0, 10_000));
    }
}
