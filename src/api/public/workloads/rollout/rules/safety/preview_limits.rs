//! Names the parts of a manifest that a preview does not get. An edit that asks for one is refused.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let finding = |text: &String| match input.is_edit() {
        true => Finding::conflict(candidate.key, text),
        false => Finding::note(candidate.key, text),
    };
    input.omitted.iter().map(finding).collect()
}
