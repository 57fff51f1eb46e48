//! Protects a removed volume from the start of a restore under its name, because the download may fill the disk.

use crate::app::volume::VolumeKey;
use crate::apply::Effects;
use crate::cluster::records::{Owner, Record};
use crate::cluster::settings::SettingChange;
use crate::operation::{ACTIVE, Plan};
use crate::state::ClusterState;
use serde::Deserialize;
use serde_json::Value;

/// The prefix of the records of `controller::backups::operation`.
const BACKUP_JOBS: &str = "backup/operation/";

static JOB: Record<Value> = Record::owned(BACKUP_JOBS, &[Owner::Cluster]);

impl ClusterState {
    /// Marks the last deleted volume of each unused name that a restore in `changes` fills.
    pub(crate) fn keep_trash_for_restores(&mut self, fx: &mut Effects<'_>, changes: &[SettingChange]) {
        if !self.protects_replaced_data() || self.trash.is_empty() {
            return;
        }

        for change in changes {
            let targets =
                self.restore_job_targets(&change.key).or_else(|| self.project_restore_targets(&change.key));
            for key in targets.into_iter().flatten() {
                if !self.volumes.contains_key(&key) {
                    self.mark_deleted_as_replaced(fx, &key);
                }
            }
        }
    }

    /// The volumes that a backup job restores. `None` for any other setting.
    fn restore_job_targets(&self, key: &str) -> Option<Vec<VolumeKey>> {
        let job: Value = self.setting(key).filter(|_| key.starts_with(BACKUP_JOBS))?.readable(&JOB)?;
        let replacements = job.pointer("/task/restore")?.as_array()?;
        replacements.iter().map(|it| VolumeKey::deserialize(&it["target"]).ok()).collect()
    }

    /// The volumes that a project's restore creates. `None` for any other setting.
    fn project_restore_targets(&self, key: &str) -> Option<Vec<VolumeKey>> {
        let (_, id) = key.strip_prefix(ACTIVE)?.rsplit_once('/')?;
        let operation = self.active_operations().find(|it| it.id == id)?;
        let Plan::ProjectData(plan) = &operation.plan else { return None };
        let created = plan.swap.as_ref()?.targets.iter().filter(|it| it.replaces == 0);
        Some(created.map(|it| it.key.clone()).collect())
    }
}
