//! One-off commands that mount the volumes of a stopped instance. The node keeps a second writer out; the rules
//! here keep the data from being replaced, moved or removed under the command.

use super::{KEY_PREFIX, State, Task};
use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::apply::Effects;
use crate::cluster::records::TASK;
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
    /// The running tasks that mount volumes of the app.
    pub fn tasks_with_volumes(&self, app: &AppKey) -> Vec<Task> {
        self.mounting_tasks().filter(|task| task.app().as_ref() == Some(app)).collect()
    }

    fn mounting_tasks(&self) -> impl Iterator<Item = Task> {
        let records = self.settings_under(KEY_PREFIX).filter(|(_, record)| record.value.contains(FIELD));
        let tasks = records.filter_map(|(_, record)| record.readable(&TASK));
        tasks.filter(move |task| {
            !task.volumes.is_empty() && task.state == State::Running && self.nodes.contains_key(&task.node())
        })
    }

    /// # Errors
    /// Names the task that mounts the volume.
    pub fn check_no_task_mounts(&self, key: &VolumeKey) -> Result<(), Rejection> {
        let mounts = |task: &Task| {
            let app = task.app().filter(|app| app.tenant == key.app.tenant);
            app.is_some_and(|app| task.volumes.contains(&Task::volume_entry(&app, key)))
        };
        match self.mounting_tasks().find(mounts) {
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
}
