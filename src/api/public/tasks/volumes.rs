//! Chooses the volumes of `run`. With `--volumes`, no instance or other command may have them.

use crate::public::workloads::target;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::task::Task;
use nodectl_model::task::access::Access;
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Longer than the grace period of most databases.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// A restart would race with an attempt that is due this soon, and start the app twice.
const IMMINENT_RETRY: Duration = Duration::from_secs(5);

/// The only process with volumes.
pub(super) fn default_process<'a>(key: &AppKey, spec: &'a AppSpec) -> Result<&'a ProcessName, Fault> {
    let owners = spec.processes.iter().filter(|(_, process)| process.has_volumes());
    match owners.map(|(name, _)| name).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        [] => Err(Fault::Conflict(format!("app {key} mounts no volumes: see `nodectl volume ls`"))),
        ref several => {
            let names: Vec<&str> = several.iter().map(|name| name.as_str()).collect();
            Err(Fault::Invalid(format!(
                "several processes have volumes: choose --process {}",
                names.join(" or ")
            )))
        }
    }
}

/// The volumes of the process in `slot`. There is at least one, and all are on one node, which is up.
pub(super) fn find(
    state: &ClusterState,
    key: &AppKey,
    (name, process): (&ProcessName, &ProcessSpec),
    slot: u32,
) -> Result<Vec<Arc<VolumeRecord>>, Fault> {
    let find = |volume: &VolumeKey| {
        let missing = || Fault::NotFound(format!("there is no volume {volume}: see `nodectl volume ls`"));
        state.volumes.get(volume).cloned().ok_or_else(missing)
    };
    let records = process.volume_keys(key, slot).iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let Some(first) = records.first() else {
        return Err(Fault::Conflict(format!(
            "process {key}/{name} mounts no volumes: see `nodectl volume ls`"
        )));
    };

    let volume = &first.key;
    if records.iter().any(|record| record.node != first.node) {
        return Err(Fault::Conflict(format!(
            "the volumes of {key}/{name}.{slot} are on different nodes: see `nodectl help volume move`"
        )));
    }
    if state.nodes.get(&first.node).is_none_or(|node| node.status != NodeStatus::Up) {
        return Err(Fault::Conflict(format!("the node of volume {volume} is down: see `nodectl why {key}`")));
    }
    let mut own = records.iter().filter(|record| !process.shares_volume(key, &record.key));
    own.try_for_each(|record| check_unused(state, record))?;
    Ok(records)
}

/// The volumes that a command mounts beside their instance.
pub(super) fn beside_instance(
    state: &ClusterState,
    access: &Access<'_>,
) -> Result<Vec<Arc<VolumeRecord>>, Fault> {
    if let Some(refusal) = access.blocking_obstacle().and_then(|_| access.refusal()) {
        return Err(Fault::Conflict(refusal));
    }

    let records = access.records(state);
    for record in &records {
        if !state.tasks_with_volumes(&record.key.app).is_empty() {
            state.check_no_task_mounts(&record.key)?;
        }
    }
    Ok(records)
}

fn check_unused(state: &ClusterState, record: &VolumeRecord) -> Result<(), Fault> {
    state.check_no_task_mounts(&record.key)?;
    let Some(user) = state.user_of(record) else { return Ok(()) };

    let (volume, app, user_name) = (&record.key, &record.key.app, user.name());
    Err(Fault::Conflict(match is_stopping(state, user) {
        true => format!(
            "volume {volume} is in use by {user_name}, which is still stopping: try again in a moment"
        ),
        false => format!(
            "volume {volume} is in use by {user_name}, and a second writer would corrupt it: run `nodectl app stop {app}` \
             first, or use `nodectl exec {user_name} sh`"
        ),
    }))
}

fn is_stopping(state: &ClusterState, instance: &Instance) -> bool {
    instance.desired == Desired::Stop || state.app(&instance.app).is_some_and(|app| app.stopped)
}

/// Whether a volume of the app is about to be released. An instance on a node that is down releases nothing.
fn is_releasing(state: &ClusterState, app: &AppKey) -> bool {
    state.volumes_of(app).any(|record| {
        state.nodes.get(&record.node).is_some_and(|node| node.status == NodeStatus::Up)
            && state.user_of(record).is_some_and(|user| is_stopping(state, user))
    })
}

impl Api {
    /// Returns the state in which the app's instances have stopped, since `nodectl app stop` does not wait for that.
    /// Every error is left to the checks that follow.
    pub(super) async fn await_stopping_instances(
        &self,
        mut state: ClusterState,
        tenant: &TenantName,
        start: &v1::TaskStart,
    ) -> ClusterState {
        let Some(v1::task_start::Work::Run(v1::RunSpec { volumes: true, exec: Some(exec), .. })) =
            &start.work
        else {
            return state;
        };
        let Ok(target) = target::parse(&exec.target) else { return state };
        let Ok(app) = target::app(&state, tenant, &target.app).map(|app| app.key.clone()) else {
            return state;
        };

        let (mut watch, deadline) = (self.store.watch(), Instant::now() + STOP_TIMEOUT);
        while is_releasing(&state, &app) {
            let view = tokio::select! {
                view = tokio::time::timeout_at(deadline, watch.changed()) => view.ok().flatten(),
                () = self.stopping.cancelled() => None,
            };
            let Some(view) = view else { break };
            state = view.state;
        }
        state
    }

    /// Ends the backoff of an instance that could not start while the task had its volumes.
    pub(super) async fn resume_waiting_instance(&self, task: &Task) {
        if let Some(restart) = restart_after(&self.store.view().state, task) {
            // If this is refused, the instance's next attempt succeeds by itself.
            let _ = self.store.propose(&task.created_by, restart).await;
        }
    }
}

fn restart_after(state: &ClusterState, task: &Task) -> Option<Action> {
    let name = task.volumes.first().filter(|_| !task.is_guest)?;
    let app = AppKey { tenant: TenantName::new(&task.tenant).ok()?, app: AppName::new(&task.owner).ok()? };
    let record = state.volumes_of(&app).find(|record| Task::volume_name(&record.key) == *name)?;
    let user = state
        .user_of(record)
        .filter(|it| it.desired == Desired::Run && it.observed.phase == Phase::Backoff)
        .filter(|it| it.observed.retry_at.is_some_and(|at| at.since(state.now) > IMMINENT_RETRY))?;
    Some(Action::Restart { app: app.clone(), process: Some(user.process.clone()), slot: Some(user.slot) })
}
