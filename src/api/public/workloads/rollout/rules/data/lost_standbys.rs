//! Warns of each volume whose standby the release would end.

use crate::public::workloads::rollout::rules::Candidate;
use crate::public::workloads::storage::volume_warnings::withdrawn_standbys;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    withdrawn_standbys(candidate.state, candidate.key, candidate.spec)
}
