//! This binary as a sealed memfd, from which the node, shims and exec helpers are executed.
//!
//! A container that opens `/proc/PID/exe` of one of these processes (CVE-2019-5736) gets an immutable
//! anonymous file, so it can change neither the binary on disk nor the shims' shared pages. All processes use
//! one memfd, so its pages are in memory only once.

use crate::host::sys;
use rustix::fs::{MemfdFlags, SealFlags};
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// A sealed copy of an executable; cheap to clone.
#[derive(Clone, Debug)]
pub struct SealedExe {
    memfd: Arc<OwnedFd>,
}

impl SealedExe {
    /// The running binary itself if it is a sealed copy, or else a copy of it.
    ///
    /// # Errors
    /// `/proc` is not mounted, or the kernel has no sealed memfds.
    pub fn of_self() -> std::io::Result<Self> {
        let mut running = File::open("/proc/self/exe")?;
        if is_sealed(&running) {
            return Ok(Self { memfd: Arc::new(keep_clear_of_stdio(running.into())?) });
        }
        Self::copy_of(&mut running)
    }

    /// A copy of any executable; tests use it to run the real binary.
    ///
    /// # Errors
    /// The file cannot be read, or the kernel has no sealed memfds.
    pub fn copy_of(binary: &mut File) -> std::io::Result<Self> {
        // MFD_EXEC (Linux 6.3) says that this one is meant to be executed, which hosts with
        // vm.memfd_noexec=1 need; older kernels know no such flag.
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let memfd = rustix::fs::memfd_create("nodectl", flags | MemfdFlags::EXEC)
            .or_else(|_| rustix::fs::memfd_create("nodectl", flags))?;
        let mut copy = File::from(memfd);
        std::io::copy(binary, &mut copy)?;
        rustix::fs::fcntl_add_seals(&copy, SEALS)?;
        Ok(Self { memfd: Arc::new(keep_clear_of_stdio(copy.into())?) })
    }

    /// The path to execute. Valid in this process, and in a child until its execve.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.memfd.as_raw_fd()).into()
    }
}

/// Re-executes this program from a sealed copy, with the same arguments. Returns if it already runs from one,
/// or if the host forbids it; in that case both the program's file and the copy used for containers occupy
/// memory.
pub fn run_from_sealed_copy() {
    if File::open("/proc/self/exe").is_ok_and(|running| is_sealed(&running)) {
        return;
    }
    let Ok(copy) = SealedExe::of_self() else { return };
    let error =
        same_arguments(&copy.path()).envs(std::env::current_exe().map(|path| (INSTALLED, path))).exec();
    tracing::debug!(%error, "running from the file itself");
}

/// Re-executes this program from a private read-only mount of its file, with the same arguments. This copies
/// nothing, which suits short-lived commands. Falls back to a sealed copy. Returns if it already runs from
/// either.
///
/// # Errors
/// The host allows neither: a container could write to this program's file.
pub fn run_out_of_reach() -> io::Result<()> {
    let mut running = File::open("/proc/self/exe")?;
    let flags = rustix::fs::fstatvfs(&running)?.f_flag;
    if is_sealed(&running) || flags.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return Ok(());
    }

    let error = match read_only_tree() {
        Ok(tree) => run_anew(&sys::fd_path(&tree)),
        Err(error) => error,
    };
    tracing::debug!(%error, "running from a read-only mount");

    Err(run_anew(&SealedExe::copy_of(&mut running)?.path()))
}

fn read_only_tree() -> io::Result<OwnedFd> {
    let tree = sys::open_tree(Path::new("/proc/self/exe"))?;
    let attributes = libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV;
    sys::mount_setattr(&tree, attributes, None)?;
    keep_clear_of_stdio(tree)
}

/// Re-executes as `program`; returns only on failure.
fn run_anew(program: &Path) -> io::Error {
    same_arguments(program).exec()
}

fn same_arguments(program: &Path) -> Command {
    let mut args = std::env::args_os();
    let mut command = Command::new(program);
    if let Some(name) = args.next() {
        command.arg0(name);
    }
    command.args(args);
    command
}

/// Carries the binary's path into the sealed copy, which has none.
const INSTALLED: &str = "NODECTL_INSTALLED_BINARY";

/// The file that this process was started from.
#[doc(hidden)]
pub fn installed_binary() -> io::Result<PathBuf> {
    std::env::var_os(INSTALLED).map_or_else(std::env::current_exe, |path| Ok(path.into()))
}

const SEALS: SealFlags =
    SealFlags::SEAL.union(SealFlags::SHRINK).union(SealFlags::GROW).union(SealFlags::WRITE);

fn is_sealed(file: &File) -> bool {
    rustix::fs::fcntl_get_seals(file).is_ok_and(|seals| seals.contains(SEALS))
}

/// The same file on a descriptor above 2: `Command` replaces 0 to 2 in the child before it
/// resolves the path.
fn keep_clear_of_stdio(fd: OwnedFd) -> std::io::Result<OwnedFd> {
    if fd.as_raw_fd() > 2 {
        return Ok(fd);
    }

    // SAFETY: F_DUPFD_CLOEXEC takes a valid descriptor and returns a new one that we own.
    let raw = unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, 3) };
    if raw < 0 {
        return Err(std::io::Error::last_os_error());
    }

    // SAFETY: `raw` was just returned to us and nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(raw) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn a_sealed_copy_cannot_be_written_through_any_path_to_it() {
        let sealed = SealedExe::of_self().expect("sealed");
        let path = sealed.path();
        let before = std::fs::metadata(&path).expect("metadata").len();

        // The kernel may let a sealed file be opened for writing; it never lets it change.
        if let Ok(mut file) = std::fs::OpenOptions::new().write(true).open(&path) {
            file.write_all(b"#!/bin/sh\n").expect_err("a sealed file was written to");
            file.set_len(0).expect_err("a sealed file was truncated");
        }
        assert!(std::fs::OpenOptions::new().write(true).truncate(true).open(&path).is_err());
        assert_eq!(std::fs::metadata(&path).expect("metadata").len(), before);
    }

    #[test]
    fn a_sealed_copy_can_be_executed() {
        let mut busy = File::open("/bin/true").expect("/bin/true");
        let sealed = SealedExe::copy_of(&mut busy).expect("sealed");
        assert!(std::process::Command::new(sealed.path()).status().expect("spawned").success());
    }
}
