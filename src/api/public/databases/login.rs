//! Reads and replaces the login that a database's apps get. The client changes it in Postgres first.

use super::find;
use crate::public::workloads::redeploy::Roll;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::secret::{SecretId, SecretValue};
use nodectl_model::cluster::features::LEVEL_4;
use nodectl_model::command::Action;
use nodectl_model::database::login::TEMPORARY_USER_PREFIX;
use nodectl_model::database::{APP_USER, Change, Credential, Database, Engine};
use nodectl_model::ids::AppKey;
use nodectl_proto::v1;
use std::collections::BTreeSet;

impl Api {
    pub(super) fn database_login(
        &self,
        state: &ClusterState,
        database: &Database,
    ) -> Result<v1::DatabaseLogin, Fault> {
        let id = secret_id(database, Credential::Password);
        let version = state.secret(&id).map_or(0, |secret| secret.newest());
        let password =
            self.vault()?.open(state, &id, version).map_err(|error| Fault::Internal(error.to_string()))?;

        Ok(v1::DatabaseLogin {
            user: state.temporary_user(database).unwrap_or(APP_USER).to_owned(),
            password: String::from_utf8_lossy(password.expose()).into_owned(),
        })
    }

    /// The members keep the secrets of their release, so none restarts.
    pub(super) async fn set_database_login(
        &self,
        request: v1::SetDatabaseLoginRequest,
    ) -> Result<v1::SetDatabaseLoginReply, Fault> {
        let state = self.view(false).await?.state;
        let database = find(&state, &tenant(&request.tenant)?, &request.name)?.clone();
        let (key, v1::DatabaseLogin { user, password }) = (&database.key, request.login.unwrap_or_default());
        if database.engine != Engine::Postgres {
            return Err(Fault::Invalid(format!(
                "{key} is a Valkey database, whose password cannot be changed"
            )));
        }
        state.require_level(LEVEL_4, "changing a database's password")?;
        check_login(&user, &password)?;

        let values = [
            (Credential::Password, password.clone()),
            (Credential::Url, database.engine.url_of(&user, &database.host(), &password)),
            (Credential::ReplicaUrl, database.engine.url_of(&user, &database.replica_host(), &password)),
        ];
        let (mut after, mut steps, mut users) = (state.clone(), Vec::new(), BTreeSet::new());
        for (credential, value) in values {
            let id = secret_id(&database, credential);
            users.extend(state.apps_with_secret(&id).into_keys().filter(|app| app != key));
            let actions = self.actions_to_set(&after, &id, &SecretValue::new(value.into_bytes()))?;
            self.apply_to_copy(&mut after, Change::Steps.of(key, actions.clone()))?;
            steps.extend(actions);
        }
        steps.push(Action::ChangeSettings(vec![database.set_user(&user)]));

        let users: Vec<AppKey> = users.into_iter().collect();
        if request.dry_run {
            // Such a supervisor sets the first password again whenever its member becomes the primary.
            if self.member_reports(&state, &database).await.values().any(|report| report.parameters.is_none())
            {
                return Err(Fault::Conflict(format!(
                    "database {key} still has members that version 0.3 started: run `nodectl restart {key}` first"
                )));
            }
            return check_idle(&state, &users).map(|()| v1::SetDatabaseLoginReply::default());
        }
        self.store.propose(&self.by(), Change::Steps.of(key, steps)).await?;

        let requested = v1::RollRequest { deploy: true, ..Default::default() };
        let roll = Roll::new(Some(requested), &format!("database {key}"), &users)?;
        let after = self.view(false).await?.state;
        Ok(v1::SetDatabaseLoginReply { apps: self.roll(&roll, &after, &users).await? })
    }
}

fn secret_id(database: &Database, credential: Credential) -> SecretId {
    SecretId { tenant: database.key.tenant.clone(), name: database.secret(credential) }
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
