//! Masked and read-only paths (config-linux.md), made so by the container's own process once all is mounted.
//!
//! Each is found once and then covered by its descriptor: others may change the root meanwhile.

use crate::runtime::{stage, sys};
use rustix::fs::{AtFlags, FileType, FsWord, Mode, OFlags, StatxFlags};
use rustix::mount::{MountAttrFlags, OpenTreeFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const PLACE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Files and folders that nobody is to change, or to see; what is missing needs nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Masks {
    pub read_only: Vec<PathBuf>,
    pub masked: Vec<PathBuf>,
    /// Where the kernel's own file systems are mounted, with their numbers of statfs(2).
    pub kernel_folders: Vec<(PathBuf, FsWord)>,
}

impl Masks {
    /// # Errors
    /// The kernel refuses, or one of its folders is not where it was mounted.
    pub(crate) fn put_on(&self) -> io::Result<()> {
        let cover = |what: &str, path: &Path, how: fn(OwnedFd) -> io::Result<()>| {
            let done = self.find(path).and_then(|place| place.map_or(Ok(()), how));
            done.map_err(|e| io::Error::new(e.kind(), format!("could not {what} {}: {e}", path.display())))
        };
        for path in &self.read_only {
            cover("make read-only", path, fix)?;
        }
        for (at, path) in self.masked.iter().enumerate() {
            if !self.masked[..at].iter().any(|earlier| path.starts_with(earlier)) {
                cover("mask", path, mask)?;
            }
        }
        Ok(())
    }

    /// What is at a path now, wherever links lead; `None`: nothing.
    fn find(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let mut folders = self.kernel_folders.iter();
        let found =
            match folders.find_map(|(folder, kind)| Some((folder, kind, path.strip_prefix(folder).ok()?))) {
                Some((folder, kind, below)) => rustix::fs::openat(
                    kernel_folder(folder, *kind)?,
                    Path::new(".").join(below),
                    PLACE,
                    Mode::empty(),
                ),
                None => rustix::fs::open(path, PLACE, Mode::empty()),
            };
        match found {
            Err(rustix::io::Errno::NOENT) => Ok(None),
            place => Ok(Some(place?)),
        }
    }
}

/// A mount moves with its folder, which whoever shares the root can rename: at its old place all would seem to be
/// missing, and at the new one it would lie open.
fn kernel_folder(path: &Path, kind: FsWord) -> io::Result<OwnedFd> {
    let is_it = |folder: &OwnedFd| rustix::fs::fstatfs(folder).is_ok_and(|found| found.f_type == kind);
    let found = rustix::fs::open(path, PLACE | OFlags::NOFOLLOW, Mode::empty()).ok().filter(is_it);
    found.ok_or_else(|| {
        io::Error::other(format!(
            "{} is not what was mounted there: somebody changes the root",
            path.display()
        ))
    })
}

/// A detached copy of the mount that something is on, from there on.
fn copy_of(place: &OwnedFd, flags: OpenTreeFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags
        | OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    rustix::mount::open_tree(place, "", flags)
}

/// Read-only from here on, and otherwise as it was, with all that is mounted below it.
fn fix(place: OwnedFd) -> io::Result<()> {
    let of_mount = |folder: &OwnedFd| {
        let found = rustix::fs::statx(folder, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID | StatxFlags::INO)?;
        Ok::<_, io::Error>((found.stx_mnt_id, found.stx_ino))
    };
    let root = rustix::fs::open("/", PLACE, Mode::empty())?;
    if of_mount(&place)? == of_mount(&root)? {
        // This process would stay below what is mounted over its root.
        return sys::mount_setattr(&place, libc::MOUNT_ATTR_RDONLY, None);
    }
    let tree = copy_of(&place, OpenTreeFlags::AT_RECURSIVE)?;
    // Only then is it read-only: with whom the place is shared, the mount is, too, as it was when it got there.
    stage::mount_over(&tree, place)?;
    sys::mount_setattr(&tree, libc::MOUNT_ATTR_RDONLY, None)
}

/// An empty folder over a folder, the null device over all else.
fn mask(place: OwnedFd) -> io::Result<()> {
    let cover = if FileType::from_raw_mode(rustix::fs::fstat(&place)?.st_mode).is_dir() {
        stage::tmpfs(&[], MountAttrFlags::MOUNT_ATTR_RDONLY)?
    } else {
        let null = rustix::fs::open("/dev/null", PLACE, Mode::empty())?;
        // What an image has there may be anything, and would be in sight in its place (CVE-2025-31133).
        let found = rustix::fs::fstat(&null)?;
        let is_null = FileType::from_raw_mode(found.st_mode).is_char_device()
            && found.st_rdev == rustix::fs::makedev(1, 3);
        if !is_null {
            return Err(io::Error::other("/dev/null is not the null device"));
        }
        copy_of(&null, OpenTreeFlags::empty())?
    };
    Ok(stage::mount_over(&cover, place)?)
}
