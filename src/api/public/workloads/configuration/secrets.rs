//! The Secrets service. Values are encrypted before they are proposed, and it never returns them.

use crate::public::workloads::rollout::redeploy::Roll;
use crate::transaction::Transaction;
use crate::{Api, Fault, StoreError, auth, tenant};
use nodectl_controller::vault::{Error, Reseal, Vault};
use nodectl_model::ClusterState;
use nodectl_model::app::AppSpec;
use nodectl_model::app::config::check_value;
use nodectl_model::app::secret::{SecretId, SecretValue, VALUE_BYTES_MAX};
use nodectl_model::command::{Action, Rejection};
use nodectl_model::ids::{AppKey, SecretName, TenantName};
use nodectl_model::syntax::suggest::nearest;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::{Request, Response, Status};

/// Maximum attempts for a change that conflicts with concurrent ones.
const TRIES: u32 = 8;

#[nodectl_macros::async_impl]
impl v1::secrets_server::Secrets for Api {
    async fn set(
        &self,
        request: Request<v1::SetSecretRequest>,
    ) -> Result<Response<v1::SetSecretReply>, Status> {
        let request = request.into_inner();
        let id = id_of(&request.tenant, &request.name)?;
        check_is_shared(&self.view(false).await?.state, &id)?;

        Ok(Response::new(self.store_secret(request).await?))
    }

