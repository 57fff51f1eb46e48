//! Warns of the data outside volumes that the replaced instances take with them.

use crate::public::workloads::rollout::rules::Candidate;
use crate::public::workloads::storage::layer_advice::Advice;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { state, spec, .. } = *candidate;
    let Some(app) = candidate.app() else { return Vec::new() };
    Advice { state, app, spec, found: &candidate.evidence.layers }.lost_files()
}
