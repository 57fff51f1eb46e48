//! Applies masked and read-only paths (config-linux.md) in the container's process, after all
//! mounts.
//!
//! Each path is resolved once and then covered through its descriptor, because other processes may change the
//! root concurrently.

use crate::host::sys;
use crate::rootfs::mount_identity::Placed;
use crate::rootfs::staging;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags};
use rustix::mount::{MountAttrFlags, OpenTreeFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

const PLACE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Paths to make read-only or to hide; missing ones are skipped.
#[derive(Clone, Debug, Default)]
pub(crate) struct Masks {
    pub read_only: Vec<PathBuf>,
    pub masked: Vec<PathBuf>,
    /// All of the container's mounts, in mount order.
    pub mounts: Vec<Placed>,
}

impl Masks {
    /// # Errors
    /// A system call fails, or a mount that contains one of the paths is not at its destination.
    pub(crate) fn put_on(&self) -> io::Result<()> {
        let with_context = |operation: &str, path: &Path, error: io::Error| {
            io::Error::new(error.kind(), format!("could not {operation} {}: {error}", path.display()))
        };
        for path in &self.read_only {
            let done = self.find(path).and_then(|place| place.map_or(Ok(()), fix));
            done.map_err(|error| with_context("make read-only", path, error))?;
        }

        // Resolve all paths first: a symlink may reach one through another.
        let found: Vec<_> = self.masked.iter().map(|path| (path, self.find(path))).collect();
        for (path, place) in found {
            place
                .and_then(|place| place.map_or(Ok(()), mask))
                .map_err(|error| with_context("mask", path, error))?;
        }

        Ok(())
    }

    /// Opens `path`, following symlinks; `None` if it is missing. Fails if its mount has moved: the path
    /// would seem missing while the mount stayed exposed elsewhere.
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

/// A detached bind mount rooted at `place`.
fn copy_of(place: &OwnedFd, flags: OpenTreeFlags) -> rustix::io::Result<OwnedFd> {
    let flags = flags
        | OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH;
    rustix::mount::open_tree(place, "", flags)
}

/// Makes `place` read-only, keeping its other flags and its submounts.
fn fix(place: OwnedFd) -> io::Result<()> {
    let of_mount = |dir: &OwnedFd| {
        let found = rustix::fs::statx(dir, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID | StatxFlags::INO)?;
        Ok::<_, io::Error>((found.stx_mnt_id, found.stx_ino))
    };
    let root = rustix::fs::open("/", PLACE, Mode::empty())?;
    if of_mount(&place)? == of_mount(&root)? {
        // A mount over the root would not affect this process, so change the root mount itself.
        return sys::mount_setattr(&place, libc::MOUNT_ATTR_RDONLY, None);
    }

    let tree = copy_of(&place, OpenTreeFlags::AT_RECURSIVE)?;
    // Attach before making it read-only: peers of a shared mount get a copy with its current flags.
    staging::mount_over(&tree, place)?;
    sys::mount_setattr(&tree, libc::MOUNT_ATTR_RDONLY, None)
}

/// Covers a directory with an empty tmpfs, and anything else with /dev/null.
fn mask(place: OwnedFd) -> io::Result<()> {
    let cover = if FileType::from_raw_mode(rustix::fs::fstat(&place)?.st_mode).is_dir() {
        staging::tmpfs(&[], MountAttrFlags::MOUNT_ATTR_RDONLY)?
    } else {
        let null = rustix::fs::open("/dev/null", PLACE, Mode::empty())?;
        // An image's /dev/null could be any file, which the mask would then expose (CVE-2025-31133).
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
