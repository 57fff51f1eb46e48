//! Lists a directory tree that an app controls and may be changing.
//!
//! Every file is reached through the descriptor of its directory, without following links, so no rename or
//! symbolic link can lead outside the tree.

use super::is_copied_attribute;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags, StatxTimestamp, Timespec};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Each level holds a descriptor.
pub const DEPTH_MAX: usize = 500;

/// The tree could not be read. The message names the path.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn file<'a>(action: &'a str, path: &'a Path) -> impl Fn(Errno) -> Self + 'a {
        // An app chooses the names, so control characters are escaped.
        move |error| Self(format!("could not {action} {path:?}: {error}"))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

/// Extended attributes, sorted by name.
pub type Attributes = Vec<(Vec<u8>, Vec<u8>)>;

/// The metadata that changes whenever a file does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    pub device: u64,
    pub inode: u64,
    pub size: u64,
    /// Nanoseconds since 1970.
    pub modified: i128,
    pub changed: i128,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub links: u32,
}

impl Stamp {
    pub fn of(file: &File) -> rustix::io::Result<Self> {
        Self::at(file, OsStr::new(""))
    }

    fn at(directory: impl AsFd, name: &OsStr) -> rustix::io::Result<Self> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
        let stat = rustix::fs::statx(directory, name, flags, StatxFlags::BASIC_STATS)?;
        let nanoseconds =
            |time: StatxTimestamp| i128::from(time.tv_sec) * 1_000_000_000 + i128::from(time.tv_nsec);
        Ok(Self {
            device: rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor),
            inode: stat.stx_ino,
            size: stat.stx_size,
            modified: nanoseconds(stat.stx_mtime),
            changed: nanoseconds(stat.stx_ctime),
            mode: stat.stx_mode.into(),
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            links: stat.stx_nlink,
        })
    }

    /// The time of modification, as the system calls take it.
    pub fn modified_at(&self) -> Timespec {
        Timespec {
            tv_sec: self.modified.div_euclid(1_000_000_000) as i64,
            tv_nsec: self.modified.rem_euclid(1_000_000_000) as i64,
        }
    }

    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub fn is_file(&self) -> bool {
        self.kind() == FileType::RegularFile
    }
}

/// A file, directory, symbolic link or named pipe.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Relative to the root, whose own path is empty.
    pub path: PathBuf,
    pub stamp: Stamp,
    pub link_target: Option<Box<Path>>,
    /// Those of a regular file are read by [`Found::open`].
    pub attributes: Attributes,
}

pub struct Found {
    pub entry: Entry,
    directory: Arc<File>,
}

impl Found {
    /// Opens a regular file, and updates the entry to describe the opened one. `None` if it has vanished, or
    /// is no longer a regular file.
    pub fn open(&mut self) -> Result<Option<File>> {
        let Entry { path, stamp, attributes, .. } = &mut self.entry;
        let name = path.file_name().unwrap_or_default();
        // A named pipe that has taken its place must not block.
        let opened = open_at(&self.directory, name, OFlags::NONBLOCK | OFlags::NOCTTY);
        let Some(file) = unless_gone(opened, path)? else { return Ok(None) };

        *stamp = Stamp::of(&file).map_err(Error::file("read", path))?;
        if !stamp.is_file() {
            return Ok(None);
        }
        *attributes = read_attributes(&file, path)?;

        // A write sets the timestamps before it stores its data. Seeking for data takes the inode's lock, and so
        // waits for a write that is in between.
        let _ = rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(0));
        Ok(Some(file))
    }
}

/// Yields a directory before its entries, and those sorted by name. Omits sockets and devices, which hold no
/// data, and entries that vanish.
pub struct Walk {
    root: Option<Arc<File>>,
    /// The open directories, each with its path and its remaining names in reverse order.
    stack: Vec<(Arc<File>, PathBuf, Vec<OsString>)>,
    depth_max: usize,
    excluded: Vec<PathBuf>,
}

impl Walk {
    pub fn new(root: &Arc<File>) -> Self {
        Self { root: Some(root.clone()), stack: Vec::new(), depth_max: DEPTH_MAX, excluded: Vec::new() }
    }

    /// Replaces [`DEPTH_MAX`].
    pub fn with_depth_max(self, depth_max: usize) -> Self {
        Self { depth_max, ..self }
    }

    /// Omits these paths below the root. A directory among them stays, without its entries.
    pub fn excluding(self, excluded: Vec<PathBuf>) -> Self {
        Self { excluded, ..self }
    }

    fn visit(&mut self, directory: Arc<File>, name: &OsStr, path: PathBuf) -> Result<Option<Found>> {
        let Some(stamp) = unless_gone(Stamp::at(&*directory, name), &path)? else { return Ok(None) };
        if stamp.kind() != FileType::Directory && self.excluded.contains(&path) {
            return Ok(None);
        }
        let mut entry = Entry { path, stamp, link_target: None, attributes: Vec::new() };

        match stamp.kind() {
            FileType::RegularFile => {}
            FileType::Fifo => {
                // Opening it for reading would release a writer that waits.
                let pinned = open_at(&directory, name, OFlags::PATH);
                let Some(pinned) = unless_gone(pinned, &entry.path)? else { return Ok(None) };
                entry.attributes = read_pinned_attributes(&pinned, &entry.path)?;
            }
            FileType::Symlink => {
                let target = match rustix::fs::readlinkat(&*directory, name, Vec::new()) {
                    Err(Errno::INVAL) => None,
                    target => unless_gone(target, &entry.path)?,
                };
                let Some(target) = target else { return Ok(None) };
                entry.link_target = Some(PathBuf::from(OsString::from_vec(target.into_bytes())).into());
            }
            FileType::Directory => {
                let opened = open_at(&directory, name, OFlags::DIRECTORY);
                let Some(opened) = unless_gone(opened, &entry.path)? else { return Ok(None) };
                self.enter(opened, &mut entry)?;
            }
            _ => return Ok(None),
        }
        Ok(Some(Found { entry, directory }))
    }

