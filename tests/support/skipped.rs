//! The prerequisites of tests, and the report of a test that lacks one.
//!
//! Rust's test harness counts such a test as passed, so `tests/summary` lists the skips at the end of `cargo test`.

// Each suite compiles its own copy of this file, and uses a part of it.
#![allow(dead_code)]

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

pub const NEEDS_ROOT: &str = "needs root with its capabilities";
pub const NOT_BY_DEFAULT: &str = "is not part of the default run";

/// The value of `NODECTL_TESTS`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A few cluster tests, and few rounds of the simulations.
    Default,
    /// Every test that this machine can run.
    All,
    /// Every test. A missing prerequisite is a failure.
    Strict,
}

pub fn mode() -> Mode {
    match std::env::var("NODECTL_TESTS").as_deref() {
        Err(_) | Ok("") => Mode::Default,
        Ok("all") => Mode::All,
        Ok("strict") => Mode::Strict,
        Ok(other) => panic!("NODECTL_TESTS is {other:?}: use `all` or `strict`, or leave it unset"),
    }
}

/// The number of rounds for a test that repeats with other inputs: an eighth of `all` in the default run.
pub fn rounds(all: u32) -> u32 {
    if mode() == Mode::Default { all.div_ceil(8) } else { all }
}

/// Whether a slow test that has no shorter form should run. Reports a skip if not.
pub fn runs_slow_tests() -> bool {
    let is_default = mode() == Mode::Default;
    if is_default {
        skipped(NOT_BY_DEFAULT);
    }
    !is_default
}

/// Records that the calling test is skipped. Each reason is printed once, bypassing output capture.
#[track_caller]
pub fn skipped(reason: &str) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    assert!(mode() != Mode::Strict, "NODECTL_TESTS=strict skips nothing, but this test {reason}");

    let is_recorded = record(reason).is_ok();
    let is_new = PRINTED.lock().unwrap_or_else(PoisonError::into_inner).insert(reason.to_owned());
    if is_new || !is_recorded {
        let _ = writeln!(io::stderr(), "skipping each test that {reason}");
    }
}

/// Whether the test may mount, create namespaces and change owners. Reports a skip if not.
pub fn has_root() -> bool {
    let is_privileged = is_privileged();
    if !is_privileged {
        skipped(NEEDS_ROOT);
    }
    is_privileged
}

/// Whether all of `programs` are in `PATH`. Reports a skip if not.
pub fn has_programs(programs: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed =
        |name: &str| std::env::split_paths(&path).any(|directory| directory.join(name).is_file());
    let missing = programs.iter().find(|name| !is_installed(name));
    missing.inspect(|name| skipped(&format!("needs {name}"))).is_none()
}

/// Whether this is the machine's root. Root in a container lacks capabilities, or has them only in a user namespace.
pub fn is_privileged() -> bool {
    // capabilities(7): CHOWN, DAC_OVERRIDE, SETGID, SETUID, SETPCAP, NET_ADMIN, SYS_PTRACE, SYS_ADMIN and MKNOD.
    is_user_0() && has_capabilities(&[0, 1, 6, 7, 8, 12, 19, 21, 27])
}

pub fn is_user_0() -> bool {
    process_status("Uid:").is_some_and(|ids| ids.split_whitespace().nth(1) == Some("0"))
}

/// Whether the capabilities with these numbers are effective, and apply to every user id.
pub fn has_capabilities(numbers: &[u32]) -> bool {
    // A kernel without user namespaces has no such file.
    let maps_every_id = fs::read_to_string("/proc/self/uid_map")
        .map_or(true, |map| map.split_whitespace().eq(["0", "0", "4294967295"]));
    let effective = process_status("CapEff:").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    maps_every_id && effective.is_some_and(|mask| numbers.iter().all(|number| mask & (1 << number) != 0))
}

fn process_status(field: &str) -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    status.lines().find_map(|line| line.strip_prefix(field)).map(|value| value.trim().to_owned())
}

/// The skips of this run of cargo, which is the parent of every suite. Each line is a reason, a tab and a test.
pub fn log_path() -> io::Result<PathBuf> {
    let cargo = std::os::unix::process::parent_id();
    // Containers repeat process ids, so the name also has the start time: proc_pid_stat(5), field 22.
    let stat = fs::read_to_string(format!("/proc/{cargo}/stat"))?;
    let started = stat.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(19)).unwrap_or("0");

    // Each suite has a directory of its own below cargo's `build`.
    let program = std::env::current_exe()?;
    let shared = program.ancestors().find(|path| path.ends_with("build")).ok_or(io::ErrorKind::NotFound)?;
    Ok(shared.join(format!("skipped-{cargo}-{started}.txt")))
}

fn record(reason: &str) -> io::Result<()> {
    let thread = std::thread::current();
    let test = thread.name().map_or_else(|| format!("{:?}", thread.id()), str::to_owned);
    let line = format!("{}\t{}::{test}\n", reason.replace('\n', " "), env!("CARGO_CRATE_NAME"));
    fs::File::options().create(true).append(true).open(log_path()?)?.write_all(line.as_bytes())
}
