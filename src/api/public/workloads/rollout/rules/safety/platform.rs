//! Refuses an image that no node can run.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::prepare::check_platform;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let result = check_platform(candidate.state, &input.image_name, &input.record);
    Vec::from_iter(result.err().map(|rejection| Finding::refusal(&input.image_name, rejection)))
}
