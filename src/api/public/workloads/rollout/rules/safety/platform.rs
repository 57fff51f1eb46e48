//! Refuses an image that no node can run, and a sidecar's image that some node of its process cannot.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::prepare::{check_platform, check_sidecar_platforms};
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let result = check_platform(candidate.state, &input.image_name, &input.record)
        .and_then(|()| check_sidecar_platforms(candidate.state, &input.declared));
    Vec::from_iter(result.err().map(|rejection| Finding::refusal(&input.image_name, rejection)))
}
