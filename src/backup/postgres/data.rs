//! Reads and writes a data directory. Its database controls the content, so no link in it is followed.

use super::history::History;
use super::{SEGMENT_BYTES, parse_lsn, segment_name, segment_start};
use crate::error::{Error, Result};
use crate::walk::{Found, open_at, walk};
use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub(crate) const WAL: &str = "pg_wal";
pub(crate) const LABEL: &str = "backup_label";
const HISTORY_BYTES_MAX: u64 = 1 << 20;

/// As in pg_basebackup: the files of a running server, and the directories whose content Postgres rebuilds.
const SKIPPED_FILES: [&str; 10] = [
    LABEL,
    "backup_label.old",
    "backup_manifest",
    "current_logfiles",
    "postgresql.auto.conf.tmp",
    "postmaster.opts",
    "postmaster.pid",
    "recovery.signal",
    "standby.signal",
    "tablespace_map",
];
const EMPTIED: [&str; 8] = [
    WAL,
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
];

/// The result of `pg_backup_stop`.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BackupEnd {
    /// The content of `backup_label`.
    pub label: String,
    /// The position from which a copy is consistent.
    pub stop_lsn: u64,
    /// The database's clock just afterwards, rounded up.
    pub time_ms: u64,
}

impl BackupEnd {
    /// The timeline, and the whole segments without which the copy does not start.
    pub(crate) fn wal(&self) -> Result<(u32, Range<u64>)> {
        let field =
            |name: &str| self.label.lines().find_map(|line| line.strip_prefix(name)?.split(' ').next());
        let start = field("START WAL LOCATION: ").and_then(parse_lsn);
        let timeline = field("START TIMELINE: ").and_then(|text| text.parse::<u32>().ok());

        match (timeline, start, self.stop_lsn.checked_next_multiple_of(SEGMENT_BYTES)) {
            (Some(timeline), Some(start), Some(end)) => Ok((timeline, segment_start(start)..end)),
            _ => Err(Error::failed("Postgres returned an invalid backup label")),
        }
    }
}

pub struct DataDirectory {
    pub(crate) path: PathBuf,
    pub(crate) root: Arc<File>,
    wal: File,
}

impl DataDirectory {
    /// Opens the directory `name` in `volume`.
    ///
    /// # Errors
    /// It or its `pg_wal` is absent, or is a link.
    pub fn open(volume: &Path, name: &str) -> Result<Self> {
        let path = volume.join(name);
        let open = || -> io::Result<(File, File)> {
            let root = open_at(&File::open(volume)?, OsStr::new(name), OFlags::DIRECTORY)?;
            let wal = open_at(&root, OsStr::new(WAL), OFlags::DIRECTORY)?;
            Ok((root, wal))
        };
        let (root, wal) = open().map_err(Error::file("open the data directory", Path::new(name)))?;
        Ok(Self { path, root: Arc::new(root), wal })
    }

