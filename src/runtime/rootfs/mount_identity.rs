//! Records the identity of a configured mount so that it can be verified later.
//!
//! libcontainer mounts, and keeps no descriptor. By the time that all is mounted a destination may lead to another
//! mount: by an image's link below a later one, or since somebody who shares the root has renamed a folder. What is
//! copied to it, or masked in it, is therefore done by [`Placed::open`] (docs/design/0010).

use rustix::fs::{AtFlags, CWD, FsWord, Mode, OFlags, ResolveFlags, StatxAttributes, StatxFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

#[derive(Clone, Debug)]
pub(crate) struct Placed {
    /// Its destination.
    pub path: PathBuf,
    pub mark: Mark,
}

/// What tells it from the container's other mounts.
#[derive(Clone, Debug)]
pub(crate) enum Mark {
    /// Device and inode of its source.
    Bound(u64, u64),
    /// A file system that was made for it: its number of statfs(2), and the devices of the host's that could be taken
    /// for it.
    Fresh { kind: FsWord, others: Vec<u64> },
    /// The top of a sysfs, of which a network namespace has only one.
    Sysfs,
    /// Only that it is a mount.
    None,
}

impl Placed {
    /// [`Self::open`], for what must not be left undone.
    ///
    /// # Errors
    /// It is not at its destination.
    pub(crate) fn require(&self) -> io::Result<OwnedFd> {
        let why = "is not what was mounted there: a link of the image leads elsewhere, or somebody changes the root";
        self.open().ok_or_else(|| io::Error::other(format!("{} {why}", self.path.display())))
    }

    /// Inside the container's root. `None`: its path leads to something else, or to nothing.
    pub(crate) fn open(&self) -> Option<OwnedFd> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let place =
            rustix::fs::openat2(CWD, &self.path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS).ok()?;
        let found = rustix::fs::statx(&place, "", AtFlags::EMPTY_PATH, StatxFlags::INO).ok()?;
        let device = rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor);
        let is_a = |kind: FsWord| rustix::fs::fstatfs(&place).is_ok_and(|found| found.f_type == kind);
        let is_it = match &self.mark {
            Mark::Bound(source, inode) => (device, found.stx_ino) == (*source, *inode),
            Mark::Fresh { kind, others } => is_a(*kind) && !others.contains(&device),
            Mark::Sysfs => is_a(libc::SYSFS_MAGIC) && found.stx_ino == 1,
            Mark::None => true,
        };
        (is_it && found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)).then_some(place)
    }
}