    async fn list(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> Result<Response<v1::ListSecretsReply>, Status> {
        let tenant = tenant(&request.into_inner().tenant)?;
        let state = self.view(false).await?.state;
        let mut users = state.secret_users(&tenant, |_| true);
        let of_databases: BTreeSet<SecretName> =
            state.databases_of(&tenant).flat_map(|database| database.secrets()).collect();
        let view = |secret: &std::sync::Arc<nodectl_model::app::secret::Secret>| {
            let newest = secret.versions.last_key_value();
            let user = |(app, version): (AppKey, u64)| v1::SecretUser { app: app.to_string(), version };
            let removed = state.apps_keeping(secret).into_iter().map(|app| (app, secret.newest()));
            let users = users
                .remove(&secret.id.name)
                .into_iter()
                .flatten()
                .chain(removed)
                .filter(|(app, _)| auth::sees_app(app));
            v1::SecretView {
                name: secret.id.to_string(),
                version: secret.newest(),
                set_at_ms: newest.map_or(0, |(_, version)| version.at.unix_ms),
                set_by: newest.map(|(_, version)| version.by.clone()).unwrap_or_default(),
                used_by: users.map(user).collect(),
                is_of_database: of_databases.contains(&secret.id.name),
            }
        };

        let sees_all = auth::has_role(&tenant, None, Role::Viewer);
        let own = state.secrets_of(&tenant).filter(|secret| !secret.id.name.is_dependency_value());
        let secrets = own.map(view).filter(|view| sees_all || !view.used_by.is_empty());
        Ok(Response::new(v1::ListSecretsReply { secrets: secrets.collect() }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveSecretRequest>,
    ) -> Result<Response<v1::RemoveSecretReply>, Status> {
        let request = request.into_inner();
        let id = id_of(&request.tenant, &request.name)?;
        let state = self.view(false).await?.state;
        if state.secret(&id).is_none() {
            return Err(unknown(&state, &id).into());
        }
        crate::public::projects::record::check_secret_removable(&state, &id)?;
        self.store.propose(&self.by(), Action::RemoveSecret { id }).await.map_err(Fault::from)?;
        Ok(Response::new(v1::RemoveSecretReply {}))
    }

    async fn rotate_key(
        &self,
        _request: Request<v1::RotateKeyRequest>,
    ) -> Result<Response<v1::RotateKeyReply>, Status> {
        Ok(Response::new(self.rotate_data_key().await?))
    }
}

impl Api {
    pub(crate) fn vault(&self) -> Result<&Vault, Fault> {
        self.vault.as_ref().ok_or_else(|| Fault::Internal("this server has no key for secrets".into()))
    }

    pub(crate) async fn store_secret(
        &self,
        request: v1::SetSecretRequest,
    ) -> Result<v1::SetSecretReply, Fault> {
        let v1::SetSecretRequest { tenant, name, value, roll } = request;
        let value = SecretValue::new(value);
        let id = id_of(&tenant, &name)?;
        match value.expose().len() {
            0 => return Err(Fault::Invalid(format!("the value of secret {id} is empty"))),
            1..=VALUE_BYTES_MAX => {}
            long => {
                return Err(Fault::Invalid(format!(
                    "the value of secret {id} is {long} bytes; the limit is {VALUE_BYTES_MAX}"
                )));
            }
        }

        let state = self.view(false).await?.state;
        check_is_made(&state)?;
        let users: Vec<AppKey> = state.apps_with_secret(&id).into_keys().collect();
        let roll = Roll::new(roll, &format!("the secret {id}"), &users)?;

        // Another attempt may give the secret another version.
        let version = AtomicU64::new(0);
        let change = |transaction: &mut Transaction| -> Result<(), Fault> {
            version.store(self.add_secret(transaction, &id, &value)?, Ordering::Relaxed);
            Ok(())
        };
        let mut transaction = self.transaction(&state);
        change(&mut transaction)?;
        let apps = Box::pin(self.commit_and_roll(transaction, &change, &roll, &users)).await?;

        let version = version.load(Ordering::Relaxed);
        let changed = state.secret(&id).is_none_or(|secret| secret.newest() != version);
        Ok(v1::SetSecretReply { version, changed, apps })
    }

    /// Sets a secret, and returns its version. The same value changes nothing, so scripts need not check first.
    pub(crate) fn add_secret(
        &self,
        transaction: &mut Transaction,
        id: &SecretId,
        value: &SecretValue,
    ) -> Result<u64, Fault> {
        let mut actions = Vec::new();
        let version = self.plan_secret(transaction, id, value, &mut actions)?;
        for action in actions {
            transaction.add(action)?;
        }
        Ok(version)
    }

    /// As [`Self::add_secret`], but leaves the action that sets the secret in `later`. A new data key is added at
    /// once, because the next secret needs it too.
    pub(crate) fn plan_secret(
        &self,
        transaction: &mut Transaction,
        id: &SecretId,
        value: &SecretValue,
        later: &mut Vec<Action>,
    ) -> Result<u64, Fault> {
        let state = transaction.state();
        let vault = self.vault()?;
        // A value that cannot be decrypted counts as different, so setting it again repairs it.
        let is_same = |version: &u64| vault.open(state, id, *version).is_ok_and(|known| known == *value);
        if let Some(version) = state.secret(id).map(|secret| secret.newest()).filter(is_same) {
            return Ok(version);
        }

        let version = state.next_version(id);
        for action in self.actions_to_set(state, id, value)? {
            if matches!(action, Action::AddDataKey { .. }) {
                transaction.add(action)?;
            } else {
                later.push(action);
            }
        }
        Ok(version)
    }

    pub(crate) async fn propose_all(&self, actions: Vec<Action>) -> Result<(), StoreError> {
        for action in actions {
            self.store.propose(&self.by(), action).await?;
        }
        Ok(())
    }

    /// Returns the actions that set a secret. They add a data key if the cluster has none yet, or if the
    /// current one cannot be unwrapped.
    pub(crate) fn actions_to_set(
        &self,
        state: &ClusterState,
        id: &SecretId,
        value: &SecretValue,
    ) -> Result<Vec<Action>, Fault> {
        let (vault, mut actions) = (self.vault()?, Vec::new());
        let key = match state.data_key().filter(|key| vault.unwraps(state.cluster_id, key)) {
            Some(key) => key.as_ref().clone(),
            None => {
                let key = vault.new_data_key(state.cluster_id, self.store.now());
                actions.push(Action::AddDataKey { key: key.clone(), replaces: state.data_key });
                key
            }
        };

        let version = state.next_version(id);
        let sealed = vault.seal(state.cluster_id, &key, id, version, value).map_err(broken)?;
        actions.push(Action::SetSecret { id: id.clone(), version, sealed });
        Ok(actions)
    }

    /// Creates a data key and re-encrypts all values with it. An interrupted rotation leaves a consistent
    /// state, and the next call resumes it with the current key. It takes several commands, because the values
    /// can exceed one log entry.
    async fn rotate_data_key(&self) -> Result<v1::RotateKeyReply, Fault> {
        let vault = self.vault()?;
        let state = self.view(false).await?.state;
        check_is_made(&state)?;
        if state.data_key().is_none() {
            return Err(Fault::Conflict("there are no secrets yet, so there is no key to rotate".into()));
        }

        let has_broken_off = state.sealed_values().any(|sealed| sealed.data_key != state.data_key);
        let new = if has_broken_off {
            state.data_key
        } else {
            let key = vault.new_data_key(state.cluster_id, self.store.now());
            let new = key.id;
            let add = Action::AddDataKey { key, replaces: state.data_key };
            self.store.propose(&self.by(), add).await?;
            new
        };

        let (mut resealed, mut tries) = (0, 1);
        loop {
            let state = self.view(false).await?.state;
            if state.data_key != new {
                return Err(Fault::Conflict("the secrets key was rotated concurrently".into()));
            }

            let Reseal { action, values, unreadable } = vault.plan_reseal(&state);
            let Some(action) = action else {
                return unreadable
                    .map_or(Ok(v1::RotateKeyReply { values: resealed }), |error| Err(broken(error)));
            };
            match self.store.propose(&self.by(), action).await {
                Ok(_) => resealed += values,
                // A setting of the batch was written meanwhile.
                Err(StoreError::Rejected(Rejection::Conflict(_))) if tries < TRIES => tries += 1,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Checks that secrets are valid variable values, which would otherwise fail only at container start.
    pub(crate) fn check_secret_variables(
        &self,
        state: &ClusterState,
        tenant: &TenantName,
        spec: &AppSpec,
    ) -> Result<(), Fault> {
        let own = spec.all_processes().flat_map(|process| &process.secrets);
        for (variable, secret) in spec.secrets.iter().chain(own) {
            let id = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
            let value = self.vault()?.open(state, &id, secret.version).map_err(broken)?;
            let problem = match value.as_variable() {
                None => Some("it is not text".to_owned()),
                Some(text) => check_value(variable, text).err().map(|problem| format!("it {problem}")),
            };
            if let Some(problem) = problem {
                return Err(Fault::Invalid(format!(
                    "secret {id} cannot be used as variable {variable}: {problem}; mount \
                     it as a file with secrets = [{:?}] under [process.NAME]",
                    id.to_string()
                )));
            }
        }

        Ok(())
    }
}

/// Encrypted values are bound to the cluster id, which is unset until the first command is applied.
fn check_is_made(state: &ClusterState) -> Result<(), Fault> {
    match state.cluster_id {
        0 => Err(Fault::Unavailable("the cluster is still initializing: try again in a moment".into())),
        _ => Ok(()),
    }
}

fn broken(error: Error) -> Fault {
    Fault::Internal(match error {
        Error::Changed(_) => {
            format!("{error}; set each affected secret again with `nodectl secret set NAME`")
        }
        Error::Missing(..) | Error::OtherNode => error.to_string(),
    })
}

fn id_of(tenant_name: &str, name: &str) -> Result<SecretId, Fault> {
    let name = SecretName::new(name).map_err(|error| Fault::Invalid(error.to_string()))?;
    if name.is_dependency_value() {
        return Err(Fault::Invalid(format!(
            "the secret {name} is reserved for a value that another tenant supplies: see `nodectl network dependency ls`"
        )));
    }
    Ok(SecretId { tenant: tenant(tenant_name)?, name })
}

/// An app's config pins the version of its own secret, so a value that is only stored would never reach the app.
fn check_is_shared(state: &ClusterState, id: &SecretId) -> Result<(), Fault> {
    let Some((app, variable)) = state.owner_of_secret(id) else { return Ok(()) };
    Err(Fault::Conflict(format!(
        "the secret {id} is the variable {variable} of app {app}: change that variable, with `nodectl secret set \
         {variable} -a {app}`"
    )))
}

fn unknown(state: &ClusterState, id: &SecretId) -> Fault {
    let hint = match nearest(id.name.as_str(), state.secrets_of(&id.tenant).map(|s| s.id.name.as_str())) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "see `nodectl secret ls`".to_owned(),
    };
    Fault::NotFound(format!("there is no secret {id}: {hint}"))
}
