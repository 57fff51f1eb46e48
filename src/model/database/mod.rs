//! Managed databases. A database is a replicated record and an app of the same name, which only the `db`
//! commands change. The app supplies placement, volumes, logs, quotas and network policy.
//!
//! `change.rs` has the commands, `guard.rs` refuses the ordinary commands that would harm a database,
//! `manifest.rs` builds its app, and `attach.rs` gives its URL to other apps.

pub mod activity;
pub mod admin;
pub mod archive;
mod attach;
mod change;
pub mod failover;
mod guard;
pub mod image;
pub mod imports;
pub mod layout;
pub mod manifest;
pub mod mask;
pub mod members;
pub mod origin;
pub mod own;
pub mod parameters;
pub mod protocol;
pub mod rehearsal;
mod resize;
pub mod roles;
pub(crate) mod rollback;
mod settings;
mod swap;
pub mod usage;
pub mod users;
pub mod valkey_limit;
mod valkey_members;

pub use attach::{DatabaseUse, ResolvedDatabase};
pub use change::Change;

use crate::ids::{AppKey, AppName, ProcessName, SecretName, TenantName};
use crate::routes::internal::DOMAIN;
use crate::state::ClusterState;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The name of each member's volume.
pub const VOLUME: &str = "data";

// The names are the same in every database, so that a copy needs no renaming.
pub const SUPERUSER: &str = "postgres";
pub const REPLICATION_USER: &str = "replicator";
/// Owns [`APP_DATABASE`], and is not a superuser.
pub const APP_USER: &str = "app";
pub const APP_DATABASE: &str = "app";

/// The record of a database. Its image, memory and CPU are those of its app's release.
///
/// Snapshots store it as JSON, so a field that is added later needs `#[serde(default)]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Database {
    pub key: AppKey,
    /// 32 random hex digits. Unlike the name, it is never reused.
    pub id: String,
    pub engine: Engine,
    /// The major version of the engine.
    pub major: u32,
    /// The number of members: 1 or 3, and 2 while a single member moves. See [`Database::slots`].
    pub members: u32,
    /// The number of unused slots before the first member's. A member keeps its slot when the others are removed.
    #[serde(default, skip_serializing_if = "resize::is_zero")]
    pub skipped_slots: u32,
    pub origin: Origin,
    /// The database whose previous data it has, after a restore, an upgrade or an import. Since level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set_aside_from: Option<AppName>,
    /// The apps that `db attach` named, each with its variable. An app need not exist yet.
    pub attachments: BTreeMap<AppName, String>,
    /// The databases that single apps have on this server. Since level 9.
    #[serde(default, skip_serializing_if = "own::OwnDatabases::is_unused")]
    pub own: own::OwnDatabases,
    /// Since level 9.
    #[serde(default, skip_serializing_if = "mask::Masks::is_empty")]
    pub masks: mask::Masks,
    /// Stays at its default unless [`Database::has_roles`].
    #[serde(default)]
    pub roles: roles::Roles,
    pub created_at: Timestamp,
    /// Log index of the last change.
    pub modified: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Engine {
    Postgres,
    Valkey,
}

/// The source of a database's first data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    #[default]
    Empty,
    /// The undeleted volumes of a removed database.
    Volumes,
    /// A fork or a restore.
    Copy(origin::Source),
}

/// A generated secret of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Credential {
    Superuser,
    Replication,
    /// The password that apps use.
    Password,
    Url,
    /// Leads to the standbys.
    ReplicaUrl,
    /// Valkey's configuration file, which keeps the password off the command line.
    ConfigFile,
}

impl Database {
    /// `Change::Create` sets the times.
    pub fn new(key: AppKey, id: String, engine: Engine, major: u32, members: u32, origin: Origin) -> Self {
        Self {
            key,
            id,
            engine,
            major,
            members,
            skipped_slots: 0,
            origin,
            set_aside_from: None,
            attachments: BTreeMap::new(),
            own: own::OwnDatabases::default(),
            masks: mask::Masks::default(),
            roles: roles::Roles::default(),
            created_at: Timestamp::default(),
            modified: 0,
        }
    }

