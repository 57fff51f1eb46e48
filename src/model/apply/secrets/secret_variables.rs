//! Prepares a change of several secret variables of one app: checks the app's limits, and chooses the secrets that
//! store them. The API calls these once for each request. A rollback or a restore is not limited.

use super::TAG_BYTES;
use crate::app::config::{ConfigKey, VALUES_BYTES_MAX, VARIABLES_MAX};
use crate::app::secret::{SecretId, SecretValue};
use crate::command::Rejection;
use crate::ids::{AppKey, SecretName};
use crate::state::ClusterState;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

impl ClusterState {
    /// Checks that the config may have `values` beside its other secret variables. Their limits equal those of its plain
    /// variables. An app that an earlier version let exceed them can still replace its values.
    ///
    /// # Errors
    /// Names the limit.
    pub fn check_secret_variables_fit(
        &self,
        key: &ConfigKey,
        values: &BTreeMap<String, SecretValue>,
    ) -> Result<(), Rejection> {
        let before = self.secret_variable_sizes(key);
        let mut after = before.clone();
        after.extend(values.iter().map(|(variable, value)| (variable.as_str(), value.expose().len())));

        let adds_variables = after.len() > before.len();
        if adds_variables && after.len() > VARIABLES_MAX {
            return Err(Rejection::Invalid(format!(
                "{key} would have {} secret variables, but the limit is {VARIABLES_MAX}: unset some, or put \
                 them into a secret file",
                after.len()
            )));
        }

        let bytes = total_bytes(&after);
        if bytes > VALUES_BYTES_MAX && (adds_variables || total_bytes(&before) <= VALUES_BYTES_MAX) {
            return Err(Rejection::Invalid(format!(
                "the secret variables of {key} would take {} KiB, but the limit is {} KiB: mount long values \
                 as secret files",
                bytes.div_ceil(1024),
                VALUES_BYTES_MAX / 1024
            )));
        }
        Ok(())
    }

    /// [`Self::secret_for_variable`] for each variable. That reads all releases for a variable that was unset and
    /// has left its secret behind; this reads them once.
    pub fn secrets_for_variables<'a>(
        &self,
        app: &AppKey,
        variables: impl Iterator<Item = &'a String>,
    ) -> Vec<SecretId> {
        let configured = self.own_secret_variables(app);
        let of_other_apps = LazyCell::new(|| {
            let with_config =
                self.configs.keys().filter(|key| key.tenant == app.tenant).filter_map(ConfigKey::app);
            let mut others: BTreeSet<AppKey> = with_config.collect();
            others.extend(self.apps_of(&app.tenant).map(|other| other.key.clone()));
            others.remove(app);
            others.iter().flat_map(|other| self.own_secret_names(other)).collect::<BTreeSet<_>>()
        });

        let choose = |variable: &String| {
            let id =
                SecretId { tenant: app.tenant.clone(), name: SecretName::of_variable(&app.app, variable) };
            let is_left_behind = !configured.contains(variable)
                && self.secret(&id).is_some()
                && !of_other_apps.contains(&id.name);
            if is_left_behind { id } else { self.secret_for_variable(app, variable) }
        };
        variables.map(choose).collect()
    }

    /// The length of each value, by variable.
    fn secret_variable_sizes(&self, key: &ConfigKey) -> BTreeMap<&str, usize> {
        let mut sizes = BTreeMap::new();
        for (variable, secret) in self.config(key).into_iter().flat_map(|it| &it.secrets) {
            let id = SecretId { tenant: key.tenant.clone(), name: secret.name.clone() };
            let sealed_bytes = self.sealed(&id, secret.version).map_or(0, |it| it.sealed.text.bytes.len());
            sizes.insert(variable.as_str(), sealed_bytes.saturating_sub(TAG_BYTES));
        }
        sizes
    }
}

fn total_bytes(sizes: &BTreeMap<&str, usize>) -> usize {
    sizes.iter().map(|(variable, bytes)| variable.len() + bytes).sum()
}
