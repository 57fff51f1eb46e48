//! The revoked passwords of a tenant's database users, which a restore must not bring back.
//!
//! Users live in the data, so a backup has those of its time. The cluster therefore remembers a digest of each salted
//! password hash that `db user rm` or `db password --user` has ended. A digest needs no time and no name to match, so
//! it also works for a copy of a copy, and while the original is down. A restored member applies [`sql`] before it
//! accepts connections.

use crate::ClusterState;
use crate::cluster::records::{DATABASE_REVOKED_LOGINS, Unreadable};
use crate::cluster::settings::SettingChange;
use crate::database::users;
use crate::ids::{AppKey, AppName, TenantName};
use serde::{Deserialize, Serialize};

/// Followed by a tenant's name.
pub const PREFIX: &str = "database/revoked-logins/";
/// The newest that are kept. With the longest names, they still fit a record.
const LOGINS_MAX: usize = 350;
/// An expression for the digest of a row of `pg_authid`.
pub(crate) const DIGEST: &str = "left(encode(sha256(convert_to(rolpassword, 'UTF8')), 'hex'), 16)";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub database: AppName,
    pub user: String,
    pub digest: String,
    /// Otherwise the user has another password now.
    pub is_removed: bool,
}

impl ClusterState {
    /// Oldest first.
    ///
    /// # Errors
    /// The record is unreadable.
    pub fn revoked_logins(&self, tenant: &TenantName) -> Result<Vec<Login>, Unreadable> {
        Ok(self.read(&DATABASE_REVOKED_LOGINS, &format!("{PREFIX}{tenant}"))?.unwrap_or_default())
    }

    /// The change that records the end of the user's password with this `digest`, if it had one.
    ///
    /// # Errors
    /// The record is unreadable.
    pub fn revoke_login(
        &self,
        database: &AppKey,
        user: &str,
        digest: Option<&str>,
        is_removed: bool,
    ) -> Result<SettingChange, Unreadable> {
        let mut logins = self.revoked_logins(&database.tenant)?;
        for login in logins.iter_mut().filter(|it| it.database == database.app && it.user == user) {
            login.is_removed |= is_removed;
        }
        logins.extend(digest.map(|digest| Login {
            database: database.app.clone(),
            user: user.to_owned(),
            digest: digest.to_owned(),
            is_removed,
        }));
        logins.drain(..logins.len().saturating_sub(LOGINS_MAX));

        let key = format!("{PREFIX}{}", database.tenant);
        let version = self.setting_version(&key);
        Ok(DATABASE_REVOKED_LOGINS.set(key, &logins).if_version(version))
    }
}

/// A statement that drops the users whose passwords have one of the digests `removed`, and takes the password from
/// those with one of `replaced`.
pub fn sql(removed: &[String], replaced: &[String]) -> String {
    sql_matching(DIGEST, removed, replaced)
}

/// Like [`sql`], with the values of another expression on `pg_authid`. A role that still owns something cannot be
/// dropped, so it loses its name instead.
pub(super) fn sql_matching(expression: &str, removed: &[String], replaced: &[String]) -> String {
    let array = |values: &[String]| {
        let valid = values.iter().filter(|value| users::parse_user(value).is_ok());
        format!("ARRAY[{}]::text[]", Vec::from_iter(valid.map(|value| format!("'{value}'"))).join(", "))
    };
    let removed = array(removed);
    let replaced = array(replaced);
    let roles = users::roles();

    format!(
        "DO $$ DECLARE it record; BEGIN
         FOR it IN SELECT own.oid, rolname, {expression} = ANY ({removed}) AS is_removed
                   FROM {roles} AND {expression} = ANY ({removed} || {replaced}) LOOP
             EXECUTE format('ALTER ROLE %I PASSWORD NULL', it.rolname);
             PERFORM pg_terminate_backend(pid) FROM pg_stat_activity WHERE usesysid = it.oid;
             CONTINUE WHEN NOT it.is_removed;
             BEGIN
                 EXECUTE format('DROP ROLE %I', it.rolname);
             EXCEPTION WHEN dependent_objects_still_exist THEN
                 EXECUTE format('COMMENT ON ROLE %I IS NULL', it.rolname);
                 EXECUTE format('ALTER ROLE %I NOLOGIN', it.rolname);
                 EXECUTE format('ALTER ROLE %I RENAME TO %I', it.rolname, 'removed_user_' || it.oid);
             END;
         END LOOP; END $$"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Action, Command};
    use crate::time::Timestamp;

    fn main_database() -> AppKey {
        AppKey { tenant: TenantName::new("default").unwrap(), app: AppName::new("main").unwrap() }
    }

    fn revoke(state: &mut ClusterState, database: &AppKey, user: &str, digest: &str, is_removed: bool) {
        let change = state.revoke_login(database, user, Some(digest), is_removed).unwrap();
        let command = Command::new(Timestamp::default(), "test", Action::ChangeSettings(vec![change]));
        state.apply(state.index + 1, &command).0.into_result().unwrap();
    }

    #[test]
    fn removal_covers_the_earlier_passwords_of_that_user_only() {
        let mut state = ClusterState::default();
        let main = main_database();
        revoke(&mut state, &main, "ann", "a1", false);
        revoke(&mut state, &main, "bob", "b1", false);
        revoke(&mut state, &main, "ann", "a2", true);
        revoke(&mut state, &main, "ann", "a3", false);

        let logins = state.revoked_logins(&main.tenant).unwrap();
        let seen: Vec<_> = logins.iter().map(|it| (it.digest.as_str(), it.is_removed)).collect();
        assert_eq!(seen, [("a1", true), ("b1", false), ("a2", true), ("a3", false)]);
    }

    #[test]
    fn newest_logins_with_the_longest_names_fit_the_record() {
        let mut state = ClusterState::default();
        let database = AppKey { app: AppName::new(&"d".repeat(40)).unwrap(), ..main_database() };
        for number in 0..=350 {
            revoke(&mut state, &database, &"u".repeat(63), &format!("{number:016x}"), false);
        }

        let logins = state.revoked_logins(&database.tenant).unwrap();
        assert_eq!((logins.len(), logins[0].digest.as_str()), (350, "0000000000000001"));
    }
}
