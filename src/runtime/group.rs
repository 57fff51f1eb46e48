//! Containers that share one network: an instance's own, and its sidecars.
//!
//! The group's first container is its *holder*, which only idles. It has the network attachment, the range of user
//! ids, the locks of the volumes and the shared tmpfs mounts, so these outlast the restart of any *member*. Members
//! join its user and network namespaces, and have all other namespaces to themselves.
//!
//! A group's containers have the same instance, and differ in their attempts.

use crate::host::sys;
use nix::sched::{CloneFlags, setns};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// The attempts of an instance's own containers start at 1.
pub const HOLDER_ATTEMPT: u32 = 0;
/// No instance is restarted this often.
pub const FIRST_SIDECAR_ATTEMPT: u32 = 1_000_000_000;

/// The first process of a member's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub pid: i32,
    pub start_time: u64,
}

/// A holder's namespaces, held open.
pub(crate) struct Namespaces {
    pub user: OwnedFd,
    pub network: OwnedFd,
    mounts: OwnedFd,
}

impl Holder {
    pub(crate) fn open(&self) -> io::Result<Namespaces> {
        let open = |name: &str| File::open(format!("/proc/{}/ns/{name}", self.pid)).map(OwnedFd::from);
        let namespaces = Namespaces { user: open("user")?, network: open("net")?, mounts: open("mnt")? };

        // Checked after the opens, in case the pid has been reused.
        if !sys::is_alive(self.pid, self.start_time) {
            return Err(io::Error::other("the container that holds them has ended"));
        }
        Ok(namespaces)
    }
}

impl Namespaces {
    /// A detached copy of the holder's mount at `path`. The kernel copies only the mounts of the caller's namespace,
    /// so this process enters the holder's for a moment. It must have one thread, and must exit after an error.
    pub(crate) fn open_mount(&self, path: &Path) -> io::Result<OwnedFd> {
        let own_mounts = File::open("/proc/self/ns/mnt")?;
        let own_root = File::open("/")?;

        setns(&self.mounts, CloneFlags::CLONE_NEWNS)?;
        // The image decides what is at the path, and must not lead it to another mount, such as /proc.
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let dir = rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS);
        let tree = dir.map_err(io::Error::from).and_then(|dir| sys::open_tree_of(&dir));
        setns(&own_mounts, CloneFlags::CLONE_NEWNS)?;

        // Entering a namespace also undoes a chroot that the node may run in.
        rustix::process::fchdir(&own_root)?;
        std::os::unix::fs::chroot(".")?;
        tree
    }
}
