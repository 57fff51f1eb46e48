//! The keys of the settings that describe connected repositories and previews. `api::forge` defines the values.

use crate::ClusterState;
use crate::cluster::settings::SettingChange;
use crate::ids::AppKey;

/// An app's connection to a repository.
pub const CONNECTIONS: &str = "forge/connection/";
/// Below each app: the deliveries, approvals and deploys of its connection.
pub const PROGRESS: &str = "forge/progress/";
/// Marks an app as a preview.
pub const PREVIEWS: &str = "forge/preview/";
/// Marks a preview for removal.
pub const ENDED_PREVIEWS: &str = "forge/ended/";

/// The key of an app's record in one of the areas above.
pub fn setting_key(area: &str, app: &AppKey) -> String {
    format!("{area}{}/{}", app.tenant, app.app)
}

impl ClusterState {
    /// Keeps the next push from bringing a removed app back, and has the leader clean up after a preview.
    pub(crate) fn forget_repository(&mut self, app: &AppKey) {
        let mut changes = Vec::new();
        if self.setting(&setting_key(CONNECTIONS, app)).is_some() {
            changes.push(SettingChange::remove(setting_key(CONNECTIONS, app)));
        }
        if self.setting(&setting_key(PREVIEWS, app)).is_some() {
            changes.push(SettingChange::set(setting_key(ENDED_PREVIEWS, app), ""));
        }

        for change in changes {
            // Only a full table refuses the mark, and the preview then ends when it expires.
            let _ = self.change_settings(&[change]);
        }
    }
}
