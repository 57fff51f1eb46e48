//! Reads and replaces the login that a database's apps get. The caller changes it in Postgres first.

use super::find;
use crate::public::workloads::rollout::redeploy::Roll;
use crate::transaction::Transaction;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::SecretValue;
use nodectl_model::command::Action;
use nodectl_model::database::own::OwnName;
use nodectl_model::database::users::login::TEMPORARY_USER_PREFIX;
use nodectl_model::database::{APP_USER, Change, Credential, Database, Engine};
use nodectl_model::ids::AppKey;
use nodectl_operations::database::password::{apps_with_login, secret_id};
use nodectl_proto::v1;
use std::collections::BTreeMap;

impl Api {
    pub(crate) fn database_login(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> Result<v1::DatabaseLogin, Fault> {
        let password = self.open_credential(state, database, Credential::Password)?;
        Ok(v1::DatabaseLogin {
            user: state.temporary_user(database).unwrap_or(APP_USER).to_owned(),
            password: String::from_utf8_lossy(password.expose()).into_owned(),
        })
    }

    pub(super) fn open_credential(
        &self,
        state: &ClusterState,
        database: &Database,
        credential: Credential,
    ) -> Result<SecretValue, Fault> {
        let id = secret_id(database, credential);
        let version = state.secret(&id).map_or(0, |secret| secret.newest());
        self.vault()?.open(state, &id, version).map_err(|error| Fault::Internal(error.to_string()))
    }

    pub(super) async fn set_database_login(
        &self,
        request: v1::SetDatabaseLoginRequest,
    ) -> Result<v1::SetDatabaseLoginReply, Fault> {
        let state = self.view(false).await?.state;
        let database = find(&state, &tenant(&request.tenant)?, &request.name)?.clone();
        let v1::DatabaseLogin { user, password } = request.login.unwrap_or_default();
        check_changeable(&database)?;
        check_login(&user, &password)?;
        if request.dry_run {
            self.check_login_change(&state, &database).await?;
            return Ok(v1::SetDatabaseLoginReply::default());
        }

        let apps = apps_with_login(&state, &database);
        let requested = v1::RollRequest { deploy: true, ..Default::default() };
        let roll = Roll::new(Some(requested), &format!("database {}", database.key), &apps)?;
        let change = |transaction: &mut Transaction| -> Result<(), Fault> {
            let action = self.login_change(transaction.state(), &database, &user, &password)?;
            transaction.add(action)?;
            Ok(())
        };

        let mut transaction = self.transaction(&state);
        change(&mut transaction)?;
        let rolled = Box::pin(self.commit_and_roll(transaction, &change, &roll, &apps)).await?;
        Ok(v1::SetDatabaseLoginReply { apps: rolled })
    }

    /// Checks that a change of the password can start now.
    pub(crate) async fn check_login_change(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> Result<(), Fault> {
        let key = &database.key;
        check_changeable(database)?;
        self.login_change(state, database, APP_USER, &"0".repeat(32))?;

        if database.own.is_pending() || database.own.has_problem() {
            return Err(Fault::Conflict(format!(
                "not all databases in {key} are set up: see `nodectl db show {key}`"
            )));
        }

        // Such a supervisor sets the first password again whenever its member becomes the primary.
        if self.member_reports(state, database).await.values().any(|report| report.parameters.is_none()) {
            return Err(Fault::Conflict(format!(
                "database {key} still has members that version 0.3 started: run `nodectl restart {key}` first"
            )));
        }
        check_idle(state, &apps_with_login(state, database))
    }

    /// The members keep the secrets of their release, so none restarts.
    pub(crate) async fn store_database_login(
        &self,
        state: &ClusterState,
        database: &Database,
        user: &str,
        password: &str,
        own_logins: &BTreeMap<OwnName, v1::DatabaseLogin>,
    ) -> Result<(), Fault> {
        let mut after = state.clone();
        let mut steps = self.login_steps(&mut after, database, user, password)?;
        for (name, login) in own_logins {
            steps.extend(self.own_url_steps(&after, database, name, login)?);
        }
        self.store.propose(&self.by(), Change::Steps.of(&database.key, steps)).await?;
        Ok(())
    }

    /// Fails if the tenant's secrets have no space for it.
    fn login_change(
        &self,
        state: &ClusterState,
        database: &Database,
        user: &str,
        password: &str,
    ) -> Result<Action, Fault> {
        Ok(Change::Steps.of(&database.key, self.login_steps(&mut state.clone(), database, user, password)?))
    }

    /// The steps that store a login. `after` gets the new secrets.
    pub(super) fn login_steps(
        &self,
        after: &mut ClusterState,
        database: &Database,
        user: &str,
        password: &str,
    ) -> Result<Vec<Action>, Fault> {
        let values = [
            (Credential::Password, password.to_owned()),
            (Credential::Url, database.engine.url_of(user, &database.host(), password)),
            (Credential::ReplicaUrl, database.engine.url_of(user, &database.replica_host(), password)),
        ];
        let mut steps = Vec::new();
        for (credential, value) in values {
            let id = secret_id(database, credential);
            let actions = self.actions_to_set(after, &id, &SecretValue::new(value.into_bytes()))?;
            self.apply_to_copy(after, Change::Steps.of(&database.key, actions.clone()))?;
            steps.extend(actions);
        }
        steps.push(Action::ChangeSettings(vec![database.set_user(user)]));
        Ok(steps)
    }
}

pub(crate) fn check_changeable(database: &Database) -> Result<(), Fault> {
    let key = &database.key;
    if database.engine != Engine::Postgres {
        return Err(Fault::Invalid(format!("{key} is a Valkey database, whose password cannot be changed")));
    }
    Ok(())
}

/// Both go into URLs and SQL unescaped.
fn check_login(user: &str, password: &str) -> Result<(), Fault> {
    let is_hex =
        |text: &str, length: usize| text.len() == length && text.bytes().all(|it| it.is_ascii_hexdigit());
    let is_temporary = user.strip_prefix(TEMPORARY_USER_PREFIX).is_some_and(|rest| is_hex(rest, 8));
    if (user == APP_USER || is_temporary) && is_hex(password, 32) {
        return Ok(());
    }
    Err(Fault::Invalid(format!(
        "the user must be {APP_USER}, or {TEMPORARY_USER_PREFIX} and 8 hex digits, and the password 32 hex digits"
    )))
}

fn check_idle(state: &ClusterState, users: &[AppKey]) -> Result<(), Fault> {
    let deploying = users.iter().find(|key| state.app(key).is_some_and(|app| app.deployment.is_some()));
    deploying.map_or(Ok(()), |app| {
        Err(Fault::Conflict(format!(
            "app {app} is being deployed, so nothing was changed: wait for it (`nodectl status {app} --watch`)"
        )))
    })
}
