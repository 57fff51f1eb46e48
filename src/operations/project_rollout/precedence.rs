//! Finds the commands that were accepted while a deploy's client still built its images. Once the operation exists,
//! `apply` records such commands as overrides.

use nodectl_model::ClusterState;
use nodectl_model::app::Deployment;
use nodectl_model::app::precedence::brings_code;
use nodectl_model::ids::AppKey;
use nodectl_model::operation::Plan;
use nodectl_model::operation::project_rollout::Deploy;

/// Whether the app was deployed, rolled back, stopped or removed since the client saw it.
pub(super) fn has_changed(state: &ClusterState, deploy: &Deploy, key: &AppKey) -> bool {
    let Some(seen) = deploy.seen.get(&key.app) else { return false };
    let Some(app) = state.app(key).filter(|app| !app.removing) else { return seen.deployment != 0 };

    let mut later = state.deployments_of(key).filter(|it| it.id.0 > seen.deployment);
    (app.stopped && !seen.is_stopped)
        || later.any(|it| brings_code(state, it) && !is_of_earlier_deploy(state, deploy, it))
}

/// Of two deploys that overlap, the one that began later wins.
fn is_of_earlier_deploy(state: &ClusterState, deploy: &Deploy, deployment: &Deployment) -> bool {
    state.operations().iter().any(|operation| {
        let Plan::ProjectRollout(plan) = &operation.plan else { return false };
        plan.deploy.as_ref().is_none_or(|other| other.began_at_index <= deploy.began_at_index)
            && operation.rollouts.iter().any(|rollout| rollout.deployment == deployment.id.0)
    })
}