    fn enter(&mut self, directory: File, entry: &mut Entry) -> Result<()> {
        let path = &entry.path;
        if self.stack.len() >= self.depth_max {
            let top = path.iter().next().unwrap_or_default();
            return Err(Error(format!(
                "directories in {top:?} are nested more than {} deep",
                self.depth_max
            )));
        }

        // Before the names, so that a later change to them shows in the stamp.
        entry.stamp = Stamp::of(&directory).map_err(Error::file("read", path))?;
        entry.attributes = read_attributes(&directory, path)?;
        if self.excluded.contains(path) {
            return Ok(());
        }

        let mut names = Vec::new();
        let listing = unless_gone(rustix::fs::Dir::read_from(&directory), path)?;
        for child in listing.into_iter().flatten() {
            let child = child.map_err(Error::file("list", path))?;
            if !matches!(child.file_name().to_bytes(), b"." | b"..") {
                names.push(OsStr::from_bytes(child.file_name().to_bytes()).to_owned());
            }
        }

        // A name that is replaced during the listing can appear twice.
        names.sort_unstable_by(|a, b| b.cmp(a));
        names.dedup();
        self.stack.push((Arc::new(directory), path.clone(), names));
        Ok(())
    }
}

impl Iterator for Walk {
    type Item = Result<Found>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(root) = self.root.take() {
            let found = self.visit(root, OsStr::new("."), PathBuf::new());
            return Some(found.and_then(|found| found.ok_or_else(|| Error("the volume was removed".into()))));
        }

        loop {
            let (directory, path, names) = self.stack.last_mut()?;
            let Some(name) = names.pop() else {
                self.stack.pop();
                continue;
            };

            let (directory, path) = (directory.clone(), path.join(&name));
            if let Some(found) = self.visit(directory, &name, path).transpose() {
                return Some(found);
            }
        }
    }
}

/// Opens one name for reading, unless it is a symbolic link.
pub fn open_at(directory: &File, name: &OsStr, flags: OFlags) -> rustix::io::Result<File> {
    let flags = flags | OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match rustix::fs::openat(directory, name, flags | OFlags::NOATIME, Mode::empty()) {
        Err(Errno::PERM) => rustix::fs::openat(directory, name, flags, Mode::empty()),
        opened => opened,
    }
    .map(File::from)
}

/// `None` for the errors of a name that was removed, or given to another kind of file.
fn unless_gone<T>(result: rustix::io::Result<T>, path: &Path) -> Result<Option<T>> {
    match result {
        Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR | Errno::NXIO) => Ok(None),
        result => result.map(Some).map_err(Error::file("read", path)),
    }
}

fn read_attributes(file: &File, path: &Path) -> Result<Attributes> {
    collect_attributes(
        |names| rustix::fs::flistxattr(file, names),
        |name, value| rustix::fs::fgetxattr(file, name, value),
    )
    .map_err(Error::file("read the extended attributes of", path))
}

/// For a descriptor of `O_PATH`, which the calls on descriptors refuse.
fn read_pinned_attributes(pinned: &File, path: &Path) -> Result<Attributes> {
    let link = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    collect_attributes(
        |names| rustix::fs::listxattr(&link, names),
        |name, value| rustix::fs::getxattr(&link, name, value),
    )
    .map_err(Error::file("read the extended attributes of", path))
}

fn collect_attributes(
    list: impl Fn(&mut [u8]) -> rustix::io::Result<usize>,
    get: impl Fn(&[u8], &mut [u8]) -> rustix::io::Result<usize>,
) -> rustix::io::Result<Attributes> {
    let names = match read_whole(list) {
        // A container that is being created may have no /proc.
        Err(Errno::NOTSUP | Errno::NOENT) => return Ok(Vec::new()),
        names => names?,
    };

    let mut attributes = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| is_copied_attribute(name)) {
        match read_whole(|value| get(name, value)) {
            // The second is a capability whose owner has no id in this mount.
            Err(Errno::NODATA | Errno::OVERFLOW) => {}
            value => attributes.push((name.to_vec(), value?)),
        }
    }

    attributes.sort_unstable();
    Ok(attributes)
}

/// Tries a small buffer first. An empty one cannot ask for the size: rustix then returns 0.
fn read_whole(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Vec<u8>> {
    /// The kernel's limit for a value, and for the list of names.
    const BYTES_MAX: usize = 64 << 10;
    let read_into = |buffer: &mut [u8]| read(buffer).map(|length| buffer[..length].to_vec());
    match read_into(&mut [0; 256]) {
        Err(Errno::RANGE) => read_into(&mut vec![0; BYTES_MAX]),
        content => content,
    }
}
