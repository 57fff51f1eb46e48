//! The difference between two encoded messages of less than 4 GiB, found without their schema.
//!
//! [`between`] splits both into fields, matches the equal ones, and repeats that inside the others. A string that
//! looks like a message is split too, which is harmless: only equal bytes are ever copied.

use super::{Mismatch, slice};
use crate::v1;
use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Reaches a release's variables: projection, list, assignment, release, spec, process.
const DEPTH_MAX: usize = 6;
/// A shorter match takes more bytes to describe than to send.
const MATCH_BYTES_MIN: usize = 16;

/// Returns the patch that turns `old` into `new`.
pub fn between(old: &[u8], new: &[u8]) -> v1::Patch {
    let mut steps = Vec::new();
    let mut written = 0;
    for found in merge(find_matches(old, new)) {
        steps.push(v1::PatchStep {
            literal: Bytes::copy_from_slice(&new[written..found.new.start]),
            copy_offset: found.old_start as u32,
            copy_length: found.new.len() as u32,
        });
        written = found.new.end;
    }
    v1::Patch { steps, tail: Bytes::copy_from_slice(&new[written..]) }
}

/// Returns the bytes that `patch` makes of `old`.
pub fn apply(old: &[u8], patch: &v1::Patch) -> Result<Vec<u8>, Mismatch> {
    let mut new = Vec::with_capacity(old.len());
    for step in &patch.steps {
        new.extend_from_slice(&step.literal);
        new.extend_from_slice(slice(old, step.copy_offset, step.copy_length)?);
    }
    new.extend_from_slice(&patch.tail);
    Ok(new)
}

/// Bytes of the new message that the old one has too.
struct Match {
    new: Range<usize>,
    old_start: usize,
}

/// The position of an encoded field.
struct Field {
    whole: Range<usize>,
    /// Empty unless the field has a length.
    content: Range<usize>,
}

fn find_matches(old: &[u8], new: &[u8]) -> Vec<Match> {
    let mut matches = Vec::new();
    let mut old_fields = split(old, 0..old.len());
    let mut new_fields = split(new, 0..new.len());

    for _ in 0..DEPTH_MAX {
        let starts: BTreeMap<&[u8], usize> =
            old_fields.iter().map(|field| (&old[field.whole.clone()], field.whole.start)).collect();
        let mut matched = BTreeSet::new();
        for field in std::mem::take(&mut new_fields) {
            match starts.get(&new[field.whole.clone()]) {
                Some(&old_start) => {
                    matched.insert(old_start);
                    matches.push(Match { new: field.whole, old_start });
                }
                None => new_fields.extend(split(new, field.content)),
            }
        }

        old_fields.retain(|field| !matched.contains(&field.whole.start));
        old_fields = old_fields.into_iter().flat_map(|field| split(old, field.content)).collect();
    }
    matches
}

/// Sorts the matches, joins adjacent ones, and drops those that are too short.
fn merge(mut matches: Vec<Match>) -> Vec<Match> {
    matches.sort_unstable_by_key(|found| found.new.start);
    matches.dedup_by(|next, last| {
        let is_adjacent = last.new.end == next.new.start && last.old_start + last.new.len() == next.old_start;
        if is_adjacent {
            last.new.end = next.new.end;
        }
        is_adjacent
    });
    matches.retain(|found| found.new.len() >= MATCH_BYTES_MIN);
    matches
}

/// The fields in `range`, up to the first bytes that are not a field.
fn split(bytes: &[u8], mut range: Range<usize>) -> Vec<Field> {
    let mut fields = Vec::new();
    while let Some(field) = first_field(bytes, range.clone()) {
        range.start = field.whole.end;
        fields.push(field);
    }
    fields
}

fn first_field(bytes: &[u8], range: Range<usize>) -> Option<Field> {
    let mut rest = &bytes[range.clone()];
    let (_, kind) = decode_key(&mut rest).ok()?;
    let length = match kind {
        WireType::Varint => decode_varint(&mut rest).ok().map(|_| 0)?,
        WireType::ThirtyTwoBit => 4,
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
        WireType::StartGroup | WireType::EndGroup => return None,
    };

    let end = range.end - rest.len().checked_sub(length)?;
    let content_start = if kind == WireType::LengthDelimited { end - length } else { end };
    Some(Field { whole: range.start..end, content: content_start..end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    fn encode(servers: Vec<Vec<String>>) -> Vec<u8> {
        let hint = |addresses| v1::ServerHint { addresses, ..Default::default() };
        v1::ServerHints { servers: servers.into_iter().map(hint).collect() }.encode_to_vec()
    }

    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![vec(any::<u8>(), 0..200), vec(vec("[ab]x{20}", 0..4), 0..8).prop_map(encode)]
    }

    proptest! {
        #[test]
        fn patch_restores_messages_and_other_bytes(old in bytes(), new in bytes()) {
            prop_assert_eq!(apply(&old, &between(&old, &new)), Ok(new));
        }
    }

    #[test]
    fn copy_beyond_the_old_message_is_refused() {
        let step = v1::PatchStep { literal: Bytes::from_static(b"<"), copy_offset: 1, copy_length: 3 };
        let patch = v1::Patch { steps: vec![step], tail: Bytes::from_static(b">") };
        assert_eq!(apply(b"abcd", &patch), Ok(b"<bcd>".to_vec()));
        assert_eq!(apply(b"abc", &patch), Err(Mismatch));
    }
}
