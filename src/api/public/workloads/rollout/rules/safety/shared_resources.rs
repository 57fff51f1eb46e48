//! Refuses an environment that has a resource of production without naming it, and warns production of those that do.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let mut findings = Vec::new();
    if !input.changes_only_settings {
        findings = state.check_sharing(key, spec, &input.environment);
    }
    findings.extend(state.sharing_warnings(key, spec).into_iter().map(|text| Finding::warning(key, text)));
    findings
}
