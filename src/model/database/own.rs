//! The databases that single apps have to themselves on a shared Postgres server, such as `main/blog`. Since level 9.
//!
//! Each has a role of the same name, and a secret with its URL. The record says what should exist. The leader makes
//! the data match it whenever the record or the data has changed, so forks and restores need no steps of their own.
//!
//! Two rules keep the apps apart. `pg_hba.conf` admits a member of [`GROUP`] only to the database of its name, and
//! `PUBLIC` may not connect to that database.

use super::users::login::TEMPORARY_USER_PREFIX;
use super::{APP_DATABASE, Credential, Database, Engine, REPLICATION_USER, SUPERUSER};
use crate::app::AppSpec;
use crate::app::secret::named;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_9;
use crate::command::{Rejection, Reply};
use crate::ids::{AppKey, AppName, SecretName};
use crate::state::ClusterState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The role that the owners of such databases are members of.
pub const GROUP: &str = "nodectl_own_databases";
/// With a few connections each, more would exceed those of a server.
const DATABASES_MAX: usize = 50;
/// The temporary role of a password change adds 22 bytes, and Postgres allows 63.
const NAME_BYTES_MAX: usize = 40;

/// The name of such a database, and of its role. It needs no escaping in a URL, a string or a quoted identifier.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct OwnName(String);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnDatabases {
    pub databases: BTreeMap<OwnName, OwnDatabase>,
    /// The database of each app in [`Database::attachments`] that does not use the server's shared one.
    pub attached: BTreeMap<AppName, OwnName>,
    /// Rises whenever the data may no longer match `databases`.
    pub revision: u64,
    /// The last revision that the leader has applied to the data.
    pub provided_revision: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnDatabase {
    /// Its URL has worked at some time.
    pub was_provided: bool,
    /// The reason that the last attempt to set it up failed.
    pub problem: Option<String>,
}

impl OwnName {
    /// # Errors
    /// The rule that the name breaks.
    pub fn new(text: &str) -> Result<Self, String> {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"_-".contains(&byte);
        let starts_with_letter = text.starts_with(|first: char| first.is_ascii_lowercase());
        if !starts_with_letter || text.len() > NAME_BYTES_MAX || !text.bytes().all(is_allowed) {
            return Err(format!(
                "the name after the slash must start with a letter, and have up to {NAME_BYTES_MAX} of a-z, 0-9, \
                 hyphens and underscores"
            ));
        }

        let built_in =
            [APP_DATABASE, SUPERUSER, REPLICATION_USER, "template0", "template1", "public", "none"];
        let has_reserved_prefix =
            ["pg_", "nodectl_", TEMPORARY_USER_PREFIX].iter().any(|it| text.starts_with(it));
        if built_in.contains(&text) || has_reserved_prefix {
            return Err(format!("the name {text} is reserved for a built-in database or role"));
        }
        Ok(Self(text.to_owned()))
    }

