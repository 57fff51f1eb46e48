//! Archives of Postgres databases: base backups, continuous WAL, restores to a point in time, and forks.
//!
//! ```text
//!  data directory ─┬─ `capture::online` ─▶ snapshots ─┬─ `windows` ──▶ `recover` ─▶ new data directory
//!   (`data`)       ├─ `chunks` ──────────▶ wal/* ─────┘                 `records`         ▲
//!                  └─ `fork` ─────────────────────────────────────────────────────────────┘
//! ```
//!
//! An archive is a restic repository with one more directory, `wal`. This module handles only files: its caller
//! talks to Postgres.

mod chunks;
pub(crate) mod data;
mod fork;
mod history;
mod points;
mod records;
mod recover;
mod stream;
mod windows;

pub use chunks::{Progress, Upload};
pub use data::{BackupEnd, DataDirectory};
pub use points::{ArchiveSize, Point};
pub use recover::{ArchiveSurvey, Recovery, Restored};
pub use windows::{Base, Window};

/// The size of a WAL file, unless initdb was told otherwise.
pub const SEGMENT_BYTES: u64 = 16 << 20;

/// A place in a database's WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub timeline: u32,
    pub lsn: u64,
}

fn segment_start(lsn: u64) -> u64 {
    lsn - lsn % SEGMENT_BYTES
}

/// The name of the file in `pg_wal` that holds `lsn`.
fn segment_name(timeline: u32, lsn: u64) -> String {
    format!("{timeline:08X}{:08X}{:08X}", lsn >> 32, (lsn & 0xFFFF_FFFF) / SEGMENT_BYTES)
}

/// Reads a position as Postgres prints it, such as `1/2A000028`.
fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let half = |digits: &str| u32::from_str_radix(digits, 16).ok().map(u64::from);
    Some((half(high)? << 32) | half(low)?)
}
