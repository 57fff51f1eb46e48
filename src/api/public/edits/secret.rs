//! Stores a secret under a name of the app's own, and adds it to the app's config.

use super::app_key;
use crate::public::workloads::redeploy::Roll;
use crate::public::workloads::{config, release_changes};
use crate::{Api, Fault, auth};
use nodectl_model::ClusterState;
use nodectl_model::app::config::{ConfigKey, check_variable};
use nodectl_model::app::secret::{SecretId, SecretRef};
use nodectl_model::cluster::features::LEVEL_3;
use nodectl_model::command::{Action, Reply};
use nodectl_model::ids::{AppKey, SecretName};
use nodectl_model::tenant::rights::Role;
use nodectl_proto::v1::{self, rolled_app::What};
use zeroize::Zeroizing;

impl Api {
    pub(super) async fn set_app_secret(
        &self,
        request: v1::SetAppSecretRequest,
    ) -> Result<v1::SetAppSecretReply, Fault> {
        let v1::SetAppSecretRequest { tenant, app, variable, value, roll } = request;
        let mut value = Zeroizing::new(value);
        let key = app_key(&tenant, &app)?;
        check_variable(&variable, as_text(&value)?).map_err(Fault::Invalid)?;

        let state = self.view(false).await?.state;
        state.require_level(LEVEL_3, "giving a secret to an app")?;
        let requested = roll.unwrap_or_default();
        check_can_roll(&state, &key, &requested)?;
        let id = SecretId { tenant: key.tenant.clone(), name: SecretName::of_variable(&key.app, &variable) };
        check_is_own(&state, &key, &id, &self.by())?;

        let touched: Vec<AppKey> = state.app(&key).map(|app| app.key.clone()).into_iter().collect();
        let roll = Roll::new(Some(requested), &format!("the secret {variable}"), &touched)?;
        let storing = v1::SetSecretRequest {
            tenant: key.tenant.to_string(),
            name: id.name.to_string(),
            value: std::mem::take(&mut *value),
            roll: Some(v1::RollRequest { dry_run: roll.dry_run, ..v1::RollRequest::default() }),
        };
        let version = self.store_secret(storing).await?.version;
        let secret = SecretRef { name: id.name.clone(), version };

        let config_key = ConfigKey::of_app(&key);
        let mut notes: Vec<String> = config::mistyped(&state, &config_key).into_iter().collect();
        notes.extend(overriding_processes(&state, &key, &variable));
        let (changed, apps) = if roll.dry_run {
            let changed =
                state.config(&config_key).is_none_or(|record| record.secrets.get(&variable) != Some(&secret));
            let pending =
                |app: &AppKey| v1::RolledApp { app: app.app.to_string(), what: Some(What::Pending(true)) };
            (
                changed,
                if changed {
                    touched.iter().map(pending).collect()
                } else {
                    self.roll(&roll, &state, &touched).await?
                },
            )
        } else {
            let action = Action::GiveSecret { app: key.clone(), variable: variable.clone(), secret };
            let changed = self.store.propose(&self.by(), action).await? != Reply::Unchanged;
            let after = self.view(false).await?.state;
            let apps = self.roll(&roll, &after, &touched).await?;
            if apps.iter().any(|app| matches!(app.what, Some(What::Started(_)))) {
                notes.extend(release_changes::side_effects(&after, &key, std::slice::from_ref(&variable)));
            }
            (changed, apps)
        };

        Ok(v1::SetAppSecretReply { secret: id.name.to_string(), version, changed, apps, notes })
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
    state.check_not_database(key)?;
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
