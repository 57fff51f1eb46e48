//! The default system call filter, compiled to BPF once and handed to every shim.
//!
//! Two stacked programs, since seccompiler has one action for each filter: an allow-list that
//! answers the rest with EPERM, and one that answers clone3 and calls newer than the list with
//! ENOSYS, the only error on which libcs fall back to an older call. 32-bit system calls
//! on a 64-bit kernel kill the process: seccompiler filters one architecture.

pub(super) mod profile;
pub(super) mod table;
pub(super) mod unmapped_owners;

use crate::seccomp::table::{
    ALLOWED, ALLOWED_HERE, CLONE_NAMESPACES, LAST_KNOWN, PERSONALITIES, REFUSED_SOCKET_FAMILIES,
    WITH_CAPABILITY,
};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    TargetArch, sock_filter,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// A compiled filter that can be written down: in JSON one string, 16 hex digits (code, jt,
/// jf, k) for each instruction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Program(Vec<(u16, u8, u8, u32)>);

impl From<Program> for String {
    fn from(program: Program) -> Self {
        let mut bytes = Vec::with_capacity(program.0.len() * 8);
        for (code, jt, jf, k) in program.0 {
            bytes.extend(code.to_be_bytes());
            bytes.extend([jt, jf]);
            bytes.extend(k.to_be_bytes());
        }
        hex::encode(bytes)
    }
}

impl TryFrom<String> for Program {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let bytes = hex::decode(text).map_err(|_| "a filter is not hexadecimal")?;
        let (instructions, []) = bytes.as_chunks::<8>() else { return Err("a filter is cut short") };
        let read = |i: &[u8; 8]| {
            (u16::from_be_bytes([i[0], i[1]]), i[2], i[3], u32::from_be_bytes([i[4], i[5], i[6], i[7]]))
        };
        Ok(Self(instructions.iter().map(read).collect()))
    }
}

impl Program {
    /// Instructions as (code, jump if true, jump if false, constant).
    pub fn new(instructions: Vec<(u16, u8, u8, u32)>) -> Self {
        Self(instructions)
    }

    #[cfg(test)]
    pub fn instructions(&self) -> &[(u16, u8, u8, u32)] {
        &self.0
    }
}

/// Filters with the flags that they are installed with: SECCOMP_FILTER_FLAG_* of linux/seccomp.h.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filters {
    pub programs: Vec<Program>,
    pub flags: u64,
    /// Whether some calls are passed to an agent, through a listener descriptor.
    pub notifies: bool,
}

impl From<Vec<Program>> for Filters {
    fn from(programs: Vec<Program>) -> Self {
        Self { programs, flags: 0, notifies: false }
    }
}

