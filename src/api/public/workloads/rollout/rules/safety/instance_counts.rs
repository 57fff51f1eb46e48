//! Refuses a count that would not fit even on empty nodes. The scheduler decides what fits under the present load.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::capacity;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let scaled = if input.resets_scale { None } else { candidate.app() };

    let mut findings = Vec::new();
    for (name, process) in spec.processes.iter().filter(|(_, it)| !it.placement.extent.follows_nodes()) {
        let count = scaled.map_or(process.count, |app| app.count(name, process));
        if let Err(rejection) = capacity::check_count(state, key, name, process, count) {
            findings.push(Finding::refusal(name, rejection));
        }
    }
    findings
}
