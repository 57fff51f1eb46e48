//! Names the edits that the deploy keeps, or discards on request.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    input.kept.notes.iter().map(|note| Finding::note(candidate.key, note)).collect()
}