/// Why no filter could be made or installed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("could not compile the system call filter")]
    Compile(#[from] seccompiler::BackendError),
    #[error("could not install the system call filter")]
    Install(#[source] io::Error),
}

/// The default filters for processes that hold these capabilities (by number).
///
/// # Errors
/// This architecture has no filter.
pub fn default_programs(capabilities: &[u8]) -> Result<Vec<Program>, Error> {
    let arch: TargetArch = std::env::consts::ARCH.try_into()?;
    let deny = SeccompAction::Errno(libc::EPERM as u32);
    let allow: BpfProgram =
        SeccompFilter::new(rules(capabilities)?, deny, SeccompAction::Allow, arch)?.try_into()?;
    // Installed in this order; the kernel runs all of them and the strictest answer wins,
    // and among errors that of the last one installed.
    Ok(vec![Program(allow.iter().map(|i| (i.code, i.jt, i.jf, i.k)).collect()), not_implemented()])
}

/// ENOSYS for unknown calls and for clone3, whose flags are in memory that a filter cannot read.
/// Assembled here because seccompiler cannot match a range. The allow-list checks the architecture.
fn not_implemented() -> Program {
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const IF_GREATER: u16 = (libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K) as u16;
    const IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;

    Program(vec![
        (LOAD, 0, 0, 0), // seccomp_data.nr
        (IF_GREATER, 2, 0, LAST_KNOWN as u32),
        (IF_EQUAL, 1, 0, libc::SYS_clone3 as u32),
        (RETURN, 0, 0, libc::SECCOMP_RET_ALLOW),
        (RETURN, 0, 0, libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
    ])
}

fn rules(capabilities: &[u8]) -> Result<BTreeMap<i64, Vec<SeccompRule>>, Error> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = BTreeMap::new();
    let always = ALLOWED.iter().copied().flatten().chain(ALLOWED_HERE);
    let held = WITH_CAPABILITY.iter().filter(|(capability, _)| capabilities.contains(capability));
    for call in always.chain(held.flat_map(|(_, calls)| calls.iter())) {
        rules.insert(*call, Vec::new());
    }

    rules.insert(libc::SYS_clone3, Vec::new());
    rules.insert(libc::SYS_clone, vec![rule(&[(0, SeccompCmpOp::MaskedEq(CLONE_NAMESPACES), 0)])?]);
    let personalities = PERSONALITIES.iter().map(|value| rule(&[(0, SeccompCmpOp::Eq, *value)]));
    rules.insert(libc::SYS_personality, personalities.collect::<Result<_, _>>()?);

    let families = REFUSED_SOCKET_FAMILIES.map(|family| (0, SeccompCmpOp::Ne, family));
    rules.insert(libc::SYS_socket, vec![rule(&families)?]);
    Ok(rules)
}

/// All conditions must hold: (argument, comparison, value), on the lower 32 bits as the
/// kernel reads these arguments.
fn rule(conditions: &[(u8, SeccompCmpOp, u64)]) -> Result<SeccompRule, Error> {
    let conditions = conditions
        .iter()
        .map(|(argument, operator, value)| {
            SeccompCondition::new(*argument, SeccompCmpArgLen::Dword, operator.clone(), *value)
        })
        .collect::<Result<Vec<_>, _>>()?;
    Ok(SeccompRule::new(conditions)?)
}

/// Irreversibly installs the filters for this process and everything that it executes.
///
/// Does not use seccompiler, which always sets `no_new_privs`; a spec may leave that unset.
///
/// # Errors
/// The kernel refuses: no_new_privs is not set and CAP_SYS_ADMIN not held, or it has no seccomp.
pub fn install(filters: &Filters) -> Result<(), Error> {
    for program in &filters.programs {
        let program: Vec<sock_filter> =
            program.0.iter().map(|&(code, jt, jf, k)| sock_filter { code, jt, jf, k }).collect();
        install_one(&program, filters.flags).map_err(Error::Install)?;
    }
    Ok(())
}

/// SECCOMP_FILTER_FLAG_NEW_LISTENER, and TSYNC_ESRCH, without which it does not go with TSYNC.
const NEW_LISTENER: u64 = 1 << 3;
const TSYNC: u64 = 1;
const TSYNC_ESRCH: u64 = 1 << 4;

/// Like [`install`], for a single program; returns the listener descriptor for the agent. From then on,
/// notified calls block until the agent responds.
///
/// # Errors
/// As for [`install`].
pub fn install_listening(filters: &Filters) -> Result<OwnedFd, Error> {
    let flags = filters.flags | NEW_LISTENER | if filters.flags & TSYNC == 0 { 0 } else { TSYNC_ESRCH };
    let instructions = filters.programs.iter().flat_map(|program| &program.0);
    let program: Vec<sock_filter> =
        instructions.map(|&(code, jt, jf, k)| sock_filter { code, jt, jf, k }).collect();
    let fd = seccomp(&program, flags).and_then(|fd| RawFd::try_from(fd).map_err(io::Error::other));
    // SAFETY: the kernel just gave us this descriptor.
    fd.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).map_err(Error::Install)
}

fn install_one(program: &[sock_filter], flags: u64) -> io::Result<()> {
    match seccomp(program, flags)? {
        0 => Ok(()),
        // With TSYNC, the result is the id of a thread that could not be synchronized.
        thread => Err(io::Error::other(format!("thread {thread} is under another filter"))),
    }
}

