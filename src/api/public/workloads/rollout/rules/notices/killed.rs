//! A rolling deploy returns before its old instances have stopped, so the next deploy reports their kill.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    candidate.evidence.kill.iter().map(|text| Finding::warning(candidate.key, text)).collect()
}
