//! Reports the defaults and overrides that went into the release, and the parser's warnings.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    input.notes.iter().map(|note| Finding::of_note(candidate.key, note)).collect()
}
