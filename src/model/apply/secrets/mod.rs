//! Applies secret updates, removals and key rotation, and tracks which versions are in use.

pub(crate) mod kept_project_secrets;
pub(crate) mod kept_secrets;
pub(crate) mod own_secrets;
pub(super) mod readable_secrets;
pub(super) mod secret_variables;

use super::Effects;
use crate::app::AppSpec;
use crate::app::secret::{
    DataKey, Sealed, Secret, SecretId, SecretRef, SecretVersion, VALUE_BYTES_MAX, named,
};
use crate::cluster::features::LEVEL_8;
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::{AppKey, SecretName, TenantName};
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Users meet the limits of each app, in `secret_variables`. These only protect the memory of the servers and
/// their snapshots, and leave room for 1,000 apps with 100 secrets each.
const TENANT_LIMITS: TenantLimits = TenantLimits { secrets: 100_000, bytes: 64 << 20 };
const TENANT_LIMITS_BEFORE_LEVEL_8: TenantLimits = TenantLimits { secrets: 1000, bytes: 16 << 20 };
/// The size of the XChaCha20-Poly1305 authentication tag.
pub(super) const TAG_BYTES: usize = 16;

struct TenantLimits {
    secrets: usize,
    /// Over all retained versions.
    bytes: usize,
}

impl TenantLimits {
    fn check(&self, secrets: usize, bytes: usize) -> Result<(), Rejection> {
        if secrets > self.secrets {
            return Err(Rejection::Conflict(format!(
                "there are {} secrets already: remove unused ones (see `nodectl secret ls`)",
                self.secrets
            )));
        }
        if bytes > self.bytes {
            return Err(Rejection::Conflict(format!(
                "secrets already take {} MiB, including the versions that releases keep: remove unused ones (see `nodectl secret ls`), or put large files in an image or a volume",
                self.bytes >> 20
            )));
        }
        Ok(())
    }
}

impl ClusterState {
    pub fn secret(&self, id: &SecretId) -> Option<&Arc<Secret>> {
        self.secrets.get(id)
    }

    /// The tenant's secrets, ordered by name.
    pub fn secrets_of<'a>(&'a self, tenant: &'a TenantName) -> impl Iterator<Item = &'a Arc<Secret>> {
        let from_first =
            self.secrets.range(SecretId { tenant: tenant.clone(), name: SecretName::lowest() }..);
        from_first.map_while(move |(id, secret)| (id.tenant == *tenant).then_some(secret))
    }

    /// Looks up one version of a secret.
    pub fn sealed(&self, id: &SecretId, version: u64) -> Option<&SecretVersion> {
        self.secrets.get(id)?.versions.get(&version)
    }

    /// The key that new values are sealed under.
    pub fn data_key(&self) -> Option<&Arc<DataKey>> {
        self.data_keys.get(&self.data_key)
    }

    /// The secret's next version. Versions are never reused, even after the secret is removed.
    pub fn next_version(&self, id: &SecretId) -> u64 {
        self.secrets.get(id).map_or(self.secret_floor, |secret| secret.newest()) + 1
    }

    /// Pins each secret in the spec to its newest version.
    ///
    /// # Errors
    /// The name of a secret that does not exist.
    pub(crate) fn pin_secrets(&self, tenant: &TenantName, spec: &mut AppSpec) -> Result<(), SecretName> {
        for secret in spec.secrets_mut() {
            let id = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
            secret.version = self.secrets.get(&id).ok_or_else(|| secret.name.clone())?.newest();
        }
        Ok(())
    }

