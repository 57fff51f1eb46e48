//! An app's own secrets: variables of its config whose values are secrets. The config pins their versions, so
//! that a rollback restores them like its other variables.

use crate::app::config::{ConfigKey, ConfigRecord, Origin, check_variable};
use crate::app::secret::{SecretId, SecretRef};
use crate::app::{AppSpec, Release};
use crate::apply::Effects;
use crate::cluster::features::LEVEL_4;
use crate::command::{Rejection, Reply};
use crate::database::rollback::config_of_manifest;
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, AppName, SecretName};
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Leaves room for a hyphen and the hash in a name of 40 characters.
const PREFIX_BYTES_MAX: usize = 31;
const HASH_DIGITS: usize = 8;

impl SecretName {
    /// The name under which an app's variable is stored: `shop-stripe-key-1f2e3d4c`. The hash keeps it apart
    /// from the secrets of other apps and from names that users choose.
    pub fn of_variable(app: &AppName, variable: &str) -> Self {
        let prefix = Self::prefix_of_variable(app.as_str(), variable, PREFIX_BYTES_MAX);
        let hash = blake3::hash(format!("{app}/{variable}").as_bytes()).to_hex();
        Self::new(&format!("{prefix}-{}", &hash[..HASH_DIGITS])).expect("a DNS label")
    }

    /// Such as `shop-stripe-key`.
    pub(crate) fn prefix_of_variable(owner: &str, variable: &str, bytes_max: usize) -> String {
        let words = variable.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        let mut prefix = words.fold(owner.to_owned(), |prefix, word| format!("{prefix}-{word}"));
        prefix.truncate(bytes_max);
        prefix.trim_end_matches('-').to_ascii_lowercase()
    }
}

impl ClusterState {
    /// The app whose config has the secret, and the variable.
    pub fn owner_of_secret(&self, id: &SecretId) -> Option<(AppKey, &str)> {
        let (key, variable) = self.config_with_secret(id)?;
        Some((key.app()?, variable))
    }

    /// The config of an app or set that has the secret, and the variable.
    pub(crate) fn config_with_secret(&self, id: &SecretId) -> Option<(&ConfigKey, &str)> {
        self.configs.values().filter(|record| record.key.tenant == id.tenant).find_map(|record| {
            let (variable, _) = record.secrets.iter().find(|(_, secret)| secret.name == id.name)?;
            Some((&record.key, variable.as_str()))
        })
    }

    /// The secret that stores the app's variable. A renamed app keeps its secrets, so a later app with the old name
    /// must not derive theirs.
    pub fn secret_for_variable(&self, app: &AppKey, variable: &str) -> SecretId {
        let id = |name: SecretName| SecretId { tenant: app.tenant.clone(), name };
        let present = self.config(&ConfigKey::of_app(app)).and_then(|it| it.secrets.get(variable));
        if let Some(secret) = present.filter(|secret| !secret.name.is_readable()) {
            return id(secret.name.clone());
        }

        let is_taken = |id: &SecretId| {
            let mut others = self.apps_of(&app.tenant).filter(|other| other.key != *app);
            self.secret(id).is_some()
                && (others.any(|other| self.own_secret_names(&other.key).contains(&id.name))
                    || self.owner_of_secret(id).is_some_and(|(owner, _)| owner != *app))
        };
        // No variable's name has a space.
        let labels =
            std::iter::once(variable.to_owned()).chain((2..u32::MAX).map(|n| format!("{variable} {n}")));
        let mut ids = labels.map(|label| id(SecretName::of_variable(&app.app, &label)));
        ids.find(|id| !is_taken(id)).expect("there are fewer secrets than labels")
    }

    pub(crate) fn give_secret(
        &mut self,
        fx: &mut Effects<'_>,
        app: &AppKey,
        variable: &str,
        secret: &SecretRef,
    ) -> Result<Reply, Rejection> {
        self.give_config_secret(fx, ConfigKey::of_app(app), variable, secret)
    }

    pub(crate) fn give_config_secret(
        &mut self,
        fx: &mut Effects<'_>,
        key: ConfigKey,
        variable: &str,
        secret: &SecretRef,
    ) -> Result<Reply, Rejection> {
        check_variable(variable, "").map_err(Rejection::Invalid)?;
        self.check_config_owner(&key)?;
        if !self.has_version(&key, secret) {
            return Err(Rejection::Conflict(format!(
                "the secret {} was just changed: try again",
                secret.name
            )));
        }

        let mut record =
            self.config(&key).map_or_else(|| ConfigRecord::new(key.clone()), |old| (**old).clone());
        if record.secrets.get(variable) == Some(secret) {
            return Ok(Reply::Unchanged);
        }
        let replaced = record.secrets.get(variable).map(|secret| secret.name.clone());
        record.give_secret(fx.command.at, &fx.command.by, variable, secret).map_err(Rejection::Invalid)?;
        record.modified = fx.index;

        fx.event(
            EventKind::ConfigChanged,
            key.app().as_ref(),
            key.to_string(),
            format!("config of {key} changed: {variable}"),
        )
        .stating(Fact::VariablesChanged);
        self.configs.insert(key.clone(), Arc::new(record));
        self.drop_unused_readable_secrets(&key.tenant, replaced.filter(|name| *name != secret.name));
        Ok(Reply::Done)
    }

