//! restic's pack files: encrypted blobs, then an encrypted header that lists them, then the header's length.

use crate::key::{Key, hash};
use rustic_core::Id;
use rustic_core::repofile::{BlobType, IndexBlob};
use std::num::NonZeroU32;
use std::ops::Range;

/// The size of the header's length.
pub(crate) const TRAILER_BYTES: u32 = 4;
/// The nonce and the tag of an encrypted blob.
const OVERHEAD_BYTES: u32 = 32;
/// The bits of an entry's type.
const TREE: u8 = 1;
const COMPRESSED: u8 = 2;

/// A blob's place in its pack.
#[derive(Clone, Copy)]
pub(crate) struct Blob {
    pub id: Id,
    is_tree: bool,
    offset: u32,
    length: u32,
    uncompressed_length: Option<NonZeroU32>,
}

impl Blob {
    pub fn of(blob: &IndexBlob) -> Self {
        Self {
            id: *blob.id,
            is_tree: blob.tpe == BlobType::Tree,
            offset: blob.location.offset,
            length: blob.location.length,
            uncompressed_length: blob.location.uncompressed_length,
        }
    }

    pub fn range(&self) -> Range<u64> {
        u64::from(self.offset)..u64::from(self.offset) + u64::from(self.length)
    }

    pub fn content_bytes(&self) -> u32 {
        self.uncompressed_length.map_or(self.length.saturating_sub(OVERHEAD_BYTES), NonZeroU32::get)
    }

    /// The content, if it is the one that the id names. `part` is the pack from the offset `start`.
    pub fn decode(&self, key: &Key, part: &[u8], start: u64) -> Option<Vec<u8>> {
        let mut plain = key.decrypt(self.sealed(part, start)?)?;
        if let Some(length) = self.uncompressed_length {
            plain = zstd::bulk::decompress(&plain, length.get() as usize).ok()?;
        }
        (hash(&plain) == self.id).then_some(plain)
    }

    fn sealed<'a>(&self, part: &'a [u8], start: u64) -> Option<&'a [u8]> {
        part.get(usize::try_from(self.range().start.checked_sub(start)?).ok()?..)?.get(..self.length as usize)
    }
}

/// The size of the header with its length, from any end of a pack.
pub(crate) fn tail_bytes(end: &[u8]) -> Option<u64> {
    Some(u64::from(u32::from_le_bytes(*end.last_chunk()?)) + u64::from(TRAILER_BYTES))
}

/// The blobs that the header at the end of `tail` lists; `None` if it is damaged.
pub(crate) fn read_header(key: &Key, tail: &[u8]) -> Option<Vec<Blob>> {
    let start = tail.len().checked_sub(usize::try_from(tail_bytes(tail)?).ok()?)?;
    let header = key.decrypt(&tail[start..tail.len() - TRAILER_BYTES as usize])?;
    let number = |rest: &mut &[u8]| Some(u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?));

    let (mut rest, mut blobs, mut offset) = (&header[..], Vec::new(), 0_u32);
    while let Some(&kind) = rest.split_off_first() {
        let length = number(&mut rest)?;
        let uncompressed_length =
            if kind & COMPRESSED == 0 { None } else { NonZeroU32::new(number(&mut rest)?) };
        let id = Id::new(rest.split_off(..32)?.try_into().ok()?);

        blobs.push(Blob { id, is_tree: kind & TREE != 0, offset, length, uncompressed_length });
        offset = offset.checked_add(length)?;
    }
    Some(blobs)
}

/// A new pack with these blobs of the pack `content`.
pub(crate) fn copy_blobs(key: &Key, content: &[u8], blobs: &[Blob]) -> Option<Vec<u8>> {
    let (mut pack, mut header) = (Vec::new(), Vec::new());
    for blob in blobs {
        pack.extend_from_slice(blob.sealed(content, 0)?);

        let compressed = blob.uncompressed_length.map_or(0, |_| COMPRESSED);
        header.push(if blob.is_tree { TREE | compressed } else { compressed });
        header.extend(blob.length.to_le_bytes());
        header.extend(blob.uncompressed_length.iter().flat_map(|length| length.get().to_le_bytes()));
        header.extend(data_encoding::HEXLOWER.decode(blob.id.to_hex().as_bytes()).ok()?);
    }

    let header = key.encrypt(&header);
    pack.extend_from_slice(&header);
    pack.extend(u32::try_from(header.len()).ok()?.to_le_bytes());
    Some(pack)
}
