//! Compiles a runtime spec's `linux.seccomp` to BPF.
//!
//! Source: runtime-spec 1.2, config-linux.md, "Seccomp". Supports all actions, comparisons and filter flags,
//! and both words of each argument. For `SCMP_ACT_NOTIFY` the kernel returns a descriptor, which must be
//! passed to an agent (`runtime::oci`). Unsupported input is rejected by name: an architecture of this kernel
//! with unknown call numbers, an unknown call that a permissive profile denies, or an error number on an
//! action that takes none.
//!
//! On i386, socket and System V IPC calls are also available through socketcall(2) and ipc(2), so denials
//! apply there too ([`multiplexed`]).
//!
//! This module turns a profile into decisions for each architecture. [`numbers`] has the system call numbers,
//! and [`bpf`] emits the program.
//!
//! Two points that the specification leaves open follow runc:
//!
//! - Entries for one call are tried in order and the first match wins, but an unconditional denial overrides
//!   earlier entries.
//! - All conditions of an entry must hold, unless two test the same argument. Each then matches on its own,
//!   because profiles list an argument's values that way.

mod bpf;
mod multiplexed;
mod numbers;

use crate::seccomp::{Filters, Program};
use bpf::{Choice, Test, Verdict};
use oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction as Action, LinuxSeccompArg, LinuxSeccompFilterFlag as Flag,
    LinuxSeccompOperator as Operator, LinuxSyscall,
};
use std::collections::{BTreeMap, BTreeSet};

/// Why a profile is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("linux.seccomp: SCMP_ACT_NOTIFY needs listenerPath, the socket of its agent")]
    NoListener,
    #[error(
        "linux.seccomp: SCMP_ACT_NOTIFY can't be the default action: the agent could not be told of itself"
    )]
    NotifyAll,
    #[error("linux.seccomp: SCMP_ACT_NOTIFY can't be for write: by that the agent is told of itself")]
    NotifyWrite,
    #[error("linux.seccomp: the numbers of the system calls of {0} are not known to this runtime")]
    Architecture(String),
    #[error("linux.seccomp: {0} has no number known to this runtime, and the default action would allow it")]
    UnknownCall(String),
    #[error("linux.seccomp: errnoRet does not go with {0}")]
    StrayErrno(String),
    #[error("linux.seccomp: errnoRet {0} is no error number (at most 4095)")]
    Errno(u32),
    #[error("linux.seccomp: {0} has a condition on argument {1}, and system calls have six (0 to 5)")]
    Argument(String, usize),
    #[error(
        "linux.seccomp: SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV is for calls with SCMP_ACT_NOTIFY: there is none"
    )]
    WaitKillable,
    #[error("linux.seccomp: the profile is too long: {0} instructions, and the kernel takes 4096")]
    TooLong(usize),
}

/// An architecture as the kernel distinguishes it, in the column order of the number table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum AuditArch {
    X86_64,
    X86,
    X32,
    Aarch64,
}

/// AUDIT_ARCH_* of linux/audit.h. x32 has that of x86_64 and marks its numbers.
const AUDIT_X86_64: u32 = 0xc000_003e;
const AUDIT_I386: u32 = 0x4000_0003;
const AUDIT_AARCH64: u32 = 0xc000_00b7;

impl AuditArch {
    #[cfg(target_arch = "x86_64")]
    const NATIVE: AuditArch = AuditArch::X86_64;
    #[cfg(not(target_arch = "x86_64"))]
    const NATIVE: AuditArch = AuditArch::Aarch64;

    fn audit(self) -> u32 {
        match self {
            AuditArch::X86_64 | AuditArch::X32 => AUDIT_X86_64,
            AuditArch::X86 => AUDIT_I386,
            AuditArch::Aarch64 => AUDIT_AARCH64,
        }
    }

    /// This architecture's system call numbers, by name.
    fn numbers(self) -> BTreeMap<&'static str, u32> {
        let column = self as usize + 1;
        let parse = |line: &'static str| {
            let mut words = line.split(' ');
            let name = words.next()?;
            Some((name, words.nth(column - 1)?.parse().ok()?))
        };
        numbers::TABLE.lines().filter_map(parse).collect()
    }
}

