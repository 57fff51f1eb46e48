//! Refuses unresolved dependencies, unknown databases and unknown egress groups.

use crate::public::workloads::rollout::deploy_source::By;
use crate::public::workloads::rollout::prepare::Input;
use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::prepare::without_pending;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>, input: &Input) -> Vec<Finding> {
    let Candidate { state, key, .. } = *candidate;
    let spec = without_pending(&input.declared, key, &input.pending);
    let By::Manifest(manifest) = &input.source.by else {
        return Vec::from_iter(
            state.check_dependencies(key, &spec).err().map(|it| Finding::refusal(key, it)),
        );
    };

    let mut errors = Vec::new();
    for (dependency, problem) in state.unresolved_dependencies(key, &spec) {
        errors.push(manifest.dependency_error(dependency, problem));
    }
    if let Err(problem) = state.check_egress(&key.tenant, &spec.network) {
        errors.push(manifest.egress_error(problem));
    }
    if let Err(problem) = state.resolve_databases(key, &spec) {
        errors.push(manifest.databases_error(problem));
    }
    errors.sort_by_key(|error| error.line);
    errors.into_iter().map(|error| input.refusal_at(key, error)).collect()
}
