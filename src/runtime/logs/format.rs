//! The log line format: splits a byte stream into entries, and formats and parses them. Pure.

use jiff::Timestamp;
use std::time::{SystemTime, UNIX_EPOCH};

/// A container's output stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    pub fn as_str(self) -> &'static str {
        match self {
            Stream::Stdout => "stdout",
            Stream::Stderr => "stderr",
        }
    }
}

/// Longer lines are split: 16 KiB, as Kubernetes and Docker do.
pub const MAX_LINE: usize = 16 * 1024;

/// `2026-11-21T12:00:00.123456789Z` (RFC 3339).
pub fn timestamp(time: SystemTime) -> String {
    format!("{:.9}", Timestamp::try_from(time.max(UNIX_EPOCH)).unwrap_or(Timestamp::MAX))
}

/// The reverse of [`timestamp`]; `None` for anything else.
pub fn parse_timestamp(text: &str) -> Option<SystemTime> {
    let bytes = text.as_bytes();
    if bytes.len() != 30 || !text.is_ascii() || bytes[29] != b'Z' || bytes[10] != b'T' || bytes[19] != b'.' {
        return None;
    }
    let time = SystemTime::try_from(text.parse::<Timestamp>().ok()?).ok()?;
    (time >= UNIX_EPOCH).then_some(time)
}

/// Cuts one stream into entries.
#[derive(Debug)]
pub struct Cutter {
    stream: Stream,
    pending: Vec<u8>,
}

impl Cutter {
    pub fn new(stream: Stream) -> Self {
        Self { stream, pending: Vec::new() }
    }

    /// Appends the entries that `bytes` completes to `out`.
    pub fn feed(&mut self, mut bytes: &[u8], time: &str, out: &mut Vec<u8>) {
        while !bytes.is_empty() {
            let remaining = MAX_LINE - self.pending.len();
            let window = &bytes[..bytes.len().min(remaining)];
            match window.iter().position(|byte| *byte == b'\n') {
                Some(end) => {
                    self.entry(&window[..end], b'F', time, out);
                    bytes = &bytes[end + 1..];
                }
                None if window.len() == remaining => {
                    self.pending.extend_from_slice(window);
                    let carried = self.pending.split_off(character_boundary(&self.pending));
                    self.entry(b"", b'P', time, out);
                    self.pending.extend(carried);
                    bytes = &bytes[remaining..];
                }
                None => {
                    self.pending.extend_from_slice(window);
                    return;
                }
            }
        }
    }

    /// Flushes an unterminated last line at the end of the stream.
    pub fn finish(&mut self, time: &str, out: &mut Vec<u8>) {
        if !self.pending.is_empty() {
            self.entry(b"", b'F', time, out);
        }
    }

    fn entry(&mut self, rest: &[u8], flag: u8, time: &str, out: &mut Vec<u8>) {
        out.extend_from_slice(time.as_bytes());
        out.push(b' ');
        out.extend_from_slice(self.stream.as_str().as_bytes());
        out.extend_from_slice(&[b' ', flag, b' ']);
        out.extend_from_slice(&self.pending);
        out.extend_from_slice(rest);
        out.push(b'\n');
        self.pending.clear();
    }
}

/// The length of `bytes` without a trailing incomplete UTF-8 character.
fn character_boundary(bytes: &[u8]) -> usize {
    let is_incomplete = |start: &usize| {
        std::str::from_utf8(&bytes[*start..])
            .is_err_and(|error| error.valid_up_to() == 0 && error.error_len().is_none())
    };
    (bytes.len().saturating_sub(3)..bytes.len()).find(is_incomplete).unwrap_or(bytes.len())
}

/// One line of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub time: SystemTime,
    pub stream: Stream,
    /// As written by the app, without the line's end; invalid UTF-8 is replaced.
    pub text: String,
    /// The line continues in this stream's next entry.
    pub partial: bool,
    /// The attempt of the instance that wrote the line, taken from the file name.
    pub attempt: u32,
}

/// A quick guess whether [`parse`] accepts the line, from the stream that follows its time.
pub fn looks_like_entry(line: &[u8]) -> bool {
    line.get(30..38).is_some_and(|stream| stream == b" stdout " || stream == b" stderr ")
}

/// Reads one line of a log file; `None` for a torn or foreign one.
pub fn parse(line: &[u8]) -> Option<Entry> {
    let mut fields = line.splitn(4, |byte| *byte == b' ');
    let time = parse_timestamp(std::str::from_utf8(fields.next()?).ok()?)?;
    let stream = match fields.next()? {
        b"stdout" => Stream::Stdout,
        b"stderr" => Stream::Stderr,
        _ => return None,
    };
    let partial = match fields.next()? {
        b"F" => false,
        b"P" => true,
        _ => return None,
    };

    Some(Entry {
        time,
        stream,
        partial,
        attempt: 0,
        text: String::from_utf8_lossy(fields.next()?).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const NOW: &str = "2026-11-21T12:00:00.123456789Z";

    #[test]
    fn timestamps_round_trip_as_rfc3339() {
        let table = [
            (0, "1970-01-01T00:00:00.000000000Z"),
            (951_782_400, "2000-02-29T00:00:00.000000000Z"),
            (1_795_262_400, "2026-11-21T12:00:00.000000000Z"),
            (4_107_542_399, "2100-02-28T23:59:59.000000000Z"),
            (4_107_542_400, "2100-03-01T00:00:00.000000000Z"),
        ];
        for (seconds, text) in table {
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            assert_eq!(timestamp(time), text);
            assert_eq!(parse_timestamp(text), Some(time));
        }

        assert_eq!(parse_timestamp(NOW).map(timestamp).as_deref(), Some(NOW));
        assert_eq!(parse_timestamp("2026-13-21T12:00:00.123456789Z"), None);
    }

    fn cut(chunks: &[&[u8]]) -> Vec<(String, bool)> {
        let (mut cutter, mut out) = (Cutter::new(Stream::Stdout), Vec::new());
        for chunk in chunks {
            cutter.feed(chunk, NOW, &mut out);
        }
        cutter.finish(NOW, &mut out);
        let lines = out.split(|b| *b == b'\n').filter(|line| !line.is_empty());
        lines.map(|line| parse(line).expect("our own format")).map(|e| (e.text, e.partial)).collect()
    }

    #[test]
    fn line_splitting_is_independent_of_chunking() {
        let expected = vec![("one".to_owned(), false), (String::new(), false), ("end".to_owned(), false)];
        assert_eq!(cut(&[b"one\n\nend"]), expected);
        assert_eq!(cut(&[b"o", b"ne", b"\n", b"\ne", b"nd"]), expected);
    }

    #[test]
    fn long_lines_are_split_between_characters() {
        for padding in 0..9 {
            let line = "x".repeat(padding) + &"é€🦀".repeat(4000);
            for size in [1, 1000, line.len()] {
                let chunks: Vec<&[u8]> = line.as_bytes().chunks(size).collect();
                let joined: String = cut(&chunks).into_iter().map(|(text, _)| text).collect();
                assert!(joined == line, "padding {padding}, chunks of {size}");
            }
        }
    }

    #[test]
    fn very_long_lines_are_split_and_marked() {
        let long = vec![b'x'; MAX_LINE * 2 + 5];
        let lengths: Vec<_> = cut(&[&long, b"\n"]).into_iter().map(|(text, p)| (text.len(), p)).collect();
        assert_eq!(lengths, [(MAX_LINE, true), (MAX_LINE, true), (5, false)]);
    }
}