/// Compiles a profile for this machine's kernel.
///
/// # Errors
/// The profile is invalid or unsupported.
pub fn compile(profile: &LinuxSeccomp) -> Result<Filters, Error> {
    let default = verdict(profile.default_action(), profile.default_errno_ret())?;
    let none = Vec::new();
    let entries = profile.syscalls().as_ref().unwrap_or(&none);
    let notifies = check_notified(profile, entries)?;

    let mut sections = Vec::new();
    for known in architectures(profile)? {
        sections.push((known, choices(known, entries, default)?));
    }

    refuse_unknown(entries, default)?;
    let program = bpf::program(&sections, default);
    if program.len() > 4096 {
        return Err(Error::TooLong(program.len()));
    }

    Ok(Filters { programs: vec![Program::new(program)], flags: flags(profile, notifies)?, notifies })
}

/// Returns whether any call notifies an agent, and checks that the agent can be given the listener.
fn check_notified(profile: &LinuxSeccomp, entries: &[LinuxSyscall]) -> Result<bool, Error> {
    if profile.default_action() == Action::ScmpActNotify {
        return Err(Error::NotifyAll);
    }

    let notified: Vec<&LinuxSyscall> =
        entries.iter().filter(|entry| entry.action() == Action::ScmpActNotify).collect();
    if notified.iter().any(|entry| entry.names().iter().any(|name| name == "write")) {
        return Err(Error::NotifyWrite);
    }

    let has_listener = profile.listener_path().as_ref().is_some_and(|path| !path.as_os_str().is_empty());
    match notified.is_empty() || has_listener {
        true => Ok(!notified.is_empty()),
        false => Err(Error::NoListener),
    }
}

/// The filter's return value for an action: SECCOMP_RET_* of linux/seccomp.h with its data.
fn verdict(action: Action, errno: Option<u32>) -> Result<Verdict, Error> {
    let with_data = |base: u32| match errno {
        // SECCOMP_RET_DATA has 16 bits, of which errors may use 4095.
        Some(number) if number > 4095 => Err(Error::Errno(number)),
        Some(number) => Ok(Verdict(base | number)),
        None => Ok(Verdict(base | libc::EPERM as u32)),
    };

    let plain = |value: u32| match errno {
        Some(_) => Err(Error::StrayErrno(action.to_string())),
        None => Ok(Verdict(value)),
    };
    match action {
        Action::ScmpActErrno => with_data(libc::SECCOMP_RET_ERRNO),
        Action::ScmpActTrace => with_data(libc::SECCOMP_RET_TRACE),
        Action::ScmpActKill | Action::ScmpActKillThread => plain(libc::SECCOMP_RET_KILL_THREAD),
        Action::ScmpActKillProcess => plain(libc::SECCOMP_RET_KILL_PROCESS),
        Action::ScmpActTrap => plain(libc::SECCOMP_RET_TRAP),
        Action::ScmpActLog => plain(libc::SECCOMP_RET_LOG),
        Action::ScmpActAllow => plain(libc::SECCOMP_RET_ALLOW),
        Action::ScmpActNotify => plain(libc::SECCOMP_RET_USER_NOTIF),
    }
}

impl Verdict {
    pub(crate) fn lets_pass(self) -> bool {
        matches!(self.0 & 0xffff_0000, libc::SECCOMP_RET_ALLOW | libc::SECCOMP_RET_LOG)
    }
}

/// The native architecture, which is always filtered, and the profile's others that this kernel can run. The
/// rest cannot make system calls here.
fn architectures(profile: &LinuxSeccomp) -> Result<Vec<AuditArch>, Error> {
    let mut all = vec![AuditArch::NATIVE];
    for arch in profile.architectures().iter().flatten() {
        let known = match (AuditArch::NATIVE, arch) {
            (AuditArch::X86_64, Arch::ScmpArchX86) => AuditArch::X86,
            (AuditArch::X86_64, Arch::ScmpArchX32) => AuditArch::X32,
            // 32-bit programs on a 64-bit Arm kernel.
            (AuditArch::Aarch64, Arch::ScmpArchArm) => return Err(Error::Architecture(arch.to_string())),
            _ => continue,
        };
        if !all.contains(&known) {
            all.push(known);
        }
    }

    Ok(all)
}

