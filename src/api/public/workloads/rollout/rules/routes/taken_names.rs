//! Refuses a host, a route or a name in a project that belongs to someone else. The store repeats these checks.

use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::command::Action;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, _: &Input) -> Vec<Finding> {
    let Candidate { state, key, .. } = *candidate;
    // The command's spec says which routes other apps are handing over.
    let Action::Deploy { spec, .. } = candidate.action else { return Vec::new() };
    if candidate.joins_deployment() {
        return Vec::new();
    }

    let mut results = vec![state.check_routes(key, spec)];
    if spec.basis.as_ref().is_none_or(|basis| basis.is_manifest) {
        results.push(state.check_not_replacing(key, spec));
    }
    results.push(state.check_project(key, spec));
    results.into_iter().filter_map(Result::err).map(|rejection| Finding::refusal(key, rejection)).collect()
}
