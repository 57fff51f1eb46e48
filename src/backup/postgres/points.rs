//! Keeps restore points restorable when the WAL after them is missing, or has to make room.

use super::chunks::Chunk;
use super::{Base, Position};
use crate::error::Result;
use crate::repository::Repository;
use rustic_core::FileType;

/// A time that must stay restorable. Every commit before it precedes `end`.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub end: Position,
    pub time_ms: u64,
}

/// The space that an archive takes in its store.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveSize {
    pub wal_bytes: u64,
    pub base_bytes: u64,
}

impl Repository {
    /// # Errors
    /// The store fails.
    pub fn measure_archive(&self) -> Result<ArchiveSize> {
        let wal_bytes = self.store.list(&self.wal_path())?.iter().map(|(_, bytes)| *bytes).sum();
        let base_bytes = self.files(FileType::Pack)?.iter().map(|(_, bytes)| u64::from(*bytes)).sum();
        Ok(ArchiveSize { wal_bytes, base_bytes })
    }

    /// Deletes the WAL between `point` and the next base backup, if there is one. Returns the number of deleted files.
    ///
    /// # Errors
    /// The store fails.
    pub fn delete_wal_after(&self, point: Point) -> Result<usize> {
        let snapshots = self.snapshots()?;
        let later = snapshots.iter().filter_map(Base::of).filter(|base| base.time_ms > point.time_ms);
        let Some(needed_from) = later.map(|base| base.wal_end()).min() else { return Ok(0) };

        let (mut chunks, _) = self.list_wal()?;
        chunks.retain(|chunk| chunk.start > point.end.lsn && chunk.end <= needed_from);
        for chunk in chunks.iter().rev() {
            self.delete_chunk(chunk)?;
        }
        Ok(chunks.len())
    }

    /// Extends the windows that end just before one of `points`.
    ///
    /// A window ends at the time of its last complete upload. An idle database uploads nothing, and an upload that
    /// the store cuts short has no time, so a window may end before a point whose WAL is all there.
    ///
    /// # Errors
    /// The store fails.
    pub fn cover_points(&self, points: &[Point]) -> Result<()> {
        if points.is_empty() {
            return Ok(());
        }

        let windows = self.survey_archive()?.windows;
        let (chunks, _) = self.list_wal()?;
        let mut uncovered = points.to_vec();
        uncovered
            .retain(|point| !windows.iter().any(|it| (it.from_ms..=it.until_ms).contains(&point.time_ms)));

        for point in uncovered {
            let is_at_point = |chunk: &&Chunk| {
                chunk.timeline == point.end.timeline && (chunk.start..=chunk.end).contains(&point.end.lsn)
            };
            let last = chunks.iter().filter(is_at_point).max_by_key(|chunk| (chunk.end, chunk.time_ms));
            // Chunks may overlap, so the one with the earlier time can stay.
            if let Some(chunk) = last.filter(|chunk| chunk.time_ms < point.time_ms) {
                self.write_chunk(&Chunk { time_ms: point.time_ms, ..*chunk }, &self.read_chunk(chunk)?)?;
            }
        }
        Ok(())
    }
}
