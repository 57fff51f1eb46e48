//! Reports the volumes at the paths of an image's `VOLUME`, or the reason that a path can have none.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    match &input.image_volumes {
        Ok(notes) => notes.iter().map(|note| Finding::note(candidate.key, note)).collect(),
        Err(rejection) => vec![Finding::refusal(candidate.key, rejection.clone())],
    }
}