    /// The name that leads to the primary.
    pub fn host(&self) -> String {
        format!("{}.{DOMAIN}", self.key.app)
    }

    /// The name that leads to the standbys.
    pub fn replica_host(&self) -> String {
        format!("standby.{}.{DOMAIN}", self.key.app)
    }

    pub fn secret(&self, credential: Credential) -> SecretName {
        // No variable's name has a space, so these cannot collide with an app's own secrets.
        let label = match credential {
            Credential::Superuser => "superuser password",
            Credential::Replication => "replication password",
            Credential::Password => "app password",
            Credential::Url => "app url",
            Credential::ReplicaUrl => "replica url",
            Credential::ConfigFile => "config file",
        };
        SecretName::of_variable(&self.key.app, label)
    }

    pub fn secrets(&self) -> impl Iterator<Item = SecretName> {
        let shared = self.engine.credentials().iter().map(|credential| self.secret(*credential));
        shared.chain(self.own.databases.keys().map(|name| self.url_secret(Some(name))))
    }
}

impl Engine {
    pub fn as_str(self) -> &'static str {
        match self {
            Engine::Postgres => "postgres",
            Engine::Valkey => "valkey",
        }
    }

    /// The only process of the database's app.
    pub fn process(self) -> ProcessName {
        ProcessName::new(self.as_str()).expect("a DNS label")
    }

    pub fn port(self) -> u16 {
        match self {
            Engine::Postgres => 5432,
            Engine::Valkey => 6379,
        }
    }

    /// The variable that an attached app gets, unless it names another.
    pub fn variable(self) -> &'static str {
        match self {
            Engine::Postgres => "DATABASE_URL",
            Engine::Valkey => "REDIS_URL",
        }
    }

    /// The URL with which an app connects to `host`. `password` must need no escaping.
    pub fn url(self, host: &str, password: &str) -> String {
        self.url_of(APP_USER, host, password)
    }

    /// As [`Engine::url`], for another role of Postgres.
    pub fn url_of(self, user: &str, host: &str, password: &str) -> String {
        let port = self.port();
        match self {
            Engine::Postgres => postgres_url(user, password, host, APP_DATABASE),
            Engine::Valkey => format!("redis://default:{password}@{host}:{port}"),
        }
    }

    pub fn credentials(self) -> &'static [Credential] {
        match self {
            Engine::Postgres => &[
                Credential::Superuser,
                Credential::Replication,
                Credential::Password,
                Credential::Url,
                Credential::ReplicaUrl,
            ],
            Engine::Valkey => &[Credential::Password, Credential::Url, Credential::ConfigFile],
        }
    }
}

/// The URL of a database in the Postgres server at `host`. No part may need escaping.
pub fn postgres_url(user: &str, password: &str, host: &str, database: &str) -> String {
    let port = Engine::Postgres.port();
    // SQLAlchemy refuses `postgres://`, and Go's lib/pq requires TLS unless the URL says otherwise.
    format!("postgresql://{user}:{password}@{host}:{port}/{database}?sslmode=disable")
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl ClusterState {
    pub fn database(&self, key: &AppKey) -> Option<&Arc<Database>> {
        self.databases.get(key)
    }

    /// In the order of their names.
    pub fn databases_of<'a>(
        &'a self,
        tenant: &TenantName,
    ) -> impl Iterator<Item = &'a Arc<Database>> + use<'a> {
        let tenant = tenant.clone();
        let from_first = self.databases.range(AppKey { tenant: tenant.clone(), app: AppName::lowest() }..);
        from_first.map_while(move |(key, database)| (key.tenant == tenant).then_some(database))
    }
}
