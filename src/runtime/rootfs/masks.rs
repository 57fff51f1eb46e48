//! Applies masked and read-only paths (config-linux.md) in the container's process, after all
//! mounts.
//!
//! Each is found once and then covered by its descriptor: others may change the root meanwhile.

use crate::runtime::host::sys;
use crate::runtime::rootfs::mount_identity::Placed;
use crate::runtime::rootfs::staging;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags};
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
    /// All of the container's, in the order in which they are made.
    pub mounts: Vec<Placed>,
}

impl Masks {
    /// # Errors
    /// The kernel refuses, or a mount with one of the paths in it is not at its destination.
    pub(crate) fn put_on(&self) -> io::Result<()> {
        let told = |what: &str, path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("could not {what} {}: {error}", path.display()))
        };
        for path in &self.read_only {
            let done = self.find(path).and_then(|place| place.map_or(Ok(()), fix));
            done.map_err(|error| told("make read-only", path, error))?;
        }
        // All are found first: a link may lead to one through another.
        let found: Vec<_> = self.masked.iter().map(|path| (path, self.find(path))).collect();
        for (path, place) in found {
            place.and_then(|place| place.map_or(Ok(()), mask)).map_err(|error| told("mask", path, error))?;
        }
        Ok(())
    }

    /// What is at a path now, wherever links lead; `None`: nothing. Where a mount has gone all of it would lie open,
    /// and at its destination seem to be missing: that is an error.
    fn find(&self, path: &Path) -> io::Result<Option<OwnedFd>> {
        let found =
            match self.mounts.iter().rev().find_map(|it| Some((it, path.strip_prefix(&it.path).ok()?))) {
                Some((mount, below)) if below.as_os_str().is_empty() => Ok(mount.require()?),
                Some((mount, below)) => rustix::fs::openat(mount.require()?, below, PLACE, Mode::empty()),
                None => rustix::fs::open(path, PLACE, Mode::empty()),
            };
        match found {
            Err(rustix::io::Errno::NOENT) => Ok(None),
            place => Ok(Some(place?)),
        }
    }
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
    staging::mount_over(&tree, place)?;
    sys::mount_setattr(&tree, libc::MOUNT_ATTR_RDONLY, None)
}

/// An empty folder over a folder, the null device over all else.
fn mask(place: OwnedFd) -> io::Result<()> {
    let cover = if FileType::from_raw_mode(rustix::fs::fstat(&place)?.st_mode).is_dir() {
        staging::tmpfs(&[], MountAttrFlags::MOUNT_ATTR_RDONLY)?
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
    Ok(staging::mount_over(&cover, place)?)
}