    /// A secret whose pinned version does not exist, if any.
    pub fn missing_secret<'a>(&self, tenant: &TenantName, spec: &'a AppSpec) -> Option<&'a SecretRef> {
        spec.all_secrets().into_iter().find(|secret| {
            let id = SecretId { tenant: tenant.clone(), name: secret.name.clone() };
            self.sealed(&id, secret.version).is_none()
        })
    }

    /// The apps whose serving, target or still running releases use the secret, each with the highest version
    /// used.
    pub fn apps_with_secret(&self, id: &SecretId) -> BTreeMap<AppKey, u64> {
        self.secret_users(&id.tenant, |name| *name == id.name).remove(&id.name).unwrap_or_default()
    }

    /// [`Self::apps_with_secret`] for each wanted secret that is in use, in one pass over the tenant's apps.
    pub fn secret_users(
        &self,
        tenant: &TenantName,
        is_wanted: impl Fn(&SecretName) -> bool,
    ) -> BTreeMap<SecretName, BTreeMap<AppKey, u64>> {
        let mut users = BTreeMap::<SecretName, BTreeMap<AppKey, u64>>::new();
        for app in self.apps_of(tenant).filter(|app| !app.removing) {
            let running = self.instances_of(&app.key).map(|instance| instance.release);
            let numbers: BTreeSet<_> =
                [app.target, app.serving].into_iter().flatten().chain(running).collect();
            let releases = numbers.into_iter().filter_map(|number| self.release(&app.key, number));
            let pinned = releases.flat_map(|release| release.spec.secret_references());
            for secret in pinned.filter(|secret| is_wanted(&secret.name)) {
                let highest =
                    users.entry(secret.name.clone()).or_default().entry(app.key.clone()).or_default();
                *highest = secret.version.max(*highest);
            }
        }

        users
    }

    pub(crate) fn add_data_key(&mut self, key: &DataKey, replaces: u64) -> Result<Reply, Rejection> {
        // The key is bound to the cluster id, so one wrapped without an id could never be unwrapped.
        if self.cluster_id == 0 {
            return Err(Rejection::Conflict(
                "the cluster is still being initialized: try again in a moment".into(),
            ));
        }
        if self.data_key != replaces || self.data_keys.contains_key(&key.id) {
            return Err(Rejection::Conflict("the encryption key was just rotated: try again".into()));
        }

        self.data_keys.insert(key.id, Arc::new(key.clone()));
        self.data_key = key.id;
        self.drop_data_keys();
        Ok(Reply::Done)
    }

    pub(crate) fn set_secret(
        &mut self,
        fx: &mut Effects<'_>,
        id: &SecretId,
        version: u64,
        sealed: &Sealed,
    ) -> Result<Reply, Rejection> {
        let before = self.clone();
        self.add_version(fx, id, version, sealed)?;
        let settled = self.settle_secrets(&id.tenant, BTreeSet::from([id.name.clone()]));
        if settled.is_err() {
            *self = before;
        }
        settled.map(|()| Reply::Done)
    }

    /// The first half of setting a secret. [`Self::settle_secrets`] must follow in the same command.
    pub(super) fn add_version(
        &mut self,
        fx: &mut Effects<'_>,
        id: &SecretId,
        version: u64,
        sealed: &Sealed,
    ) -> Result<Reply, Rejection> {
        if self.next_version(id) != version || self.data_key != sealed.data_key {
            return Err(Rejection::Conflict(format!("the secret {id} was just changed: try again")));
        }
        if sealed.text.bytes.len() > VALUE_BYTES_MAX + TAG_BYTES {
            return Err(Rejection::Invalid(format!(
                "the secret {id} is too long: at most {VALUE_BYTES_MAX} bytes"
            )));
        }

        let mut versions = self.secrets.get(id).map(|secret| secret.versions.clone()).unwrap_or_default();
        let new = SecretVersion { sealed: sealed.clone(), at: fx.command.at, by: fx.command.by.clone() };
        versions.insert(version, new);

        let secret = Secret { id: id.clone(), versions, modified: fx.index };
        self.secrets.insert(id.clone(), Arc::new(secret));
        let message = format!("secret {id} set (version {version})");
        fx.event(EventKind::SecretChanged, None, id.to_string(), message);

        Ok(Reply::Done)
    }

    /// Drops the versions that new ones have replaced, and checks the tenant's limits. It reads all of the tenant's
    /// secrets and releases, so a command calls it once. After an error, the caller must restore the state.
    pub(super) fn settle_secrets(
        &mut self,
        tenant: &TenantName,
        names: BTreeSet<SecretName>,
    ) -> Result<(), Rejection> {
        self.drop_old_versions(tenant, names);

        let mut secrets = 0;
        let mut bytes = 0;
        for secret in self.secrets_of(tenant) {
            secrets += 1;
            bytes += secret.versions.values().map(|version| version.sealed.text.bytes.len()).sum::<usize>();
        }
        let limits = if self.feature_level >= LEVEL_8 { TENANT_LIMITS } else { TENANT_LIMITS_BEFORE_LEVEL_8 };
        limits.check(secrets, bytes)
    }

    pub(crate) fn remove_secret(&mut self, fx: &mut Effects<'_>, id: &SecretId) -> Result<Reply, Rejection> {
        let Some(secret) = self.secrets.get(id) else {
            return Err(Rejection::NotFound(format!("there is no secret {id}: see `nodectl secret ls`")));
        };

        if let Some((key, variable)) = self.config_with_secret(id) {
            let option = key.app().map_or_else(|| format!("--{key}"), |app| format!("-a {app}"));
            return Err(Rejection::Conflict(format!(
                "the secret {id} is the variable {variable} of {key}: run `nodectl config unset {variable} {option}` first"
            )));
        }

        let users: Vec<AppKey> = self.apps_with_secret(id).into_keys().collect();
        let names_it = |key: &AppKey| {
            let mut releases = self.apps.get(key).into_iter().flat_map(|app| self.current_releases(app));
            releases.any(|release| release.spec.all_secrets().iter().any(|secret| secret.name == id.name))
        };
        if !users.is_empty() && !users.iter().any(names_it) {
            return Err(Rejection::Conflict(format!(
                "the secret {id} is still in use by instances of {} that are stopping: try again in a moment",
                named(&users)
            )));
        }
        if !users.is_empty() {
            return Err(Rejection::Conflict(format!(
                "the secret {id} is in use by {}: take it out of their manifests, and deploy them",
                named(&users)
            )));
        }

        let publishers = self.publishers_of(id);
        if !publishers.is_empty() {
            return Err(Rejection::Conflict(format!(
                "the secret {id} is published by {}: take it out of [publish], and deploy",
                named(&publishers)
            )));
        }

        self.secret_floor = self.secret_floor.max(secret.newest());
        self.secrets.remove(id);
        self.drop_data_keys();
        fx.event(EventKind::SecretChanged, None, id.to_string(), format!("secret {id} removed"));

        Ok(Reply::Done)
    }

    /// Stores re-encrypted values, skipping versions that have since been removed.
    pub(crate) fn reseal(
        &mut self,
        fx: &mut Effects<'_>,
        items: &[(SecretId, u64, Sealed)],
    ) -> Result<Reply, Rejection> {
        if let Some((_, _, other)) = items.iter().find(|(_, _, sealed)| sealed.data_key != self.data_key) {
            return Err(Rejection::Conflict(format!(
                "the encryption key {:x} is no longer current: try again",
                other.data_key
            )));
        }

        let mut count = 0;
        for (id, version, sealed) in items {
            let Some(secret) = self.secrets.get_mut(id).map(Arc::make_mut) else { continue };
            let Some(known) = secret.versions.get_mut(version) else { continue };
            known.sealed = sealed.clone();
            count += 1;
        }

        self.drop_data_keys();
        if count == 0 {
            return Ok(Reply::Unchanged);
        }

        let message = format!("{count} secret values re-encrypted with a new key");
        fx.event(EventKind::SecretChanged, None, "secrets".into(), message);
        Ok(Reply::Done)
    }

    /// Forgets the unused versions of these secrets, after a release or an approval has let go of them.
    pub(crate) fn drop_versions(&mut self, tenant: &TenantName, names: BTreeSet<SecretName>) {
        self.drop_unused_values(tenant, &names);
        self.drop_unused_readable_secrets(tenant, names.iter().cloned());
        self.drop_old_versions(tenant, names);
    }

    /// Forgets versions of these secrets that are not the newest and that no release pins.
    fn drop_old_versions(&mut self, tenant: &TenantName, mut names: BTreeSet<SecretName>) {
        if names.is_empty() {
            return;
        }

        names.retain(|name| {
            let id = SecretId { tenant: tenant.clone(), name: name.clone() };
            self.secrets.get(&id).is_some_and(|secret| secret.versions.len() > 1)
        });
        let pinned = self.pinned(tenant, &names);
        for name in names {
            let id = SecretId { tenant: tenant.clone(), name: name.clone() };
            let Some(old) = self.secrets.get(&id) else { continue };
            let newest = old.newest();
            let mut secret = Secret::clone(old);
            let is_kept = |version: u64| {
                version == newest || pinned.contains(&SecretRef { name: name.clone(), version })
            };
            secret.versions.retain(|version, _| is_kept(*version));
            if secret.versions.len() != old.versions.len() {
                self.secrets.insert(id, Arc::new(secret));
            }
        }
        self.drop_data_keys();
    }

    /// The versions of these secrets that releases pin.
    pub(crate) fn pinned(&self, tenant: &TenantName, names: &BTreeSet<SecretName>) -> BTreeSet<SecretRef> {
        if names.is_empty() {
            return BTreeSet::new();
        }

        let of_tenant = self.releases.iter().filter(|((app, _), _)| app.tenant == *tenant);
        let all = of_tenant.flat_map(|(_, release)| release.spec.secret_references());
        all.filter(|secret| names.contains(&secret.name)).cloned().collect()
    }

    /// Every encrypted value in the state: secret versions and settings.
    pub fn sealed_values(&self) -> impl Iterator<Item = &Sealed> {
        let versions = self.secrets.values().flat_map(|secret| secret.versions.values());
        let settings = self.settings.values().filter_map(|setting| setting.secret.as_ref());
        versions.map(|version| &version.sealed).chain(settings)
    }

    /// Removes data keys that encrypt nothing, except the current one.
    pub(crate) fn drop_data_keys(&mut self) {
        if self.data_keys.len() <= 1 {
            return;
        }
        let mut used: BTreeSet<u64> = self.sealed_values().map(|sealed| sealed.data_key).collect();
        used.insert(self.data_key);
        let unused: Vec<u64> = self.data_keys.keys().copied().filter(|id| !used.contains(id)).collect();
        for id in unused {
            self.data_keys.remove(&id);
        }
    }
}
