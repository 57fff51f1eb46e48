//! Refuses a release whose instances would begin to keep separate copies of one volume.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, .. } = *candidate;
    let result = state.check_split_in_deploy(key, &input.declared, &input.image_name, input.resets_scale);
    Vec::from_iter(result.err().map(|rejection| Finding::refusal(key, rejection)))
}
