//! The envelope of every record on disk: kind, length and checksum.
//!
//! ```text
//! 0       4        6      8        12           28
//! | nctl  | format | kind | length | checksum   | payload (a prost message) …
//!           u16 LE   u16    u32 LE   16 bytes of BLAKE3 over the place, the 12 bytes, the payload
//! ```
//!
//! The place (a log index or a file name) is covered by the checksum but not stored in the record, so an
//! intact record in the wrong place is also detected as corruption.

use bytes::Bytes;
use prost::Message;

const MAGIC: [u8; 4] = *b"nctl";
/// Incremented when older readers can no longer read a record.
pub(crate) const FORMAT: u16 = 1;
pub(crate) const HEADER_BYTES: usize = 28;

/// The record type. Numbers are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub(crate) enum Kind {
    Entry = 1,
    Vote = 2,
    Committed = 3,
    Purged = 4,
    Identity = 5,
    SnapshotPointers = 6,
    Mark = 7,
    SnapshotHeader = 8,
    SnapshotRecord = 9,
    SnapshotEnd = 10,
    /// A log entry's record, or a part of a snapshot; see `encryption.rs`.
    Encrypted = 11,
}

/// Why a record was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("{0}")]
    Damaged(String),
    /// Intact, but in a format or of a kind that this version does not know.
    #[error("{0}")]
    Newer(String),
}

impl Fault {
    pub fn within(self, description: &str) -> Fault {
        match self {
            Fault::Damaged(reason) => Fault::Damaged(format!("{description} {reason}")),
            Fault::Newer(reason) => Fault::Newer(format!("{description} {reason}")),
        }
    }
}

impl From<Fault> for std::io::Error {
    fn from(fault: Fault) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, fault)
    }
}

/// Wraps `message` in an envelope whose checksum covers `place`.
pub(crate) fn seal(kind: Kind, place: &[u8], message: &impl Message) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEADER_BYTES + message.encoded_len());
    record.extend_from_slice(&MAGIC);
    record.extend_from_slice(&FORMAT.to_le_bytes());
    record.extend_from_slice(&(kind as u16).to_le_bytes());
    record.extend_from_slice(&[0; HEADER_BYTES - 8]);
    message.encode(&mut record).expect("a Vec grows");

    let length = u32::try_from(record.len() - HEADER_BYTES).expect("records are far below 4 GiB");
    record[8..12].copy_from_slice(&length.to_le_bytes());
    let sum = checksum(place, &record[..12], &record[HEADER_BYTES..]);
    record[12..HEADER_BYTES].copy_from_slice(&sum);

    record
}

/// The payload length declared in `header`. The record may still be corrupt.
pub(crate) fn payload_length(header: &[u8]) -> Option<usize> {
    if header.len() < HEADER_BYTES || header[..4] != MAGIC {
        return None;
    }
    Some(u32::from_le_bytes(header[8..12].try_into().ok()?) as usize)
}

/// Whether `header` declares `kind`. The record may still be corrupt.
pub(crate) fn has_kind(header: &[u8], kind: Kind) -> bool {
    header.get(6..8) == Some(&(kind as u16).to_le_bytes()[..])
}

/// The message in `record`, which must be exactly one whole envelope.
pub(crate) fn open<M: Message + Default>(kind: Kind, place: &[u8], record: &Bytes) -> Result<M, Fault> {
    let payload = open_bytes(kind, place, record)?;
    // The checksum matches, so a decoding failure means that another version wrote a different layout.
    M::decode(payload).map_err(|e| Fault::Newer(format!("has a layout that is not known here ({e})")))
}

fn open_bytes(kind: Kind, place: &[u8], record: &Bytes) -> Result<Bytes, Fault> {
    let damaged = |reason: &str| Err(Fault::Damaged(reason.to_owned()));
    if record.len() < HEADER_BYTES {
        return damaged("is cut short");
    }
    if record[..4] != MAGIC {
        return damaged("does not start as a record does");
    }

    let payload = record.slice(HEADER_BYTES..);
    let length = u32::from_le_bytes(record[8..12].try_into().expect("four bytes")) as usize;
    if length != payload.len() {
        return damaged("is not as long as it says");
    }
    if record[12..HEADER_BYTES] != checksum(place, &record[..12], &payload) {
        return damaged("does not match its checksum");
    }

    let format = u16::from_le_bytes(record[4..6].try_into().expect("two bytes"));
    if format != FORMAT {
        return Err(Fault::Newer(format!("is of format {format}, and only format {FORMAT} is known here")));
    }

    let found = u16::from_le_bytes(record[6..8].try_into().expect("two bytes"));
    if found != kind as u16 {
        return Err(Fault::Newer(format!("is of kind {found}, where kind {} was expected", kind as u16)));
    }

    Ok(payload)
}

fn checksum(place: &[u8], header: &[u8], payload: &[u8]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    // The length prefix distinguishes (place, payload) pairs that concatenate to the same bytes.
    hasher.update(&(place.len() as u64).to_le_bytes());
    hasher.update(place);
    hasher.update(header);
    hasher.update(payload);
    let mut sum = [0; 16];
    sum.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_proto::v1;

    fn sample() -> v1::CommittedRecord {
        v1::CommittedRecord {
            log_id: Some(v1::LogId { leader: Some(v1::LeaderId { term: 3, raft_id: 1 }), index: 77 }),
        }
    }

    #[test]
    fn every_flipped_bit_of_a_record_is_noticed() {
        let sound = seal(Kind::Committed, b"here", &sample());
        for bit in 0..sound.len() * 8 {
            let mut record = sound.clone();
            record[bit / 8] ^= 1 << (bit % 8);
            let opened = open::<v1::CommittedRecord>(Kind::Committed, b"here", &record.into());
            assert!(matches!(opened, Err(Fault::Damaged(_))), "bit {bit}: {opened:?}");
        }
    }

    #[test]
    fn misplaced_or_truncated_record_is_corrupt() {
        let sound = Bytes::from(seal(Kind::Committed, b"here", &sample()));
        assert_eq!(open::<v1::CommittedRecord>(Kind::Committed, b"here", &sound), Ok(sample()));
        assert!(open::<v1::CommittedRecord>(Kind::Committed, b"there", &sound).is_err());

        for length in 0..sound.len() {
            let cut = sound.slice(..length);
            assert!(matches!(
                open::<v1::CommittedRecord>(Kind::Committed, b"here", &cut),
                Err(Fault::Damaged(_))
            ));
        }
    }

    #[test]
    fn unknown_format_or_kind_is_distinguished_from_corruption() {
        let record = Bytes::from(seal(Kind::Vote, b"", &sample()));
        assert!(matches!(open::<v1::CommittedRecord>(Kind::Committed, b"", &record), Err(Fault::Newer(_))));
        let mut newer = seal(Kind::Vote, b"", &sample());
        newer[4..6].copy_from_slice(&2u16.to_le_bytes());
        let sum = checksum(b"", &newer[..12], &newer[HEADER_BYTES..]);
        newer[12..HEADER_BYTES].copy_from_slice(&sum);
        let opened = open::<v1::CommittedRecord>(Kind::Vote, b"", &newer.into());
        assert!(matches!(opened, Err(Fault::Newer(why)) if why.contains("format 2")));
    }
}
