//! Readable secrets: the passwords that were given as plain variables, with `config set` or `--env`.
//!
//! They are encrypted like any secret, but a deployer can read them back with `config get`. The name marks them, so
//! that the property follows a secret through releases, rollbacks and backups.

use crate::app::config::ConfigKey;
use crate::app::secret::SecretId;
use crate::cluster::features::LEVEL_8;
use crate::ids::{AppKey, SecretName, TenantName};
use crate::state::ClusterState;
use std::collections::BTreeSet;

/// Precedes the hash. No other derived name has a last part of this length.
const MARK: &str = "-cfg";
const HASH_DIGITS: usize = 8;
/// Leaves room for the mark and the hash in a name of 40 characters.
const PREFIX_BYTES_MAX: usize = 28;

impl SecretName {
    /// Such as `shop-stripe-key-cfg1f2e3d4c`. Each `seed` gives another name.
    pub fn readable(owner: &str, variable: &str, seed: &str) -> Self {
        let prefix = Self::prefix_of_variable(owner, variable, PREFIX_BYTES_MAX);
        let hash = blake3::hash(format!("{owner}/{variable}/{seed}").as_bytes()).to_hex();
        Self::new(&format!("{prefix}{MARK}{}", &hash[..HASH_DIGITS])).expect("a DNS label")
    }

    /// Whether `config get` may print the value.
    pub fn is_readable(&self) -> bool {
        let hash = self.as_str().rsplit_once(MARK).map_or("", |(_, hash)| hash);
        hash.len() == HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit())
    }
}

impl ClusterState {
    /// The readable secret for a variable of a config: its present one, or else one that does not exist.
    pub fn readable_secret_of_config(&self, key: &ConfigKey, variable: &str) -> SecretId {
        let present = self.config(key).and_then(|record| record.secrets.get(variable));
        if let Some(secret) = present.filter(|secret| secret.name.is_readable()) {
            return SecretId { tenant: key.tenant.clone(), name: secret.name.clone() };
        }
        self.new_readable_secret(key, variable)
    }

    /// A readable secret for a variable of the app or set, which does not exist yet.
    pub fn new_readable_secret(&self, key: &ConfigKey, variable: &str) -> SecretId {
        let name = |number| SecretName::readable(key.owner.name(), variable, &format!("{key} {number}"));
        let mut ids = (0..u32::MAX).map(|number| SecretId { tenant: key.tenant.clone(), name: name(number) });
        ids.find(|id| self.secret(id).is_none()).expect("there are fewer secrets than names")
    }

    /// The variables of the app's next release whose secrets cannot be read back.
    pub fn unreadable_variables(&self, app: &AppKey) -> BTreeSet<String> {
        let release = self.app(app).and_then(|app| self.base_release(app));
        let spec = release.map(|release| release.spec.clone()).unwrap_or_default();
        let mut secrets = match self.configure(app, &spec) {
            Ok(next) => next.spec.secrets,
            Err(_) => spec.secrets.clone(),
        };
        secrets.extend(self.config(&ConfigKey::of_app(app)).into_iter().flat_map(|it| it.secrets.clone()));

        let mut names = self.secret_variables(app);
        names.retain(|name| secrets.get(name).is_none_or(|secret| !secret.name.is_readable()));
        names
    }

    /// Deletes those of the readable secrets that no config or release has any longer. Their user never chose to
    /// create them, and so would not remove them.
    pub(crate) fn drop_unused_readable_secrets(
        &mut self,
        tenant: &TenantName,
        names: impl IntoIterator<Item = SecretName>,
    ) {
        let mut unused: BTreeSet<SecretName> = names.into_iter().filter(SecretName::is_readable).collect();
        if self.feature_level < LEVEL_8 || unused.is_empty() {
            return;
        }

        let pinned = self.pinned(tenant, &unused);
        let configs = self.configs.values().filter(|record| record.key.tenant == *tenant);
        for secret in configs.flat_map(|record| record.secrets.values()).chain(&pinned) {
            unused.remove(&secret.name);
        }
        // A release does not pin a secret of its manifest while its config overrides that variable.
        let releases = self.releases.values().filter(|release| release.app.tenant == *tenant);
        for config in releases.filter_map(|release| release.spec.config.as_ref()) {
            unused.retain(|name| !config.manifest_secrets.values().any(|named| named == name));
        }

        for name in unused {
            let id = SecretId { tenant: tenant.clone(), name };
            if self.publishers_of(&id).is_empty()
                && let Some(secret) = self.secrets.remove(&id)
            {
                self.secret_floor = self.secret_floor.max(secret.newest());
            }
        }
        self.drop_data_keys();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::AppName;

    #[test]
    fn no_name_of_secret_set_is_readable() {
        for (app, variable) in [("shop", "STRIPE_KEY"), ("cfg", "CFG"), (&*"a".repeat(40), "CFG12345678")] {
            assert!(SecretName::readable(app, variable, "").is_readable());
            assert!(!SecretName::of_variable(&AppName::new(app).unwrap(), variable).is_readable());
        }
    }
}
