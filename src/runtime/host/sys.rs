//! System calls that no dependency wraps, and process identity from /proc.
//!
//! These are thin, checked wrappers; policy belongs to the callers.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// Exits immediately, without running exit handlers or waiting for locks that other threads hold.
pub fn end_at_once(status: i32) -> ! {
    // SAFETY: it takes a plain integer, and does not return.
    unsafe { libc::_exit(status) }
}

fn check(result: libc::c_long) -> io::Result<libc::c_long> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

pub(crate) fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, "path holds a NUL byte"))
}

/// The path of an open descriptor, for calls that only take paths.
pub(crate) fn fd_path(fd: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", fd.as_raw_fd()).into()
}

/// Closes every descriptor from `first` on.
pub(crate) fn close_from(first: RawFd) {
    // SAFETY: callers run this at a process's start or right before execve, when no value
    // of this program owns a descriptor from `first` on.
    unsafe { libc::syscall(libc::SYS_close_range, first, libc::c_uint::MAX, 0) };
}

/// Closes every descriptor from `first` on except `spared`, which execve closes. Close-on-exec alone is not
/// enough: execve first follows /proc/self/fd/N to a program or its interpreter, outside any root
/// (CVE-2024-21626).
///
/// # Safety
/// No value that owns one of the others is used or dropped afterwards: the process ends in execve or `_exit`.
pub(crate) unsafe fn close_all_but(first: RawFd, spared: &[&OwnedFd]) -> io::Result<()> {
    let close = |from: RawFd, to: RawFd, flags: libc::c_uint| {
        // SAFETY: no memory is passed, and the caller is done with the descriptors.
        check(unsafe { libc::syscall(libc::SYS_close_range, from, to, flags) }).map(drop)
    };
    let mut spared: Vec<RawFd> = spared.iter().map(|fd| fd.as_raw_fd()).collect();
    spared.sort_unstable();

    let mut next = first;
    for fd in spared {
        if next < fd {
            close(next, fd - 1, 0)?;
        }
        next = next.max(fd + 1);
    }

    close(next, RawFd::MAX, 0)?;
    close(first, RawFd::MAX, libc::CLOSE_RANGE_CLOEXEC)
}

/// Raises the open-file limit to the hard limit, best effort; returns the previous limit.
pub fn raise_file_limit() -> rustix::process::Rlimit {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let before = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: before.maximum, ..before });
    before
}

/// A pipe that execve closes: (read, write).
pub fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    Ok(nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC)?)
}

/// Returns a memfd that holds `text` and stays open across execve.
pub(crate) fn inherited_text(text: &str) -> io::Result<OwnedFd> {
    use rustix::fs::{MemfdFlags, memfd_create};
    // Kernels before 6.3 lack this flag, and also the sysctl that requires it.
    let fd = memfd_create("nodectl-hooks", MemfdFlags::NOEXEC_SEAL)
        .or_else(|_| memfd_create("nodectl-hooks", MemfdFlags::empty()))?;
    let mut file = std::fs::File::from(fd);
    io::Write::write_all(&mut file, text.as_bytes())?;
    Ok(file.into())
}

