//! Refuses an environment that inherits a resource of production, and warns production of those that have.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    let refusals = input.environment.shared.iter().map(|error| input.refusal_at(key, error.clone()));
    let warnings = state.sharing_warnings(key, spec).into_iter().map(|text| Finding::warning(key, text));
    refusals.chain(warnings).collect()
}
