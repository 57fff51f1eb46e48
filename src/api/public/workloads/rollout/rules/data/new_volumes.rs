//! Says with whose files each new volume starts.

use crate::public::workloads::rollout::rules::Candidate;
use crate::public::workloads::storage::layer_advice::Advice;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { state, spec, .. } = *candidate;
    let Some(app) = candidate.app() else { return Vec::new() };
    Advice { state, app, spec, found: &candidate.evidence.layers }.new_volumes()
}
