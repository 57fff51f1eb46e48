//! A read-only mount of one executable, which belongs to no mount namespace.
//!
//! runc dropped its read-only bind mount because attaching one for each container contends for the kernel's mount
//! lock, and because a privileged container can remount an attached one. This mount is made once and never
//! attached, and the kernel refuses to change or clone a mount outside every namespace.
//!
//! Rejected: runc's detached overlayfs. The kernel denies writes only to the inode that is executed, so the file
//! below an overlay stays writable, and a `cp` over it would crash the node, the proxy and every shim.

use crate::host::sys;
use rustix::fs::StatVfsMountFlags;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

/// File systems whose files only this kernel changes, and which keep a deleted file while it is open.
const LOCAL_FILE_SYSTEMS: [u32; 10] = [
    0xEF53,      // ext2 to ext4
    0x5846_5342, // xfs
    0x9123_683E, // btrfs
    0xF2F5_2010, // f2fs
    0x2FC1_2FC1, // zfs
    0xCA45_1A4E, // bcachefs
    0x0102_1994, // tmpfs
    0x794C_7630, // overlayfs
    0x7371_7368, // squashfs
    0xE0F5_E1E2, // erofs
];

const ATTRIBUTES: u64 = libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;

/// How long other processes may keep a new mount in its namespace.
const DETACH_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens `binary` through a new mount, which can no longer be changed or cloned.
pub(super) fn open(binary: &Path) -> io::Result<File> {
    open_and_detach(sys::open_tree(binary)?, DETACH_TIMEOUT)
}

fn open_and_detach(tree: OwnedFd, timeout: Duration) -> io::Result<File> {
    sys::mount_setattr(&tree, ATTRIBUTES, None)?;
    let file = OwnedFd::from(File::open(sys::fd_path(&tree))?);

    // The mount's anonymous namespace ends with the last copy of `tree`; the open file keeps the mount. A child that
    // another thread has just forked holds a copy until its exec, and the kernel accepts changes until then.
    drop(tree);
    let deadline = Instant::now() + timeout;
    while sys::mount_setattr(&file, ATTRIBUTES, None).is_ok() {
        if Instant::now() >= deadline {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the read-only mount can still be changed"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(file.into())
}

/// Whether `file` was opened through such a mount. Its root is the file itself, and has no place in any tree.
pub(super) fn is_mounted(file: &File) -> bool {
    let is_read_only =
        rustix::fs::fstatvfs(file).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    let path = std::fs::read_link(sys::fd_path(file)).unwrap_or_default();
    is_read_only && matches!(path.to_str(), Some("/" | "/ (deleted)"))
}

/// Checks that a program can run from the file system of `binary`.
pub(super) fn check_file_system(binary: &Path) -> io::Result<()> {
    let kind = rustix::fs::statfs(binary)?.f_type;
    if !u32::try_from(kind).is_ok_and(|kind| LOCAL_FILE_SYSTEMS.contains(&kind)) {
        return Err(io::Error::other("the binary is not on a local file system"));
    }
    if rustix::fs::statvfs(binary)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        return Err(io::Error::other("the binary's file system is mounted noexec"));
    }
    Ok(())
}

/// Checks that nothing can change the content of `running`, the file of a running program, while it runs.
pub(super) fn check_stable(running: &Path) -> io::Result<()> {
    check_file_system(running)?;

    // Linux 6.11 stopped answering this with ETXTBSY, and later versions do so again.
    match OpenOptions::new().write(true).open(running) {
        Ok(_) => Err(io::Error::other("this kernel lets a running program's file be overwritten")),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// A copy of `sleep`. `None` without root.
    fn program(dir: &Path) -> Option<std::path::PathBuf> {
        if !crate::skipped::has_root() {
            return None;
        }

        // Another thread's child could inherit a descriptor of ours that is open for writing.
        let path = dir.join("sleep");
        assert!(Command::new("cp").arg("/bin/sleep").arg(&path).status().unwrap().success());
        Some(path)
    }

    /// A copy of `sleep`, and that copy through a mount. `None` without root.
    fn mounted_program(dir: &Path) -> Option<(std::path::PathBuf, File)> {
        let path = program(dir)?;
        let file = open(&path).unwrap();
        Some((path, file))
    }

    #[test]
    fn even_root_cannot_write_through_the_mount_or_make_it_writable() {
        let dir = tempfile::tempdir().unwrap();
        let Some((path, file)) = mounted_program(dir.path()) else { return };
        assert!(is_mounted(&file) && !is_mounted(&File::open(path).unwrap()));

        let through = sys::fd_path(&file);
        let refused = OpenOptions::new().write(true).open(&through).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem);
        assert!(sys::open_tree(&through).is_err());
        assert!(sys::mount_clearattr(&file.into(), libc::MOUNT_ATTR_RDONLY).is_err());
    }

    #[test]
    fn opening_waits_for_a_child_that_inherited_the_mount() {
        let dir = tempfile::tempdir().unwrap();
        let Some(path) = program(dir.path()) else { return };
        let tree = sys::open_tree(&path).unwrap();
        let mut child = Command::new("sleep").arg("0.3").stdin(tree.try_clone().unwrap()).spawn().unwrap();

        let file = open_and_detach(tree, DETACH_TIMEOUT).unwrap();
        let cloned = sys::open_tree(&sys::fd_path(&file));
        let changed = sys::mount_clearattr(&file.into(), libc::MOUNT_ATTR_RDONLY);
        child.wait().unwrap();
        assert!(cloned.is_err() && changed.is_err(), "{cloned:?} {changed:?}");
    }

    #[test]
    fn mount_that_stays_changeable_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let Some(path) = program(dir.path()) else { return };
        let held = sys::open_tree(&path).unwrap();

        let refused = open_and_detach(held.try_clone().unwrap(), Duration::from_millis(10)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn running_program_is_not_overwritten_and_outlives_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let Some((path, file)) = mounted_program(dir.path()) else { return };
        let sleep = |seconds: &str| {
            let mut command = Command::new(sys::fd_path(&file));
            std::os::unix::process::CommandExt::arg0(&mut command, "sleep").arg(seconds).spawn().unwrap()
        };

        let mut running = sleep("60");
        let (is_stable, is_writable) =
            (check_stable(&path).is_ok(), OpenOptions::new().write(true).open(&path).is_ok());
        running.kill().unwrap();
        running.wait().unwrap();
        assert!(!(is_stable && is_writable));
        assert!(check_stable(&path).is_err(), "a file that can be written counts as stable");

        std::fs::remove_file(&path).unwrap();
        assert!(is_mounted(&file));
        assert!(sleep("0").wait().unwrap().success());
    }
}