/// Reads all of an inherited memfd and closes it. Concurrent readers do not interfere.
pub(crate) fn take_inherited_text(fd: RawFd) -> io::Result<Vec<u8>> {
    use std::os::unix::fs::FileExt;
    if fd < 3 {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: callers were given the number to own it, and nothing else here has it.
    let file = unsafe { std::fs::File::from_raw_fd(fd) };
    let mut text = vec![0; usize::try_from(file.metadata()?.len()).unwrap_or(0)];
    file.read_exact_at(&mut text, 0)?;
    Ok(text)
}

/// A detached copy of the mount at `path`.
pub(crate) fn open_tree(path: &Path) -> io::Result<OwnedFd> {
    clone_tree(libc::AT_FDCWD, path, 0)
}

/// Like `open_tree`, for a directory that is open. It needs no /proc.
pub(crate) fn open_tree_of(dir: &OwnedFd) -> io::Result<OwnedFd> {
    clone_tree(dir.as_raw_fd(), Path::new(""), libc::AT_EMPTY_PATH as libc::c_uint)
}

/// Like `open_tree`, but includes submounts.
pub(crate) fn open_whole_tree(path: &Path) -> io::Result<OwnedFd> {
    clone_tree(libc::AT_FDCWD, path, libc::AT_RECURSIVE as libc::c_uint)
}

fn clone_tree(dir: RawFd, path: &Path, flags: libc::c_uint) -> io::Result<OwnedFd> {
    let path = c_path(path)?;
    let flags = flags | libc::OPEN_TREE_CLOEXEC | libc::OPEN_TREE_CLONE;
    // SAFETY: `path` is a NUL-terminated string that lives through the call.
    let fd = check(unsafe { libc::syscall(libc::SYS_open_tree, dir, path.as_ptr(), flags) })?;
    // SAFETY: the kernel just gave us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// struct mount_attr of mount_setattr(2).
#[repr(C)]
#[derive(Default)]
struct MountAttr {
    attr_set: u64,
    attr_clr: u64,
    propagation: u64,
    userns_fd: u64,
}

/// Sets attributes of a detached mount, and maps its ids through a user namespace.
pub(crate) fn mount_setattr(tree: &OwnedFd, attr_set: u64, userns: Option<&OwnedFd>) -> io::Result<()> {
    let idmap = if userns.is_some() { libc::MOUNT_ATTR_IDMAP } else { 0 };
    let attr = MountAttr {
        attr_set: attr_set | idmap,
        userns_fd: userns.map_or(0, |fd| fd.as_raw_fd() as u64),
        ..MountAttr::default()
    };
    change_mount(tree, attr, 0)
}

/// Clears attributes of one mount.
pub(crate) fn mount_clearattr(mount: &OwnedFd, attr_clr: u64) -> io::Result<()> {
    change_mount(mount, MountAttr { attr_clr, ..MountAttr::default() }, 0)
}

/// Sets the propagation of one mount, or with `REC` of all below it, too.
pub(crate) fn mount_propagate(mount: &OwnedFd, how: rustix::mount::MountPropagationFlags) -> io::Result<()> {
    let how = u64::from(how.bits());
    let flags = if how & libc::MS_REC == 0 { 0 } else { libc::AT_RECURSIVE };
    change_mount(mount, MountAttr { propagation: how & !libc::MS_REC, ..MountAttr::default() }, flags)
}

fn change_mount(tree: &OwnedFd, attr: MountAttr, flags: libc::c_int) -> io::Result<()> {
    // SAFETY: `attr` is a whole struct mount_attr and its true size is passed.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | flags,
            &raw const attr,
            size_of::<MountAttr>(),
        )
    })
    .map(drop)
}

/// Attaches a detached mount at `path`.
pub(crate) fn move_mount(tree: &OwnedFd, path: &Path) -> io::Result<()> {
    /// MOVE_MOUNT_F_EMPTY_PATH of linux/mount.h: the source is the descriptor itself.
    const FROM_EMPTY_PATH: libc::c_uint = 4;

    let path = c_path(path)?;
    // SAFETY: both strings are NUL-terminated and live through the call.
    check(unsafe {
        libc::syscall(
            libc::SYS_move_mount,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_FDCWD,
            path.as_ptr(),
            FROM_EMPTY_PATH,
        )
    })
    .map(drop)
}

/// Leaves the session keyring for a new one of this name.
pub(crate) fn join_session_keyring(name: &str) -> io::Result<()> {
    /// KEYCTL_JOIN_SESSION_KEYRING of linux/keyctl.h.
    const JOIN: libc::c_int = 1;
    let name = c_path(Path::new(name))?;
    // SAFETY: a NUL-terminated string that lives through the call.
    check(unsafe { libc::syscall(libc::SYS_keyctl, JOIN, name.as_ptr()) }).map(drop)
}

