//! Reads a base backup of a running primary for an export. It needs no pause and no disk space.
//!
//! As for a fork, the caller brackets [`DataDirectory::stream_files`] with `pg_backup_start` and `pg_backup_stop`.
//! Every path begins with the name of the data directory.

use super::data::{BackupEnd, LABEL, WAL};
use super::history::History;
use super::{DataDirectory, Recovery, SEGMENT_BYTES};
use crate::Visit;
use crate::error::{Error, Result};
use crate::walk::{Entry, Stamp};
use rustix::fs::MemfdFlags;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

impl DataDirectory {
    /// # Errors
    /// A file cannot be read, or `visit` fails.
    pub fn stream_files(&self, visit: &mut Visit<'_>) -> Result<()> {
        for found in self.entries() {
            let mut found = found?;
            let is_file = found.entry.stamp.is_file();
            let file = if is_file { found.open()? } else { None };
            // It was deleted meanwhile, as the WAL will say.
            if is_file && file.is_none() {
                continue;
            }

            let entry = Entry { path: self.in_volume(&found.entry.path), ..found.entry };
            visit(&entry, file.as_ref()).map_err(Error::failed)?;
        }
        Ok(())
    }

    /// Visits the WAL and the label that make the files consistent.
    ///
    /// # Errors
    /// The database has removed WAL that the copy needs, or `visit` fails.
    pub fn stream_wal(&self, end: &BackupEnd, visit: &mut Visit<'_>) -> Result<Recovery> {
        let (timeline, segments) = end.wal()?;
        let wal = self.in_volume(Path::new(WAL));
        for start in segments.step_by(SEGMENT_BYTES as usize) {
            let (name, file) = self.needed_segment(timeline, start)?;
            self.stream_file(wal.join(name), &file, visit)?;
            // It must not have been reused meanwhile.
            self.needed_segment(timeline, start)?;
        }

        let history = self.history(timeline)?.text();
        if !history.is_empty() {
            self.stream_bytes(wal.join(History::file_name(timeline)), history.as_bytes(), visit)?;
        }
        self.stream_bytes(self.in_volume(Path::new(LABEL)), end.label.as_bytes(), visit)?;
        Ok(Recovery { timeline, last_lsn: None })
    }

    /// Visits a file that is not on the disk. It belongs to the owner of the data.
    ///
    /// # Errors
    /// `visit` fails.
    pub fn stream_bytes(&self, path: PathBuf, content: &[u8], visit: &mut Visit<'_>) -> Result<()> {
        let created = rustix::fs::memfd_create("export", MemfdFlags::CLOEXEC);
        let mut file = File::from(created.map_err(Error::file("create", &path))?);
        file.write_all(content).map_err(Error::file("write", &path))?;
        self.stream_file(path, &file, visit)
    }

    fn stream_file(&self, path: PathBuf, file: &File, visit: &mut Visit<'_>) -> Result<()> {
        let Stamp { uid, gid, .. } = Stamp::of(&self.root).map_err(Error::file("read", &self.path))?;
        let stamp = Stamp::of(file).map_err(Error::file("read", &path))?;
        let stamp = Stamp { uid, gid, mode: 0o100_600, links: 1, ..stamp };
        let entry = Entry { path, stamp, link_target: None, attributes: Vec::new() };
        visit(&entry, Some(file)).map_err(Error::failed)
    }

    fn in_volume(&self, path: &Path) -> PathBuf {
        self.path.file_name().into_iter().chain(path).collect()
    }
}
