//! One-off commands that mount the volumes of a stopped instance. The node keeps a second writer out; the rules
//! here keep the data from being replaced, moved or removed under the command.

use super::{KEY_PREFIX, State, Task};
use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::apply::Effects;
use crate::cluster::settings::{SettingChange, SettingOp};
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, TenantName};
use std::sync::Arc;

/// Only the records of tasks with volumes contain this, and a search is much cheaper than parsing them all.
const FIELD: &str = "\"volumes\":";

impl Task {
    /// The entry of [`Task::volumes`] for a volume.
    pub fn volume_name(key: &VolumeKey) -> String {
        format!("{}.{}", key.name, key.slot)
    }

    fn app(&self) -> Option<AppKey> {
        Some(AppKey { tenant: TenantName::new(&self.tenant).ok()?, app: AppName::new(&self.owner).ok()? })
    }
}

#[doc(hidden)]
impl ClusterState {
    /// The running tasks that mount volumes of the app.
    pub fn tasks_with_volumes(&self, app: &AppKey) -> Vec<Task> {
        let records = self.settings_under(KEY_PREFIX).filter(|(_, record)| record.value.contains(FIELD));
        let tasks = records.filter_map(|(_, record)| record.json::<Task>());
        let is_running = |task: &Task| task.state == State::Running && self.nodes.contains_key(&task.node());
        tasks
            .filter(|task| !task.volumes.is_empty() && is_running(task) && task.app().as_ref() == Some(app))
            .collect()
    }

    /// # Errors
    /// Names the task that mounts the volume.
    pub fn check_no_task_mounts(&self, key: &VolumeKey) -> Result<(), Rejection> {
        let name = Task::volume_name(key);
        match self.tasks_with_volumes(&key.app).iter().find(|task| task.volumes.contains(&name)) {
            Some(Task { id, created_by, .. }) => Err(Rejection::Conflict(format!(
                "volume {key} is in use by the command {id} of {created_by}: wait for it, or run `nodectl task cancel {id}`"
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
}
