//! Compiles `linux.resources.devices` to a BPF device filter for cgroup v2. On v1 libcgroups writes
//! them to files; for v2 it would need libelf.
//!
//! Source: runtime-spec 1.2, config-linux.md, "Allowed Device list"; `struct bpf_cgroup_dev_ctx` of
//! linux/bpf.h. A later rule overrides an earlier one. The default devices are allowed last, as in runc and
//! in libcgroups on v1. Access that matches no rule is denied, as in runc on v2, so a configuration without
//! device rules does not expose the host's devices.

use crate::host::sys;
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};
use std::fs::File;
use std::io;
use std::path::Path;

/// BPF_DEVCG_ACC_*: the requested access.
const MKNOD: i32 = 1;
const READ: i32 = 2;
const WRITE: i32 = 4;
const ALL: i32 = MKNOD | READ | WRITE;

/// BPF_DEVCG_DEV_*.
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;

/// `None` stands for any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Rule {
    allow: bool,
    kind: Option<i32>,
    major: Option<i32>,
    minor: Option<i32>,
    access: i32,
}

impl Rule {
    fn is_about_all(&self) -> bool {
        self.kind.is_none() && self.major.is_none() && self.minor.is_none() && self.access == ALL
    }
}

/// Always allowed: mknod, and the default devices (null, zero, full, random, urandom, tty, ptmx and
/// terminals).
const NEEDED: [(i32, Option<i32>, Option<i32>, i32); 10] = [
    (CHARACTER, None, None, MKNOD),
    (BLOCK, None, None, MKNOD),
    (CHARACTER, Some(1), Some(3), ALL),
    (CHARACTER, Some(1), Some(5), ALL),
    (CHARACTER, Some(1), Some(7), ALL),
    (CHARACTER, Some(1), Some(8), ALL),
    (CHARACTER, Some(1), Some(9), ALL),
    (CHARACTER, Some(5), Some(0), ALL),
    (CHARACTER, Some(5), Some(2), ALL),
    (CHARACTER, Some(136), None, ALL),
];

/// Applies these rules to all current and future processes of a cgroup.
///
/// # Errors
/// The kernel rejects the program, or does not support device filters.
pub(crate) fn attach(rules: &[LinuxDeviceCgroup], group: &Path) -> io::Result<()> {
    let program = sys::load_device_filter(&program(&all(rules)))?;
    sys::attach_device_filter(&File::open(group)?.into(), &program)
}

fn all(rules: &[LinuxDeviceCgroup]) -> Vec<Rule> {
    let needed = NEEDED.iter().map(|&(kind, major, minor, access)| Rule {
        allow: true,
        kind: Some(kind),
        major,
        minor,
        access,
    });
    merge(rules.iter().map(parse).chain(needed))
}

/// Merges allow rules for the same device: the kernel checks read and write access in one request, so a
/// single rule must allow both.
fn merge(rules: impl Iterator<Item = Rule>) -> Vec<Rule> {
    let mut all: Vec<Rule> = Vec::new();
    for rule in rules {
        // Search back only to the last deny rule; the order of allow rules does not matter.
        let before = all.iter_mut().rev().take_while(|before| before.allow && rule.allow);
        let same = |before: &Rule| Rule { access: 0, ..*before } == Rule { access: 0, ..rule };
        match before.into_iter().find(|before| same(before)) {
            Some(before) => before.access |= rule.access,
            None => all.push(rule),
        }
    }

    all
}

fn parse(rule: &LinuxDeviceCgroup) -> Rule {
    // Negative and out-of-range numbers match any device, as in runc.
    let number = |n: Option<i64>| n.and_then(|n| i32::try_from(n).ok()).filter(|n| *n >= 0);
    let access = rule.access().as_deref().unwrap_or("rwm").chars().map(|letter| match letter {
        'm' => MKNOD,
        'r' => READ,
        'w' => WRITE,
        _ => 0,
    });
    Rule {
        allow: rule.allow(),
        kind: match rule.typ() {
            Some(LinuxDeviceType::B) => Some(BLOCK),
            Some(LinuxDeviceType::C | LinuxDeviceType::U) => Some(CHARACTER),
            _ => None,
        },
        major: number(rule.major()),
        minor: number(rule.minor()),
        access: access.fold(0, |all, bit| all | bit),
    }
}

