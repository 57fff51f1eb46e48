//! Names the consequences of a spec that would otherwise surprise the user, such as a count that `scale` overrides.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let notes = nodectl_model::app::prepare::notes(state, key, spec, input.resets_scale);
    notes.iter().map(|note| Finding::of_note(key, note)).collect()
}
