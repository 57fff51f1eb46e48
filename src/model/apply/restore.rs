//! Restores an app's own variables when it returns to an earlier release. Otherwise the next release
//! would bring back the values that were rolled back.

use super::Effects;
use crate::app::config::{ConfigKey, Origin};
use crate::app::secret::SecretRef;
use crate::app::{App, AppSpec, Deployment, Release};
use crate::cluster::features::{LEVEL_3, LEVEL_4};
use crate::command::Reply;
use crate::ids::AppKey;
use crate::state::ClusterState;
use std::collections::BTreeMap;

/// The number of no config change, for a rollback that restored secrets but no other variables.
const ONLY_SECRETS: u64 = 0;

/// By variable; `None` unsets it.
type WantedSecrets = BTreeMap<String, Option<SecretRef>>;

impl ClusterState {
    /// Resets the variables in which the releases that `app` leaves differ from `release`. Others may hold a
    /// value that was saved with `--no-deploy`. Returns the number of the config change, if there is one.
    pub(crate) fn restore_config(
        &mut self,
        fx: &mut Effects<'_>,
        app: &App,
        release: &Release,
    ) -> Option<u64> {
        if self.feature_level < LEVEL_3 {
            return None;
        }
        let spec = &self.with_later_secrets(release);

        // The last deployment may have been reverted, with its variables still in the config.
        let last = self.deployments_of(&app.key).last().map(|deployment| deployment.release);
        let left = [app.target, app.serving, last].into_iter().flatten();
        let left: Vec<_> = left.filter_map(|number| self.release(&app.key, number)).cloned().collect();
        // An earlier rollback to one of them has given the config the later secrets.
        let as_restored: Vec<AppSpec> = left.iter().map(|release| self.with_later_secrets(release)).collect();
        let specs = left.iter().map(|release| &*release.spec).chain(&as_restored);
        let mut secrets = Self::secrets_to_restore(specs, spec);
        // Nobody can read a secret back, so the app keeps a later one for its next release.
        secrets.retain(|_, secret| secret.is_some() || self.feature_level < LEVEL_4);

        let restored = own_variables(spec);
        let mut wanted: BTreeMap<String, Option<String>> = BTreeMap::new();
        for release in &left {
            let own = own_variables(&release.spec);
            let differing =
                own.keys().chain(restored.keys()).filter(|name| own.get(*name) != restored.get(*name));
            wanted.extend(differing.map(|name| (name.clone(), restored.get(name).cloned())));
        }

        // A config that would become too large stays as it is; the API reports the remaining differences.
        let key = ConfigKey::of_app(&app.key);
        self.take_secrets(fx, &key, &secrets);
        // `undo_restore` would take the description of a secret in this change for a value.
        wanted.retain(|name, _| self.config(&key).is_none_or(|record| !record.secrets.contains_key(name)));
        let has_changed = self.set_config(fx, &key, &wanted) == Ok(Reply::Done);
        let change = self.config(&key).filter(|_| has_changed).map(|record| record.number);

        self.give_secrets(fx, &app.key, &secrets);
        change.or((!secrets.is_empty()).then_some(ONLY_SECRETS))
    }

    /// Unsets the secrets that are `None` in `wanted`.
    fn take_secrets(&mut self, fx: &mut Effects<'_>, key: &ConfigKey, wanted: &WantedSecrets) {
        let Some(record) = self.config(key) else { return };
        let taken =
            wanted.iter().filter(|(name, secret)| secret.is_none() && record.secrets.contains_key(*name));
        let unset: BTreeMap<_, _> = taken.map(|(name, _)| (name.clone(), None)).collect();
        let _ = self.set_config(fx, key, &unset);
    }

    /// A secret that was removed meanwhile stays as it is.
    fn give_secrets(&mut self, fx: &mut Effects<'_>, app: &AppKey, wanted: &WantedSecrets) {
        for (variable, secret) in wanted {
            let _ = secret.as_ref().map(|secret| self.give_secret(fx, app, variable, secret));
        }
    }

    /// Undoes the config change of a rollback that did not complete, except for variables changed since.
    pub(crate) fn undo_restore(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) {
        let secrets = self.secrets_to_undo(deployment).unwrap_or_default();
        self.take_secrets(fx, &ConfigKey::of_app(&deployment.app), &secrets);
        self.undo_values(fx, deployment);
        self.give_secrets(fx, &deployment.app, &secrets);
    }

    /// The secrets that a rollback restored and that have not changed since, with their values before it.
    fn secrets_to_undo(&self, deployment: &Deployment) -> Option<WantedSecrets> {
        deployment.config_change?;
        let previous = self.with_later_secrets(self.release(&deployment.app, deployment.previous?)?);
        let abandoned = self.with_later_secrets(self.release(&deployment.app, deployment.release)?);
        let record = self.config(&ConfigKey::of_app(&deployment.app))?;

        let restored = Self::secrets_to_restore(std::iter::once(&previous), &abandoned);
        let mut wanted = Self::secrets_to_restore(std::iter::once(&abandoned), &previous);
        wanted.retain(|name, _| restored.get(name).is_some_and(|it| it.as_ref() == record.secrets.get(name)));
        Some(wanted)
    }

    fn undo_values(&mut self, fx: &mut Effects<'_>, deployment: &Deployment) {
        let key = ConfigKey::of_app(&deployment.app);
        let Some(record) = self.config(&key).cloned() else { return };
        let change = record.history.iter().find(|change| Some(change.number) == deployment.config_change);
        let Some(change) = change else { return };

        let untouched = change
            .changes
            .iter()
            .filter(|(name, changed)| record.values.get(*name) == changed.after.as_ref())
            .filter(|(name, _)| self.feature_level < LEVEL_4 || !record.secrets.contains_key(*name));
        let wanted = untouched.map(|(name, changed)| (name.clone(), changed.before.clone())).collect();
        // As above, a config that would become too large stays as it is.
        let _ = self.set_config(fx, &key, &wanted);
    }
}

/// The variables that the release took from the app's own config.
fn own_variables(spec: &AppSpec) -> BTreeMap<String, String> {
    let own = spec.env.iter().filter(|(name, _)| spec.origin(name) == Origin::App);
    own.map(|(name, value)| (name.clone(), value.clone())).collect()
}
