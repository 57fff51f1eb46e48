//! This binary in a form that no container can change, from which the node, shims and exec helpers are executed.
//!
//! A container may open `/proc/PID/exe` of one of these processes (CVE-2019-5736). It then gets a read-only mount
//! of the file (`exe_mount.rs`), whose pages the kernel can reclaim. Where that is not possible it gets a sealed
//! memfd, which all processes share but which keeps the whole binary in memory.

use crate::host::exe_mount;
use nodectl_base::trial;
use rustix::fs::{MemfdFlags, SealFlags};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const RUNNING: &str = "/proc/self/exe";

/// An executable that cannot be written through this handle; cheap to clone.
#[derive(Clone, Debug)]
pub struct SealedExe {
    file: Arc<OwnedFd>,
}

impl SealedExe {
    /// The running binary itself if it is already protected, or else a read-only mount or a sealed copy of it.
    ///
    /// # Errors
    /// `/proc` is not mounted, or the host allows neither.
    pub fn of_self() -> std::io::Result<Self> {
        let mut running = File::open(RUNNING)?;
        // Trial mode runs no other program, so the file needs no protection.
        if trial::is_enabled() || is_sealed(&running) || exe_mount::is_mounted(&running) {
            return Self::holding(running);
        }
        Self::mount_of_self().or_else(|_| Self::copy_of(&mut running))
    }

    /// A read-only mount of the running binary.
    ///
    /// # Errors
    /// The host does not allow the mount, or the file could change while it runs.
    pub fn mount_of_self() -> io::Result<Self> {
        exe_mount::check_stable(Path::new(RUNNING))?;
        Self::mount_of(Path::new(RUNNING))
    }

    /// A read-only mount of `binary`, which must hold the running program and must not be written afterwards.
    ///
    /// # Errors
    /// The file is another program, or cannot be mounted or executed where it is.
    pub fn mount_of_twin(binary: &Path) -> io::Result<Self> {
        exe_mount::check_file_system(binary)?;
        let mounted = exe_mount::open(binary)?;
        if !have_same_content(&File::open(RUNNING)?, &mounted)? {
            return Err(io::Error::other("it is not the running program"));
        }
        Self::holding(mounted)
    }

    /// A read-only mount of any executable; tests use it to run the real binary.
    ///
    /// # Errors
    /// The host does not allow the mount.
    pub fn mount_of(binary: &Path) -> io::Result<Self> {
        Self::holding(exe_mount::open(binary)?)
    }

    /// A sealed copy of any executable, in memory.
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
        Self::holding(copy)
    }

    fn holding(file: File) -> io::Result<Self> {
        Ok(Self { file: Arc::new(keep_clear_of_stdio(file.into())?) })
    }

    /// The path to execute. Valid in this process, and in a child until its execve.
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }
}

/// Re-executes this program from a read-only mount or else a sealed copy, with the same arguments. Returns if it
/// already runs from one, or if the host forbids both.
pub fn run_from_sealed_copy() {
    let Ok(mut running) = File::open(RUNNING) else { return };
    if trial::is_enabled() || exe_mount::is_mounted(&running) {
        return;
    }
    if is_sealed(&running) {
        return leave_copy(&running);
    }

    let restart = |program: &SealedExe| {
        let mut command = same_arguments(&program.path());
        command.envs(std::env::current_exe().map(|path| (INSTALLED, path)));
        command
    };
    if let Ok(mount) = SealedExe::mount_of_self() {
        let error = restart(&mount).exec();
        tracing::debug!(%error, "could not run from a read-only mount");
    }

    let Ok(copy) = SealedExe::copy_of(&mut running) else { return };
    let error = restart(&copy).env(NEEDS_COPY, "1").exec();
    tracing::debug!(%error, "running from the file itself");
}

/// An upgrade starts the new node from a copy in memory. This starts over from the installed file, if that is the
/// same program, so that the copy is freed.
fn leave_copy(running: &File) {
    let Some(installed) = std::env::var_os(INSTALLED).filter(|_| std::env::var_os(NEEDS_COPY).is_none())
    else {
        return;
    };

    if File::open(&installed).and_then(|file| have_same_content(running, &file)).unwrap_or(false) {
        let error = same_arguments(Path::new(&installed)).exec();
        tracing::debug!(%error, "could not run the installed file");
    }
}

fn have_same_content(one: &File, other: &File) -> io::Result<bool> {
    let [mut one, mut other] = [one, other].map(|file| BufReader::with_capacity(256 << 10, file));
    loop {
        let (left, right) = (one.fill_buf()?, other.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        one.consume(length);
        other.consume(length);
    }
}

/// Like [`run_from_sealed_copy`], for a short-lived command: any read-only mount will do.
///
/// # Errors
/// The host allows neither a mount nor a copy: a container could write to this program's file.
pub fn run_out_of_reach() -> io::Result<()> {
    let mut running = File::open(RUNNING)?;
    let flags = rustix::fs::fstatvfs(&running)?.f_flag;
    if is_sealed(&running) || flags.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return Ok(());
    }

    let error = match SealedExe::mount_of(Path::new(RUNNING)) {
        Ok(mount) => same_arguments(&mount.path()).exec(),
        Err(error) => error,
    };
    tracing::debug!(%error, "could not run from a read-only mount");

    Err(same_arguments(&SealedExe::copy_of(&mut running)?.path()).exec())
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

/// Carries the binary's path into the mount or the sealed copy, which have none.
const INSTALLED: &str = "NODECTL_INSTALLED_BINARY";
/// Set once the installed file has turned out not to be mountable.
const NEEDS_COPY: &str = "NODECTL_BINARY_NEEDS_COPY";

/// The file that this process was started from.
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
        let sealed = SealedExe::copy_of(&mut File::open("/bin/true").expect("/bin/true")).expect("sealed");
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
