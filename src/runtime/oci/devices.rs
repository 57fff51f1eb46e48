//! Creates devices and symlinks in a bundle's /dev.
//!
//! libcontainer makes them by paths of the host: whoever can write to the root, and swaps its /dev for a link, has them
//! made anywhere. It also fails on what an image or an earlier container has there. It makes none in a /dev that is a bind
//! mount, so it is given a placeholder. Before any other hook, ours takes that away, makes the devices on a scaffold that
//! covers the whole root, and gives /dev those that it lacks (docs/design/0010).
//!
//! Paths of the root are followed inside it only: its links are an image's.

use super::host_mounts::HostMounts;
use crate::exec::enter::enter_mounts;
use crate::host::sys;
use crate::rootfs::rootdir::Root;
use crate::rootfs::staging::mount_over;
use libcontainer::rootfs::Device;
use libcontainer::rootfs::utils::default_devices;
use nodectl_base::errors::chain;
use oci_spec::runtime::{LinuxDevice, Mount, MountBuilder, Spec};
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, Statx, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, OpenTreeFlags, UnmountFlags};
use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

const DEV: &str = "/dev";
/// Whatever there is, without opening it.
const PLACE: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const NEW: OFlags = OFlags::CREATE.union(OFlags::EXCL).union(OFlags::WRONLY).union(OFlags::CLOEXEC);
const CONSOLE: &str = "console";
/// A harmless directory that every host has, every user may enter, and nothing is mounted in.
const PLACEHOLDER: &str = "/proc/sys/kernel/random";
/// The names in /dev, and their targets (runtime-linux.md, "Dev symbolic links").
const LINKS: [(&str, &str); 5] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
    ("ptmx", "pts/ptmx"),
];

/// Whether nothing is mounted at its /dev.
pub(super) fn has_own(spec: &Spec) -> bool {
    !spec.mounts().iter().flatten().any(|mount| mount.destination() == Path::new(DEV))
}

/// Refuses a root's own /dev that is a shared mount, where those of the root stay shared: what is mounted in it would be
/// on the host, too, and stay there.
pub(super) fn refuse_shared(spec: &Spec, host: &HostMounts) -> Result<(), String> {
    let propagation = spec.linux().as_ref().and_then(|linux| linux.rootfs_propagation().as_deref());
    if has_own(spec) && propagation.is_some_and(|it| it.ends_with("shared")) && host.shares_dev() {
        let reason = "linux.rootfsPropagation: the root's /dev is a mount of the host, which would be changed; \
                   add a mount with the destination /dev";
        return Err(reason.into());
    }
    Ok(())
}

/// An empty folder of the container's own at `place`, for devices.
pub(super) fn cover(place: &str) -> oci_spec::Result<Mount> {
    let options = ["nosuid", "noexec", "mode=755", "size=64k"].map(str::to_owned).to_vec();
    MountBuilder::default().destination(place).typ("tmpfs").source("tmpfs").options(options).build()
}

/// The mount that comes after all others.
pub(super) fn placeholder() -> oci_spec::Result<Mount> {
    let options = ["bind", "ro"].map(str::to_owned).to_vec();
    MountBuilder::default().destination(DEV).typ("bind").source(PLACEHOLDER).options(options).build()
}

/// An entry of the temporary /dev, with its relative path.
enum DevEntry {
    Folder(PathBuf),
    Link(PathBuf, PathBuf),
    /// A device or a file, as a mount of its own.
    Node(PathBuf, OwnedFd),
}

