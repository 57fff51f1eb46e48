//! Copies the data directory of a running primary, by reflink if the file system has them.
//!
//! The caller brackets [`DataDirectory::copy_to`] with `pg_backup_start` and `pg_backup_stop`, so the database
//! is never paused. [`DataDirectory::complete_copy`] then adds the WAL that makes the copy consistent.

use super::data::{BackupEnd, LABEL, check_space, create_file};
use super::{DataDirectory, Recovery, SEGMENT_BYTES};
use crate::error::{Error, Result};
use crate::walk::{Found, Stamp};
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, chown};
use std::path::Path;

impl DataDirectory {
    /// Creates the directory `target`, which must be out of every app's reach. Returns whether every file
    /// became a reflink.
    ///
    /// # Errors
    /// The disk fails or would have less than `reserve_bytes` free, or `is_cancelled` returns true.
    pub fn copy_to(
        &self,
        target: &Path,
        reserve_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<bool> {
        copy_entries(self.entries(), target, reserve_bytes, is_cancelled)
    }

    /// As [`Self::copy_to`], for a server that has shut down cleanly. The copy is complete.
    ///
    /// # Errors
    /// As [`Self::copy_to`].
    pub fn copy_stopped_to(
        &self,
        target: &Path,
        reserve_bytes: u64,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<bool> {
        copy_entries(self.entries_with_wal(), target, reserve_bytes, is_cancelled)
    }

    /// # Errors
    /// The disk fails, or the database has removed WAL that the copy needs.
    pub fn complete_copy(
        &self,
        copy: &DataDirectory,
        end: &BackupEnd,
        reserve_bytes: u64,
    ) -> Result<Recovery> {
        let (timeline, segments) = end.wal()?;
        for start in segments.step_by(SEGMENT_BYTES as usize) {
            let (name, original) = self.needed_segment(timeline, start)?;
            let copied = copy_file(&original, &copy.create_in_wal(&name)?, reserve_bytes);
            copied.map_err(Error::file("copy", Path::new(&name)))?;
            // It must not have been reused during the copy.
            self.needed_segment(timeline, start)?;
        }

        copy.write_history(&self.history(timeline)?)?;
        let written =
            create_file(&copy.root, LABEL).and_then(|mut file| file.write_all(end.label.as_bytes()));
        written.map_err(Error::file("write", Path::new(LABEL)))?;
        Ok(Recovery { timeline, last_lsn: None })
    }
}

fn copy_entries(
    entries: impl Iterator<Item = Result<Found>>,
    target: &Path,
    reserve_bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<bool> {
    let mut is_linked = true;
    for found in entries {
        let mut found = found?;
        if is_cancelled() {
            return Err(Error::failed("the copy was cancelled"));
        }

        let is_file = found.entry.stamp.is_file();
        let original = if is_file { found.open()? } else { None };
        let (path, Stamp { uid, gid, .. }) = (target.join(&found.entry.path), found.entry.stamp);
        let created = match original {
            // It was deleted meanwhile, as the WAL will say.
            None if is_file => continue,
            None => fs::DirBuilder::new().mode(0o700).create(&path).map(|()| true),
            Some(original) => {
                let copy = File::options().write(true).create_new(true).mode(0o600).open(&path);
                copy.and_then(|copy| copy_file(&original, &copy, reserve_bytes))
            }
        };

        let owned = created.and_then(|is_link| chown(&path, Some(uid), Some(gid)).map(|()| is_link));
        is_linked &= owned.map_err(Error::file("copy", &found.entry.path))?;
    }
    Ok(is_linked)
}

/// Returns whether the copy is a reflink. Data that is appended meanwhile is in the WAL.
fn copy_file(mut original: &File, mut copy: &File, reserve_bytes: u64) -> io::Result<bool> {
    if rustix::fs::ioctl_ficlone(copy, original).is_ok() {
        return Ok(true);
    }

    let size_bytes = original.metadata()?.len();
    check_space(copy, size_bytes, reserve_bytes)?;
    original.rewind()?;
    io::copy(&mut original.take(size_bytes), &mut copy)?;
    Ok(false)
}
