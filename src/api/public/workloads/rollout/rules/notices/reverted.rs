//! Tells the next command about a revert that came after its deploy had reported success.

use crate::public::workloads::rollout::rules::Candidate;
use nodectl_model::ClusterState;
use nodectl_model::finding::Finding;
use nodectl_model::ids::AppKey;
use nodectl_model::reason::LOG_SEPARATOR;

pub(crate) fn check(candidate: &Candidate<'_>) -> Vec<Finding> {
    Vec::from_iter(find(candidate.state, candidate.key))
}

/// A warning until the app's next deployment.
pub(crate) fn find(state: &ClusterState, key: &AppKey) -> Option<Finding> {
    let last = state.deployments_of(key).last().filter(|it| it.is_reverted_by_watch)?;
    let reason = last.message.split(LOG_SEPARATOR).next()?;
    let text = format!(
        "{key} v{}, deployed by {}, was reverted to v{} after its rollout: {reason}",
        last.release, last.by, last.previous?
    );
    Some(Finding::warning(key, text))
}
