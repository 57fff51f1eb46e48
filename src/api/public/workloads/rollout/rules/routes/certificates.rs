//! Reports the hosts and ports that cannot be served yet, and the CA's rate limits that the release comes close to.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    // The state of another tenant's host is not the caller's to see.
    if !super::taken_names::check(candidate, input).is_empty() {
        return Vec::new();
    }

    let evidence = &candidate.evidence;
    let problems = evidence.ingress_problems.iter().map(|text| Finding::note(candidate.key, text));
    let limits = evidence.certificate_limits.iter().map(|text| Finding::warning(candidate.key, text));
    problems.chain(limits).collect()
}
