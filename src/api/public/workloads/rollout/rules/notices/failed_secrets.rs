//! Warns of a secret whose value has failed a rollout, and has waited for the next deploy since.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::ClusterState;
use nodectl_model::app::{AppSpec, DeploymentStatus};
use nodectl_model::finding::Finding;
use nodectl_model::ids::AppKey;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    Vec::from_iter(find(candidate.state, candidate.key, candidate.spec))
}

/// `next` is the spec of the app's next release. A rollout with other code says nothing about its secrets.
pub(crate) fn find(state: &ClusterState, key: &AppKey, next: &AppSpec) -> Option<Finding> {
    let last = state.deployments_of(key).last()?;
    if !matches!(last.status, DeploymentStatus::Failed | DeploymentStatus::Reverted) {
        return None;
    }
    let serving = state.release(key, state.app(key)?.serving?)?;
    let failed = state.release(key, last.release).filter(|failed| failed.image == serving.image)?;

    let suspects = next.secrets.iter().filter(|(name, secret)| {
        failed.spec.secrets.get(*name) == Some(*secret) && serving.spec.secrets.get(*name) != Some(*secret)
    });
    let names: Vec<&str> = suspects.map(|(name, _)| name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    let text = format!(
        "v{} failed with the present value of {}, which the next release gets too: change or unset that first",
        failed.number,
        names.join(", ")
    );
    Some(Finding::warning(key, text))
}
