//! Carries the revocation of a user's password from a database to those that have its previous data. Since level 9.
//!
//! The user is matched by name, because a restore may have given the live database an older password than the copy has.

use super::revoked;
use crate::ClusterState;
use crate::cluster::records::{DATABASE_REVOKED_USERS, Unreadable};
use crate::cluster::settings::SettingChange;
use crate::database::Database;
use crate::ids::AppKey;
use serde::{Deserialize, Serialize};

/// Followed by the id of a database that was set aside.
pub const PREFIX: &str = "database/revoked-users/";
/// Set in the members of such a database. They admit no client before they have their [`Revocations`].
pub const AWAITED_VARIABLE: &str = "NODECTL_AWAIT_REVOCATIONS";

/// The names of the users whose passwords the live database has revoked since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocations {
    pub removed: Vec<String>,
    pub replaced: Vec<String>,
}

impl Revocations {
    pub fn sql(&self) -> String {
        revoked::sql_matching("rolname::text", &self.removed, &self.replaced)
    }
}

impl ClusterState {
    /// `None` unless the database was set aside, and its record is readable.
    pub fn revocations_of(&self, database: &Database) -> Option<Revocations> {
        database.set_aside_from.as_ref()?;
        Some(self.read(&DATABASE_REVOKED_USERS, &key(database)).ok()?.unwrap_or_default())
    }

    /// The changes that revoke the user's password in every database that has previous data of `live`.
    ///
    /// # Errors
    /// A record is unreadable.
    pub fn revoke_in_previous_data(
        &self,
        live: &AppKey,
        user: &str,
        is_removed: bool,
    ) -> Result<Vec<SettingChange>, Unreadable> {
        let mut changes = Vec::new();
        for copy in self.databases_of(&live.tenant).filter(|it| it.set_aside_from.as_ref() == Some(&live.app))
        {
            let key = key(copy);
            let mut revocations = self.read(&DATABASE_REVOKED_USERS, &key)?.unwrap_or_default();
            let names = if is_removed { &mut revocations.removed } else { &mut revocations.replaced };
            if !names.iter().any(|name| name == user) {
                names.push(user.to_owned());
                let version = self.setting_version(&key);
                changes.push(DATABASE_REVOKED_USERS.set(key, &revocations).if_version(version));
            }
        }
        Ok(changes)
    }
}

fn key(database: &Database) -> String {
    format!("{PREFIX}{}", database.id)
}
