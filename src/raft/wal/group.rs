//! The format of a group: the records of one write to a segment, valid only as a whole.
//!
//! ```text
//! 0       4         8           16           32
//! | ngrp  | length  | sequence  | checksum   | operations …
//!           u32 LE    u64 LE      16 bytes of BLAKE3, keyed with the segment's key, over the
//!                                 offset in the segment, the first 16 bytes, the operations
//!
//! operation:  1 | index u64 | length u32 | record        an entry
//!             2 | start u64 | end u64                    entries that are gone
//!             3 | name u8   | length u32 | record        a named record
//! ```
//!
//! Each segment has its own random key, so stale bytes in a recycled file, or a record that resembles a
//! group, never pass as a group.

use crate::storage::disk::{Name, Op};
use crate::storage::envelope::Fault;
use std::ops::Range;

pub(super) const MAGIC: [u8; 4] = *b"ngrp";
pub(super) const HEADER_BYTES: usize = 32;
/// Bytes that precede an entry's record.
const ENTRY_BYTES: usize = 13;
/// Bytes that precede a named record.
const NAMED_BYTES: usize = 6;

pub(super) type Key = [u8; 32];

/// A decoded operation of a group. Records are identified by their position in the segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece {
    Entry { index: u64, offset: u32, length: u32 },
    Gone(Range<u64>),
    Named { name: Name, offset: u32, length: u32 },
}

/// Appends a group of `ops` to `buffer`, unsealed.
pub(super) fn encode<'a>(buffer: &mut Vec<u8>, ops: impl IntoIterator<Item = &'a Op>) {
    let start = buffer.len();
    buffer.resize(start + HEADER_BYTES, 0);
    for op in ops {
        match op {
            Op::PutEntry { index, record } => {
                buffer.push(1);
                buffer.extend_from_slice(&index.to_le_bytes());
                buffer.extend_from_slice(&length_of(record).to_le_bytes());
                buffer.extend_from_slice(record);
            }
            Op::RemoveEntries(range) => {
                buffer.push(2);
                buffer.extend_from_slice(&range.start.to_le_bytes());
                buffer.extend_from_slice(&range.end.to_le_bytes());
            }
            Op::Put { name, record } => {
                buffer.push(3);
                buffer.push(code(*name));
                buffer.extend_from_slice(&length_of(record).to_le_bytes());
                buffer.extend_from_slice(record);
            }
        }
    }
}

/// Fills in the header of the encoded `group`, binding it to `sequence` and `offset`.
pub(super) fn seal(group: &mut [u8], key: &Key, offset: u64, sequence: u64) {
    let length = length_of(&group[HEADER_BYTES..]);
    group[..4].copy_from_slice(&MAGIC);
    group[4..8].copy_from_slice(&length.to_le_bytes());
    group[8..16].copy_from_slice(&sequence.to_le_bytes());
    let sum = checksum(key, offset, group);
    group[16..HEADER_BYTES].copy_from_slice(&sum);
}

/// The sequence and length (including the header) of the group at the start of `bytes`, if it is intact.
pub(super) fn sound(bytes: &[u8], key: &Key, offset: u64) -> Option<(u64, usize)> {
    let (sequence, length) = claimed(bytes)?;
    let group = bytes.get(..length)?;
    (group[16..HEADER_BYTES] == checksum(key, offset, group)).then_some((sequence, length))
}

/// The sequence and length that a header declares, without verifying the checksum.
pub(super) fn claimed(bytes: &[u8]) -> Option<(u64, usize)> {
    let header = bytes.get(..HEADER_BYTES)?;
    if header[..4] != MAGIC {
        return None;
    }
    let length = u32::from_le_bytes(header[4..8].try_into().ok()?) as usize;
    let sequence = u64::from_le_bytes(header[8..16].try_into().ok()?);
    Some((sequence, HEADER_BYTES.checked_add(length)?))
}

/// Decodes the operations of an intact group that starts at `offset` in its segment.
///
/// # Errors
/// An operation is from a newer version. The checksum matched, so no other cause is possible.
pub(super) fn pieces(group: &[u8], offset: u32) -> Result<Vec<Piece>, Fault> {
    let mut found = Vec::new();
    let mut at = HEADER_BYTES;
    let newer = || Fault::Newer("the log has an operation that is not known here".into());
    while at < group.len() {
        let u64_at = |from: usize| {
            let bytes = group.get(from..from + 8).ok_or_else(newer)?;
            Ok::<u64, Fault>(u64::from_le_bytes(bytes.try_into().expect("eight bytes")))
        };

        let u32_at = |from: usize| {
            let bytes = group.get(from..from + 4).ok_or_else(newer)?;
            Ok::<u32, Fault>(u32::from_le_bytes(bytes.try_into().expect("four bytes")))
        };
        let (piece, length) = match group[at] {
            1 => {
                let length = u32_at(at + 9)?;
                let offset = offset + (at + ENTRY_BYTES) as u32;
                (Piece::Entry { index: u64_at(at + 1)?, offset, length }, ENTRY_BYTES + length as usize)
            }
            2 => (Piece::Gone(u64_at(at + 1)?..u64_at(at + 9)?), 17),
            3 => {
                let name = group.get(at + 1).copied().and_then(name).ok_or_else(newer)?;
                let length = u32_at(at + 2)?;
                let offset = offset + (at + NAMED_BYTES) as u32;
                (Piece::Named { name, offset, length }, NAMED_BYTES + length as usize)
            }
            _ => return Err(newer()),
        };

        at += length;
        if at > group.len() {
            return Err(newer());
        }
        found.push(piece);
    }

    Ok(found)
}

fn checksum(key: &Key, offset: u64, group: &[u8]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(&offset.to_le_bytes());
    hasher.update(&group[..16]);
    hasher.update(&group[HEADER_BYTES..]);
    let mut sum = [0; 16];
    sum.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    sum
}

fn length_of(record: &[u8]) -> u32 {
    u32::try_from(record.len()).expect("records and groups are far below 4 GiB")
}

/// The on-disk code of a name. Codes are never reused.
fn code(name: Name) -> u8 {
    match name {
        Name::Identity => 1,
        Name::Vote => 2,
        Name::Committed => 3,
        Name::Purged => 4,
        Name::Snapshots => 5,
    }
}

fn name(code: u8) -> Option<Name> {
    [Name::Identity, Name::Vote, Name::Committed, Name::Purged, Name::Snapshots]
        .into_iter()
        .find(|name| self::code(*name) == code)
}
