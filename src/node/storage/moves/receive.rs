//! The destination's side of a copy: applies batches of changes to a directory that nothing else writes to.
//!
//! An app chooses the names and the symbolic links, so every path is resolved by [`Location::find`].

use super::blocks::{self, HASH_BYTES, WINDOW_BYTES};
use super::pages::ChangedFiles;
use nodectl_base::tree::{Reserve, Stamp, Walk, is_copied_attribute, open_at};
use nodectl_proto::v1::volume_copy_change::Kind;
use nodectl_proto::v1::{VolumeCopyBatch, VolumeCopyEntry, VolumeCopyRange};
use rustix::fs::{AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

/// More unwritten data would delay the syncs of Raft and of other apps on the disk.
const UNSYNCED_BYTES_MAX: usize = 32 << 20;
/// The kernel's limit for the list of a file's extended attributes.
const ATTRIBUTE_NAMES_BYTES_MAX: usize = 64 << 10;

pub(super) struct Receiver {
    /// Off while an app is paused for a copy that need not be durable.
    pub(super) syncs: bool,
    /// If set, it records every change to the content of a file.
    pub(super) changed: Option<ChangedFiles>,
    root: Arc<File>,
    reserve: Reserve,
    /// In a round that lists every entry: the copy's earlier paths that the list has not reached.
    unlisted: VecDeque<PathBuf>,
    file: Option<OpenFile>,
    unsynced_bytes: usize,
}

struct OpenFile {
    file: File,
    /// From before this update.
    original: Stamp,
    location: Location,
    entry: VolumeCopyEntry,
}

impl Receiver {
    pub(super) fn new(root: &Path, reserve: Reserve) -> io::Result<Self> {
        let root = Arc::new(File::open(root)?);
        Ok(Self {
            syncs: true,
            changed: None,
            root,
            reserve,
            unlisted: VecDeque::new(),
            file: None,
            unsynced_bytes: 0,
        })
    }

    /// Returns the offsets of the blocks that the open file needs.
    pub(super) fn write(&mut self, batch: VolumeCopyBatch) -> io::Result<Vec<u64>> {
        if batch.starts_listing {
            self.file = None;
            let paths = Walk::new(&self.root).map(|found| found.map(|found| found.entry.path));
            self.unlisted = paths.collect::<Result<VecDeque<_>, _>>()?;
        }

        let mut wanted_offsets = Vec::new();
        for change in batch.changes {
            match change.kind.ok_or_else(|| invalid("an unknown kind of change"))? {
                Kind::Entry(entry) => self.add(entry)?,
                Kind::Remove(path) => self.remove(as_path(&path))?,
                Kind::Data(range) => {
                    self.reserve.check(range.content.len() as u64, 0)?;
                    self.forget_from(range.offset);
                    self.open_file()?.write_all_at(&range.content, range.offset)?;
                    self.unsynced_bytes += range.content.len();
                }
                Kind::Hashes(range) => wanted_offsets = differing_blocks(self.open_file()?, &range)?,
                Kind::Hole(range) => self.punch_hole(&range)?,
                Kind::CloseFile(_) => {
                    let open = self.file.take().ok_or_else(|| invalid("the end of no file"))?;
                    set_metadata(&open.location.path, &open.entry)?;
                }
            }
        }

        if batch.is_last {
            std::mem::take(&mut self.unlisted).iter().try_for_each(|path| self.remove(path))?;
        }
        if self.syncs && (batch.is_last || self.unsynced_bytes > UNSYNCED_BYTES_MAX) {
            rustix::fs::syncfs(&*self.root)?;
            self.unsynced_bytes = 0;
        }
        Ok(wanted_offsets)
    }

    /// Updates a range of the open file from a local one, which is several times as fast as comparing hashes.
    pub(super) fn copy_from(&mut self, source: &File, range: &VolumeCopyRange) -> io::Result<()> {
        let open = self.file.as_ref().ok_or_else(|| invalid("content without a file"))?;
        let changed = self.changed.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        let pages = changed.entry(open.original.inode).or_default();
        let end = range.offset + range.length;
        self.unsynced_bytes += pages.copy(source, &open.file, range.offset..end, &self.reserve)?;
        Ok(())
    }

    /// Records that any of the open file's content from `offset` on may have changed.
    fn forget_from(&mut self, offset: u64) {
        if let (Some(changed), Some(open)) = (&mut self.changed, &self.file) {
            changed.entry(open.original.inode).or_default().forget_from(offset);
        }
    }

    fn punch_hole(&mut self, range: &VolumeCopyRange) -> io::Result<()> {
        let end = range.offset.saturating_add(range.length);
        if blocks::next_with_data(self.open_file()?, range.offset, end)? < end {
            self.forget_from(range.offset);
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(self.open_file()?, flags, range.offset, range.length)?;
        }
        Ok(())
    }

    fn open_file(&self) -> io::Result<&File> {
        self.file.as_ref().map(|open| &open.file).ok_or_else(|| invalid("content without a file"))
    }

    fn add(&mut self, entry: VolumeCopyEntry) -> io::Result<()> {
        // Its metadata must not reach an entry that takes its path.
        self.file = None;
        let path = as_path(&entry.path).to_owned();
        while let Some(old) = self.unlisted.pop_front_if(|old| *old <= path) {
            if old != path {
                self.remove(&old)?;
            }
        }

        self.reserve.check(entry.path.len() as u64, 1)?;
        let created = self.create(entry);
        self.file = created.map_err(|error| io::Error::new(error.kind(), format!("{path:?}: {error}")))?;
        if let Some(open) = &self.file {
            let kept_bytes = open.original.size.min(open.entry.size);
            self.forget_from(kept_bytes);
        }
        Ok(())
    }

    /// Creates or updates an entry. Returns the file if its content follows.
    fn create(&self, entry: VolumeCopyEntry) -> io::Result<Option<OpenFile>> {
        let location = Location::find(&self.root, as_path(&entry.path))?;
        let path = &location.path;
        let kind = FileType::from_raw_mode(entry.mode);
        let is_hard_link = !entry.hard_link_target.is_empty();
        let is_reused = fs::symlink_metadata(path).is_ok_and(|old| match kind {
            _ if is_hard_link => false,
            FileType::Directory => old.is_dir(),
            FileType::RegularFile => is_reusable(&old, &entry),
            _ => false,
        });

        if !is_reused {
            location.replace(|| match kind {
                _ if is_hard_link => {
                    let target = Location::find(&self.root, as_path(&entry.hard_link_target))?;
                    fs::hard_link(&target.path, path)
                }
                FileType::Directory => fs::create_dir(path),
                FileType::RegularFile => File::create_new(path).map(drop),
                FileType::Symlink => std::os::unix::fs::symlink(as_path(&entry.symlink_target), path),
                FileType::Fifo => {
                    rustix::fs::mknodat(CWD, path, kind, Mode::RWXU, 0).map_err(io::Error::from)
                }
                _ => Err(invalid("a device or a socket")),
            })?;
        }

        if is_hard_link {
            return Ok(None);
        }
        if kind != FileType::RegularFile {
            return set_metadata(path, &entry).map(|()| None);
        }
        let file = File::options().read(true).write(true).open(path)?;
        let original = Stamp::of(&file)?;
        file.set_len(entry.size)?;
        Ok(Some(OpenFile { file, original, location, entry }))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        match Location::find(&self.root, path) {
            // It went with its directory.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(()),
            location => location?.replace(|| Ok(())),
        }
    }
}

/// A name in an open directory of the copy.
struct Location {
    directory: File,
    /// Leads through the descriptor of `directory`.
    path: PathBuf,
}

impl Location {
    /// Follows no symbolic link, and refuses a path that could leave `root`.
    fn find(root: &File, path: &Path) -> rustix::io::Result<Self> {
        let mut directory = open_at(root, OsStr::new("."), OFlags::DIRECTORY)?;
        let mut name = None;
        for component in path.components() {
            let Component::Normal(next) = component else { return Err(Errno::INVAL) };
            if let Some(parent) = name.replace(next) {
                directory = open_at(&directory, parent, OFlags::DIRECTORY)?;
            }
        }

        let parent = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        Ok(Self { directory, path: parent.join(name.unwrap_or(OsStr::new("."))) })
    }

    /// Removes the entry, if any, and calls `create`. The directory keeps its time of modification.
    fn replace(&self, create: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let modified_at = Stamp::of(&self.directory)?.modified_at();
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) if error.kind() == io::ErrorKind::IsADirectory => fs::remove_dir_all(&self.path)?,
            removed => removed?,
        }

        create()?;
        Ok(rustix::fs::futimens(&self.directory, &timestamps(modified_at))?)
    }
}

