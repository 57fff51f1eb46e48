//! Refuses a change whose instances cannot be placed, unless it may wait for capacity.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    Vec::from_iter(candidate.evidence.no_capacity.clone().map(|it| Finding::refusal(candidate.key, it)))
}
