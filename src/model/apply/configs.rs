//! Applies config changes and removals, and merges config for a release.

use super::Effects;
use crate::app::AppSpec;
use crate::app::config::{Config, ConfigKey, ConfigRecord, Merged, Origin, Override, Owner, check_variable};
use crate::app::secret::{SecretId, SecretRef};
use crate::command::{Rejection, Reply};
use crate::dependencies::named_secrets;
use crate::event::{EventKind, Fact};
use crate::ids::{AppKey, ConfigSetName, SecretName, TenantName};
use crate::state::ClusterState;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The per-tenant limit on config sets and configs of undeployed apps, which users manage by hand.
pub const SETS_MAX: usize = 1000;

/// A config set or secret that a manifest names but that does not exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Missing {
    Set(ConfigSetName),
    Secret(SecretName),
}

/// `config set common`, `secret db-password`.
impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Missing::Set(set) => write!(f, "config set {set}"),
            Missing::Secret(secret) => write!(f, "secret {secret}"),
        }
    }
}

/// A spec whose environment is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Configured {
    pub spec: AppSpec,
    pub overrides: Vec<Override>,
    /// About variables that a dependency publishes and the release lacks.
    pub warnings: Vec<String>,
    /// The configs read, each with the log index of its last change; 0 for an absent one.
    pub reads: BTreeMap<ConfigKey, u64>,
}

/// Whether the manifest is the only source of variables.
fn has_only_manifest(spec: &AppSpec) -> bool {
    let mut origins = spec.config.iter().flat_map(|config| config.origins.values());
    spec.config_sets().is_empty()
        && spec.network.depends_on.is_empty()
        && spec.network.attached.is_empty()
        && origins.all(|origin| *origin == Origin::Manifest)
}

impl ClusterState {
    pub fn config(&self, key: &ConfigKey) -> Option<&Arc<ConfigRecord>> {
        self.configs.get(key)
    }

    /// Names of the tenant's sets, in their order.
    pub fn config_sets<'a>(&'a self, tenant: &'a TenantName) -> impl Iterator<Item = &'a ConfigSetName> {
        self.configs.keys().filter(move |key| key.tenant == *tenant).filter_map(|key| match &key.owner {
            Owner::Set(set) => Some(set),
            Owner::App(_) => None,
        })
    }

    /// Merges the environment for a release of `app` from the manifest and sets in `spec` and the current
    /// configs and dependencies. Pins each secret to its newest version.
    ///
    /// # Errors
    /// A referenced config set or secret does not exist.
    pub fn configure(&self, app: &AppKey, spec: &AppSpec) -> Result<Configured, Missing> {
        let (mut merged, mut reads) = (Merged::default(), BTreeMap::new());
        let exists = |name: &SecretName| {
            self.secret(&SecretId { tenant: app.tenant.clone(), name: name.clone() }).is_some()
        };
        if let Some(name) = spec.network.published_secrets.values().find(|name| !exists(name)) {
            return Err(Missing::Secret(name.clone()));
        }
        // Another tenant has supplied such a secret to one app, which gets it without naming it.
        if let Some(name) = named_secrets(spec).into_iter().find(SecretName::is_dependency_value) {
            return Err(Missing::Secret(name));
        }

        let mut warnings = self.inject_dependencies(app, spec, &mut merged);
        let attached = self.inject_databases(app, spec, &mut merged);
        for set in spec.config_sets() {
            let key = ConfigKey::of_set(&app.tenant, set);
            let record = self.config(&key).ok_or_else(|| Missing::Set(set.clone()))?;
            merged.lay(&Origin::Set(set.clone()), &record.values);
            merged.lay_secrets(&Origin::Set(set.clone()), &record.secret_names());
            reads.insert(key, record.modified);
        }

        let secrets = spec.manifest_secrets();
        merged.lay(&Origin::Manifest, spec.manifest_env());
        merged.lay_secrets(&Origin::Manifest, &secrets);

        let own = ConfigKey::of_app(app);
        let record = self.config(&own);
        if let Some(record) = record {
            merged.lay(&Origin::App, &record.values);
            merged.lay_secrets(&Origin::App, &record.secret_names());
        }
        warnings.retain(|variable, _| !merged.origins.contains_key(variable));

        // Record an absent config too, so that creating one concurrently causes a conflict.
        reads.insert(own, record.map_or(0, |record| record.modified));
        let mut result = spec.clone();

        result.config = Some(Config {
            sets: spec.config_sets().to_vec(),
            manifest: spec.manifest_env().clone(),
            manifest_secrets: secrets,
            origins: merged.origins,
        });
        result.env = merged.values;
        result.network.attached = attached;
        if has_only_manifest(&result) && !self.records_manifest_origins(app) {
            result.config = None;
        }

        let newest = merged.secrets.into_iter().map(|(variable, name)| (variable, SecretRef::newest(name)));
        result.secrets = newest.collect();
        self.pin_secrets(&app.tenant, &mut result).map_err(Missing::Secret)?;
        if let Some(record) = record {
            self.pin_own_secrets(record, &mut result);
        }

        Ok(Configured {
            spec: result,
            overrides: merged.overrides,
            warnings: warnings.into_values().collect(),
            reads,
        })
    }

