//! Decides about a new instance that listens, but does not serve the page of its baseline. Pure.

use super::failed_dependency;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{PageOutcome, advice};
use nodectl_model::app::{Deployment, DeploymentStatus, Stage};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::{DeploymentId, InstanceId};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::reason::{Reason, awaits_page};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{on_node, quote_log};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The old release is asked this long before the deadline, which leaves time for two requests and the rollout.
const DEADLINE_MARGIN: Duration = Duration::from_secs(30);
/// A long `health.grace`, such as that of a Compose service, is for a slow start and not for errors.
const ERRORS_MAX: Duration = Duration::from_secs(30);

/// An instance that is about to fail its deployment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stalled {
    pub instance: InstanceId,
    /// It has answered with errors for too long. Otherwise the deadline is near.
    has_failed: bool,
}

/// The time of each instance's first error. A new leader starts again.
#[derive(Default)]
pub(super) struct Waits(BTreeMap<(DeploymentId, InstanceId), Timestamp>);

impl Waits {
    pub fn find_stalled(&mut self, state: &ClusterState, now: Timestamp) -> Vec<(Arc<Deployment>, Stalled)> {
        let earlier = std::mem::take(&mut self.0);
        let running = state.apps.values().filter_map(|app| {
            let id = app.deployment?;
            state.deployments.get(&(app.key.clone(), id))
        });

        let mut stalled = Vec::new();
        for deployment in running.filter(|it| it.paused_at.is_none() && !it.baselines.is_empty()) {
            let Some(release) = state.release(&deployment.app, deployment.release) else { continue };
            let is_late =
                deployment.deadline_at.since(now) <= DEADLINE_MARGIN.min(release.spec.deploy.deadline / 2);

            for instance in state.instances_of(&deployment.app).filter(|it| is_waiting(deployment, it)) {
                let mut has_failed = false;
                if Reason::PageFails.is_in(&instance.observed.message) {
                    let key = (deployment.id, instance.id);
                    let since = earlier.get(&key).copied().unwrap_or(now);
                    self.0.insert(key, since);
                    let process = release.spec.processes.get(&instance.process);
                    has_failed = process
                        .is_some_and(|process| now.since(since) >= process.health.grace.min(ERRORS_MAX));
                }
                if has_failed || is_late {
                    stalled.push((deployment.clone(), Stalled { instance: instance.id, has_failed }));
                }
            }
        }
        stalled
    }
}

fn is_waiting(deployment: &Deployment, instance: &Instance) -> bool {
    instance.release == deployment.release
        && instance.desired == Desired::Run
        && instance.awaited_page.is_some()
        && awaits_page(&instance.observed.message)
}

/// `old` is the previous release's response now, if it could be asked. The scheduler enforces the deadline.
pub(super) fn decide(
    state: &ClusterState,
    deployment: &Deployment,
    stalled: Stalled,
    old: Option<PageOutcome>,
) -> Option<ChangeKind> {
    let instance = state.instance(stalled.instance).filter(|it| is_waiting(deployment, it))?;
    let process = &instance.process;
    let previous = deployment.previous?;
    let app = deployment.app.clone();

    let release = state.release(&app, deployment.release)?;
    let may_migrate = release.spec.processes.get(process)?.has_volumes()
        && release.image != state.release(&app, previous)?.image;
    let other_cause = match old {
        Some(outcome) if outcome.serves() => None,
        // Silence may only be load, and so does not explain errors.
        Some(outcome) if outcome.is_error() || !stalled.has_failed => {
            Some(format!("v{previous} now fails too ({outcome})"))
        }
        None if !stalled.has_failed && may_migrate => Some("it may be migrating its volume".to_owned()),
        _ => failed_dependency(state, deployment).map(|key| format!("{key} is down")),
    };
    if let Some(cause) = other_cause {
        let warning = format!("{process} does not serve GET /, but was deployed because {cause}");
        return Some(ChangeKind::Warn {
            app,
            deployment: deployment.id,
            warning,
            waived: Some(process.clone()),
        });
    }

    let reverts = deployment.stage != Stage::Rollout || release.spec.deploy.auto_revert;
    let status = if reverts { DeploymentStatus::Reverted } else { DeploymentStatus::Failed };
    let message = format!(
        "{}: {}, but v{previous} served that page; {}{}",
        on_node(state, instance),
        instance.observed.message,
        advice(process),
        quote_log(&instance.observed.log_tail)
    );
    stalled.has_failed.then_some(ChangeKind::EndDeployment {
        app,
        deployment: deployment.id,
        status,
        message,
    })
}