/// Opens the file of the copy that a [`Receiver`] would update in place for `entry`, if there is one.
pub(super) fn open_reusable(root: &File, entry: &VolumeCopyEntry) -> io::Result<Option<File>> {
    let location = match Location::find(root, as_path(&entry.path)) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(None),
        location => location?,
    };
    let is_reused = fs::symlink_metadata(&location.path).is_ok_and(|old| is_reusable(&old, entry));
    is_reused.then(|| File::open(&location.path)).transpose()
}

fn is_reusable(old: &fs::Metadata, entry: &VolumeCopyEntry) -> bool {
    old.is_file() && (old.nlink() == 1 || entry.is_same_inode)
}

pub(super) fn differing_blocks(file: &File, range: &VolumeCopyRange) -> io::Result<Vec<u64>> {
    let end = range.offset.saturating_add(range.length.min(WINDOW_BYTES));
    let own = blocks::hashes(file, range.offset, end)?;
    if own.len() != range.content.len() {
        return Err(invalid("the wrong number of hashes"));
    }

    let pairs = own.chunks(HASH_BYTES).zip(range.content.chunks(HASH_BYTES));
    let differing = blocks::offsets(range.offset, end).zip(pairs).filter(|(_, (own, source))| own != source);
    Ok(differing.map(|(offset, _)| offset).collect())
}

