//! Decides about a new instance that listens, but does not serve the page of its baseline. Pure.

use super::volumes;
use nodectl_model::ClusterState;
use nodectl_model::app::front_page::{PageOutcome, UNAVAILABLE, advice, migration_advice};
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::{AppSpec, Deployment, DeploymentStatus, Stage};
use nodectl_model::command::ChangeKind;
use nodectl_model::ids::{DeploymentId, InstanceId};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::reason::Reason;
use nodectl_model::time::Timestamp;
use nodectl_scheduler::{on_node, quote_log};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The old release is asked this long before the deadline, which leaves time for two requests and the rollout.
const DEADLINE_MARGIN: Duration = Duration::from_secs(30);
/// A long `health.grace`, such as that of a Compose service, is for a slow start and not for errors.
const ERRORS_MAX: Duration = Duration::from_secs(30);
/// A 503 may also be a short start. Visitors wait in the proxy's queue meanwhile, which holds them for 10 seconds.
const MAINTENANCE_MIN: Duration = Duration::from_secs(5);

/// An instance that is about to fail its deployment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stalled {
    pub instance: InstanceId,
    /// It has answered with errors, or with a maintenance page, for too long. Otherwise the deadline is near.
    has_failed: bool,
}

/// The time of each instance's first error. A new leader starts again.
#[derive(Default)]
pub(super) struct Waits(BTreeMap<(DeploymentId, InstanceId), Timestamp>);

impl Waits {
    pub fn find_stalled(&mut self, state: &ClusterState, now: Timestamp) -> Vec<(Arc<Deployment>, Stalled)> {
        let earlier = std::mem::take(&mut self.0);

        let mut stalled = Vec::new();
        for deployment in running(state).filter(|it| !it.baselines.is_empty()) {
            let is_late = is_late(state, deployment, now);
            for instance in state.instances_of(&deployment.app).filter(|it| is_waiting(deployment, it)) {
                let mut has_failed = false;
                if let Some(patience) = patience(state, deployment, instance) {
                    let key = (deployment.id, instance.id);
                    let since = earlier.get(&key).copied().unwrap_or(now);
                    self.0.insert(key, since);
                    has_failed = now.since(since) >= patience;
                }
                if has_failed || is_late {
                    stalled.push((deployment.clone(), Stalled { instance: instance.id, has_failed }));
                }
            }
        }
        stalled
    }
}

/// The deployments that are neither over nor paused.
pub(super) fn running(state: &ClusterState) -> impl Iterator<Item = &Arc<Deployment>> {
    let current = state.apps.values().filter_map(|app| {
        let id = app.deployment?;
        state.deployments.get(&(app.key.clone(), id))
    });
    current.filter(|deployment| deployment.paused_at.is_none())
}

/// Whether the deployment must be examined now, because its deadline is near.
pub(super) fn is_late(state: &ClusterState, deployment: &Deployment, now: Timestamp) -> bool {
    state.release(&deployment.app, deployment.release).is_some_and(|release| {
        deployment.deadline_at.since(now) <= DEADLINE_MARGIN.min(release.spec.deploy.deadline / 2)
    })
}

fn is_waiting(deployment: &Deployment, instance: &Instance) -> bool {
    instance.release == deployment.release
        && instance.desired == Desired::Run
        && instance.awaited_page.is_some()
        && instance.observed.message.reasons.awaits_page()
}

/// How long the instance may go on answering as it does. `None` while it is starting, which the deadline limits.
fn patience(state: &ClusterState, deployment: &Deployment, instance: &Instance) -> Option<Duration> {
    if is_in_maintenance(state, deployment, instance) {
        return Some(MAINTENANCE_MIN);
    }
    let process = state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)?;
    instance.observed.message.has(Reason::PageFails).then(|| process.health.grace.min(ERRORS_MAX))
}

/// Whether a change of only variables has made the instance answer 503, and no old one is left to serve instead.
fn is_in_maintenance(state: &ClusterState, deployment: &Deployment, instance: &Instance) -> bool {
    let app = &deployment.app;
    let is_old = |it: &Instance| it.release != instance.release && it.process == instance.process;
    if !instance.observed.message.has(Reason::PageUnavailable)
        || state.instances_of(app).any(|it| is_old(it) && it.desired == Desired::Run)
    {
        return false;
    }

    let previous = deployment.previous.and_then(|number| state.release(app, number));
    state.release(app, deployment.release).zip(previous).is_some_and(|(new, previous)| {
        new.image == previous.image && without_variables(&new.spec) == without_variables(&previous.spec)
    })
}

fn without_variables(spec: &AppSpec) -> AppSpec {
    let mut spec = AppSpec {
        env: BTreeMap::new(),
        secrets: BTreeMap::new(),
        config: None,
        metadata: Arc::default(),
        ..spec.clone()
    };
    for process in spec.processes.values_mut() {
        process.env.clear();
        process.secrets.clear();
        process.secret_files.clear();
        for sidecar in &mut process.sidecars {
            sidecar.process.env.clear();
            sidecar.process.secrets.clear();
            sidecar.process.secret_files.clear();
        }
    }
    spec
}

/// `old` is the previous release's response now, if it could be asked, and `written` a volume that the new release
/// has written to. The scheduler enforces the deadline.
pub(super) fn decide(
    state: &ClusterState,
    deployment: &Deployment,
    stalled: Stalled,
    old: Option<PageOutcome>,
    written: Option<&VolumeKey>,
) -> Option<ChangeKind> {
    let instance = state.instance(stalled.instance).filter(|it| is_waiting(deployment, it))?;
    let process = &instance.process;
    let previous = deployment.previous?;
    let app = deployment.app.clone();

    let page = deployment.baselines.get(process)?;
    let fault = format!("{process} does not serve GET {}", page.path);

    if is_in_maintenance(state, deployment, instance) {
        let warning = format!(
            "{}, but {process} gets the requests because only variables changed",
            page.describe(UNAVAILABLE)
        );
        return Some(ChangeKind::Warn {
            app,
            deployment: deployment.id,
            warning: warning.into(),
            waived: Some(process.clone()),
        });
    }

    // Silence may only be load, and so does not explain errors.
    let old_failure = old.filter(|outcome| outcome.is_error() || !(outcome.serves() || stalled.has_failed));
    let other_cause = old_failure.map(|it| format!("v{previous} now fails too ({})", page.describe(it)));
    if let Some(cause) = written.map(volumes::describe).or(other_cause) {
        return super::keep(deployment, &fault, &cause, Some(process));
    }

    let release = state.release(&app, deployment.release)?;
    let reverts = deployment.stage != Stage::Rollout || release.spec.deploy.auto_revert;
    let status = if reverts { DeploymentStatus::Reverted } else { DeploymentStatus::Failed };
    let message = format!(
        "{}: {}, but v{previous} served that page; {}{}{}",
        on_node(state, instance),
        instance.observed.message,
        advice(process),
        migration_advice(&release.spec),
        quote_log(&instance.observed.log_tail)
    );
    let has_failed = stalled.has_failed && instance.observed.message.has(Reason::PageFails);
    has_failed.then_some(ChangeKind::EndDeployment {
        app,
        deployment: deployment.id,
        status,
        message: message.into(),
    })
}
