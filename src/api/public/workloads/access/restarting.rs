//! Lets `exec`, `cp` and `port-forward` wait for the instance that a restart is about to start.

use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::{ProcessName, TenantName};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::syntax::target::Target;
use nodectl_scheduler::explain::wanted;
use std::time::Duration;
use tokio::time::Instant;

/// After this, a command runs in the instance that a restart is replacing, or fails if none could be placed.
const SCHEDULER_WAIT: Duration = Duration::from_secs(5);
/// Covers the default grace period of an instance that has to stop before the next one starts.
const STOP_FIRST_WAIT: Duration = Duration::from_secs(40);

impl Api {
    /// Returns the state once the target has an instance that no restart is about to stop, or after a timeout.
    pub(crate) async fn await_restart(
        &self,
        tenant: &TenantName,
        target: &Target,
    ) -> Result<ClusterState, Fault> {
        let mut watch = self.store.watch();
        let (mut state, start) = (self.view_of_here().await?.state, Instant::now());
        let mut deadline = start;

        while let Some(wait) = restart_wait(&state, target::app(&state, tenant, &target.app)?, target) {
            deadline = deadline.max(start + wait);
            match tokio::time::timeout_at(deadline, watch.changed()).await {
                Ok(Some(view)) => state = view.state,
                _ => break,
            }
        }
        Ok(state)
    }
}

/// How long to wait for a new instance of the target, or `None` if it has started or none is expected.
pub(crate) fn restart_wait(state: &ClusterState, app: &App, target: &Target) -> Option<Duration> {
    if app.stopped || app.removing {
        return None;
    }

    let processes = target::release_of(state, app)?.spec.processes.keys();
    let mut expected: Vec<&ProcessName> = processes
        .filter(|name| target.process.as_ref().is_none_or(|process| process == *name))
        .filter(|name| wanted(state, app, name) >= target.slot.unwrap_or(1))
        .collect();
    // Without a process, the command goes to `web`, even if another process restarts sooner.
    if expected.iter().any(|name| name.as_str() == "web") {
        expected.retain(|name| name.as_str() == "web");
    }

    let (old, new): (Vec<_>, Vec<_>) = state
        .instances_of(&app.key)
        .filter(|it| target::matches(target, it) && expected.contains(&&it.process))
        .partition(|it| is_replaced(app, it));
    if expected.is_empty() || new.iter().any(|it| is_running(it) || it.observed.phase == Phase::Backoff) {
        return None;
    }

    if old.iter().any(|it| is_running(it) && it.desired == Desired::Run) {
        Some(SCHEDULER_WAIT)
    } else if !old.is_empty() {
        Some(STOP_FIRST_WAIT)
    } else if app.deployment.is_some() {
        None
    } else if new.is_empty() {
        // The old instance is gone, and its successor is placed by the scheduler's next pass.
        Some(SCHEDULER_WAIT)
    } else {
        let is_placed = new.iter().any(|it| matches!(it.observed.phase, Phase::Pending | Phase::Preparing));
        is_placed.then_some(STOP_FIRST_WAIT)
    }
}

pub(in crate::public::workloads) fn is_running(instance: &Instance) -> bool {
    matches!(instance.observed.phase, Phase::Starting | Phase::Running)
}

/// Whether `restart` has asked for another instance in its place.
pub(in crate::public::workloads) fn is_replaced(app: &App, instance: &Instance) -> bool {
    instance.superseded || instance.generation < app.generation
}
