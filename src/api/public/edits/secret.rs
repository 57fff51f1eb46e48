//! Stores secrets under names of the app's own, and adds them to the app's config.

use super::app_key;
use crate::public::workloads::configuration::{config, config_write, database_variables};
use crate::public::workloads::rollout::redeploy::Roll;
use crate::public::workloads::rollout::reports::release_changes;
use crate::transaction::Transaction;
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::config::{ConfigKey, check_variable};
use nodectl_model::app::secret::{SecretId, SecretRef, SecretValue};
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1::{self, rolled_app::What};
use std::collections::BTreeMap;

/// By variable.
pub(crate) type SecretValues = BTreeMap<String, SecretValue>;

impl Api {
    pub(super) async fn set_app_secret(
        &self,
        request: v1::SetAppSecretRequest,
    ) -> Result<v1::SetAppSecretReply, Fault> {
        let v1::SetAppSecretRequest { tenant, app, variable, value, roll, variables } = request;
        let key = app_key(&tenant, &app)?;
        let mut values: SecretValues =
            variables.into_iter().map(|(name, value)| (name, SecretValue::new(value.into_bytes()))).collect();
        if values.is_empty() || !variable.is_empty() {
            if value.is_empty() {
                return Err(Fault::Invalid(format!("the value of secret {variable} is empty")));
            }
            values.insert(variable.clone(), SecretValue::new(value));
        }

        let state = self.view(false).await?.state;
        let warnings = database_variables::protect(
            &state,
            std::slice::from_ref(&key),
            &mut values,
            variable.is_empty(),
        )?;
        let requested = roll.unwrap_or_default();
        state.check_not_database(&key)?;
        let can_roll = check_can_roll(&state, &key, &requested);
        let names: Vec<String> = values.keys().cloned().collect();
        let touched: Vec<AppKey> = state.app(&key).map(|app| app.key.clone()).into_iter().collect();
        let roll = Roll::new(Some(requested), &format!("the secret {}", names.join(", ")), &touched)?;

        let mut transaction = self.transaction(&state);
        let changed_variables = self.add_secret_variables(&mut transaction, &key, &values)?;
        let simulated = roll.dry_run.then(|| Box::new(transaction.state().clone()));
        let config_key = ConfigKey::of_app(&key);
        let (apps, own) = match can_roll {
            Ok(()) => {
                let change =
                    |again: &mut Transaction| self.add_secret_variables(again, &key, &values).map(drop);
                let commit = Box::pin(self.commit_and_roll(transaction, &change, &roll, &touched));
                config_write::record(&config_key, commit).await?
            }
            Err(refusal) if changed_variables.is_empty() => {
                (vec![self.rollout_to_join(&state, &key).ok_or(refusal)?], None)
            }
            Err(refusal) => return Err(refusal),
        };
        let after = match own.map(|own| own.after).or(simulated) {
            Some(after) => *after,
            None if changed_variables.is_empty() => state.clone(),
            None => self.store.view().state,
        };

        let mut notes: Vec<String> = config::mistyped(&state, &config_key).into_iter().collect();
        notes.extend(warnings);
        notes.extend(names.iter().flat_map(|name| overriding_processes(&state, &key, name)));
        notes
            .extend(changed_variables.iter().filter_map(|name| stored_in_plain(&state, &key, name, &values)));
        if apps.iter().any(|app| matches!(app.what, Some(What::Started(_)))) {
            notes.extend(release_changes::side_effects(&after, &key, &names));
        }

        let stored = after.config(&config_key).and_then(|record| record.secrets.get(&variable));
        Ok(v1::SetAppSecretReply {
            secret: stored.map(|secret| secret.name.to_string()).unwrap_or_default(),
            version: stored.map_or(0, |secret| secret.version),
            changed: !changed_variables.is_empty(),
            apps,
            notes,
            changed_variables,
        })
    }

