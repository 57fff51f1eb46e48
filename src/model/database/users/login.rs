//! The logins of a Postgres database, and the SQL that the supervisor, the node and the client share for them.
//!
//! A role has only one password. While that of the app's role changes, apps therefore log in with a temporary role
//! that acts as it.

use crate::app::secret::SECRETS_DIR;
use crate::cluster::settings::SettingChange;
use crate::database::manifest::{APP_PASSWORD_FILE, SUPERUSER_PASSWORD_FILE};
use crate::database::{APP_USER, Database, REPLICATION_USER, SUPERUSER};
use crate::state::ClusterState;

/// Followed by a database's id. The value is the temporary role that its apps get.
pub const PREFIX: &str = "database/login/";
/// Followed by hex digits.
pub const TEMPORARY_USER_PREFIX: &str = "app_rotation_";

/// Ends the timeouts that older versions of Postgres lack, and so would refuse as options of a connection.
pub const DISABLE_SESSION_TIMEOUTS: &str = "SELECT set_config(name, '0', false) FROM pg_settings \
    WHERE name IN ('idle_session_timeout', 'transaction_timeout');";

/// A query for whether the data has ever had this generated password. If it has another now, that is a user's choice.
/// It gives NULL for data that is new or of version 0.3.
pub fn was_applied(password: &str) -> String {
    format!("SELECT strpos({}, {}) > 0", applied_digests(), digest(password))
}

/// Statements that let a role log in with a generated password, and record that for [`was_applied`].
pub fn apply(role: &str, password: &str) -> String {
    let quoted = password.replace('\'', "''");
    format!("ALTER ROLE {role} LOGIN PASSWORD '{quoted}' VALID UNTIL 'infinity'; {}", record(password))
}

/// A statement that records a password for [`was_applied`].
pub fn record(password: &str) -> String {
    format!(
        "DO $$ BEGIN EXECUTE format('COMMENT ON ROLE {REPLICATION_USER} IS %L', concat_ws(' ', {}, {})); END $$;",
        applied_digests(),
        digest(password)
    )
}

/// A statement for restored data, which may have a later password than the cluster's restored state. It then deletes
/// the record of the member's password, so that the supervisor sets it again. Only the last digest has no space after it.
pub fn forget_if_replaced() -> String {
    let own =
        format!("left(encode(sha256(pg_read_binary_file('{SECRETS_DIR}/{APP_PASSWORD_FILE}')), 'hex'), 16)");
    format!(
        "UPDATE pg_shdescription SET description = replace(description, {own} || ' ', '') \
         WHERE classoid = 'pg_authid'::regclass AND objoid = to_regrole('{REPLICATION_USER}')"
    )
}

/// A statement that gives restored data the member's superuser password, unless it has had it. The supervisor then
/// does not take the data for another database's, and so leaves the passwords of its users alone.
pub fn adopt_restored_data() -> String {
    format!(
        "DO $$ DECLARE
             secret text := pg_read_file('{SECRETS_DIR}/{SUPERUSER_PASSWORD_FILE}');
             own text := left(encode(sha256(secret::bytea), 'hex'), 16);
             applied text := {};
         BEGIN IF strpos(applied, own) = 0 THEN
             SET LOCAL password_encryption = 'scram-sha-256';
             EXECUTE format('ALTER ROLE {SUPERUSER} LOGIN PASSWORD %L VALID UNTIL %L', secret, 'infinity');
             EXECUTE format('COMMENT ON ROLE {REPLICATION_USER} IS %L', applied || ' ' || own);
         END IF; END $$",
        applied_digests()
    )
}

/// They are in the data, so that every member and every copy knows them.
fn applied_digests() -> String {
    format!("shobj_description('{REPLICATION_USER}'::regrole, 'pg_authid')")
}

/// An expression for the digest of a password. Every role can read it, which is harmless for a random password of 128 bits.
pub fn digest(password: &str) -> String {
    format!("left(encode(sha256('{}'), 'hex'), 16)", password.replace('\'', "''"))
}

impl Database {
    /// The change that gives apps this role from their next release on.
    pub fn set_user(&self, user: &str) -> SettingChange {
        let key = format!("{PREFIX}{}", self.id);
        if user == APP_USER { SettingChange::remove(key) } else { SettingChange::set(key, user) }
    }
}

impl ClusterState {
    /// The role that apps get in place of [`APP_USER`] while its password changes.
    pub fn temporary_user(&self, database: &Database) -> Option<&str> {
        self.setting(&format!("{PREFIX}{}", database.id)).map(|setting| &*setting.value)
    }
}
