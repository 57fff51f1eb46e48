//! Creates the mounts that need no container namespace (/dev, /dev/shm and the node's files in /etc) before
//! libcontainer runs.
//!
//! libcontainer could create them from the spec, but its race-safe walk to each mount point costs about 90
//! system calls. Nothing runs in this root yet, and each mount point is opened without following symlinks.
//! Mounts that need the pid, network or ipc namespace (/proc, /sys, /dev/mqueue, /dev/pts) are in the spec.

use crate::host::sys;
use crate::launch::ContainerConfig;
use crate::rootfs::rootdir::{Error, Root, io_error};
use crate::rootfs::staging::{self, ETC_FILES, Stage};
use rustix::fs::{AtFlags, CWD, FileType, Mode, makedev};
use rustix::io::Errno;
use rustix::mount::MountAttrFlags;
use rustix::process::{Gid, Uid};
use std::io;
use std::path::Path;

/// Attributes of read-only bind mounts from the host.
pub(crate) const READ_ONLY: u64 =
    libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;

/// Docker's size for /dev and /dev/shm.
const DEFAULT_TMPFS_BYTES: u64 = 64 << 20;

/// Mounts /dev, /dev/shm and the /etc files over the image's.
pub fn make(root: &Root, stage: &Stage, order: &ContainerConfig) -> Result<(), Error> {
    let owner = order.id_base.unwrap_or(0);
    // Entrypoint scripts append to /etc/hosts. Each container has its own copy of these files.
    let attributes = if order.read_only_root { READ_ONLY } else { READ_ONLY & !libc::MOUNT_ATTR_RDONLY };
    for name in ETC_FILES {
        let target = root.plant_etc(name)?;
        let wrap = || format!("mount /etc/{name}");
        let source = stage.path(&format!("etc/{name}"));
        std::os::unix::fs::chown(&source, Some(owner), Some(owner)).map_err(io_error(wrap()))?;
        let tree = sys::open_tree(&source).map_err(io_error(wrap()))?;
        sys::mount_setattr(&tree, attributes, None).map_err(io_error(wrap()))?;
        staging::mount_over(&tree, target).map_err(io_error(wrap()))?;
    }

    let dev = root.existing_dir("dev")?;
    make_dev(&dev, owner, order.options.shm_bytes.unwrap_or(DEFAULT_TMPFS_BYTES))
        .map_err(io_error("mount /dev"))
}

/// Mounts private device nodes over this process's view of the host's, which libcontainer bind-mounts when a
/// user namespace forbids mknod. Otherwise an inotify(7) watch on /dev/null would slow down all its users on
/// the host.
pub(crate) fn cover_devices(dir: &Path) -> Result<(), Error> {
    let lay = || -> io::Result<()> {
        // No `noexec`: some programs map /dev/zero as executable memory.
        let devices =
            staging::tmpfs(&[("mode", "0755"), ("size", "64k")], MountAttrFlags::MOUNT_ATTR_NOSUID)?;
        sys::move_mount(&devices, dir)?;

        for (name, major, minor) in DEVICES {
            let path = dir.join(name);
            let mode = Mode::from_raw_mode(0o666);
            rustix::fs::mknodat(CWD, &path, FileType::CharacterDevice, mode, makedev(major, minor))?;
            // Override the umask.
            rustix::fs::chmod(&path, mode)?;
            sys::move_mount(&sys::open_tree(&path)?, &Path::new("/dev").join(name))?;
        }

        Ok(())
    };

    match lay() {
        // A node that may not create devices uses the host's.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        other => other.map_err(io_error("make devices")),
    }
}

/// The devices that every container has ("Default Devices" of config-linux.md), with their numbers.
pub(crate) const DEVICES: [(&str, u32, u32); 6] =
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)];

fn make_dev(target: &impl std::os::fd::AsFd, owner: u32, shm_bytes: u64) -> Result<(), Errno> {
    let id = owner.to_string();
    let mount = |mode: &str, bytes: u64, attributes| {
        let size = bytes.to_string();
        let options = [("mode", mode), ("size", &size), ("uid", &id), ("gid", &id)];
        staging::tmpfs(&options, attributes)
    };

    let common = MountAttrFlags::MOUNT_ATTR_NOSUID
        | MountAttrFlags::MOUNT_ATTR_NOEXEC
        | MountAttrFlags::MOUNT_ATTR_NODEV;

    let mut dev = common | MountAttrFlags::MOUNT_ATTR_STRICTATIME;
    if owner == 0 {
        // In the host's user namespace libcontainer makes device nodes in it; otherwise it
        // mounts the host's over files, which nodev does not concern.
        dev.remove(MountAttrFlags::MOUNT_ATTR_NODEV);
    }

    let dev = mount("755", DEFAULT_TMPFS_BYTES, dev)?;
    for name in ["shm", "pts", "mqueue"] {
        rustix::fs::mkdirat(&dev, name, Mode::from_raw_mode(0o755))?;
        let (uid, gid) = (Uid::from_raw(owner), Gid::from_raw(owner));
        rustix::fs::chownat(&dev, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    }

    // Attach /dev first: kernels before 6.15 cannot mount onto a detached mount.
    staging::mount_over(&dev, target)?;
    let shm = sys::open_dir(&dev, "shm")?;
    staging::mount_over(&mount("1777", shm_bytes, common)?, shm)
}