fn seccomp(program: &[sock_filter], flags: u64) -> io::Result<libc::c_long> {
    let length = u16::try_from(program.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let program = libc::sock_fprog { len: length, filter: program.as_ptr().cast_mut().cast() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: the kernel copies `len` instructions from `filter` and writes to neither; both live
    // through the call, and the two sock_filter types are the same C struct.
    match unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CAP_SYS_CHROOT
    const CHROOT: u8 = 18;

    #[test]
    fn privileged_syscalls_depend_on_capabilities() {
        let with = rules(&[CHROOT]).expect("rules");
        let without = rules(&[]).expect("rules");
        assert!(with.contains_key(&libc::SYS_chroot) && !without.contains_key(&libc::SYS_chroot));

        for call in [
            libc::SYS_mount,
            libc::SYS_unshare,
            libc::SYS_setns,
            libc::SYS_bpf,
            libc::SYS_keyctl,
            libc::SYS_io_uring_setup,
            libc::SYS_userfaultfd,
            libc::SYS_init_module,
            libc::SYS_kexec_load,
            libc::SYS_pivot_root,
            libc::SYS_move_mount,
            libc::SYS_open_by_handle_at,
            libc::SYS_perf_event_open,
            libc::SYS_reboot,
        ] {
            assert!(!with.contains_key(&call), "call {call} is allowed");
        }
    }

    #[test]
    fn bpf_programs_round_trip_through_json() {
        for program in default_programs(&[]).expect("compiled") {
            let text = serde_json::to_string(&program).expect("json");
            assert_eq!(serde_json::from_str::<Program>(&text).expect("reads"), program);
        }
        serde_json::from_str::<Program>("\"00\"").expect_err("a cut filter was accepted");
    }

    #[test]
    fn bpf_programs_fit_the_kernel_instruction_limit() {
        for program in default_programs(&[CHROOT]).expect("compiled") {
            assert!(program.0.len() < 4096, "{} instructions", program.0.len());
        }
    }

    /// The errno of `call` in a child under the filters, which makes only raw system calls.
    fn errno_under_filter(call: impl Fn() -> libc::c_long) -> i32 {
        let programs = default_programs(&[CHROOT]).expect("compiled");
        let programs: Vec<Vec<sock_filter>> = programs
            .iter()
            .map(|p| p.0.iter().map(|&(code, jt, jf, k)| sock_filter { code, jt, jf, k }).collect())
            .collect();

        // SAFETY: the child allocates nothing: it makes system calls and exits.
        let pid = unsafe { libc::fork() };
        if pid == 0 {
            for program in &programs {
                if seccompiler::apply_filter(program).is_err() {
                    // SAFETY: ends the child without running anything of the parent's.
                    unsafe { libc::_exit(255) };
                }
            }
            let result = call();
            let errno = std::io::Error::last_os_error().raw_os_error().unwrap_or(0);
            // SAFETY: as above.
            unsafe { libc::_exit(if result < 0 { errno } else { 0 }) };
        }

        let mut status = 0;
        // SAFETY: waits for the child just made, into a local.
        unsafe { libc::waitpid(pid, &raw mut status, 0) };
        assert!(libc::WIFEXITED(status), "the child was killed: status {status:#x}");

        libc::WEXITSTATUS(status)
    }

    #[test]
    fn kernel_enforces_the_default_profile() {
        // SAFETY: each is a system call with plain integers; failing is the point.
        let call = |number: libc::c_long, args: [libc::c_long; 3]| {
            errno_under_filter(|| unsafe { libc::syscall(number, args[0], args[1], args[2]) })
        };
        assert_eq!(call(libc::SYS_getpid, [0; 3]), 0);
        assert_eq!(call(libc::SYS_clone3, [0; 3]), libc::ENOSYS, "libcs fall back to clone on ENOSYS only");
        assert_eq!(call(libc::SYS_unshare, [libc::CLONE_NEWUSER.into(), 0, 0]), libc::EPERM);

        let new_user = libc::c_long::from(libc::CLONE_NEWUSER);
        assert_eq!(call(libc::SYS_clone, [new_user, 0, 0]), libc::EPERM);
        assert_eq!(call(LAST_KNOWN + 1, [0; 3]), libc::ENOSYS);
        assert_eq!(call(9999, [0; 3]), libc::ENOSYS);
        assert_eq!(call(libc::SYS_keyctl, [0; 3]), libc::EPERM);
        assert_eq!(call(libc::SYS_socket, [40, 1, 0]), libc::EPERM, "AF_VSOCK");
        assert_eq!(call(libc::SYS_socket, [libc::AF_INET.into(), 1, 0]), 0);
        assert_eq!(call(libc::SYS_personality, [0xffff_ffff, 0, 0]), 0);
        assert_eq!(call(libc::SYS_personality, [0x0400_0000, 0, 0]), libc::EPERM);
    }
}
