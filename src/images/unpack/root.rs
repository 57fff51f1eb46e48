//! Path resolution inside the layer being unpacked.
//!
//! The kernel never follows a link here. Directories are opened one name at a time with
//! `O_NOFOLLOW`, and a link's text is resolved by [`Root::walk`] as if the layer were `/`, so
//! no archive can direct a write outside it.

use super::super::error::{Doing, Fault, refuse, shown};
use super::super::limits::Limits;
use super::attributes;
use super::lower::{ImpliedParents, Lower, LowerEntry};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::rc::Rc;

const FOLDER: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const NO_LINKS: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_XDEV);
/// The mode of an implied parent that no lower layer has.
pub(super) const FOLDER_MODE: u32 = 0o755;
/// Links followed in one path; the kernel's own limit.
const MAX_LINKS: usize = 40;

/// The entry that a path already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingEntry {
    Nothing,
    Some(FileType),
    /// A whiteout that this layer's archive asked for.
    Whiteout,
}

/// An open directory of the layer.
pub(super) struct Directory {
    fd: OwnedFd,
    /// Relative to the root, with all links resolved.
    path: Vec<u8>,
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Directory {
    /// The path of the entry `name` in this directory.
    pub fn join(&self, name: &[u8]) -> Vec<u8> {
        if self.path.is_empty() { name.to_vec() } else { [&self.path[..], b"/", name].concat() }
    }
}

/// The treatment of a directory that does not exist yet.
#[derive(Clone, Copy, PartialEq)]
enum Missing {
    Create,
    Stop,
}

pub(super) struct Root<'a> {
    root: Rc<Directory>,
    lower: Lower,
    limits: &'a Limits,
    /// Caches the last parent, since archives list a directory's entries together. Cleared on any removal,
    /// which may have removed a link on its path.
    last: Option<(Vec<u8>, Rc<Directory>)>,
    /// Modification times, set at the end because adding a file changes them. `None` marks a
    /// directory that the archive has not listed.
    times: BTreeMap<Vec<u8>, Option<(i64, u32)>>,
    remembered_bytes: u64,
}

impl<'a> Root<'a> {
    pub fn new(dir: BorrowedFd<'_>, lower: &[PathBuf], limits: &'a Limits) -> Result<Self, Fault> {
        let fd = dir.try_clone_to_owned().doing(|| "open the layer's directory".to_owned())?;
        fs::fchmod(&fd, Mode::from_raw_mode(FOLDER_MODE)).doing(|| "set the layer's mode".to_owned())?;

        Ok(Root {
            root: Rc::new(Directory { fd, path: Vec::new() }),
            lower: Lower(lower.to_vec()),
            limits,
            last: None,
            times: [(Vec::new(), Some((0, 0)))].into(),
            remembered_bytes: 0,
        })
    }

    /// The directory at `path`, created with its parents if necessary.
    pub fn folder(&mut self, path: &[u8]) -> Result<Rc<Directory>, Fault> {
        Ok(self.resolve(path, Missing::Create)?.expect("missing directories are created"))
    }

    /// The directory at `path`, if there is one.
    pub fn existing_dir(&mut self, path: &[u8]) -> Result<Option<Rc<Directory>>, Fault> {
        self.resolve(path, Missing::Stop)
    }

    fn resolve(&mut self, path: &[u8], missing: Missing) -> Result<Option<Rc<Directory>>, Fault> {
        if let Some((last, directory)) = &self.last
            && last == path
        {
            return Ok(Some(directory.clone()));
        }

        let found = match self.open_without_links(path) {
            Some(directory) => Some(directory),
            None => self.walk(path, missing)?,
        };
        self.last = found.clone().map(|directory| (path.to_vec(), directory));

        Ok(found)
    }

    /// The common case, in one system call.
    fn open_without_links(&self, path: &[u8]) -> Option<Rc<Directory>> {
        if path.is_empty() {
            return Some(self.root.clone());
        }
        let fd = open_below(self.root.as_fd(), path)?;
        Some(Rc::new(Directory { fd, path: path.to_vec() }))
    }