// Registers: 1 holds the context; the request is kept in 2 (kind), 3 (access), 4 (major) and 5 (minor); 0
// holds the result.
const LOAD_WORD: u8 = 0x61; // BPF_LDX | BPF_MEM | BPF_W
const MOVE: u8 = 0xbf; // BPF_ALU64 | BPF_MOV | BPF_X
const SET: u8 = 0xb7; // BPF_ALU64 | BPF_MOV | BPF_K
const AND: u8 = 0x57; // BPF_ALU64 | BPF_AND | BPF_K
const SHIFT_RIGHT: u8 = 0x77; // BPF_ALU64 | BPF_RSH | BPF_K
const IF_EQUAL: u8 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const IF_NOT: u8 = 0x55; // BPF_JMP | BPF_JNE | BPF_K
const IF_DIFFERENT: u8 = 0x5d; // BPF_JMP | BPF_JNE | BPF_X
const EXIT: u8 = 0x95; // BPF_JMP | BPF_EXIT

/// struct bpf_insn of linux/bpf.h, as the number that it is on a little-endian machine.
fn instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    u64::from(code)
        | u64::from(to | from << 4) << 8
        | u64::from(offset as u16) << 16
        | u64::from(value as u32) << 32
}

/// Builds a program that checks the rules last to first and denies by default.
fn program(rules: &[Rule]) -> Vec<u64> {
    let mut out = vec![
        instruction(LOAD_WORD, 2, 1, 0, 0),
        instruction(MOVE, 3, 2, 0, 0),
        instruction(AND, 2, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, 3, 0, 0, 16),
        instruction(LOAD_WORD, 4, 1, 4, 0),
        instruction(LOAD_WORD, 5, 1, 8, 0),
    ];
    for rule in rules.iter().rev() {
        out.extend(compile_rule(rule));
        if rule.is_about_all() {
            // The verifier rejects unreachable instructions.
            return out;
        }
    }

    out.extend([instruction(SET, 0, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    out
}

/// Emits code that returns the rule's verdict if it matches, and otherwise falls through.
fn compile_rule(rule: &Rule) -> Vec<u64> {
    // (code, register, other register, value) of jumps over all that is left; moves have no jump.
    let mut steps: Vec<(u8, u8, u8, i32)> = Vec::new();
    if let Some(kind) = rule.kind {
        steps.push((IF_NOT, 2, 0, kind));
    }

    if rule.access != ALL {
        steps.extend([(MOVE, 1, 3, 0), (AND, 1, 0, rule.access)]);
        // An allow rule must cover all requested access; a deny rule matches any part of it.
        steps.push(if rule.allow { (IF_DIFFERENT, 1, 3, 0) } else { (IF_EQUAL, 1, 0, 0) });
    }

    steps.extend(rule.major.map(|major| (IF_NOT, 4, 0, major)));
    steps.extend(rule.minor.map(|minor| (IF_NOT, 5, 0, minor)));

    let length = steps.len() + 2;
    let mut out: Vec<u64> = Vec::with_capacity(length);
    for (at, (code, to, from, value)) in steps.into_iter().enumerate() {
        let is_jump = matches!(code, IF_NOT | IF_DIFFERENT | IF_EQUAL);
        let behind = if is_jump { (length - at - 1) as i16 } else { 0 };
        out.push(instruction(code, to, from, behind, value));
    }

    out.extend([instruction(SET, 0, 0, 0, i32::from(rule.allow)), instruction(EXIT, 0, 0, 0, 0)]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::path::PathBuf;

    fn rules(json: &str) -> Vec<LinuxDeviceCgroup> {
        serde_json::from_str(json).expect("rules")
    }

    #[test]
    fn device_rules_are_parsed() {
        let read = |json: &str| parse(&rules(&format!("[{json}]"))[0]);
        let any = Rule { allow: false, kind: None, major: None, minor: None, access: ALL };
        assert_eq!(read(r#"{"allow":false,"access":"rwm"}"#), any);
        assert_eq!(read(r#"{"allow":false,"type":"a","major":-1,"access":"rwm"}"#), any);
        let fuse = read(r#"{"allow":true,"type":"c","major":10,"minor":229,"access":"rw"}"#);
        let kind = Some(CHARACTER);
        let expected = Rule { allow: true, kind, major: Some(10), minor: Some(229), access: READ | WRITE };
        assert_eq!(fuse, expected);
    }

    /// A group of the unified hierarchy, wherever that is mounted.
    fn group() -> Option<PathBuf> {
        let places = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];
        let unified = places.iter().map(Path::new).find(|place| place.join("cgroup.controllers").exists())?;
        let group = unified.join(format!("nodectl-devices-{}", std::process::id()));
        fs::create_dir(&group).ok()?;
        Some(group)
    }

    /// Whether a process in the cgroup can open a file with these flags.
    fn opens(group: &Path, path: &std::ffi::CStr, flags: i32) -> bool {
        let procs = sys::c_path(&group.join("cgroup.procs")).expect("a path");
        // SAFETY: the child makes system calls with strings that live on, and exits.
        let pid = unsafe { libc::fork() };
        if pid == 0 {
            // SAFETY: as above.
            unsafe {
                let file = libc::open(procs.as_ptr(), libc::O_WRONLY);
                let is_in = libc::write(file, c"0".as_ptr().cast(), 1) == 1;
                let is_open = libc::open(path.as_ptr(), flags) >= 0;
                libc::_exit(if !is_in { 2 } else { i32::from(!is_open) });
            }
        }

        let mut status = 0;
        // SAFETY: waits for the child just made, into a local.
        unsafe { libc::waitpid(pid, &raw mut status, 0) };
        assert_ne!(libc::WEXITSTATUS(status), 2, "it could not enter its group");

        libc::WEXITSTATUS(status) == 0
    }

    #[test]
    fn kernel_enforces_the_device_filter() {
        let Some(group) = group().filter(|_| Path::new("/dev/kmsg").exists()) else {
            crate::skipped::skipped("needs root, a unified hierarchy and /dev/kmsg");
            return;
        };

        let kmsg = c"/dev/kmsg";
        let table = [
            (r#"[]"#, false, false),
            (r#"[{"allow":true,"access":"rwm"}]"#, true, true),
            (
                r#"[{"allow":true,"type":"c","major":1,"minor":11,"access":"r"},
                    {"allow":true,"type":"c","major":1,"minor":12,"access":"r"},
                    {"allow":true,"type":"c","major":1,"minor":11,"access":"w"}]"#,
                true,
                true,
            ),
            (r#"[{"allow":false,"access":"rwm"}]"#, false, false),
            (
                r#"[{"allow":false,"access":"rwm"},{"allow":true,"type":"c","major":1,"minor":11,"access":"r"}]"#,
                true,
                false,
            ),
            (
                r#"[{"allow":true,"access":"rwm"},{"allow":false,"type":"c","major":1,"minor":11,"access":"w"}]"#,
                true,
                false,
            ),
            (
                r#"[{"allow":true,"access":"rwm"},{"allow":false,"type":"b","major":1,"minor":11,"access":"rw"}]"#,
                true,
                true,
            ),
            (
                r#"[{"allow":true,"access":"rwm"},{"allow":false,"type":"c","major":1,"minor":12,"access":"rw"}]"#,
                true,
                true,
            ),
        ];

        let mut seen = Vec::new();
        for (index, (json, _, _)) in table.iter().enumerate() {
            // Use a new child cgroup for each case: attached filters accumulate.
            let group = group.join(index.to_string());
            fs::create_dir(&group).expect("a group");
            attach(&rules(json), &group).expect("attached");
            let is = |flags| opens(&group, kmsg, flags | libc::O_NONBLOCK);
            let (reads, writes) = (is(libc::O_RDONLY), is(libc::O_WRONLY));
            assert_eq!(is(libc::O_RDWR), reads && writes, "{json}: both at once");
            seen.push((reads, writes));
            assert!(opens(&group, c"/dev/null", libc::O_RDWR), "{json}: what every container needs");
            fs::remove_dir(&group).expect("empty");
        }

        fs::remove_dir(&group).expect("empty");
        for ((json, reads, writes), seen) in table.iter().zip(seen) {
            assert_eq!(seen, (*reads, *writes), "{json}");
        }
    }
}
