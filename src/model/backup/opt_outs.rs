//! Remembers `backup = false` for the volumes that outlast their app, and so its releases.

use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::cluster::features::LEVEL_9;
use crate::cluster::settings::SettingChange;
use crate::ids::AppKey;
use std::collections::BTreeSet;

/// Followed by `TENANT/APP`: the names of the volumes, separated by spaces.
pub(crate) const RECORDS: &str = "volume/no-backup/";

impl ClusterState {
    /// Call it while the app that is being deleted still has its releases and volumes.
    pub(crate) fn keep_backup_opt_outs(&mut self, app: &AppKey) {
        if self.feature_level < LEVEL_9 {
            return;
        }

        let keys = self.volumes_of(app).map(|record| &record.key);
        let opted_out = keys.filter(|key| self.backup_spec(key).is_some_and(|spec| spec.is_opted_out));
        let names: BTreeSet<&str> = opted_out.map(|key| key.name.as_str()).collect();
        let names = Vec::from_iter(names).join(" ");

        let record = record_key(app);
        let change = if !names.is_empty() {
            SettingChange::set(record, names)
        } else if self.setting(&record).is_some() {
            SettingChange::remove(record)
        } else {
            return;
        };
        // This fails only when the settings are full, which must not keep an app from being removed.
        let _ = self.change_settings(&[change]);
    }

    /// Whether the volume had `backup = false` when its app was removed.
    pub(super) fn was_opted_out(&self, key: &VolumeKey) -> bool {
        self.setting(&record_key(&key.app)).is_some_and(|it| it.value.split(' ').any(|name| name == key.name))
    }
}

fn record_key(app: &AppKey) -> String {
    format!("{RECORDS}{}/{}", app.tenant, app.app)
}
