//! Tasks that mount volumes. The rules here keep the data from being replaced, moved or removed under them.

use super::job::{ACTIVE_PREFIX, JobKey, Run};
use super::{KEY_PREFIX, Kind, State, Task};
use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_9;
use crate::cluster::node::NodeStatus;
use crate::cluster::records::{JOB_RUN, TASK};
use crate::cluster::settings::{SettingChange, SettingOp};
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, NodeId, TenantName};
use crate::instance::{Desired, Instance};
use crate::operation::Plan;
use std::sync::Arc;

/// Only the records of tasks with volumes contain this, and a search is much cheaper than parsing them all.
const FIELD: &str = "\"volumes\":";

impl Task {
    /// The entry of [`Task::volumes`] for a volume.
    pub fn volume_name(key: &VolumeKey) -> String {
        format!("{}.{}", key.name, key.slot)
    }

    /// The entry of [`Task::volumes`] for a volume that a task of `app` mounts, which may be another app's.
    pub fn volume_entry(app: &AppKey, key: &VolumeKey) -> String {
        if key.app == *app { Self::volume_name(key) } else { key.to_string() }
    }

    /// The app of each volume that it mounts.
    pub(crate) fn volume_owners(&self) -> impl Iterator<Item = AppKey> {
        self.volumes.iter().filter_map(|entry| match entry.split_once('/') {
            Some((owner, _)) => Some(AppKey { app: AppName::new(owner).ok()?, ..self.app()? }),
            None => self.app(),
        })
    }

    fn app(&self) -> Option<AppKey> {
        Some(AppKey { tenant: TenantName::new(&self.tenant).ok()?, app: AppName::new(&self.owner).ok()? })
    }
}

impl ClusterState {
    /// The running tasks that have volumes of the app in place of its instances.
    pub fn tasks_with_volumes(&self, app: &AppKey) -> Vec<Task> {
        self.mounting_tasks().filter(|task| !task.is_guest && task.app().as_ref() == Some(app)).collect()
    }

    /// A guest on a node that is down must not block the recovery of its volumes.
    fn mounting_tasks(&self) -> impl Iterator<Item = Task> {
        let records = self.settings_under(KEY_PREFIX).filter(|(_, record)| record.value.contains(FIELD));
        let tasks = records.filter_map(|(_, record)| record.readable(&TASK));
        let runs = self.settings_under(ACTIVE_PREFIX).filter(|(_, record)| record.value.contains(FIELD));
        let runs = runs.filter_map(|(path, record)| Some((JobKey::parse(path)?, record.readable(&JOB_RUN)?)));

        tasks.chain(runs.flat_map(|(job, run)| tasks_of_run(&job, &run))).filter(move |task| {
            let node = self.nodes.get(&task.node());
            !task.volumes.is_empty()
                && task.state == State::Running
                && node.is_some_and(|node| !task.is_guest || node.status == NodeStatus::Up)
        })
    }

    /// # Errors
    /// Names the task that mounts the volume.
    pub fn check_no_task_mounts(&self, key: &VolumeKey) -> Result<(), Rejection> {
        self.check_not_mounted(key, |_| true)
    }

    /// As [`Self::check_no_task_mounts`], for a change that stops the app, and with it its jobs.
    ///
    /// # Errors
    /// Names the one-off command that mounts the volume.
    pub fn check_no_command_mounts(&self, key: &VolumeKey) -> Result<(), Rejection> {
        self.check_not_mounted(key, |task| task.kind != Kind::Job)
    }

    /// As [`Self::check_no_task_mounts`], for a restore or a move. Those stop the volume's instances, but must not end a
    /// migration.
    ///
    /// # Errors
    /// Names the task or the release command.
    pub fn check_no_task_writes(&self, key: &VolumeKey) -> Result<(), Rejection> {
        self.check_no_task_mounts(key)?;
        self.check_no_migration(key)
    }

    /// Checks for the writers that end by themselves: a release command, and a job's run, even between two actions.
    ///
    /// # Errors
    /// Names the job or the release command.
    pub fn check_no_run_writes(&self, key: &VolumeKey) -> Result<(), Rejection> {
        self.check_no_migration(key)?;
        for (job, run) in self.all_job_runs(ACTIVE_PREFIX) {
            let entry = Task::volume_entry(&job.app, key);
            let has_volume =
                run.tasks.iter().any(|it| it.volumes.contains(&entry) && self.is_node_up(it.node()));
            if job.app.tenant == key.app.tenant && run.state == State::Running && has_volume {
                return Err(used_by_job(key, job.app.app.as_str(), job.name.as_str()));
            }
        }
        Ok(())
    }

