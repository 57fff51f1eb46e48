//! Compiles system call rules to a BPF program. Pure.
//!
//! ```text
//!  load arch ─┬─ x86_64 ─ load number ─┬─ x32's bit ─▶ tree of x32
//!             │                        └───────────▶ tree of x86_64
//!             ├─ i386 ─── load number ─▶ tree of i386
//!             └─ any other ─▶ killed
//!  tree: halves the numbers until one is left: its verdict, or tests of its arguments
//! ```
//!
//! A program is built back to front, so every jump goes forward by a known distance. Conditional jumps reach
//! only 255 instructions; longer ones go through an unconditional jump, which has no such limit.

use super::{AUDIT_X86_64, AuditArch};
use std::collections::BTreeMap;

/// (code, jump if true, jump if false, constant): struct sock_filter of linux/filter.h.
pub(super) type Instruction = (u16, u8, u8, u32);

/// A filter's return value (`SECCOMP_RET_*`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Verdict(pub u32);

/// One condition on an argument, compared as unsigned 64-bit numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Test {
    Equal { index: u8, mask: u64, value: u64, wanted: bool },
    AtLeast { index: u8, value: u64, wanted: bool },
    Above { index: u8, value: u64, wanted: bool },
}

/// The decision for one call: the first rule whose tests all hold, or else `otherwise`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Choice {
    rules: Vec<(Vec<Test>, Verdict)>,
    otherwise: Verdict,
    is_decided: bool,
}

impl Choice {
    pub(super) fn new(default: Verdict) -> Self {
        Self { rules: Vec::new(), otherwise: default, is_decided: false }
    }

    /// Adds a rule; rules after an unconditional one are ignored. As in libseccomp, an unconditional denial
    /// also overrides earlier allow rules, unless it equals the default.
    pub(super) fn add(&mut self, tests: Vec<Test>, verdict: Verdict) {
        if self.is_decided {
            return;
        }

        if tests.is_empty() {
            if verdict != self.otherwise && !verdict.lets_pass() {
                self.rules.retain(|(_, earlier)| !earlier.lets_pass());
            }
            self.otherwise = verdict;
            self.is_decided = true;
        } else {
            self.rules.push((tests, verdict));
        }
    }

    fn plain(&self) -> Option<Verdict> {
        self.rules.is_empty().then_some(self.otherwise)
    }
}

// BPF_* of linux/bpf_common.h, as far as a filter may use them.
const LOAD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
const AND: u16 = 0x54; // BPF_ALU | BPF_AND | BPF_K
const JUMP: u16 = 0x05; // BPF_JMP | BPF_JA
const JUMP_EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const JUMP_ABOVE: u16 = 0x25; // BPF_JMP | BPF_JGT | BPF_K
const JUMP_AT_LEAST: u16 = 0x35; // BPF_JMP | BPF_JGE | BPF_K
const RETURN: u16 = 0x06; // BPF_RET | BPF_K

/// Offsets in struct seccomp_data of linux/seccomp.h.
const NUMBER: u32 = 0;
const ARCHITECTURE: u32 = 4;
const ARGUMENTS: u32 = 16;

/// __X32_SYSCALL_BIT of asm/unistd.h.
const X32_BIT: u32 = 0x4000_0000;

/// Builds the program for the architectures that have a section. As with libseccomp, a call from any other
/// architecture kills the process, since its number has no known meaning.
pub(super) fn program(sections: &[(AuditArch, BTreeMap<u32, Choice>)], default: Verdict) -> Vec<Instruction> {
    let mut out = vec![(LOAD, 0, 0, ARCHITECTURE)];
    let of = |known: AuditArch| sections.iter().find(|(k, _)| *k == known).map(|(_, choices)| choices);
    for known in [AuditArch::X86_64, AuditArch::X86, AuditArch::Aarch64] {
        let Some(choices) = of(known) else { continue };
        let mut body = vec![(LOAD, 0, 0, NUMBER)];
        if known.audit() == AUDIT_X86_64 {
            let x32 = match of(AuditArch::X32) {
                Some(choices) => tree(choices, default, X32_BIT),
                None => vec![kill()],
            };
            body.push((JUMP_AT_LEAST, 0, 1, X32_BIT));
            body.push((JUMP, 0, 0, tree(choices, default, 0).len() as u32));
            body.extend(tree(choices, default, 0));
            body.extend(x32);
        } else {
            body.extend(tree(choices, default, 0));
        }

        out.push((JUMP_EQUAL, 1, 0, known.audit()));
        out.push((JUMP, 0, 0, body.len() as u32));
        out.extend(body);
    }

    out.push(kill());
    out
}