    /// Splits `main/blog` into the server's name, which is not checked, and this name.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn split(text: &str) -> Result<(&str, Option<Self>), String> {
        match text.split_once('/') {
            Some((server, own)) => Ok((server, Some(Self::new(own)?))),
            None => Ok((text, None)),
        }
    }

    /// The inverse of [`Self::split`].
    pub fn join(server: &AppName, own: Option<&Self>) -> String {
        own.map_or_else(|| server.to_string(), |own| format!("{server}/{own}"))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for OwnName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl OwnDatabases {
    /// Those of a fork or a restore, which has the original's databases but none of its apps.
    pub fn of_copy(original: &Self) -> Self {
        let databases =
            original.databases.keys().map(|name| (name.clone(), OwnDatabase::default())).collect();
        Self { databases, revision: u64::from(!original.is_empty()), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.databases.is_empty()
    }

    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the leader has yet to make the data match.
    pub fn is_pending(&self) -> bool {
        self.revision != self.provided_revision
    }

    pub fn has_problem(&self) -> bool {
        self.databases.values().any(|database| database.problem.is_some())
    }

    pub fn mark_outdated(&mut self) {
        self.revision += 1;
    }
}

/// A query for the names of the roles that own such databases.
pub fn roles() -> String {
    format!(
        "SELECT rolname FROM pg_catalog.pg_auth_members JOIN pg_catalog.pg_roles AS owner ON owner.oid = member \
         WHERE roleid = pg_catalog.to_regrole($group${GROUP}$group$)"
    )
}

impl Database {
    /// The secret with the URL of the database `own`, or else of the shared one.
    pub fn url_secret(&self, own: Option<&OwnName>) -> SecretName {
        match own {
            Some(name) => SecretName::of_variable(&self.key.app, &format!("{name} own url")),
            None => self.secret(Credential::Url),
        }
    }

    pub fn own_database_with_secret(&self, secret: &SecretName) -> Option<&OwnName> {
        self.own.databases.keys().find(|name| self.url_secret(Some(name)) == *secret)
    }

    /// The own database whose URL a release has in `variable`.
    pub fn own_database_in(&self, spec: &AppSpec, variable: &str) -> Option<&OwnName> {
        self.own_database_with_secret(&spec.secrets.get(variable)?.name)
    }
}

impl ClusterState {
    /// The apps that use the server's database `own`, or its shared one, now or with their next deploy. An app may use several.
    pub fn users_of_own_database(&self, server: &Database, own: Option<&OwnName>) -> Vec<AppKey> {
        let names_it = |spec: &AppSpec| {
            let mut entries = spec.network.databases.iter();
            entries.any(|entry| entry.database == server.key.app && entry.own.as_ref() == own)
        };
        let secret = server.url_secret(own);
        let has_url = |spec: &AppSpec| spec.secrets.values().any(|pinned| pinned.name == secret);

        let mut users = Vec::new();
        for name in self.users_of_database(server).into_keys() {
            let is_attached = server.attachments.contains_key(&name) && server.own.attached.get(&name) == own;
            let key = AppKey { tenant: server.key.tenant.clone(), app: name };
            let mut releases = self.app(&key).into_iter().flat_map(|app| self.current_releases(app));
            if is_attached || releases.any(|release| names_it(&release.spec) || has_url(&release.spec)) {
                users.push(key.clone());
            }
        }
        users
    }

    /// The steps of the command store its URL.
    pub(super) fn add_own_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        name: &OwnName,
    ) -> Result<Reply, Rejection> {
        let mut server = self.cloned_database(key)?;
        self.living_app(key)?;
        self.require_level(LEVEL_9, "a database for each app")?;

        let problem = if server.engine != Engine::Postgres {
            "only Postgres has a database for each app".to_owned()
        } else if server.own.databases.contains_key(name) {
            "it has just been added".to_owned()
        } else if server.own.databases.len() >= DATABASES_MAX {
            format!("{key} has {DATABASES_MAX} such databases, which is the limit")
        } else if self.temporary_user(&server).is_some() {
            format!("a change of the password is unfinished: run `nodectl db password {key}` first")
        } else {
            server.own.databases.insert(name.clone(), OwnDatabase::default());
            server.own.mark_outdated();
            self.put_database(fx, server);
            return Ok(Reply::Done);
        };
        Err(Rejection::Conflict(format!("cannot add the database {key}/{name}: {problem}")))
    }

    /// The steps of the command remove its URL.
    pub(super) fn remove_own_database(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        name: &OwnName,
    ) -> Result<Reply, Rejection> {
        let mut server = self.cloned_database(key)?;
        let users = self.users_of_own_database(&server, Some(name));
        if let Some(first) = users.first() {
            return Err(Rejection::Conflict(format!(
                "database {key}/{name} is attached to {}: remove the app, or roll it out after `nodectl db detach \
                 {key} -a {first}` or without {key}/{name} in its `databases`",
                named(&users)
            )));
        }
        if server.own.databases.remove(name).is_none() {
            return Err(Rejection::NotFound(format!(
                "there is no database {key}/{name}: see `nodectl db show {key}`"
            )));
        }

        self.put_database(fx, server);
        Ok(Reply::Done)
    }

    pub(super) fn note_own_databases(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        id: &str,
        revision: u64,
        problems: &BTreeMap<OwnName, String>,
    ) -> Result<Reply, Rejection> {
        let mut server = self.cloned_database(key)?;
        if server.id != id || server.own.revision != revision {
            return Err(Rejection::Conflict(format!("the databases in {key} have changed meanwhile")));
        }

        server.own.provided_revision = revision;
        for (name, database) in &mut server.own.databases {
            database.problem = problems.get(name).cloned();
            database.was_provided |= database.problem.is_none();
        }
        self.put_database(fx, server);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_needs_no_escaping_and_takes_no_built_in_role() {
        assert_eq!(OwnName::split("main"), Ok(("main", None)));
        assert_eq!(OwnName::split("main/my_blog-2"), Ok(("main", Some(OwnName("my_blog-2".into())))));

        for name in ["", "Blog", "2blog", "a/b", "a'b", "a\"b", "app", "postgres", "pg_monitor", GROUP] {
            assert!(OwnName::split(&format!("main/{name}")).is_err(), "{name}");
        }
    }
}
