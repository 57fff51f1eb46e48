//! Gives up every privilege before the first byte from the network is read.

use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use std::collections::BTreeMap;
use std::io;

/// A confinement step that failed. The proxy does not serve in that case.
#[derive(Debug, thiserror::Error)]
#[error("could not {doing}: {source}")]
pub struct Error {
    doing: &'static str,
    source: io::Error,
}

fn step<E: Into<io::Error>>(doing: &'static str, result: Result<(), E>) -> Result<(), Error> {
    result.map_err(|e| Error { doing, source: e.into() })
}

/// Closes all descriptors except the standard streams, so that none is inherited from the node. Call it
/// before opening anything.
pub fn close_strays() {
    let Ok(open) = std::fs::read_dir("/proc/self/fd") else { return };
    let numbers: Vec<i32> =
        open.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for number in numbers.into_iter().filter(|number| *number > 2) {
        // The list includes the directory's own descriptor, which is already closed.
        let _ = nix::unistd::close(number);
    }
}

/// Raises the open file limit to the hard limit, and returns the resulting limit.
pub fn raise_open_files() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: limit.maximum, maximum: limit.maximum };
    // On failure the limit stays unchanged.
    let _ = setrlimit(Resource::Nofile, wanted);
    getrlimit(Resource::Nofile).current.unwrap_or(1 << 20)
}

/// Switches to `uid` if root. In any case, prevents the process from gaining privileges and from being
/// inspected by other processes of its user. Call it while there is only one thread.
///
/// # Errors
/// A step failed; the process must end.
pub fn confine(uid: u32) -> Result<(), Error> {
    rustix::process::umask(rustix::fs::Mode::from_bits_truncate(0o077));
    if nix::unistd::geteuid().is_root() {
        if uid == 0 {
            let source = io::Error::new(io::ErrorKind::InvalidInput, "the proxy must not run as user 0");
            return Err(Error { doing: "become another user", source });
        }
        step("drop the bounding set", clear_bounding_set())?;
        let (user, group) = (Uid::from_raw(uid), Gid::from_raw(uid));
        step("leave all groups", setgroups(&[]))?;
        step("become another group", setresgid(group, group, group))?;
        step("become another user", setresuid(user, user, user))?;
    }

    for set in
        [caps::CapSet::Ambient, caps::CapSet::Effective, caps::CapSet::Permitted, caps::CapSet::Inheritable]
    {
        step("drop capabilities", caps::clear(None, set).map_err(|e| io::Error::other(e.to_string())))?;
    }

    step("set no_new_privs", nix::sys::prctl::set_no_new_privs())?;
    step("become undumpable", nix::sys::prctl::set_dumpable(false))?;
    step("filter system calls", filter_system_calls())
}

fn clear_bounding_set() -> io::Result<()> {
    caps::clear(None, caps::CapSet::Bounding).map_err(|e| io::Error::other(e.to_string()))
}

/// Blocks system calls that run programs, inspect other processes or reconfigure the system. A denylist
/// rather than an allowlist, so that a new libc cannot break it; the user is unprivileged anyway.
fn filter_system_calls() -> io::Result<()> {
    let forbidden = [
        libc::SYS_execve,
        libc::SYS_execveat,
        libc::SYS_ptrace,
        libc::SYS_process_vm_readv,
        libc::SYS_process_vm_writev,
        libc::SYS_mount,
        libc::SYS_umount2,
        libc::SYS_pivot_root,
        libc::SYS_unshare,
        libc::SYS_setns,
        libc::SYS_bpf,
        libc::SYS_perf_event_open,
        libc::SYS_keyctl,
        libc::SYS_add_key,
        libc::SYS_request_key,
        libc::SYS_userfaultfd,
        libc::SYS_io_uring_setup,
        libc::SYS_kexec_load,
        libc::SYS_init_module,
        libc::SYS_finit_module,
        libc::SYS_open_by_handle_at,
    ];

    let rules: BTreeMap<i64, Vec<seccompiler::SeccompRule>> =
        forbidden.iter().map(|call| (*call, Vec::new())).collect();
    let refuse = SeccompAction::Errno(libc::EPERM as u32);

    let arch = std::env::consts::ARCH.try_into().map_err(io::Error::other)?;
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, refuse, arch).map_err(io::Error::other)?;
    let program: BpfProgram = filter.try_into().map_err(io::Error::other)?;
    match seccompiler::apply_filter(&program) {
        #[cfg(feature = "valgrind")]
        Err(seccompiler::Error::Seccomp(error)) if error.raw_os_error() == Some(libc::ENOSYS) => Ok(()),
        result => result.map_err(io::Error::other),
    }
}
