//! Names each process that the release no longer has. A terminal asks before it goes on.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Some(compared) = candidate.compared() else { return Vec::new() };
    let removed = compared.spec.processes.keys().filter(|name| !candidate.spec.processes.contains_key(*name));
    removed.map(|name| Finding::note(name, format!("this removes the process {name}"))).collect()
}