/// Puts the default and the `listed` devices in the root of the process `pid`, which has not entered it yet. This process
/// stays in its namespaces. `needs_console`: a terminal is to be mounted at a /dev/console that may be an image's.
///
/// # Errors
/// Something can't be put in the root's /dev.
pub(super) fn install(
    pid: i32,
    rootfs: &Path,
    listed: Vec<LinuxDevice>,
    needs_console: bool,
) -> io::Result<()> {
    enter_mounts(pid)?;
    // One for each device, and a privileged container has all of the host's.
    sys::raise_file_limit();

    remove_placeholder(rootfs)?;
    make_scaffold(rootfs, listed)?;
    let dev = rustix::fs::open(rootfs.join("dev"), PLACE, Mode::empty())?;
    if needs_console {
        // It is mounted there by who opens what he finds: an image may have a pipe or a device.
        let _ = rustix::fs::unlinkat(&dev, CONSOLE, AtFlags::empty());
        rustix::fs::openat(&dev, CONSOLE, NEW, Mode::from_raw_mode(0o644))?;
    }

    let mut made = Vec::from(LINKS.map(|(name, target)| DevEntry::Link(name.into(), target.into())));
    if Path::new("/proc/kcore").exists() {
        made.push(DevEntry::Link("kcore".into(), "/proc/kcore".into()));
    }
    gather(&dev, Path::new(""), &mut made)?;
    rustix::mount::unmount(rootfs, UnmountFlags::DETACH)?;

    let root = Root::open(rootfs, 0).map_err(io::Error::other)?;
    rustix::process::umask(Mode::empty());
    made.iter().try_for_each(|made| supply(&root, made))
}

/// Fails if /dev has been swapped, since the placeholder would then stay, and another mount would go.
fn remove_placeholder(rootfs: &Path) -> io::Result<()> {
    let root = Root::open(rootfs, 0).map_err(io::Error::other)?;
    let dev = folder(&root, Path::new(""))?;
    let found = rustix::fs::fstat(&dev)?;
    let expected = rustix::fs::stat(PLACEHOLDER)?;
    if (found.st_dev, found.st_ino) != (expected.st_dev, expected.st_ino) {
        return Err(io::Error::other("it was moved while the container was being created"));
    }
    Ok(rustix::mount::unmount(sys::fd_path(&dev), UnmountFlags::DETACH)?)
}

/// Covers the root with a memory file system that nobody else sees, and that has only the devices.
fn make_scaffold(rootfs: &Path, mut devices: Vec<LinuxDevice>) -> io::Result<()> {
    if let Some(device) = devices.iter().find(|device| !device.path().starts_with(DEV)) {
        return Err(io::Error::other(format!("the device {} is not below {DEV}", device.path().display())));
    }
    let mut defaults = default_devices();
    defaults.retain(|default| devices.iter().all(|device| device.path() != default.path()));
    devices.extend(defaults);

    rustix::mount::mount("tmpfs", rootfs, "tmpfs", MountFlags::NOSUID | MountFlags::NOEXEC, c"mode=755")?;
    std::fs::create_dir(rootfs.join("dev"))?;
    // A user namespace cannot make devices, so it gets mounts of the host's.
    let binds = libcontainer::utils::is_in_new_userns()?;
    Device::new().create_devices(rootfs, &devices, binds).map_err(|error| io::Error::other(chain(&error)))
}

fn stat_at(dir: &OwnedFd, name: impl rustix::path::Arg) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH;
    rustix::fs::statx(dir, name, flags, StatxFlags::BASIC_STATS | StatxFlags::MNT_ID)
}

fn gather(dir: &OwnedFd, path: &Path, made: &mut Vec<DevEntry>) -> io::Result<()> {
    let open = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    for entry in Dir::new(rustix::fs::openat(dir, ".", open, Mode::empty())?)? {
        let entry = entry?;
        let name = OsStr::from_bytes(entry.file_name().to_bytes());
        if name == "." || name == ".." {
            continue;
        }

        let path = path.join(name);
        let found = stat_at(dir, name)?;
        let clone = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_SYMLINK_NOFOLLOW;
        match FileType::from_raw_mode(found.stx_mode.into()) {
            FileType::Directory => {
                made.push(DevEntry::Folder(path.clone()));
                gather(&rustix::fs::openat(dir, name, PLACE, Mode::empty())?, &path, made)?;
            }
            _ => made.push(DevEntry::Node(path, rustix::mount::open_tree(dir, name, clone)?)),
        }
    }

    Ok(())
}