    /// Sets the app's secret variables, and returns those that change.
    pub(crate) fn add_secret_variables(
        &self,
        transaction: &mut Transaction,
        key: &AppKey,
        values: &SecretValues,
    ) -> Result<Vec<String>, Fault> {
        let state = transaction.state().clone();
        state.check_secret_variables_fit(&ConfigKey::of_app(key), values)?;
        let config = state.config(&ConfigKey::of_app(key));
        let ids = state.secrets_for_variables(key, values.keys());

        let mut changed = Vec::new();
        let mut actions = Vec::new();
        for ((variable, value), id) in values.iter().zip(ids) {
            check_variable(variable, as_text(value.expose())?).map_err(Fault::Invalid)?;
            let present = config.and_then(|record| record.secrets.get(variable));
            if present.is_none_or(|secret| secret.name != id.name) && state.secret(&id).is_some() {
                check_is_own(&state, key, &id, &self.by())?;
            }

            let version = self.plan_secret(transaction, &id, value, &mut actions)?;
            let secret = SecretRef { name: id.name, version };
            if present != Some(&secret) {
                changed.push(variable.clone());
            }
            actions.push(Action::GiveSecret { app: key.clone(), variable: variable.clone(), secret });
        }

        transaction.add_all(actions)?;
        Ok(changed)
    }
}

fn as_text(value: &[u8]) -> Result<&str, Fault> {
    std::str::from_utf8(value).map_err(|_| {
        Fault::Invalid(
            "the value is not text, so it cannot be a variable: store it with `nodectl secret set NAME`, and mount \
             it with `nodectl app set secrets=NAME`"
                .into(),
        )
    })
}

/// Refuses before anything is stored.
fn check_can_roll(state: &ClusterState, key: &AppKey, roll: &v1::RollRequest) -> Result<(), Fault> {
    let Some(app) = state.app(key) else { return Ok(()) };
    if app.removing {
        return Err(Fault::Conflict(format!("app {key} is being removed")));
    }
    if app.deployment.is_some() && roll.deploy && !roll.dry_run && !roll.force {
        return Err(Fault::Conflict(format!(
            "app {key} is being deployed (v{}), so the secret was not set: wait for it (`nodectl status {key} \
             --watch`), save the secret with --no-deploy, or supersede the rollout with --force",
            app.target.unwrap_or_default()
        )));
    }
    Ok(())
}

/// A caller that is limited to one app must not replace a secret that only happens to have the derived name.
fn check_is_own(state: &ClusterState, key: &AppKey, id: &SecretId, caller: &str) -> Result<(), Fault> {
    let is_released =
        || state.releases_of(key).any(|it| it.spec.secrets.values().any(|secret| secret.name == id.name));
    let is_own = match state.owner_of_secret(id) {
        Some((owner, _)) => owner == *key,
        None if auth::has_role(&key.tenant, None, Role::Deployer) => true,
        None => {
            state.secret(id).is_none_or(|it| it.versions.values().all(|version| version.by == caller))
                || is_released()
        }
    };
    if is_own {
        return Ok(());
    }
    Err(Fault::Conflict(format!(
        "the secret {id} exists and is not one of app {key}: remove it, or choose another name"
    )))
}

fn overriding_processes(state: &ClusterState, key: &AppKey, variable: &str) -> Vec<String> {
    let release = state.app(key).and_then(|app| state.base_release(app));
    let processes = release.into_iter().flat_map(|release| &release.spec.processes);
    processes
        .filter(|(_, it)| !it.once && (it.env.contains_key(variable) || it.secrets.contains_key(variable)))
        .map(|(name, _)| {
            format!("warning: process {name} keeps its own {variable}: `nodectl app unset {name}.env.{variable}` removes that")
        })
        .collect()
}

/// Warns if a secret keeps the value that it had as a plain variable. Releases are immutable, and backups are too.
fn stored_in_plain(state: &ClusterState, key: &AppKey, name: &str, values: &SecretValues) -> Option<String> {
    let secret = values.get(name)?.expose();
    let mut plain = state.releases_of(key).filter_map(|release| release.spec.env.get(name));
    plain.any(|value| value.as_bytes() == secret).then(|| {
        format!(
            "warning: {name} had this value as a plain variable. It is no longer shown, but earlier releases \
             and backups keep it: replace it if others may have seen it"
        )
    })
}
