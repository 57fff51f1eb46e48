//! The databases in which imports have left the previous data. Only the newest stay, so that a nightly import does
//! not fill the cluster.

use super::Database;
use crate::ClusterState;
use crate::cluster::records::DATABASE_IMPORTED_OVER;
use crate::cluster::settings::SettingChange;
use crate::ids::AppKey;
use std::sync::Arc;

/// Followed by the id of the previous data. The value is the name of the database that the import replaced.
pub const PREFIX: &str = "database/imported-over/";
/// The last import can be undone, and so can a wrong one before it.
const COPIES_KEPT: usize = 2;

/// The change that records `previous` as the data that an import into `replaced` has left.
pub fn record(previous: &Database, replaced: &AppKey) -> SettingChange {
    DATABASE_IMPORTED_OVER.set(format!("{PREFIX}{}", previous.id), &replaced.app)
}

impl ClusterState {
    /// The copies that earlier imports into `replaced` have left, and that are removed now that there is `newest`.
    /// One that an app uses stays.
    pub fn surplus_import_copies(&self, replaced: &AppKey, newest: &Database) -> Vec<Arc<Database>> {
        let mut copies = Vec::new();
        for database in self.databases_of(&replaced.tenant).filter(|it| it.id != newest.id) {
            let Some(setting) = self.setting(&format!("{PREFIX}{}", database.id)) else { continue };
            let is_copy = setting.readable(&DATABASE_IMPORTED_OVER).is_some_and(|name| name == replaced.app);
            let is_removed = self.app(&database.key).is_some_and(|app| app.removing);
            let is_unused = self.own_users(&database.key).is_some_and(|users| users.is_empty());
            if is_copy && is_unused && !is_removed && database.key != *replaced {
                copies.push((setting.updated_at.unix_ms, database.clone()));
            }
        }

        copies.sort_by_key(|(at_ms, _)| *at_ms);
        copies.truncate(copies.len().saturating_sub(COPIES_KEPT - 1));
        copies.into_iter().map(|(_, database)| database).collect()
    }
}