    /// Resolves `path` one component at a time, through the links of this layer and lower ones.
    fn walk(&mut self, path: &[u8], missing: Missing) -> Result<Option<Rc<Directory>>, Fault> {
        let reversed = |path: &[u8]| -> Vec<Vec<u8>> {
            path.rsplit(|b| *b == b'/').filter(|name| !matches!(*name, b"" | b".")).map(Vec::from).collect()
        };

        let mut pending = reversed(path);
        let mut stack = vec![(self.root.clone(), self.lower.clone())];
        let mut links = 0;
        while let Some(name) = pending.pop() {
            if name == b".." {
                stack.truncate((stack.len() - 1).max(1));
                continue;
            }
            if stack.len() > self.limits.max_path_depth || name.len() > self.limits.max_name_bytes {
                refuse!("its parent {} resolves to a path that is too long", shown(path));
            }

            let (parent, lower) = stack.last().expect("the root is never popped");
            let below = match lower.0.is_empty() || attributes::is_opaque(parent.as_fd()) {
                true => LowerEntry::Other,
                false => lower.entry(&name),
            };
            let target = match (stat_entry(parent.as_fd(), &name)?, below) {
                (ExistingEntry::Some(FileType::Symlink), _) => read_link(parent.as_fd(), &name)?,
                (ExistingEntry::Nothing, LowerEntry::Symlink(target)) => target,
                (found, _)
                    if missing == Missing::Stop && found != ExistingEntry::Some(FileType::Directory) =>
                {
                    return Ok(None);
                }
                (found, below) => {
                    let child = self.enter(parent, &name, found, below)?;
                    stack.push(child);
                    continue;
                }
            };

            links += 1;
            if links > MAX_LINKS {
                refuse!("its parent {} is a loop of symbolic links", shown(path));
            }
            if target.starts_with(b"/") {
                stack.truncate(1);
            }
            pending.extend(reversed(&target));
        }

        Ok(stack.pop().map(|(directory, _)| directory))
    }

    /// Opens a subdirectory, or creates it with the mode and owner that it has below.
    fn enter(
        &mut self,
        parent: &Directory,
        name: &[u8],
        found: ExistingEntry,
        below: LowerEntry,
    ) -> Result<(Rc<Directory>, Lower), Fault> {
        let path = parent.join(name);
        let fd = match found {
            ExistingEntry::Some(FileType::Directory) => open_dir(parent.as_fd(), name)?,
            ExistingEntry::Some(other) => refuse!("its parent {} is {}", shown(&path), named(other)),
            ExistingEntry::Whiteout => {
                self.record_time(path.clone(), Some((0, 0)))?;
                self.replace_with_dir(parent.as_fd(), name)?
            }
            ExistingEntry::Nothing => {
                self.record_time(path.clone(), None)?;
                let fd = make_dir(parent.as_fd(), name)?;
                if let LowerEntry::Directory(_, metadata) = &below {
                    attributes::inherit(fd.as_fd(), metadata)?;
                }
                fd
            }
        };

        let lower = if let LowerEntry::Directory(lower, _) = below { lower } else { Lower::default() };
        Ok((Rc::new(Directory { fd, path }), lower))
    }

    pub fn record_time(&mut self, path: Vec<u8>, time: Option<(i64, u32)>) -> Result<(), Fault> {
        self.count_remembered(&path)?;
        self.times.insert(path, time);
        Ok(())
    }

    /// Counts a path that stays in memory until the end of the layer.
    pub fn count_remembered(&mut self, path: &[u8]) -> Result<(), Fault> {
        self.remembered_bytes += path.len() as u64;
        if self.remembered_bytes > self.limits.max_folder_path_bytes {
            refuse!(
                "the paths of its directories have more than {} bytes",
                self.limits.max_folder_path_bytes
            );
        }
        Ok(())
    }

