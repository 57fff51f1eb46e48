//! Warns of Socket.IO on several instances without `sticky`.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    candidate.evidence.sticky_warning.iter().map(|text| Finding::warning(candidate.key, text)).collect()
}