    /// The config sets and secrets that `spec` names and that do not exist. [`Self::configure`] stops at the first.
    pub fn all_missing(&self, app: &AppKey, spec: &AppSpec) -> Vec<Missing> {
        let mut missing = Vec::new();
        for set in spec.config_sets() {
            if self.config(&ConfigKey::of_set(&app.tenant, set)).is_none() {
                missing.push(Missing::Set(set.clone()));
            }
        }

        // The app's own config may replace a secret variable of the manifest.
        let own = self.config(&ConfigKey::of_app(app));
        let mut used = spec.clone();
        let mut variables = spec.manifest_secrets();
        variables.retain(|name, _| {
            own.is_none_or(|it| !it.values.contains_key(name) && !it.secrets.contains_key(name))
        });
        used.secrets =
            variables.into_iter().map(|(variable, name)| (variable, SecretRef::newest(name))).collect();
        used.config = None;
        for name in named_secrets(&used) {
            if self.secret(&SecretId { tenant: app.tenant.clone(), name: name.clone() }).is_none() {
                missing.push(Missing::Secret(name));
            }
        }
        missing
    }

    /// Whether a release with only the manifest's variables records their origins. That means nothing, but changes its
    /// hash, so it follows the app's present release: an unchanged deploy must not restart the app.
    fn records_manifest_origins(&self, app: &AppKey) -> bool {
        match self.app(app).and_then(|app| self.base_release(app)) {
            Some(present) if has_only_manifest(&present.spec) => present.spec.config.is_some(),
            _ => self.config(&ConfigKey::of_app(app)).is_some(),
        }
    }

    /// Whether any config that a deploy read has changed since.
    pub fn has_config_moved(&self, reads: &BTreeMap<ConfigKey, u64>) -> bool {
        reads.iter().any(|(key, modified)| self.config(key).map_or(0, |record| record.modified) != *modified)
    }

    /// The apps whose serving or target release uses the set.
    pub fn apps_with_set(&self, tenant: &TenantName, set: &ConfigSetName) -> Vec<AppKey> {
        let apps = self.apps.values().filter(|app| app.key.tenant == *tenant && !app.removing);
        apps.filter(|app| self.current_releases(app).any(|release| release.spec.config_sets().contains(set)))
            .map(|app| app.key.clone())
            .collect()
    }

    pub(crate) fn set_config(
        &mut self,
        fx: &mut Effects<'_>,
        key: &ConfigKey,
        wanted: &BTreeMap<String, Option<String>>,
    ) -> Result<Reply, Rejection> {
        for (name, value) in wanted {
            check_variable(name, value.as_deref().unwrap_or_default()).map_err(Rejection::Invalid)?;
        }

        self.check_config_owner(key)?;

        let old = self.configs.get(key);
        let is_set = matches!(key.owner, Owner::Set(_));
        let is_ownerless = self.is_ownerless(key);

        let mut record =
            old.map_or_else(|| ConfigRecord::new(key.clone()), |record| ConfigRecord::clone(record));
        let changes = record.difference(wanted);
        let former_secrets = record.secret_names();

        // An empty set is still created: a manifest may name it before it has variables.
        if changes.is_empty() && (old.is_some() || !is_set) {
            return Ok(Reply::Unchanged);
        }

        let names: Vec<&str> = changes.keys().map(String::as_str).collect();
        let message = format!("config of {key} changed: {}", names.join(", "));
        record.change(fx.command.at, &fx.command.by, changes).map_err(Rejection::Invalid)?;
        record.modified = fx.index;
        fx.event(EventKind::ConfigChanged, key.app().as_ref(), key.to_string(), message)
            .stating(Fact::VariablesChanged);

        // An emptied config without an app was probably a typo, and no app removal would clean it up.
        if is_ownerless && !is_set && record.values.is_empty() && record.secrets.is_empty() {
            self.configs.remove(key);
        } else {
            self.configs.insert(key.clone(), Arc::new(record));
        }
        self.drop_unused_readable_secrets(&key.tenant, former_secrets.into_values());

        Ok(Reply::Done)
    }

    /// Checks that the config may be changed or created.
    pub(super) fn check_config_owner(&self, key: &ConfigKey) -> Result<(), Rejection> {
        if let Some(app) = key.app()
            && self.apps.get(&app).is_some_and(|app| app.removing)
        {
            return Err(Rejection::Conflict(format!("app {app} is being removed")));
        }

        let without_app = || {
            let all = self.configs.keys().filter(|known| known.tenant == key.tenant);
            all.filter(|known| self.is_ownerless(known)).count()
        };
        if !self.configs.contains_key(key) && self.is_ownerless(key) && without_app() >= SETS_MAX {
            return Err(Rejection::Conflict(format!(
                "the limit of {SETS_MAX} config sets and configs of undeployed apps is reached: remove unused ones (see `nodectl config ls`)"
            )));
        }
        Ok(())
    }

    /// Whether the config is a set or belongs to an app that does not exist.
    fn is_ownerless(&self, key: &ConfigKey) -> bool {
        key.app().is_none_or(|app| !self.apps.contains_key(&app))
    }

    pub(crate) fn remove_config_set(
        &mut self,
        fx: &mut Effects<'_>,
        tenant: &TenantName,
        set: &ConfigSetName,
    ) -> Result<Reply, Rejection> {
        let key = ConfigKey::of_set(tenant, set);
        if !self.configs.contains_key(&key) {
            return Err(Rejection::NotFound(format!(
                "there is no config set {set}: see `nodectl config ls`"
            )));
        }

        let users: Vec<String> = self.apps_with_set(tenant, set).iter().map(ToString::to_string).collect();
        if !users.is_empty() {
            return Err(Rejection::Conflict(format!(
                "the config set {set} is in use by {}: take it out of `config` in their manifests, and deploy them",
                users.join(", ")
            )));
        }

        let secrets = self.configs.remove(&key).map(|record| record.secret_names()).unwrap_or_default();
        self.drop_unused_readable_secrets(tenant, secrets.into_values());
        fx.event(EventKind::ConfigChanged, None, key.to_string(), format!("config set {set} removed"));
        Ok(Reply::Done)
    }
}