    /// Replaces a whiteout or a file. Either one hid the lower layers, so the directory is opaque.
    pub fn replace_with_dir(&mut self, above: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Fault> {
        self.remove(above, name)?;
        let dir = make_dir(above, name)?;
        attributes::set_opaque(dir.as_fd())?;
        Ok(dir)
    }

    /// Removes the entry `name` if it exists, a directory with its content.
    pub fn remove(&mut self, dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Fault> {
        let removed = match fs::unlinkat(dir, name, AtFlags::empty()) {
            Err(Errno::NOENT) => return Ok(()),
            Err(Errno::ISDIR) => {
                // `remove_dir_all` follows no links, and has no variant that takes a descriptor.
                let parent = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
                std::fs::remove_dir_all(parent.join(OsStr::from_bytes(name)))
            }
            result => result.map_err(Into::into),
        };
        self.last = None;
        removed.doing(|| format!("replace {}", shown(name)))
    }

    /// Sets the times of all directories and returns those that the archive never listed.
    pub fn finish(mut self) -> Result<ImpliedParents, Fault> {
        let mut implied = ImpliedParents::default();
        for (path, time) in std::mem::take(&mut self.times) {
            // A later entry may have replaced it.
            let Some(directory) = self.open_without_links(&path) else { continue };
            attributes::set_time_on_descriptor(directory.as_fd(), time.unwrap_or_default())?;
            if time.is_none() {
                implied.add(path);
            }
        }

        Ok(implied)
    }
}

/// Opens a directory, unless its path has a symbolic link.
pub(super) fn open_below(root: BorrowedFd<'_>, path: &[u8]) -> Option<OwnedFd> {
    fs::openat2(root, path, FOLDER, Mode::empty(), NO_LINKS).ok()
}

pub(super) fn stat_entry(dir: BorrowedFd<'_>, name: &[u8]) -> Result<ExistingEntry, Fault> {
    match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(match FileType::from_raw_mode(stat.st_mode) {
            // The only devices in a layer's directory are the whiteouts that we create.
            FileType::CharacterDevice => ExistingEntry::Whiteout,
            kind => ExistingEntry::Some(kind),
        }),
        Err(Errno::NOENT) => Ok(ExistingEntry::Nothing),
        Err(error) => Err(error).doing(|| format!("look at {}", shown(name))),
    }
}

pub(super) fn same_file(
    a: BorrowedFd<'_>,
    a_name: &[u8],
    b: BorrowedFd<'_>,
    b_name: &[u8],
) -> Result<bool, Fault> {
    let id = |dir, name: &[u8]| match fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some((stat.st_dev, stat.st_ino))),
        Err(Errno::NOENT) => Ok(None),
        Err(error) => Err(error).doing(|| format!("look at {}", shown(name))),
    };
    let first = id(a, a_name)?;
    Ok(first.is_some() && first == id(b, b_name)?)
}

pub(super) fn open_dir(above: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Fault> {
    let flags = FOLDER | OFlags::NOFOLLOW;
    fs::openat(above, name, flags, Mode::empty()).doing(|| format!("open directory {}", shown(name)))
}

pub(super) fn make_dir(above: BorrowedFd<'_>, name: &[u8]) -> Result<OwnedFd, Fault> {
    let mode = Mode::from_raw_mode(FOLDER_MODE);
    let making = || format!("create directory {}", shown(name));
    fs::mkdirat(above, name, mode).doing(making)?;
    let dir = open_dir(above, name)?;
    fs::fchmod(&dir, mode).doing(making)?; // whatever the umask
    Ok(dir)
}

pub(super) fn make_whiteout(dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Fault> {
    let making = || format!("make the whiteout of {}", shown(name));
    fs::mknodat(dir, name, FileType::CharacterDevice, Mode::empty(), fs::makedev(0, 0)).doing(making)?;
    attributes::set_time_by_name(dir, name, (0, 0))
}

fn read_link(dir: BorrowedFd<'_>, name: &[u8]) -> Result<Vec<u8>, Fault> {
    let text = fs::readlinkat(dir, name, Vec::new()).doing(|| format!("read link {}", shown(name)))?;
    Ok(text.into_bytes())
}

/// For messages: "a directory".
pub(super) fn named(kind: FileType) -> &'static str {
    match kind {
        FileType::RegularFile => "a file",
        FileType::Directory => "a directory",
        FileType::Symlink => "a symbolic link",
        FileType::Fifo => "a fifo",
        _ => "a device or socket",
    }
}