/// Sets a terminal's window size; its programs get SIGWINCH.
pub(crate) fn resize(terminal: impl AsFd, rows: u16, columns: u16) -> io::Result<()> {
    let size = libc::winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCSWINSZ reads a struct winsize, which lives through the call.
    if unsafe { libc::ioctl(terminal.as_fd().as_raw_fd(), libc::TIOCSWINSZ, &raw const size) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// The bpf(2) arguments for loading a program: the start of `union bpf_attr`; the rest is zero.
#[repr(C)]
struct LoadProgram {
    kind: u32,
    count: u32,
    instructions: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
}

/// The bpf(2) arguments for attaching a program.
#[repr(C)]
struct AttachProgram {
    target: u32,
    program: u32,
    place: u32,
    flags: u32,
}

/// Loads a device access filter (`BPF_PROG_TYPE_CGROUP_DEVICE`).
pub(crate) fn load_device_filter(instructions: &[u64]) -> io::Result<OwnedFd> {
    const LOAD: libc::c_int = 5;
    const CGROUP_DEVICE: u32 = 15;

    let attributes = LoadProgram {
        kind: CGROUP_DEVICE,
        count: instructions.len() as u32,
        instructions: instructions.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        log_level: 0,
        log_size: 0,
        log: 0,
        kernel_version: 0,
        flags: 0,
    };

    // SAFETY: the kernel reads the structure, whose true size is passed, and the instructions and
    // the string that it points to, which live through the call.
    let fd = check(unsafe {
        libc::syscall(libc::SYS_bpf, LOAD, &raw const attributes, size_of::<LoadProgram>())
    })?;
    // SAFETY: the kernel just gave us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// Attaches a device filter to a v2 cgroup, in addition to its existing filters.
pub(crate) fn attach_device_filter(group: &OwnedFd, program: &OwnedFd) -> io::Result<()> {
    const ATTACH: libc::c_int = 8;
    const CGROUP_DEVICE: u32 = 6;
    const ALLOW_MULTI: u32 = 2;

    let attributes = AttachProgram {
        target: group.as_raw_fd() as u32,
        program: program.as_raw_fd() as u32,
        place: CGROUP_DEVICE,
        flags: ALLOW_MULTI,
    };
    // SAFETY: the kernel reads the structure, whose true size is passed.
    check(unsafe { libc::syscall(libc::SYS_bpf, ATTACH, &raw const attributes, size_of::<AttachProgram>()) })
        .map(drop)
}

/// Opens a subdirectory of `parent` without following a symlink.
pub(crate) fn open_dir(parent: &OwnedFd, name: &str) -> Result<OwnedFd, rustix::io::Errno> {
    use rustix::fs::{Mode, OFlags};
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    rustix::fs::openat(parent, name, flags, Mode::empty())
}

/// Opens a pidfd, which unlike a pid always refers to the same process.
pub(crate) fn pidfd_open(pid: i32) -> io::Result<OwnedFd> {
    // SAFETY: plain integers.
    let fd = check(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
    // SAFETY: the kernel just gave us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// A copy of the descriptor that another process has by this number.
///
/// # Errors
/// The process has no such descriptor, or access is denied.
pub(crate) fn take_descriptor(process: &OwnedFd, number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: a descriptor and plain integers.
    let fd = check(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), number, 0) })?;
    // SAFETY: the kernel just gave us this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// Sends a signal to the process identified by `pid` and its start time.
///
/// # Errors
/// `ESRCH` if the process is gone, or another kernel error.
pub(crate) fn send_signal(pid: i32, started: u64, number: i32) -> io::Result<()> {
    let process = pidfd_open(pid)?;
    // The pidfd guards against later pid reuse; the start time detects earlier reuse.
    if start_time(pid) != Some(started) {
        return Err(io::Error::from_raw_os_error(libc::ESRCH));
    }
    let no_details: *const libc::siginfo_t = std::ptr::null();
    // SAFETY: a descriptor and plain integers; without details the kernel fills them in.
    check(unsafe { libc::syscall(libc::SYS_pidfd_send_signal, process.as_raw_fd(), number, no_details, 0) })
        .map(drop)
}

/// This process's children, zombies among them. It has one thread.
pub(crate) fn children() -> Vec<i32> {
    let me = std::process::id();
    let text = std::fs::read_to_string(format!("/proc/self/task/{me}/children")).unwrap_or_default();
    text.split_ascii_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// When a process started, in clock ticks after boot; `None` when there is no such process.
/// With the pid it names a process for one boot.
pub(crate) fn start_time(pid: i32) -> Option<u64> {
    Some(nodectl_base::process::stat(pid)?.starttime)
}

/// Whether the process with this pid and start time is running; false for a zombie.
pub(crate) fn is_alive(pid: i32, started: u64) -> bool {
    nodectl_base::process::stat(pid)
        .is_some_and(|stat| stat.starttime == started && !matches!(stat.state, 'Z' | 'X'))
}

/// The number of threads in this process.
pub(crate) fn thread_count() -> usize {
    std::fs::read_dir("/proc/self/task").map_or(0, Iterator::count)
}

/// Resets all signal dispositions and the signal mask, which would otherwise survive execve.
pub(crate) fn reset_signals() {
    for number in 1..=64 {
        // SAFETY: SIG_DFL is valid for every signal; where it may not be set, the call fails.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }

    // SAFETY: sigemptyset fills the set before it is read.
    unsafe {
        let mut none = std::mem::MaybeUninit::<libc::sigset_t>::uninit();
        libc::sigemptyset(none.as_mut_ptr());
        libc::sigprocmask(libc::SIG_SETMASK, none.as_ptr(), std::ptr::null_mut());
    }
}

/// Makes this process die with its parent, whose descriptor the parent opened beforehand:
/// the parent's pid says nothing from within another pid namespace.
///
/// # Errors
/// The parent is dead already.
pub(crate) fn die_with(parent: &OwnedFd) -> io::Result<()> {
    die_with_parent()?;
    // Check afterwards: the signal covers a later death of the parent, the pidfd an earlier one.
    let mut ended = [PollFd::new(parent.as_fd(), PollFlags::POLLIN)];
    match poll(&mut ended, PollTimeout::ZERO)? {
        0 => Ok(()),
        _ => Err(io::Error::other("the supervising process is gone")),
    }
}

/// SIGKILL for this process when its parent ends.
pub(crate) fn die_with_parent() -> io::Result<()> {
    // SAFETY: plain integers.
    check(i64::from(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) })).map(drop)
}

/// Undoes `die_with_parent`.
pub(crate) fn live_without_parent() -> io::Result<()> {
    // SAFETY: plain integers.
    check(i64::from(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, 0) })).map(drop)
}

/// Returns the pid, in this process's pid namespace, of the sender of the socket's next byte; `None` at EOF.
/// `SO_PASSCRED` must have been set beforehand.
pub(crate) fn receive_pid(socket: &OwnedFd) -> io::Result<Option<i32>> {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0; 1];
    let mut buffers = [io::IoSliceMut::new(&mut byte)];
    if recvmsg(socket, &mut buffers, &mut control, RecvFlags::empty())?.bytes == 0 {
        return Ok(None);
    }

    let pid = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmCredentials(credentials) => Some(credentials.pid.as_raw_nonzero().get()),
        _ => None,
    });
    Ok(pid)
}

/// Sends `text` whole, and with its first byte a descriptor.
///
/// # Errors
/// The peer has closed the socket, or the send fails.
pub(crate) fn send_descriptor(socket: &UnixStream, text: &[u8], fd: &OwnedFd) -> io::Result<()> {
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
    let fds = [fd.as_fd()];
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&fds));
    let sent = sendmsg(socket, &[io::IoSlice::new(text)], &mut control, SendFlags::NOSIGNAL)?;
    io::Write::write_all(&mut { socket }, &text[sent..])
}

/// Closes a descriptor that a forked child has a copy of; the value that owns it is the parent's.
pub(crate) fn close_copy(fd: RawFd) {
    // SAFETY: callers run this in a child that never drops the owner, nor uses the descriptor.
    unsafe { libc::close(fd) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_named_by_pid_and_start_time() {
        let me = std::process::id() as i32;
        assert!(start_time(me).is_some_and(|ticks| ticks > 0));
        assert_eq!(start_time(me), start_time(me));
        assert_eq!(start_time(0), None);
        let started = start_time(me).expect("a time");
        assert!(is_alive(me, started) && !is_alive(me, started + 1));
    }
}