    /// The directories and files that belong in a copy, each directory before its entries.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Result<Found>> + Send + use<> {
        self.entries_where(is_copied)
    }

    /// Likewise for a stopped server, whose WAL belongs in a copy too.
    pub(super) fn entries_with_wal(&self) -> impl Iterator<Item = Result<Found>> + Send + use<> {
        self.entries_where(|path| is_copied(path) || path.starts_with(WAL))
    }

    fn entries_where(
        &self,
        is_wanted: fn(&Path) -> bool,
    ) -> impl Iterator<Item = Result<Found>> + Send + use<> {
        walk(&self.root).filter(move |found| {
            let Ok(found) = found else { return true };
            let is_plain = matches!(found.entry.stamp.kind(), FileType::Directory | FileType::RegularFile);
            is_plain && is_wanted(&found.entry.path)
        })
    }

    pub(crate) fn wal_directory(&self) -> &File {
        &self.wal
    }

    pub(super) fn history(&self, timeline: u32) -> Result<History> {
        let (name, mut text) = (History::file_name(timeline), String::new());
        if let Some(file) = self.open_in_wal(&name)? {
            let read = file.take(HISTORY_BYTES_MAX).read_to_string(&mut text);
            read.map_err(Error::file("read", Path::new(&name)))?;
        }
        History::parse(timeline, &text).ok_or_else(|| Error::Failed(format!("{WAL}/{name} is invalid")))
    }

    /// Reads a range within one segment; `None` if Postgres has removed or reused its file.
    pub(super) fn read_wal(&self, timeline: u32, range: Range<u64>) -> Result<Option<Vec<u8>>> {
        let name = segment_name(timeline, range.start);
        let Some(file) = self.open_in_wal(&name)? else { return Ok(None) };

        let mut content = vec![0; (range.end - range.start) as usize];
        let read = file.read_exact_at(&mut content, range.start % SEGMENT_BYTES);
        read.map_err(Error::file("read", Path::new(&name)))?;
        // A file is reused from its start, so this must come after the read.
        Ok(holds_segment(&file, segment_start(range.start)).then_some(content))
    }

    /// Opens the segment that begins at `start`, which a copy needs, and returns its name too.
    pub(crate) fn needed_segment(&self, timeline: u32, start: u64) -> Result<(String, File)> {
        let name = segment_name(timeline, start);
        match self.open_in_wal(&name)?.filter(|file| holds_segment(file, start)) {
            Some(file) => Ok((name, file)),
            None => {
                Err(Error::failed("the database wrote more WAL during the copy than its disk may retain"))
            }
        }
    }

    pub(super) fn create_in_wal(&self, name: &str) -> Result<File> {
        create_file(&self.wal, name).map_err(Error::file("create", Path::new(name)))
    }

    pub(super) fn write_history(&self, history: &History) -> Result<()> {
        let (name, text) = (History::file_name(history.timeline), history.text());
        if text.is_empty() {
            return Ok(());
        }
        self.create_in_wal(&name)?.write_all(text.as_bytes()).map_err(Error::file("write", Path::new(&name)))
    }

    fn open_in_wal(&self, name: &str) -> Result<Option<File>> {
        // A named pipe must not block.
        match open_at(&self.wal, OsStr::new(name), OFlags::NONBLOCK | OFlags::NOCTTY) {
            Err(Errno::NOENT) => Ok(None),
            opened => opened.map(Some).map_err(Error::file("read", Path::new(name))),
        }
    }
}

/// Creates a file that belongs to the owner of its directory.
pub(super) fn create_file(directory: &File, name: &str) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?);

    let owner = directory.metadata()?;
    fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
    Ok(file)
}

/// Fails if `more_bytes` would leave the disk with less than `reserve_bytes`.
pub(super) fn check_space(file: &File, more_bytes: u64, reserve_bytes: u64) -> io::Result<()> {
    let space = rustix::fs::fstatvfs(file)?;
    match space.f_bavail.saturating_mul(space.f_frsize) >= more_bytes.saturating_add(reserve_bytes) {
        true => Ok(()),
        false => Err(io::Error::new(io::ErrorKind::StorageFull, "the node's disk has too little free space")),
    }
}

/// The header of a WAL page has the page's own position, from its ninth byte.
fn holds_segment(file: &File, start: u64) -> bool {
    let mut address = [0; 8];
    file.read_exact_at(&mut address, 8).is_ok() && u64::from_le_bytes(address) == start
}

fn is_copied(path: &Path) -> bool {
    let names: Vec<&[u8]> = path.iter().map(OsStr::as_bytes).collect();
    let is_one_of = |list: &[&str], name: &[u8]| list.iter().any(|it| it.as_bytes() == name);
    let is_temporary =
        names.iter().any(|name| name.starts_with(b"pgsql_tmp") || name.starts_with(b"pg_internal.init"));

    match names[..] {
        _ if is_temporary => false,
        [] => true,
        [name] => !is_one_of(&SKIPPED_FILES[..], name),
        [top, ..] => !is_one_of(&SKIPPED_FILES[..], top) && !is_one_of(&EMPTIED[..], top),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_the_data_but_nothing_of_the_running_server() {
        for path in ["", "base/5/1259", "global/pg_control", "pg_wal", "pg_replslot", "pg_xact/0000"] {
            assert!(is_copied(Path::new(path)), "{path}");
        }
        for path in ["standby.signal", "pg_replslot/member_2", "pg_wal/archive_status", "base/pgsql_tmp/a"] {
            assert!(!is_copied(Path::new(path)), "{path}");
        }
    }
}