/// The decision for each call that the profile names, by call number.
fn choices(
    known: AuditArch,
    entries: &[LinuxSyscall],
    default: Verdict,
) -> Result<BTreeMap<u32, Choice>, Error> {
    let numbers = known.numbers();
    let mut all: BTreeMap<u32, Choice> = match known {
        AuditArch::X86 => multiplexed::stopped(entries, default)?,
        _ => BTreeMap::new(),
    };
    for entry in entries {
        let verdict = verdict(entry.action(), entry.errno_ret())?;
        for name in entry.names() {
            let tests = tests(name, entry)?;
            if let Some(number) = numbers.get(name.as_str()) {
                let choice = all.entry(*number).or_insert_with(|| Choice::new(default));
                match names_one_argument_twice(entry) {
                    true => tests.into_iter().for_each(|test| choice.add(vec![test], verdict)),
                    false => choice.add(tests, verdict),
                }
            }
        }
    }

    Ok(all)
}

fn names_one_argument_twice(entry: &LinuxSyscall) -> bool {
    let mut seen = BTreeSet::new();
    entry.args().iter().flatten().any(|arg| !seen.insert(arg.index()))
}

fn tests(name: &str, entry: &LinuxSyscall) -> Result<Vec<Test>, Error> {
    let test = |arg: &LinuxSeccompArg| {
        if arg.index() > 5 {
            return Err(Error::Argument(name.to_owned(), arg.index()));
        }

        let index = arg.index() as u8;
        let (value, mask) = (arg.value(), u64::MAX);
        Ok(match arg.op() {
            Operator::ScmpCmpEq => Test::Equal { index, mask, value, wanted: true },
            Operator::ScmpCmpNe => Test::Equal { index, mask, value, wanted: false },
            Operator::ScmpCmpGe => Test::AtLeast { index, value, wanted: true },
            Operator::ScmpCmpLt => Test::AtLeast { index, value, wanted: false },
            Operator::ScmpCmpGt => Test::Above { index, value, wanted: true },
            Operator::ScmpCmpLe => Test::Above { index, value, wanted: false },
            // In the spec, `value` is the mask and `valueTwo` the expected result. Like libseccomp, mask the
            // expected result too; otherwise it might never match.
            Operator::ScmpCmpMaskedEq => {
                Test::Equal { index, mask: value, value: arg.value_two().unwrap_or(0) & value, wanted: true }
            }
        })
    };

    entry.args().iter().flatten().map(test).collect()
}

/// Unknown names get the default action, as in other runtimes, because profiles name calls of future kernels.
/// That is safe only if the default denies, so otherwise a denial of an unknown name is an error.
fn refuse_unknown(entries: &[LinuxSyscall], default: Verdict) -> Result<(), Error> {
    if !default.lets_pass() {
        return Ok(());
    }

    let is_known = |name: &str| {
        multiplexed::test(name).is_some()
            || numbers::TABLE.lines().any(|line| line.split(' ').next() == Some(name))
    };
    for entry in entries {
        let stops = !verdict(entry.action(), entry.errno_ret())?.lets_pass();
        if let Some(name) = entry.names().iter().find(|name| stops && !is_known(name)) {
            return Err(Error::UnknownCall(name.clone()));
        }
    }

    Ok(())
}

/// SECCOMP_FILTER_FLAG_* of linux/seccomp.h.
fn flags(profile: &LinuxSeccomp, notifies: bool) -> Result<u64, Error> {
    let value = |flag: &Flag| match flag {
        Flag::SeccompFilterFlagTsync => Ok(1),
        Flag::SeccompFilterFlagLog => Ok(1 << 1),
        Flag::SeccompFilterFlagSpecAllow => Ok(1 << 2),
        Flag::SeccompFilterFlagWaitKillableRecv if notifies => Ok(1 << 5),
        // The kernel would say EINVAL when the container starts.
        Flag::SeccompFilterFlagWaitKillableRecv => Err(Error::WaitKillable),
    };
    profile.flags().iter().flatten().map(value).try_fold(0, |all, flag| Ok(all | flag?))
}

#[cfg(test)]
mod tests;