    /// The reason that no job may start a run on the volume. Otherwise a move or a restore might never find it unused.
    /// This follows from their records, so it ends however they end, and needs no pause of the job.
    pub fn hold_on_runs(&self, key: &VolumeKey) -> Option<String> {
        let is_moving = self.active_operations().any(|operation| {
            operation.is_advancing()
                && matches!(&operation.plan, Plan::VolumeMove(plan) if plan.contains(key))
        });
        if is_moving {
            Some(format!("volume {key} is moving to another node"))
        } else if self.is_volume_being_restored(key) {
            Some(format!("volume {key} is being restored"))
        } else {
            None
        }
    }

    fn check_no_migration(&self, key: &VolumeKey) -> Result<(), Rejection> {
        // A `once` process lists its own volumes. `apply` makes this check, so older logs must not count it.
        let is_command = |user: &Instance| {
            self.instance_access(user).is_some()
                || (self.feature_level >= LEVEL_9 && self.spec_of(user).is_some_and(|spec| spec.once))
        };
        let is_migrating = |user: &&Arc<Instance>| {
            user.desired == Desired::Run && is_command(user) && self.is_node_up(user.node)
        };
        match self.users_of(key).into_iter().find(is_migrating).map(|user| &user.app) {
            Some(app) => Err(Rejection::Conflict(format!(
                "volume {key} is in use by the release command of {app}: wait for it, or run `nodectl rollout abort {app}`"
            ))),
            None => Ok(()),
        }
    }

    fn is_node_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.status == NodeStatus::Up)
    }

    fn check_not_mounted(&self, key: &VolumeKey, counts: fn(&Task) -> bool) -> Result<(), Rejection> {
        let mounts = |task: &Task| {
            let app = task.app().filter(|app| app.tenant == key.app.tenant);
            app.is_some_and(|app| task.volumes.contains(&Task::volume_entry(&app, key)))
        };
        match self.mounting_tasks().filter(counts).find(mounts) {
            Some(Task { kind: Kind::Job, owner, created_by: job, .. }) => Err(used_by_job(key, &owner, &job)),
            Some(Task { id, created_by, .. }) => Err(Rejection::Conflict(format!(
                "volume {key} is in use by the command {id} of {created_by}: wait for it, or run `nodectl job task cancel {id}`"
            ))),
            None => Ok(()),
        }
    }

    /// Marks the app of each task with volumes as changed, so that a copy made meanwhile is not used.
    pub(crate) fn note_task_mounts(&mut self, fx: &Effects<'_>, changes: &[SettingChange]) {
        for SettingChange { key, op, .. } in changes {
            if let SettingOp::Set { value, .. } = op
                && key.starts_with(KEY_PREFIX)
                && let Ok(task) = serde_json::from_str::<Task>(value)
                && let Some(key) = task.app().filter(|_| !task.volumes.is_empty())
                && let Some(app) = self.apps.get_mut(&key)
            {
                Arc::make_mut(app).modified = fx.index;
            }
        }
    }

    /// As [`Self::note_task_mounts`], for jobs. A copy counts only while no instance has the volume, so the jobs of a
    /// running app leave its version alone.
    pub(crate) fn note_job_mounts(&mut self, fx: &Effects<'_>, changes: &[SettingChange]) {
        for SettingChange { key, op, .. } in changes {
            if let SettingOp::Set { value, .. } = op
                && value.contains(FIELD)
                && let Some(job) = key.strip_prefix(ACTIVE_PREFIX).and_then(JobKey::parse)
                && let Ok(run) = serde_json::from_str::<Run>(value)
                && tasks_of_run(&job, &run).iter().any(|task| self.mounts_unused_volume(&job.app, task))
                && let Some(app) = self.apps.get_mut(&job.app)
            {
                Arc::make_mut(app).modified = fx.index;
            }
        }
    }

    fn mounts_unused_volume(&self, app: &AppKey, task: &Task) -> bool {
        let owners: Vec<AppKey> = task.volume_owners().collect();
        let mut records = owners.iter().flat_map(|owner| self.volumes_of(owner));
        records
            .any(|it| task.volumes.contains(&Task::volume_entry(app, &it.key)) && self.user_of(it).is_none())
    }
}

fn used_by_job(key: &VolumeKey, app: &str, job: &str) -> Rejection {
    Rejection::Conflict(format!(
        "volume {key} is in use by the job {app}/{job}: wait for it, or run `nodectl job stop {app}/{job}`"
    ))
}

/// The running tasks of a job's run, with the job's name as their author.
fn tasks_of_run(job: &JobKey, run: &Run) -> Vec<Task> {
    let tasks = run.running_tasks().map(|task| Task {
        id: task.id.clone(),
        kind: Kind::Job,
        tenant: job.app.tenant.to_string(),
        owner: job.app.app.to_string(),
        node: task.node,
        volumes: task.volumes.clone(),
        is_guest: true,
        created_by: job.name.to_string(),
        ..Task::default()
    });
    tasks.collect()
}
