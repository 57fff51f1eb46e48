//! Warns of the one-off commands whose mounts keep the app's new instances from starting.

use crate::public::workloads::rollout::rules::Candidate;
use crate::public::workloads::storage::volume_warnings::opened_by_tasks;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    opened_by_tasks(candidate.state, candidate.key)
}
