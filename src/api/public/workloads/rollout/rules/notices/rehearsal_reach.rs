//! Names the dependencies that a rehearsal cannot call.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::app::network::Dependency;
use nodectl_model::finding::Finding;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    let Candidate { state, key, spec, .. } = *candidate;
    if !spec.metadata.isolates_rehearsal {
        return Vec::new();
    }

    let forked = state.rehearsed_databases(key, spec);
    let is_closed = |dependency: &&Dependency| {
        let target = dependency.key(&key.tenant);
        forked.iter().all(|database| database.key != target)
            && spec.deploy.rehearsal_depends_on.iter().all(|grant| grant.key(&key.tenant) != target)
    };
    let closed: Vec<String> =
        spec.network.depends_on.iter().filter(is_closed).map(ToString::to_string).collect();
    if closed.is_empty() {
        return Vec::new();
    }

    let text = format!(
        "the rehearsal does not reach {}; rehearsal_depends_on in [deploy] lets it call production",
        closed.join(", ")
    );
    vec![Finding::note(key, text)]
}
