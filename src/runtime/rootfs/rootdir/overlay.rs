//! Mounts an image's layers as an overlay, with their owners mapped into a user namespace.

use super::{Error, io_error};
use crate::host::sys;
use crate::rootfs::staging::BASE_LAYER;
use crate::rootfs::users::RANGE;
use rustix::io::Errno;
use rustix::mount::MountFlags;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// A user namespace that maps ids 0 to 65,535 to the host's from `base` on.
pub(crate) fn user_namespace(base: u32) -> Result<OwnedFd, Error> {
    let map = format!("0 {base} {RANGE}\n");
    user_namespace_of(&map, &map, base)
}

/// Creates a user namespace with these id maps, in the format of user_namespaces(7), as user `owner`. The
/// kernel also charges per-user resources (inotify instances, queues, signals) to a namespace's creator, and
/// root's quota is shared with the host.
pub(crate) fn user_namespace_of(uids: &str, gids: &str, owner: u32) -> Result<OwnedFd, Error> {
    let made = match make_user_namespace(uids, gids, owner) {
        // A confined root may only have access to namespaces that it owns.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && owner != 0 => {
            make_user_namespace(uids, gids, 0)
        }
        made => made,
    };
    made.map_err(io_error("make a user namespace"))
}

fn make_user_namespace(uids: &str, gids: &str, owner: u32) -> io::Result<OwnedFd> {
    let parent = std::process::id() as i32;
    let (reader, writer) = sys::pipe()?;
    // SAFETY: like fork: no stack and no shared memory; the child only makes system calls.
    let pid = unsafe { libc::syscall(libc::SYS_clone, libc::SIGCHLD, 0, 0, 0, 0) };
    if pid == 0 {
        // The child only holds the namespace open, until the parent kills it or dies.
        // SAFETY: plain integers, and an array that lives through its call.
        unsafe {
            // Keep capabilities: the host may forbid unprivileged user namespaces.
            libc::prctl(libc::PR_SET_SECUREBITS, libc::SECBIT_NO_SETUID_FIXUP as libc::c_ulong);
            libc::syscall(libc::SYS_setresuid, -1, owner, -1);

            let made = match libc::unshare(libc::CLONE_NEWUSER) {
                0 => 0,
                _ => *libc::__errno_location(),
            };

            // Set after the id change, which would clear it.
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            let made = made.to_ne_bytes();
            libc::write(writer.as_raw_fd(), made.as_ptr().cast(), made.len());

            while libc::getppid() == parent {
                libc::pause();
            }
            libc::_exit(0);
        }
    }

    if pid < 0 {
        return Err(io::Error::last_os_error());
    }

    drop(writer);
    let mut made = [0; size_of::<i32>()];
    let made = File::from(reader).read_exact(&mut made).and_then(|()| match i32::from_ne_bytes(made) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    });
    let namespace = made
        .and_then(|()| fs::write(format!("/proc/{pid}/uid_map"), uids))
        .and_then(|()| fs::write(format!("/proc/{pid}/gid_map"), gids))
        .and_then(|()| File::open(format!("/proc/{pid}/ns/user")));

    // SAFETY: the child made above, not yet waited for, so the pid is still its.
    unsafe {
        libc::kill(pid as i32, libc::SIGKILL);
        libc::waitpid(pid as i32, std::ptr::null_mut(), 0);
    }

    namespace.map(OwnedFd::from)
}

/// The layers of an image as detached mounts, ids mapped, not yet visible anywhere.
pub(crate) struct Layers {
    trees: Vec<OwnedFd>,
    root_mode: u32,
}

/// Opens layers, the top one first.
pub(crate) fn open_layers(paths: &[PathBuf], userns: Option<&OwnedFd>) -> Result<Layers, Error> {
    let mut trees = Vec::with_capacity(paths.len());
    for path in paths {
        let tree =
            sys::open_tree(path).map_err(io_error(format!("open the image layer {}", path.display())))?;
        sys::mount_setattr(&tree, libc::MOUNT_ATTR_NODEV, userns)
            .map_err(io_error(format!("map user ids on the file system of {}", path.display())))?;
        trees.push(tree);
    }

    let top = paths.first().and_then(|top| fs::metadata(top).ok());
    Ok(Layers { trees, root_mode: top.map_or(0o755, |meta| meta.mode() & 0o7777) })
}

/// The writable part of a container's root: opened before [`stage`] hides paths.
pub(crate) struct Scratch {
    upper: OwnedFd,
    work: OwnedFd,
}

/// Creates the directories of the writable layer.
pub(crate) fn open_scratch(dir: &Path, layers: &Layers, owner: u32) -> Result<Scratch, Error> {
    let make = |name: &str| {
        let path = dir.join(name);
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(layers.root_mode))?;
        std::os::unix::fs::chown(&path, Some(owner), Some(owner))?;
        File::open(path).map(OwnedFd::from)
    };

    let operation = || format!("make the writable layer in {}", dir.display());
    Ok(Scratch {
        upper: make("upper").map_err(io_error(operation()))?,
        work: make("work").map_err(io_error(operation()))?,
    })
}

/// Mounts the overlay in the attached stage and returns its path.
pub(crate) fn mount_overlay(stage: &Path, layers: &Layers, scratch: &Scratch) -> Result<PathBuf, Error> {
    let below = stage.join("layers");
    std::env::set_current_dir(&below).map_err(io_error("enter the bundle"))?;

    // Short relative names: mount(2) takes one page of options, which 127 absolute paths
    // would not fit.
    let mut names = Vec::with_capacity(layers.trees.len() + 1);
    for (index, tree) in layers.trees.iter().enumerate() {
        let name = index.to_string();
        fs::create_dir(&name).map_err(io_error("lay out the layers"))?;
        sys::move_mount(tree, Path::new(&name)).map_err(io_error("mount an image layer"))?;
        names.push(name);
    }

    names.push(BASE_LAYER.trim_start_matches("layers/").to_owned());
    let rootfs = stage.join("rootfs");

    // volatile: the layer dies with the container, so no sync of it is worth waiting for.
    let (upper, work) = (scratch.upper.as_raw_fd(), scratch.work.as_raw_fd());
    let options = |volatile: &str| {
        let lower = names.join(":");
        // Some kernels enable these by default. Builds need an upper directory that is complete without them.
        let features = "index=off,metacopy=off,redirect_dir=off";
        format!(
            "{features},lowerdir={lower},upperdir=/proc/self/fd/{upper},workdir=/proc/self/fd/{work}{volatile}"
        )
    };

    // nodev: /dev is a tmpfs with bind mounts; a device node of an image is only ever an attack.
    let mount = |options: String| {
        let options = std::ffi::CString::new(options).map_err(|_| Errno::INVAL)?;
        rustix::mount::mount("overlay", &rootfs, "overlay", MountFlags::NODEV, Some(options.as_c_str()))
    };
    mount(options(",volatile"))
        .or_else(|_| mount(options("")))
        .map_err(io_error("mount the image's layers as an overlay"))?;

    // The layers stay mounted, invisible to the container, until this mount namespace is destroyed: each
    // separate unmount would wait for all CPUs.
    std::env::set_current_dir("/").map_err(io_error("leave the bundle"))?;
    Ok(rootfs)
}
