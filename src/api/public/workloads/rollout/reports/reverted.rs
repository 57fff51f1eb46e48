//! Tells the next command about a revert that came after its deploy had reported success.

use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_model::reason::LOG_SEPARATOR;

/// A warning until the app's next deployment.
pub(crate) fn warning(state: &ClusterState, key: &AppKey) -> Option<String> {
    let last = state.deployments_of(key).last().filter(|it| it.is_reverted_by_watch)?;
    let reason = last.message.split(LOG_SEPARATOR).next()?;
    Some(format!(
        "warning: {key} v{}, deployed by {}, was reverted to v{} after its rollout: {reason}",
        last.release, last.by, last.previous?
    ))
}