/// Keeps a matching device or a bind mount at the path. Any other file is covered by a mount of the device.
fn supply(root: &Root, made: &DevEntry) -> io::Result<()> {
    match made {
        DevEntry::Folder(path) => folder(root, path).map(drop),
        DevEntry::Link(path, leads_to) => {
            let (parent, name) = place(root, path)?;
            let found = rustix::fs::readlinkat(&parent, name, Vec::new());
            let is_it = found.is_ok_and(|found| found.as_bytes() == leads_to.as_os_str().as_bytes());
            // A terminal has to be one of the container's own.
            if path == Path::new("ptmx") && !is_it {
                let _ = rustix::fs::unlinkat(&parent, name, AtFlags::empty())
                    .or_else(|_| rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR));
            }
            match rustix::fs::symlinkat(leads_to, &parent, name) {
                Ok(()) | Err(Errno::EXIST) => Ok(()),
                Err(error) => Err(error.into()),
            }
        }
        DevEntry::Node(path, tree) => {
            let wanted = stat_at(tree, "")?;
            let (parent, name) = place(root, path)?;
            let kind = FileType::from_raw_mode(wanted.stx_mode.into());
            let device = rustix::fs::makedev(wanted.stx_rdev_major, wanted.stx_rdev_minor);
            match stat_at(&parent, name) {
                Ok(found) => {
                    let of = |it: &Statx| (it.stx_mode & 0o170_000, it.stx_rdev_major, it.stx_rdev_minor);
                    let is_bound = found.stx_mnt_id != stat_at(&parent, "")?.stx_mnt_id;
                    if is_bound || of(&found) == of(&wanted) {
                        return Ok(());
                    }
                }
                Err(Errno::NOENT) if !kind.is_file() => {
                    let mode = Mode::from_raw_mode(u32::from(wanted.stx_mode) & 0o7777);
                    // In a user namespace nobody makes devices.
                    if rustix::fs::mknodat(&parent, name, kind, mode, device).is_ok() {
                        let (uid, gid) = (wanted.stx_uid, wanted.stx_gid);
                        let owner = (rustix::fs::Uid::from_raw(uid), rustix::fs::Gid::from_raw(gid));
                        let flags = AtFlags::SYMLINK_NOFOLLOW;
                        return Ok(rustix::fs::chownat(&parent, name, Some(owner.0), Some(owner.1), flags)?);
                    }
                }
                Err(_) => {}
            }

            put(&parent, name, tree)
        }
    }
}

/// The folder at a path below /dev, made if it is missing.
fn folder(root: &Root, path: &Path) -> io::Result<OwnedFd> {
    if path.as_os_str().is_empty() {
        return root.existing_dir("dev").map_err(io::Error::other);
    }
    let path = Path::new(DEV).join(path);
    let text = path.to_str().ok_or_else(|| io::Error::other("its name is not UTF-8"))?;
    root.ensure_dir(text).map_err(|error| io::Error::other(chain(&error)))?;
    root.folder(text)?.ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn place<'a>(root: &Root, path: &'a Path) -> io::Result<(OwnedFd, &'a OsStr)> {
    let name = path.file_name().unwrap_or_default();
    Ok((folder(root, path.parent().unwrap_or(Path::new("")))?, name))
}

/// Mounts a file or device over what has its name, which is made if it is missing.
fn put(parent: &OwnedFd, name: &OsStr, tree: &OwnedFd) -> io::Result<()> {
    match rustix::fs::openat(parent, name, NEW, Mode::from_raw_mode(0o644)) {
        Ok(_) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(mount_over(tree, rustix::fs::openat(parent, name, PLACE, Mode::empty())?)?)
}
