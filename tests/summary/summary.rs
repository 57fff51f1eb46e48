//! The last step of `cargo test`: counts the skipped tests by reason, and names the command that runs them.

#[path = "../support/skipped.rs"]
mod skipped;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

fn main() {
    let Ok(path) = skipped::log_path() else { return };
    // No file means that no test was skipped.
    let Ok(log) = fs::read_to_string(&path) else { return };

    let mut tests_by_reason: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (reason, test) in log.lines().filter_map(|line| line.split_once('\t')) {
        tests_by_reason.entry(reason).or_default().insert(test);
    }

    let mut rows_by_command: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (reason, tests) in tests_by_reason {
        rows_by_command.entry(command_for(reason)).or_default().push(format!("{:>5}  {reason}", tests.len()));
    }

    println!("\nSome tests that count as passed were skipped, wholly or in part:\n");
    for (command, rows) in rows_by_command {
        println!("{}\n       To run them: {command}\n", rows.join("\n"));
    }
    println!("Their names are in {}", path.display());
}

fn command_for(reason: &str) -> &'static str {
    if reason == skipped::NOT_BY_DEFAULT {
        "NODECTL_TESTS=all cargo test"
    } else if reason.starts_with("needs root") {
        "NODECTL_TESTS=all cargo test, as root and outside of a container"
    } else {
        ".ci/install && NODECTL_TESTS=all cargo test, as root on Debian"
    }
}
