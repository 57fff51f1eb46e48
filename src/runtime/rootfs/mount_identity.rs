//! Records the identity of a configured mount so that it can be verified later.
//!
//! libcontainer keeps no descriptors for its mounts. Once all are made, a destination may resolve to another
//! mount, through an image's symlink below a later mount or because a process that shares the root renamed a
//! directory. Copying and masking therefore go through [`Placed::open`] (docs/design/0010).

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

/// The property that distinguishes a mount from the container's other mounts.
#[derive(Clone, Debug)]
pub(crate) enum Mark {
    /// Device and inode of its source.
    Bound(u64, u64),
    /// A newly created file system: its statfs(2) type, and the devices of host file systems that could be
    /// mistaken for it.
    Fresh { kind: FsWord, others: Vec<u64> },
    /// The top of a sysfs, of which a network namespace has only one.
    Sysfs,
    /// Any mount root matches.
    None,
}

impl Placed {
    /// Like [`Self::open`], for steps that must not be skipped.
    ///
    /// # Errors
    /// The mount is not at its destination.
    pub(crate) fn require(&self) -> io::Result<OwnedFd> {
        let reason = "is not what was mounted there: a link of the image leads elsewhere, or somebody changes the root";
        self.open().ok_or_else(|| io::Error::other(format!("{} {reason}", self.path.display())))
    }

    /// Opens the mount, from inside the container's root; `None` if its path is missing or resolves
    /// elsewhere.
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
