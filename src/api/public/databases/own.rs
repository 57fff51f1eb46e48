//! Adds, sets up and removes the databases that single apps have on a shared server; see `model::database::own`.

use super::own_sql;
use super::sql::Session;
use crate::public::dry_runs::forecast;
use crate::{Api, Fault, StoreError};
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::database::admin::MAINTENANCE;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::{Change, Database, postgres_url};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Covers a failover, and `CREATE DATABASE` on a slow disk.
const PROVIDE_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Api {
    /// Adds the own databases that `spec` names to a private copy of the state. Returns a note for each new one.
    pub(crate) fn assume_own_databases(
        &self,
        state: &mut ClusterState,
        app: &AppKey,
        spec: &AppSpec,
    ) -> Result<Vec<String>, Fault> {
        let mut notes = Vec::new();
        for (server, name) in named_in(&app.tenant, spec) {
            if self.assume_own_database(state, &server, name)? {
                notes.push(format!("{server}/{name} is a new, empty database"));
            }
        }
        Ok(notes)
    }

    /// Returns whether it was added. A missing server is left to the caller's checks.
    pub(crate) fn assume_own_database(
        &self,
        state: &mut ClusterState,
        server: &AppKey,
        name: &OwnName,
    ) -> Result<bool, Fault> {
        let Some(action) = self.plan_own_database(state, server, name)? else { return Ok(false) };
        self.apply_to_copy(state, action)?;
        Ok(true)
    }

    /// Returns once the own databases that `spec` names accept their URLs. Does not authorize.
    pub(crate) async fn create_own_databases(&self, app: &AppKey, spec: &AppSpec) -> Result<(), Fault> {
        for (server, name) in named_in(&app.tenant, spec) {
            Box::pin(self.create_own_database(&server, name)).await?;
        }
        Ok(())
    }

    /// Returns once the database accepts its URL. Does not authorize.
    pub(super) async fn create_own_database(&self, key: &AppKey, name: &OwnName) -> Result<(), Fault> {
        let deadline = Instant::now() + PROVIDE_TIMEOUT;
        let mut is_new = false;
        if let Some(action) = self.plan_own_database(&self.view(false).await?.state, key, name)? {
            match self.store.propose(&self.by(), action).await {
                Ok(_) => is_new = true,
                Err(error @ StoreError::Rejected(Rejection::Conflict(_))) => {
                    // Another call may have added it first.
                    if self.plan_own_database(&self.view(false).await?.state, key, name)?.is_some() {
                        return Err(error.into());
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
        if self.is_dry_run {
            return Ok(());
        }

        let mut state = self.view(false).await?.state;
        loop {
            let server = state.database(key);
            let Some((server, own)) =
                server.and_then(|server| Some((server, server.own.databases.get(name)?)))
            else {
                return Err(Fault::NotFound(format!("database {key}/{name} was removed")));
            };
            if own.was_provided {
                return Ok(());
            }

            if let Some(problem) = &own.problem {
                if is_new && let Err(error) = self.store.propose(&self.by(), removal(server, name)).await {
                    tracing::warn!(%error, database = %key, %name, "could not forget a database that was not created");
                }
                return Err(Fault::Conflict(format!("cannot create the database {key}/{name}: {problem}")));
            }
            if Instant::now() > deadline {
                return Err(Fault::Conflict(format!(
                    "database {key}/{name} is not set up yet: try again once `nodectl db show {key}` says ready"
                )));
            }
            sleep(POLL_INTERVAL).await;
            state = self.store.view().state;
        }
    }

    /// `None` if it exists, or if its server does not.
    fn plan_own_database(
        &self,
        state: &ClusterState,
        key: &AppKey,
        name: &OwnName,
    ) -> Result<Option<Action>, Fault> {
        let Some(server) = state.database(key).filter(|server| !server.own.databases.contains_key(name))
        else {
            return Ok(None);
        };
        let steps = self.own_url_steps(state, server, name, &new_login(name.as_str()))?;
        Ok(Some(Change::AddOwn { name: name.clone() }.of(key, steps)))
    }

    /// The steps that store the URL of an own database.
    pub(super) fn own_url_steps(
        &self,
        state: &ClusterState,
        server: &Database,
        name: &OwnName,
        login: &v1::DatabaseLogin,
    ) -> Result<Vec<Action>, Fault> {
        let url = postgres_url(&login.user, &login.password, &server.host(), name.as_str());
        self.actions_to_set(state, &url_id(server, name), &SecretValue::new(url.into_bytes()))
    }

    /// The login in the URL of an own database.
    pub(crate) fn own_login(
        &self,
        state: &ClusterState,
        server: &Database,
        name: &OwnName,
    ) -> Result<v1::DatabaseLogin, Fault> {
        let key = &server.key;
        let id = url_id(server, name);
        let Some(secret) = state.secret(&id) else {
            return Err(Fault::NotFound(format!(
                "there is no database {key}/{name}: see `nodectl db show {key}`"
            )));
        };

        let url = self
            .vault()?
            .open(state, &id, secret.newest())
            .map_err(|error| Fault::Internal(error.to_string()))?;
        let login = login_in(&String::from_utf8_lossy(url.expose()));
        login.ok_or_else(|| Fault::Internal(format!("the URL of {key}/{name} is unreadable")))
    }

    /// Makes the data match the record. Returns the reason for each database that Postgres refuses.
    pub(super) async fn set_up_own_databases(
        &self,
        server: &Database,
    ) -> Result<BTreeMap<OwnName, String>, Fault> {
        let state = self.store.view().state;
        let session = Session::on_primary(self, &state, server)?;
        let is_pending = server.own.is_pending();
        if is_pending {
            session.script(MAINTENANCE, &own_sql::revoke_others(server.own.databases.keys())).await?;
        }

        let is_confining = self.is_confining(&state, server).await?;
        let mut problems = BTreeMap::new();
        for (name, own) in &server.own.databases {
            if !is_pending && own.problem.is_none() {
                continue;
            }
            if !is_confining {
                let key = &server.key;
                let problem =
                    format!("{key} has members that version 0.8 started: run `nodectl restart {key}` first");
                problems.insert(name.clone(), problem);
                continue;
            }

            let mut script = own_sql::create(name);
            let login = self.own_login(&state, server, name)?;
            // During a change of the password, the URL has a temporary role.
            if login.user == name.as_str() {
                script += &own_sql::restore_password(name, &login.password);
            }
            match session.script(MAINTENANCE, &script).await {
                Ok(_) => {}
                Err(Fault::Conflict(message)) => {
                    let cause = message.split_once("ERROR:  ").map_or(message.as_str(), |(_, cause)| cause);
                    problems.insert(name.clone(), cause.to_owned());
                }
                Err(fault) => return Err(fault),
            }
        }
        Ok(problems)
    }

    /// Whether every running member keeps the apps apart. Any of them may become the primary.
    async fn is_confining(&self, state: &ClusterState, server: &Database) -> Result<bool, Fault> {
        for (slot, member) in state.member_instances(server) {
            let session = Session::on_member(self, member.clone());
            match session.script(MAINTENANCE, &own_sql::is_confining()).await {
                Ok(answer) if answer == "t" => {}
                Ok(_) => return Ok(false),
                Err(fault) if server.roles.serving_slot() == Some(slot) => return Err(fault),
                Err(error) => {
                    tracing::debug!(%error, database = %server.key, slot, "a standby does not answer")
                }
            }
        }
        Ok(true)
    }

    /// Drops an own database that no app uses. Returns the notes.
    pub(super) async fn remove_own_database(
        &self,
        state: &ClusterState,
        server: &Database,
        name: &OwnName,
        is_check: bool,
    ) -> Result<Vec<String>, Fault> {
        let key = &server.key;
        let action = removal(server, name);
        self.apply_to_copy(&mut state.clone(), action.clone())?;
        let notes =
            vec![format!("warning: the data of {key}/{name} is deleted; only the backups of {key} keep it")];
        if is_check {
            return Ok(notes);
        }

        forecast::add_effects([format!("Drops the database {name} and its user from {key}.")]);
        if self.is_dry_run {
            self.store.propose(&self.by(), action).await?;
            return Ok(notes);
        }

        let session = Session::await_primary(self, server).await?;
        if let Some(problem) = self.flush_before_removal(state, server).await {
            tracing::info!(database = %key, %name, problem, "dropping a database that the backups may lack");
        }
        // The record goes first, because an app that was attached meanwhile must keep its data.
        self.store.propose(&self.by(), action).await?;
        session.script(MAINTENANCE, &own_sql::remove(name)).await.map_err(|fault| {
            Fault::Conflict(format!(
                "could not drop {key}/{name}: {fault}; attach and detach it, and try again"
            ))
        })?;
        Ok(notes)
    }
}

/// A warning for each database of the server that a restore takes back, if there are several.
pub(crate) fn restore_warnings(state: &ClusterState, server: &Database) -> Vec<String> {
    let key = &server.key;
    if server.own.is_empty() {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for own in std::iter::once(None).chain(server.own.databases.keys().map(Some)) {
        let users = state.users_of_own_database(server, own);
        let name = OwnName::join(&key.app, own);
        if !users.is_empty() {
            let visible = users.iter().filter(|app| crate::auth::sees_app(app));
            let mut apps: Vec<String> = visible.map(ToString::to_string).collect();
            if apps.len() < users.len() {
                apps.push("apps that you cannot see".to_owned());
            }
            warnings.push(format!("warning: this replaces the data of {} in {name}", apps.join(", ")));
        } else if own.is_some() {
            warnings.push(format!("warning: this replaces the data in {name}, which no app uses"));
        }
    }
    warnings
}

pub(crate) fn new_login(user: &str) -> v1::DatabaseLogin {
    v1::DatabaseLogin { user: user.to_owned(), password: hex::encode(clock::random_bytes::<16>()) }
}

/// Splits the name in a request, such as `main/blog`.
pub(crate) fn split_name(text: &str) -> Result<(&str, Option<OwnName>), Fault> {
    OwnName::split(text).map_err(|problem| Fault::Invalid(format!("invalid database name: {problem}")))
}

fn named_in<'a>(tenant: &TenantName, spec: &'a AppSpec) -> Vec<(AppKey, &'a OwnName)> {
    let mut named = Vec::new();
    for entry in &spec.network.databases {
        let server = AppKey { tenant: tenant.clone(), app: entry.database.clone() };
        named.extend(entry.own.as_ref().map(|name| (server, name)));
    }
    named
}

fn removal(server: &Database, name: &OwnName) -> Action {
    Change::RemoveOwn { name: name.clone() }
        .of(&server.key, vec![Action::RemoveSecret { id: url_id(server, name) }])
}

fn url_id(server: &Database, name: &OwnName) -> SecretId {
    SecretId { tenant: server.key.tenant.clone(), name: server.url_secret(Some(name)) }
}

fn login_in(url: &str) -> Option<v1::DatabaseLogin> {
    let (login, _) = url.split_once("://")?.1.split_once('@')?;
    let (user, password) = login.split_once(':')?;
    Some(v1::DatabaseLogin { user: user.to_owned(), password: password.to_owned() })
}
