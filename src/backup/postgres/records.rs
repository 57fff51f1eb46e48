//! Finds the last commit before a time in WAL. The format is in Postgres's `xlog_internal.h`, `xlogrecord.h`
//! and `xact.h`; the parts read here are the same from version 9.5 to 18.
//!
//! Postgres's own `recovery_target_time` does not serve. It fails if no later commit exists, and it replays
//! everything up to the next commit, which for `DROP DATABASE` includes deleting the files.

use super::SEGMENT_BYTES;

const PAGE_BYTES: u64 = 8192;
const RECORD_HEADER_BYTES: usize = 24;
/// Enough for a record's header, the headers of its parts, and the time of a commit.
const HEAD_BYTES: usize = 48;
/// Postgres counts time from the year 2000.
const EPOCH_US: u64 = 946_684_800_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Commit {
    pub start: u64,
    pub end: u64,
    /// Since 1970.
    pub time_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scan {
    NeedsMore,
    /// It has met a commit that is later than the limit.
    Done,
    Invalid,
}

pub(super) struct Scanner {
    /// The next byte to read.
    position: u64,
    limit_us: u64,
    /// A record that continues on the next page.
    open: Option<Record>,
    pub last_commit: Option<Commit>,
}

struct Record {
    start: u64,
    left_bytes: usize,
    head: Vec<u8>,
}

impl Scanner {
    /// `start` is the end of a record.
    pub fn new(start: u64, limit_us: u64) -> Self {
        Self { position: start, limit_us, open: None, last_commit: None }
    }

    /// Reads on in the segment that begins at `address`. `bytes` is as much of it as is known so far.
    pub fn scan(&mut self, address: u64, bytes: &[u8]) -> Scan {
        loop {
            let offset = self.position.checked_sub(address).and_then(|offset| usize::try_from(offset).ok());
            let Some(rest) = offset.and_then(|offset| bytes.get(offset..)) else { return Scan::NeedsMore };
            let page = &rest[..rest.len().min((PAGE_BYTES - self.position % PAGE_BYTES) as usize)];

            let outcome = match self.position % PAGE_BYTES {
                0 => self.read_page_header(page),
                _ => self.read_record(page),
            };
            if let Some(outcome) = outcome {
                return outcome;
            }
        }
    }

    fn read_page_header(&mut self, page: &[u8]) -> Option<Scan> {
        const CONTINUES_RECORD: u8 = 1;
        const IS_LONG: u8 = 2;
        let Some(address) = field::<8>(page, 8) else { return Some(Scan::NeedsMore) };
        if u64::from_le_bytes(address) != self.position {
            return Some(Scan::Invalid);
        }

        // After a crash, Postgres abandons a record whose end it never wrote.
        if page[2] & CONTINUES_RECORD == 0 {
            self.open = None;
        }
        self.position += if page[2] & IS_LONG == 0 { 24 } else { 40 };
        None
    }

    /// Reads the part of a record that is on this page.
    fn read_record(&mut self, page: &[u8]) -> Option<Scan> {
        if page.is_empty() {
            return Some(Scan::NeedsMore);
        }
        let mut record = match (self.open.take(), field::<4>(page, 0).map(u32::from_le_bytes)) {
            (Some(record), _) => record,
            (None, None) => return Some(Scan::NeedsMore),
            (None, Some(length)) if (length as usize) < RECORD_HEADER_BYTES => return Some(Scan::Invalid),
            (None, Some(length)) => {
                Record { start: self.position, left_bytes: length as usize, head: Vec::new() }
            }
        };

        let part = &page[..page.len().min(record.left_bytes)];
        record.head.extend_from_slice(&part[..part.len().min(HEAD_BYTES - record.head.len())]);
        record.left_bytes -= part.len();
        self.position += part.len() as u64;
        if record.left_bytes > 0 {
            self.open = Some(record);
            return None;
        }

        self.position = self.position.next_multiple_of(8);
        if is_switch(&record.head) {
            self.position = self.position.next_multiple_of(SEGMENT_BYTES);
        }
        match commit_time_us(&record.head) {
            Some(time_us) if time_us > self.limit_us => return Some(Scan::Done),
            Some(time_us) => {
                self.last_commit = Some(Commit { start: record.start, end: self.position, time_us })
            }
            None => {}
        }
        None
    }
}

/// Whether the record leaves the rest of its segment unused.
fn is_switch(head: &[u8]) -> bool {
    let (info, manager) = (head[16], head[17]);
    manager == 0 && info & 0xF0 == 0x40
}

/// `None` unless the record commits a transaction, prepared or not.
fn commit_time_us(head: &[u8]) -> Option<u64> {
    let (info, manager) = (head[16], head[17]);
    if manager != 1 || !matches!(info & 0x70, 0x00 | 0x30) {
        return None;
    }

    // The headers of the origin and the top transaction may precede that of the data, which begins with the time.
    let mut offset = RECORD_HEADER_BYTES;
    let data = loop {
        match *head.get(offset)? {
            255 => break offset + 2,
            254 => break offset + 5,
            253 => offset += 3,
            252 => offset += 5,
            _ => return None,
        }
    };
    Some(EPOCH_US.saturating_add_signed(i64::from_le_bytes(field::<8>(head, data)?)))
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk::<N>().copied()
}
