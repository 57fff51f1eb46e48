//! Reports a test that cannot run because a prerequisite is missing.

use std::io::Write;

/// Fails the test in CI. Elsewhere it prints the test and the reason, bypassing output capture.
#[track_caller]
pub fn skipped(reason: &str) {
    let is_ci = std::env::var("CI").is_ok_and(|value| !matches!(&*value, "" | "0" | "false"));
    assert!(!is_ci, "CI does not skip tests: {reason}");
    let thread = std::thread::current();
    let _ = writeln!(std::io::stderr(), "skipped: {reason} ({})", thread.name().unwrap_or("part of a test"));
}
