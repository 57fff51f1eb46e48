//! The further logins that `db user` manages, and the SQL that the supervisor and the client share for them.
//!
//! A user is a role with a comment that marks it, and nothing in the cluster's state. It therefore follows the
//! data through failovers, upgrades and restores. A fork is another database, in which its password is revoked.
//! `revoked.rs` keeps a restore from undoing a removal.

pub(super) mod grants;
pub mod login;
pub mod readers;
pub mod revoked;
pub mod set_aside;

use super::{APP_USER, REPLICATION_USER, SUPERUSER, admin, own};
use crate::command::Rejection;
use login::TEMPORARY_USER_PREFIX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The comment on each user's role. Only a superuser can change it.
pub const MARK: &str = "nodectl db user";
/// Keeps a member's report within its size limit.
pub const USERS_MAX: usize = 100;
/// Earlier versions let every role create tables in the schema `public`.
const READER_MAJOR_MIN: u32 = 15;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub read_only: bool,
    /// False in a fork or on reused volumes, until it gets a password there.
    pub can_log_in: bool,
}

/// The result of [`Catalog::query`].
#[derive(Deserialize)]
pub struct Catalog {
    major: u32,
    pub users: Vec<User>,
    roles: Vec<String>,
    databases: Vec<String>,
    /// By user; see [`revoked`].
    #[serde(default)]
    pub password_digests: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserChange {
    Add { read_only: bool },
    ResetPassword,
    Remove,
}

/// A part of a [`UserChange`].
pub enum Statement {
    /// Runs on the primary.
    Script { database: String, sql: String },
    /// Ends the sessions on all members that meet this condition.
    EndSessions(String),
}

impl Catalog {
    pub fn query() -> String {
        // A limit of -2 marks a half-dropped database.
        format!(
            "SELECT jsonb_build_object('major', current_setting('server_version_num')::int / 10000, 'users', {}, \
             'roles', ARRAY(SELECT rolname FROM pg_roles), \
             'password_digests', (SELECT coalesce(jsonb_object_agg(rolname, {}), '{{}}') FROM {} \
             AND rolpassword IS NOT NULL), \
             'databases', ARRAY(SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2));",
            list(),
            revoked::DIGEST,
            roles()
        )
    }

    /// The statements that change a user of the database `name`. `password` must need no escaping.
    pub fn plan(
        &self,
        name: &str,
        user: &str,
        change: UserChange,
        password: &str,
    ) -> Result<Vec<Statement>, Rejection> {
        parse_user(user)
            .map_err(|problem| Rejection::Invalid(format!("invalid user name {user:?}: {problem}")))?;
        let role = format!("\"{user}\"");
        let script = |sql: String| Statement::Script { database: admin::MAINTENANCE.to_owned(), sql };
        let log_in = format!("ALTER ROLE {role} LOGIN PASSWORD '{password}' VALID UNTIL 'infinity';");
        let end_sessions = Statement::EndSessions(format!("usename = '{user}'"));

        match change {
            UserChange::Add { read_only } => {
                self.check_new(name, user, read_only)?;
                let create = match read_only {
                    true => format!(
                        "CREATE ROLE {role}; ALTER ROLE {role} SET default_transaction_read_only = on;"
                    ),
                    false => admin::create_alias(&role, APP_USER),
                };
                let mut statements = vec![script(format!(
                    "BEGIN; {create} {log_in} COMMENT ON ROLE {role} IS '{MARK}'; COMMIT;"
                ))];
                if read_only {
                    let grant = |database: &String| Statement::Script {
                        database: database.clone(),
                        sql: readers::grant(),
                    };
                    statements.extend(self.databases.iter().map(grant));
                }
                Ok(statements)
            }
            _ if !self.has_user(user) => Err(Rejection::NotFound(format!(
                "database {name} has no user {user}: see `nodectl db user ls {name}`"
            ))),
            UserChange::ResetPassword => Ok(vec![script(log_in), end_sessions]),
            // The role goes last, so that an interrupted removal can be repeated.
            UserChange::Remove => {
                let mut statements = vec![script(format!("ALTER ROLE {role} NOLOGIN;")), end_sessions];
                statements.extend(self.databases.iter().map(|database| Statement::Script {
                    database: database.clone(),
                    sql: format!("REASSIGN OWNED BY {role} TO {APP_USER}; DROP OWNED BY {role};"),
                }));
                statements.push(script(format!("DROP ROLE {role};")));
                Ok(statements)
            }
        }
    }

    fn has_user(&self, user: &str) -> bool {
        self.users.iter().any(|known| known.name == user)
    }

    fn check_new(&self, name: &str, user: &str, is_read_only: bool) -> Result<(), Rejection> {
        let problem = if self.has_user(user) {
            format!(
                "has a user {user} already: `nodectl db password {name} --user {user}` gives it a new URL"
            )
        } else if self.roles.iter().any(|role| role == user) {
            format!("has a role {user} that was created in SQL: choose another name")
        } else if self.users.len() >= USERS_MAX {
            format!("has {USERS_MAX} users, which is the limit")
        } else if is_read_only && self.major < READER_MAJOR_MIN {
            format!(
                "has version {}, and read-only users need Postgres {READER_MAJOR_MIN}: see `nodectl help db upgrade`",
                self.major
            )
        } else {
            return Ok(());
        };
        Err(Rejection::Conflict(format!("database {name} {problem}")))
    }
}

/// It goes into URLs and SQL unescaped.
pub fn parse_user(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    if text.is_empty() || text.len() > 63 || !text.bytes().all(is_allowed) {
        return Err("use up to 63 letters, digits, dots, hyphens and underscores".to_owned());
    }

    let is_reserved = [APP_USER, SUPERUSER, REPLICATION_USER, "public", "none"].contains(&text)
        || ["pg_", TEMPORARY_USER_PREFIX].iter().any(|prefix| text.starts_with(prefix));
    if is_reserved {
        Err("that name is reserved for a built-in role".to_owned())
    } else {
        Ok(text.to_owned())
    }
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

/// A statement that revokes the passwords of all users, and of the roles of apps' own databases.
pub fn revoke_passwords() -> String {
    format!(
        "DO $$ DECLARE name name; BEGIN FOR name IN SELECT rolname FROM {} UNION {} LOOP \
         EXECUTE format('ALTER ROLE %I PASSWORD NULL', name); END LOOP; END $$;",
        roles(),
        own::roles()
    )
}

pub(super) fn roles() -> String {
    format!("pg_authid AS own WHERE shobj_description(own.oid, 'pg_authid') = '{MARK}'")
}
