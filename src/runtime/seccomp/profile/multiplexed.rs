//! The multiplexing system calls of i386: socketcall(2) and ipc(2). The first argument selects the operation,
//! whose own arguments are in memory that a filter cannot read.
//!
//! Only denials are applied here. A profile that allows these calls must name `socketcall` and `ipc`.

use super::bpf::{Choice, Test, Verdict};
use super::{Error, verdict};
use oci_spec::runtime::LinuxSyscall;
use std::collections::{BTreeMap, BTreeSet};

/// Their numbers on i386.
const SOCKETCALL: u32 = 102;
const IPC: u32 = 117;

/// SYS_* of linux/net.h, from 1.
const SOCKET_CALLS: [&str; 20] = [
    "socket",
    "bind",
    "connect",
    "listen",
    "accept",
    "getsockname",
    "getpeername",
    "socketpair",
    "send",
    "recv",
    "sendto",
    "recvfrom",
    "shutdown",
    "setsockopt",
    "getsockopt",
    "sendmsg",
    "recvmsg",
    "accept4",
    "recvmmsg",
    "sendmmsg",
];

/// Operation numbers from linux/ipc.h.
const IPC_CALLS: [(&str, u64); 12] = [
    ("semop", 1),
    ("semget", 2),
    ("semctl", 3),
    ("semtimedop", 4),
    ("msgsnd", 11),
    ("msgrcv", 12),
    ("msgget", 13),
    ("msgctl", 14),
    ("shmat", 21),
    ("shmdt", 22),
    ("shmget", 23),
    ("shmctl", 24),
];

/// The number of the multiplexer that also provides this call, and the test that selects it.
pub(super) fn test(name: &str) -> Option<(u32, Test)> {
    let is = |value: u64, mask: u64| Test::Equal { index: 0, mask, value, wanted: true };
    if let Some(position) = SOCKET_CALLS.iter().position(|known| *known == name) {
        return Some((SOCKETCALL, is(position as u64 + 1, 0xffff_ffff)));
    }
    // The upper half is a version, which the kernel takes off (ipc/syscall.c).
    IPC_CALLS.iter().find(|(known, _)| *known == name).map(|(_, value)| (IPC, is(*value, 0xffff)))
}

/// The multiplexed calls to deny: every call that an entry denies, unless an earlier entry allows it
/// unconditionally. Conditions cannot be evaluated, so a conditional denial becomes unconditional. Programs
/// have had the direct calls since Linux 4.3, and podman's own profile has such an entry.
///
/// # Errors
/// An action has an invalid error number.
pub(super) fn stopped(entries: &[LinuxSyscall], default: Verdict) -> Result<BTreeMap<u32, Choice>, Error> {
    let mut all: BTreeMap<u32, Choice> = BTreeMap::new();
    let mut let_pass = BTreeSet::new();
    for entry in entries {
        let verdict = verdict(entry.action(), entry.errno_ret())?;
        let is_plain = entry.args().as_ref().is_none_or(Vec::is_empty);
        for name in entry.names() {
            match test(name) {
                Some(_) if verdict.lets_pass() && is_plain => drop(let_pass.insert(name)),
                Some((number, test)) if !verdict.lets_pass() && !let_pass.contains(name) => {
                    all.entry(number).or_insert_with(|| Choice::new(default)).add(vec![test], verdict);
                }
                _ => {}
            }
        }
    }

    Ok(all)
}
