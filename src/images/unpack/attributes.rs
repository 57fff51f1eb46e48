//! Sets the owner, mode, times and extended attributes of unpacked entries. The order matters: a change of
//! owner clears setuid bits and capabilities.

use super::super::error::{Doing, Fault, shown};
use super::super::tar::{Entry, Kind};
use super::timespec;
use nodectl_base::trial;
use rustix::fs::{self, AtFlags, Gid, Mode, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;

/// The highest id that a container's user namespace maps.
const MAX_MAPPED_ID: u32 = 65_535;

/// Not even the container's root could open a file with an unmapped owner, so such files become
/// root's. They come from archives made on Windows or under a directory service.
fn owner(entry: &Entry) -> (Option<Uid>, Option<Gid>) {
    if trial::is_enabled() {
        return (None, None);
    }
    let mapped = |id| if id > MAX_MAPPED_ID { 0 } else { id };
    (Some(Uid::from_raw(mapped(entry.uid))), Some(Gid::from_raw(mapped(entry.gid))))
}

/// A file that [`owner`] gave to root must not become setuid or setgid root.
fn permissions(entry: &Entry) -> Mode {
    if trial::is_enabled() {
        // The node's user owns the files. It must be able to delete them, and nobody may execute them.
        return Mode::from_raw_mode(if entry.kind == Kind::Folder { 0o755 } else { 0o644 });
    }

    let mut mode = Mode::from_raw_mode(entry.mode);
    if entry.uid > MAX_MAPPED_ID {
        mode.remove(Mode::SUID);
    }
    if entry.gid > MAX_MAPPED_ID {
        mode.remove(Mode::SGID);
    }
    mode
}

/// Gives an implied parent the owner and mode of the same directory in a lower layer.
pub(super) fn inherit(fd: BorrowedFd<'_>, lower: &std::fs::Metadata) -> Result<(), Fault> {
    fs::fchown(fd, Some(Uid::from_raw(lower.uid())), Some(Gid::from_raw(lower.gid())))
        .and_then(|()| fs::fchmod(fd, Mode::from_raw_mode(lower.mode())))
        .doing(|| "copy a directory's owner and mode from a lower layer".to_owned())
}

/// Sets the owner, mode and extended attributes of a file or directory.
pub(super) fn set_on_descriptor(fd: BorrowedFd<'_>, entry: &Entry) -> Result<(), Fault> {
    let (uid, gid) = owner(entry);
    fs::fchown(fd, uid, gid).doing(|| format!("give {} to its owner", shown(&entry.path)))?;
    fs::fchmod(fd, permissions(entry)).doing(|| format!("set the mode of {}", shown(&entry.path)))?;
    for (name, value) in &entry.xattrs {
        set_xattr(fd, entry, name, value)?;
    }
    Ok(())
}

/// Whether a file has exactly the size, owner, mode, time and extended attributes that the entry would get.
pub(super) fn are_set(file: &File, entry: &Entry) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    let (uid, gid) = owner(entry);
    metadata.len() == entry.size
        && (metadata.mtime(), metadata.mtime_nsec()) == (entry.mtime.0, i64::from(entry.mtime.1))
        && metadata.mode() & 0o7777 == permissions(entry).as_raw_mode()
        && uid.is_none_or(|uid| uid.as_raw() == metadata.uid())
        && gid.is_none_or(|gid| gid.as_raw() == metadata.gid())
        && has_xattrs(file, entry)
}

/// Longer names and values than the buffer holds count as different.
fn has_xattrs(file: &File, entry: &Entry) -> bool {
    let mut buffer = [0u8; 256];
    let Ok(length) = fs::flistxattr(file, &mut buffer[..]) else { return false };
    let count = buffer[..length].split(|byte| *byte == 0).filter(|name| is_kept(name)).count();

    let mut wanted = entry.xattrs.iter().filter(|(name, _)| is_kept(name));
    count == wanted.clone().count()
        && wanted.all(|(name, value)| {
            let length = fs::fgetxattr(file, &name[..], &mut buffer[..]);
            length.is_ok_and(|length| buffer[..length] == value[..])
        })
}

/// Owner, mode and time of a link or a fifo. A link has no mode; extended attributes are dropped.
pub(super) fn set_by_name(
    dir: BorrowedFd<'_>,
    name: &[u8],
    entry: &Entry,
    mode: Option<Mode>,
) -> Result<(), Fault> {
    let (uid, gid) = owner(entry);
    fs::chownat(dir, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
        .doing(|| format!("give {} to its owner", shown(&entry.path)))?;

    if let Some(mode) = mode {
        debug_assert_eq!(entry.kind, Kind::Fifo);
        // The directory is private, so nothing can have replaced the fifo since its creation.
        fs::chmodat(dir, name, mode, AtFlags::empty())
            .doing(|| format!("set the mode of {}", shown(&entry.path)))?;
    }

    set_time_by_name(dir, name, entry.mtime)
}

pub(super) fn set_time_on_descriptor(fd: BorrowedFd<'_>, time: (i64, u32)) -> Result<(), Fault> {
    fs::futimens(fd, &both(time)).doing(|| "set a file's time".to_owned())
}

pub(super) fn set_time_by_name(dir: BorrowedFd<'_>, name: &[u8], time: (i64, u32)) -> Result<(), Fault> {
    fs::utimensat(dir, name, &both(time), AtFlags::SYMLINK_NOFOLLOW)
        .doing(|| format!("set the time of {}", shown(name)))
}

fn both(time: (i64, u32)) -> Timestamps {
    Timestamps { last_access: timespec(time), last_modification: timespec(time) }
}

/// Makes overlayfs hide this directory's content in lower layers.
pub(super) fn set_opaque(dir: BorrowedFd<'_>) -> Result<(), Fault> {
    fs::fsetxattr(dir, OPAQUE, b"y", XattrFlags::empty()).doing(|| "mark a directory as opaque".to_owned())
}

pub(super) fn is_opaque(dir: BorrowedFd<'_>) -> bool {
    fs::fgetxattr(dir, OPAQUE, &mut [0u8; 1][..]).is_ok()
}

/// The attribute that marks an opaque directory (kernel documentation, overlayfs.rst, "whiteouts and opaque
/// directories").
pub(crate) const OPAQUE: &str = "trusted.overlay.opaque";

/// Other attributes would steer overlayfs (`trusted.overlay.*`, `user.overlay.*`) or describe the
/// machine that built the image (`security.selinux`, `com.apple.*`).
fn is_kept(name: &[u8]) -> bool {
    matches!(name, b"security.capability" | b"system.posix_acl_access" | b"system.posix_acl_default")
        || name.starts_with(b"user.") && !name.starts_with(b"user.overlay.")
}

fn set_xattr(fd: BorrowedFd<'_>, entry: &Entry, name: &[u8], value: &[u8]) -> Result<(), Fault> {
    if !is_kept(name) {
        return Ok(());
    }

    match fs::fsetxattr(fd, name, value, XattrFlags::empty()) {
        // File systems without user attributes (older tmpfs) still run every program.
        Err(Errno::OPNOTSUPP) if name.starts_with(b"user.") => Ok(()),
        // The kernel rejects the name or the value; the file is usable without it.
        Err(Errno::INVAL | Errno::RANGE | Errno::TOOBIG) => Ok(()),
        result => result.doing(|| format!("set attribute {} of {}", shown(name), shown(&entry.path))),
    }
}
