//! The further logins that `db user` manages, and the SQL that the supervisor and the client share for them.
//!
//! A user is a role with a comment that marks it, and nothing in the cluster's state. It therefore follows the
//! data through failovers and upgrades. A copy of the data is another database, in which its password is revoked.

use serde::{Deserialize, Serialize};

/// The comment on each user's role. Only a superuser can change it.
pub const MARK: &str = "nodectl db user";
/// Keeps a member's report within its size limit.
pub const USERS_MAX: usize = 100;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub read_only: bool,
    /// False in a fork or a restored copy, until it gets a password there.
    pub can_log_in: bool,
}

/// An expression for the [`User`]s, as a JSON array.
pub fn list() -> String {
    format!(
        "(SELECT coalesce(jsonb_agg(it), '[]') FROM (SELECT rolname AS name, \
         NOT EXISTS (SELECT FROM pg_auth_members WHERE member = own.oid AND roleid = to_regrole('app')) AS read_only, \
         rolcanlogin AND rolpassword IS NOT NULL AS can_log_in FROM {} ORDER BY rolname LIMIT {USERS_MAX}) AS it)",
        roles()
    )
}

/// A statement that revokes the passwords of all users.
pub fn revoke_passwords() -> String {
    format!(
        "DO $$ DECLARE name name; BEGIN FOR name IN SELECT rolname FROM {} LOOP \
         EXECUTE format('ALTER ROLE %I PASSWORD NULL', name); END LOOP; END $$;",
        roles()
    )
}

fn roles() -> String {
    format!("pg_authid AS own WHERE shobj_description(own.oid, 'pg_authid') = '{MARK}'")
}
