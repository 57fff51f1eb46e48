//! Refuses a deploy that would undo the code of a command that began later.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::refusals::superseded;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::command::Action;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, image, .. } = *candidate;
    let Action::Deploy { hash, .. } = candidate.action else { return Vec::new() };

    let mut result = Ok(());
    if input.refuses_if_superseded {
        result = superseded::check(state, key, image);
    }
    // The command's basis makes the store reject the deploy if the app changes after this check.
    if let Some(condition) = input.condition {
        result = result.and_then(|()| condition.check(state, key, hash));
    }
    Vec::from_iter(result.err().map(|rejection| Finding::refusal(key, rejection)))
}
