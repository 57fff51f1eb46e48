//! Rolls back to an earlier release with the app's present edits, which takes a release of its own.

use super::Effects;
use crate::Missing;
use crate::app::config::{ConfigKey, ConfigRecord, Origin};
use crate::app::edit::Basis;
use crate::app::{AppSpec, Release};
use crate::command::{Rejection, Reply};
use crate::ids::{AppKey, ReleaseNumber};
use crate::state::ClusterState;
use std::sync::Arc;

impl ClusterState {
    /// Completes `spec`, which is that of `old` with other edits, with the variables and secrets that `old` had.
    ///
    /// # Errors
    /// An edit names a config set or a secret that does not exist.
    pub fn configure_like(&self, old: &Release, spec: &AppSpec) -> Result<AppSpec, Missing> {
        let (key, old) = (&old.app, &*old.spec);
        let has_same_sources = spec.manifest_env() == old.manifest_env()
            && spec.manifest_secrets() == old.manifest_secrets()
            && spec.config_sets() == old.config_sets()
            && spec.network.depends_on == old.network.depends_on
            && spec.network.databases == old.network.databases;

        let mut result = spec.clone();
        if has_same_sources {
            (result.env, result.secrets, result.config) =
                (old.env.clone(), old.secrets.clone(), old.config.clone());
            result.network.attached.clone_from(&old.network.attached);
            self.pin_secrets(&key.tenant, &mut result).map_err(Missing::Secret)?;
        } else {
            result = self.with_own_config_of(key, old).configure(key, spec)?.spec;
        }

        let pinned = old.all_secrets();
        for secret in result.secrets_mut() {
            if let Some(same) = pinned.iter().find(|it| it.name == secret.name) {
                secret.version = same.version;
            }
        }
        Ok(result)
    }

    /// A copy of the state in which the app's own config is the one that `spec` was made with.
    fn with_own_config_of(&self, key: &AppKey, spec: &AppSpec) -> ClusterState {
        let mut record = ConfigRecord::new(ConfigKey::of_app(key));
        (record.values, record.secrets) = (spec.env.clone(), spec.secrets.clone());
        record.values.retain(|name, _| spec.origin(name) == Origin::App);
        record.secrets.retain(|name, _| spec.origin(name) == Origin::App);

        let mut state = self.clone();
        if record.values.is_empty() && record.secrets.is_empty() && spec.config.is_none() {
            state.configs.remove(&record.key);
        } else {
            state.configs.insert(record.key.clone(), Arc::new(record));
        }
        state
    }

    /// Stores the release of the deploy command, and rolls back to it in place of `original`.
    pub(super) fn roll_back_edited(
        &mut self,
        fx: &mut Effects<'_>,
        key: &AppKey,
        original: ReleaseNumber,
        force: bool,
        basis: &Basis,
    ) -> Result<Reply, Rejection> {
        // The rollback checks a stored release, and a rejection must change nothing.
        let (mut next, mut app) = (self.clone(), self.living_app(key)?);
        let (number, reused) = next.store_release(fx, &mut app);
        next.apps.insert(key.clone(), Arc::new(app));

        let reply = next.start_rollback(fx, key, number, force, self.has_served(key, original), basis)?;
        *self = next;
        Ok(match reply {
            Reply::Deployed { release, deployment, .. } => Reply::Deployed { release, deployment, reused },
            other => other,
        })
    }
}
