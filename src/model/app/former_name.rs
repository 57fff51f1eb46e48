//! The name that an app had before its last rename. A manifest or a remote that still has it must not create a second
//! app, which would run the same jobs while the renamed one gets no more deploys.

use crate::cluster::settings::SettingChange;
use crate::forge::CONNECTIONS;
use crate::ids::{AppKey, AppName};
use crate::state::ClusterState;

/// The key continues with the app's present name. Since level 8.
pub(crate) const RECORDS: &str = "former-name/";

impl ClusterState {
    /// The app that was renamed from `key`, unless an app or a connected repository has that name now.
    pub fn renamed_from(&self, key: &AppKey) -> Option<&AppKey> {
        let connection = format!("{CONNECTIONS}{}/{}", key.tenant, key.app);
        if self.app(key).is_some() || self.settings.contains_key(&connection) {
            return None;
        }
        let mut apps = self.apps_of(&key.tenant).filter(|app| !app.removing);
        let renamed = apps.find(|app| {
            let record = self.settings.get(&record_key(&app.key));
            record.is_some_and(|record| record.value == record_value(&key.app, app.created_at.unix_ms))
        });
        renamed.map(|app| &app.key)
    }

    /// Call after the rename. The app's creation time keeps the record from a later app of its name.
    pub(crate) fn record_former_name(&mut self, former: &AppName, key: &AppKey) {
        let Some(app) = self.app(key) else { return };
        let record = SettingChange::set(record_key(key), record_value(former, app.created_at.unix_ms));
        // This fails only when the settings are full.
        let _ = self.change_settings(&[record]);
    }
}

fn record_key(key: &AppKey) -> String {
    format!("{RECORDS}{}/{}", key.tenant, key.app)
}

fn record_value(former: &AppName, created_at_ms: u64) -> String {
    format!("{former} {created_at_ms}")
}
