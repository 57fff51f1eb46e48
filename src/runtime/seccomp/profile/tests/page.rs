//! Checks that the denied calls and the capabilities in docs/security.md match the code.

use super::{ALLOW, Filters, native};
use crate::create::spec::{CAPABILITIES, CAPABILITY_NUMBERS};
use crate::seccomp::default_programs;
use crate::seccomp::profile::AuditArch;
use std::collections::BTreeSet;

const PAGE: &str = include_str!("../../../../../docs/security.md");

/// The cells of the table below a heading.
fn rows(heading: &str) -> Vec<Vec<&'static str>> {
    let section = PAGE.split_once(&format!("\n## {heading}\n")).expect("the heading").1;
    let section = section.split("\n## ").next().unwrap_or_default();
    let rows = section.lines().filter(|line| line.starts_with("| `"));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

fn quoted(cell: &str) -> impl Iterator<Item = String> {
    cell.split('`').skip(1).step_by(2).map(str::to_owned)
}

/// Calls are made with zero arguments; a call that is allowed with only some arguments counts as allowed.
#[test]
#[cfg(target_arch = "x86_64")]
fn docs_list_every_denied_syscall_once() {
    let programs = default_programs(&CAPABILITY_NUMBERS).expect("compiled");
    let filters: Vec<Filters> = programs.into_iter().map(|program| vec![program].into()).collect();
    let is_denied = |name: &str| filters.iter().any(|filter| native(filter, name, [0; 6]) != ALLOW);
    let names = AuditArch::NATIVE.numbers().into_keys();
    let denied: BTreeSet<String> = names.filter(|name| is_denied(name)).map(str::to_owned).collect();
    let listed: Vec<String> = rows("Denied system calls").iter().flat_map(|row| quoted(row[0])).collect();
    assert_eq!(listed.iter().cloned().collect::<BTreeSet<_>>(), denied);
    assert_eq!(listed.len(), denied.len(), "one is listed twice");
}

#[test]
fn docs_list_the_default_capabilities() {
    let given: BTreeSet<String> = CAPABILITIES.iter().map(ToString::to_string).collect();
    let rows = rows("Capabilities");
    let listed = rows.iter().filter(|row| row[1] == "yes").flat_map(|row| quoted(row[0]));
    assert_eq!(listed.collect::<BTreeSet<_>>(), given);
}