fn kill() -> Instruction {
    (RETURN, 0, 0, libc::SECCOMP_RET_KILL_PROCESS)
}

/// Numbers from here to the next range's start are treated alike.
struct Range {
    from: u32,
    code: Vec<Instruction>,
}

fn tree(choices: &BTreeMap<u32, Choice>, default: Verdict, offset: u32) -> Vec<Instruction> {
    halve(&ranges(choices, default, offset))
}

/// Neighbouring numbers with the same plain verdict become one range.
fn ranges(choices: &BTreeMap<u32, Choice>, default: Verdict, offset: u32) -> Vec<Range> {
    let mut all: Vec<Range> = Vec::new();
    let mut push = |from: u32, code: Vec<Instruction>| {
        let same = |last: &Range| last.code == code && code.len() == 1;
        if !all.last().is_some_and(same) {
            all.push(Range { from, code });
        }
    };

    let by_default = || vec![(RETURN, 0, 0, default.0)];
    let mut next = 0;
    for (number, choice) in choices {
        let number = number + offset;
        if number > next {
            push(next, by_default());
        }
        push(number, code(choice));
        next = number + 1;
    }

    push(next, by_default());
    all
}

/// Emits a binary search over the ranges; the call number must already be loaded.
fn halve(ranges: &[Range]) -> Vec<Instruction> {
    let [one] = ranges else {
        let (low, high) = ranges.split_at(ranges.len() / 2);
        let (from, low, high) = (high[0].from, halve(low), halve(high));
        let mut out = vec![(JUMP_AT_LEAST, 0, 1, from), (JUMP, 0, 0, low.len() as u32)];
        out.extend(low);
        out.extend(high);
        return out;
    };
    one.code.clone()
}

/// The rules of one call, in their order.
fn code(choice: &Choice) -> Vec<Instruction> {
    if let Some(verdict) = choice.plain() {
        return vec![(RETURN, 0, 0, verdict.0)];
    }

    let mut out = Vec::new();
    for (tests, verdict) in &choice.rules {
        // From the end: a test that fails jumps over all that is left of its rule.
        let mut rest = vec![(RETURN, 0, 0, verdict.0)];
        for test in tests.iter().rev() {
            let mut with = compare(test, rest.len());
            with.append(&mut rest);
            rest = with;
        }
        out.append(&mut rest);
    }

    out.push((RETURN, 0, 0, choice.otherwise.0));
    out
}

/// Emits a test that falls through if it holds, and otherwise skips `rest` instructions.
fn compare(test: &Test, rest: usize) -> Vec<Instruction> {
    let (index, value, wanted) = match *test {
        Test::Equal { index, value, wanted, .. }
        | Test::AtLeast { index, value, wanted }
        | Test::Above { index, value, wanted } => (index, value, wanted),
    };
    let at = ARGUMENTS + 8 * u32::from(index);
    let (low_value, high_value) = (value as u32, (value >> 32) as u32);

    // Both supported machines are little-endian: the upper word comes second.
    let (low, high) = (at, at + 4);
    let mut out = Vec::new();
    match *test {
        Test::Equal { mask, .. } => {
            out.push((LOAD, 0, 0, high));
            out.push((AND, 0, 0, (mask >> 32) as u32));
            // Unequal: over the load, the mask and the comparison of the lower word, to "no".
            out.push((JUMP_EQUAL, 0, 3, high_value));
            out.push((LOAD, 0, 0, low));
            out.push((AND, 0, 0, mask as u32));
            out.push((JUMP_EQUAL, 1, 0, low_value));
        }
        Test::AtLeast { .. } | Test::Above { .. } => {
            let last = if matches!(test, Test::AtLeast { .. }) { JUMP_AT_LEAST } else { JUMP_ABOVE };
            out.push((LOAD, 0, 0, high));
            // Above: yes at once. Equal: the lower word decides. Below: no.
            out.push((JUMP_ABOVE, 4, 0, high_value));
            out.push((JUMP_EQUAL, 0, 2, high_value));
            out.push((LOAD, 0, 0, low));
            out.push((last, 1, 0, low_value));
        }
    }

    // This instruction is the "no" target and the next is "yes"; `wanted` selects which one skips.
    let over = rest as u32;
    match wanted {
        true => out.push((JUMP, 0, 0, over)),
        false => {
            out.push((JUMP, 0, 0, 1));
            out.push((JUMP, 0, 0, over));
        }
    }

    out
}
