//! Records about the backups that a cluster has read: other stores, and the age of a rehearsal's data.

use crate::cluster::gate::REHEARSAL_KEY;
use crate::cluster::settings::SettingChange;
use crate::state::ClusterState;

/// Followed by `ID/store` and `ID/password`: a store that restores read, and that is never written.
pub const SOURCES: &str = "backup/source/";
/// Followed by a repository's path or a database's id. The value is the time of the backup that a rehearsal has.
pub const RESTORED: &str = "backup/restored/";

pub fn store_key(id: &str) -> String {
    format!("{SOURCES}{id}/store")
}

pub fn password_key(id: &str) -> String {
    format!("{SOURCES}{id}/password")
}

pub fn set_restored(subject: &str, at_ms: u64) -> SettingChange {
    SettingChange::set(format!("{RESTORED}{subject}"), at_ms.to_string())
}

impl ClusterState {
    /// The time of a rehearsal's data. Without a record, as after a restore from a file, it is that of the state.
    pub fn restored_at_ms(&self, subject: &str) -> u64 {
        let recorded =
            self.setting(&format!("{RESTORED}{subject}")).and_then(|it| it.value.parse::<u64>().ok());
        recorded.unwrap_or_else(|| self.setting(REHEARSAL_KEY).map_or(0, |it| it.updated_at.unix_ms))
    }
}
