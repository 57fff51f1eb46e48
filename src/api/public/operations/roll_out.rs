//! The step that gives apps their database's present URL, and waits for their rollouts.

use crate::public::workloads::redeploy::Roll;
use crate::{Api, Fault};
use nodectl_controller::operations::{Attempt, Progress};
use nodectl_model::app::DeploymentStatus;
use nodectl_model::ids::{AppKey, DeploymentId};
use nodectl_model::operation::Rollout;
use nodectl_model::reason::Reason;
use nodectl_proto::v1::{self, rolled_app::What};

/// With `supersedes`, it does not wait for a rollout that somebody else has started.
pub(super) async fn perform(
    api: &Api,
    attempt: &mut Attempt,
    apps: &[AppKey],
    supersedes: bool,
) -> Result<Progress, Fault> {
    // One app's failure must not leave the others with a URL that no longer works.
    let mut failure = None;
    let mut pending = Vec::new();
    for key in apps {
        match roll_out(api, attempt, key, supersedes).await {
            Ok(true) => {}
            Ok(false) => pending.push(key.to_string()),
            Err(fault) => failure = failure.or(Some(fault)),
        }
    }

    if !pending.is_empty() {
        return super::waiting(format!("rolling out {}", pending.join(", ")));
    }
    failure.map_or(Ok(Progress::Done), Err)
}

/// Returns whether the app is done.
async fn roll_out(api: &Api, attempt: &mut Attempt, key: &AppKey, supersedes: bool) -> Result<bool, Fault> {
    let state = &attempt.state;
    let Some(app) = state.app(key).filter(|app| !app.removing) else { return Ok(true) };
    let own = attempt.operation.rollout_of(&key.app).map(|rollout| DeploymentId(rollout.deployment));

    // The end of a later deployment says nothing about the URL, so the app's release is then compared again.
    if let Some(last) = state.deployments_of(key).last().filter(|last| Some(last.id) == own) {
        return match last.status {
            DeploymentStatus::Running => Ok(false),
            DeploymentStatus::Done => Ok(true),
            _ => Err(Fault::Conflict(format!(
                "the rollout of {key} v{} failed: {}",
                last.release, last.message
            ))),
        };
    }
    if app.deployment.is_some() && !supersedes {
        return Ok(false);
    }

    let apps = std::slice::from_ref(key);
    let roll =
        Roll::new(Some(v1::RollRequest { deploy: true, force: supersedes, ..Default::default() }), "", apps)?;
    match api.roll(&roll, state, apps).await?.pop().and_then(|rolled| rolled.what) {
        Some(What::Started(v1::RollStarted { release, deployment, reused, .. })) => {
            let rollout = Rollout { app: key.app.clone(), release, deployment, reused, may_retry: false };
            attempt.operation.rollouts.push(rollout);
            Ok(false)
        }
        Some(What::Refused(reason)) => Err(Fault::Conflict(format!("app {key} {reason}"))),
        // Its instances get the present URL when they start.
        Some(What::Skipped(reason)) if Reason::AppStopped.is_in(&reason) => Ok(true),
        _ => Ok(app.deployment.is_none()),
    }
}