    /// Replaces the newest versions in `spec` by those that the config pins, unless they no longer exist.
    pub(crate) fn pin_own_secrets(&self, record: &ConfigRecord, spec: &mut AppSpec) {
        let pinned = record.secrets.iter().filter(|(_, secret)| self.has_version(&record.key, secret));
        spec.secrets.extend(pinned.map(|(variable, secret)| (variable.clone(), secret.clone())));
    }

    /// The spec that a rollback restores the config from. A variable that has become a secret since stays one:
    /// its plain value would otherwise be readable again.
    pub(crate) fn with_later_secrets(&self, release: &Release) -> AppSpec {
        let mut spec = AppSpec::clone(&release.spec);
        if self.feature_level < LEVEL_4 {
            return spec;
        }

        let later = self.releases_of(&release.app).filter(|other| other.number > release.variables_of());
        let mut secrets: BTreeMap<_, _> = later.flat_map(|other| own_secrets(&other.spec)).collect();
        if let Some(record) = self.config(&ConfigKey::of_app(&release.app)) {
            secrets.extend(record.secrets.clone());
        }

        for (variable, secret) in secrets {
            if spec.env.remove(&variable).is_some() {
                let config = spec.config.get_or_insert_with(|| config_of_manifest(&release.spec));
                config.origins.insert(variable.clone(), Origin::App);
                spec.secrets.insert(variable, secret);
            }
        }
        spec
    }

    /// The secrets in which the app's config must change to go from the specs in `left` to `restored`.
    pub(crate) fn secrets_to_restore<'a>(
        left: impl Iterator<Item = &'a AppSpec>,
        restored: &AppSpec,
    ) -> BTreeMap<String, Option<SecretRef>> {
        let restored = own_secrets(restored);
        let mut wanted = BTreeMap::new();
        for own in left.map(own_secrets) {
            let differing =
                own.keys().chain(restored.keys()).filter(|name| own.get(*name) != restored.get(*name));
            wanted.extend(differing.map(|name| (name.clone(), restored.get(name).cloned())));
        }
        wanted
    }

    /// The names of the secrets that only the app's config and releases give it.
    pub(crate) fn own_secret_names(&self, app: &AppKey) -> BTreeSet<SecretName> {
        let configured = self.config(&ConfigKey::of_app(app)).map(|record| record.secrets.clone());
        let released = self.releases_of(app).map(|release| own_secrets(&release.spec));
        released.chain(configured).flat_map(BTreeMap::into_values).map(|secret| secret.name).collect()
    }

    /// Deletes the secrets of a removed app, except those that another app's manifest names.
    pub(crate) fn drop_own_secrets(&mut self, app: &AppKey, names: BTreeSet<SecretName>) {
        for name in names {
            let id = SecretId { tenant: app.tenant.clone(), name };
            let is_used = !self.apps_with_secret(&id).is_empty() || !self.publishers_of(&id).is_empty();
            if !is_used && let Some(secret) = self.secrets.remove(&id) {
                self.secret_floor = self.secret_floor.max(secret.newest());
                self.drop_data_keys();
            }
        }
    }

    fn has_version(&self, key: &ConfigKey, secret: &SecretRef) -> bool {
        let id = SecretId { tenant: key.tenant.clone(), name: secret.name.clone() };
        self.sealed(&id, secret.version).is_some()
    }
}

/// The secrets that the release took from the app's own config.
pub(crate) fn own_secrets(spec: &AppSpec) -> BTreeMap<String, SecretRef> {
    let own = spec.secrets.iter().filter(|(name, _)| spec.origin(name) == Origin::App);
    own.map(|(name, secret)| (name.clone(), secret.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_app_and_variable_has_a_name_of_its_own() {
        let name = |app: &str, variable: &str| SecretName::of_variable(&AppName::new(app).unwrap(), variable);
        assert!(name("shop", "STRIPE_KEY").as_str().starts_with("shop-stripe-key-"));

        let long = "a".repeat(40);
        let names = [
            name("shop", "STRIPE_KEY"),
            name("shop", "stripe.key"),
            name("shop-stripe", "KEY"),
            name("shop", "_"),
            name("shop", "ÄÖÜ"),
            name(&long, "A"),
            name(&long, "B"),
        ];
        assert_eq!(names.iter().collect::<BTreeSet<_>>().len(), names.len());
    }
}
