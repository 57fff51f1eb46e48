//! The storage trait behind the log, implemented in `parts.rs`.
//!
//! A disk stores sealed records as opaque bytes: log entries by index, and a few named records. One thread
//! writes (`writer.rs`), in order; any thread may read.

use bytes::Bytes;
use std::io;
use std::ops::Range;

/// The named records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Name {
    Identity,
    Vote,
    Committed,
    Purged,
    Snapshots,
}

impl Name {
    pub fn as_str(self) -> &'static str {
        match self {
            Name::Identity => "identity",
            Name::Vote => "vote",
            Name::Committed => "committed",
            Name::Purged => "purged",
            Name::Snapshots => "snapshots",
        }
    }
}

/// One change. Changes take effect in the order in which they are written.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    PutEntry { index: u64, record: Bytes },
    RemoveEntries(Range<u64>),
    Put { name: Name, record: Bytes },
}

pub(crate) trait Disk: Send + Sync + 'static {
    /// Writes the changes in order. They are visible to readers when this returns, and durable after the next
    /// [`Disk::sync`]. After a crash, a prefix of the writes survives.
    ///
    /// # Errors
    /// The write failed. The state of these changes is unknown, and no further writes are allowed.
    fn write(&self, ops: &[Op]) -> io::Result<()>;

    /// Makes everything written so far survive a power cut.
    fn sync(&self) -> io::Result<()>;

    fn get(&self, name: Name) -> io::Result<Option<Bytes>>;

    /// The stored entries in `range` with their indexes, in order: as many as fit in `limit_bytes`, but at
    /// least one if any exists.
    fn entries(&self, range: Range<u64>, limit_bytes: usize) -> io::Result<Vec<(u64, Bytes)>>;

    fn size_bytes(&self) -> u64;
}