/// The owner comes first, because a change of it clears capabilities and the setuid bit.
fn set_metadata(path: &Path, entry: &VolumeCopyEntry) -> io::Result<()> {
    std::os::unix::fs::lchown(path, Some(entry.uid), Some(entry.gid))?;
    if FileType::from_raw_mode(entry.mode) != FileType::Symlink {
        set_attributes(path, entry)?;
        fs::set_permissions(path, fs::Permissions::from_mode(entry.mode & 0o7777))?;
    }

    let modified_at = Timespec { tv_sec: entry.modified_seconds, tv_nsec: entry.modified_nanos };
    Ok(rustix::fs::utimensat(CWD, path, &timestamps(modified_at), AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Also removes those of an earlier round, and an ACL that the entry has inherited from its directory.
fn set_attributes(path: &Path, entry: &VolumeCopyEntry) -> io::Result<()> {
    let mut names = vec![0_u8; ATTRIBUTE_NAMES_BYTES_MAX];
    let length = match rustix::fs::llistxattr(path, &mut names[..]) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    for name in names[..length].split(|byte| *byte == 0).filter(|name| is_copied_attribute(name)) {
        rustix::fs::lremovexattr(path, name)?;
    }

    for attribute in entry.attributes.iter().filter(|attribute| is_copied_attribute(&attribute.name)) {
        let name = OsStr::from_bytes(&attribute.name);
        rustix::fs::lsetxattr(path, name, &attribute.value, XattrFlags::empty())
            .map_err(|error| io::Error::other(format!("could not set the attribute {name:?}: {error}")))?;
    }
    Ok(())
}

fn timestamps(time: Timespec) -> Timestamps {
    Timestamps { last_access: time, last_modification: time }
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn invalid(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the source sent {problem}"))
}
