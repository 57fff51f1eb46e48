//! The two calls of i386 through which others can be made: socketcall(2) and ipc(2). Their first
//! argument says which one is meant; the arguments of that are in memory, out of a filter's sight.
//!
//! Only refusals come here. A profile that allows calls names `socketcall` and `ipc` itself.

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

/// Of linux/ipc.h.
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

/// The number of the call through which this one can be made as well, and what tells that it is meant.
pub(super) fn test(name: &str) -> Option<(u32, Test)> {
    let is = |value: u64, mask: u64| Test::Equal { index: 0, mask, value, wanted: true };
    if let Some(place) = SOCKET_CALLS.iter().position(|known| *known == name) {
        return Some((SOCKETCALL, is(place as u64 + 1, 0xffff_ffff)));
    }
    // The upper half is a version, which the kernel takes off (ipc/syscall.c).
    IPC_CALLS.iter().find(|(known, _)| *known == name).map(|(_, value)| (IPC, is(*value, 0xffff)))
}

/// What is stopped there: every call that an entry stops, unless an earlier one lets it pass whatever
/// its arguments are. Conditions can't be judged, so a call that is stopped only under some is stopped
/// under all: programs have had the direct calls since Linux 4.3, and podman's own profile has such
/// an entry.
///
/// # Errors
/// An action has an error number that it can't have.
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
