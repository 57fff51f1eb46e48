//! Restores an app's own variables when it returns to an earlier release. Otherwise the next release
//! would bring back the values that were rolled back.

use super::Effects;
use super::secrets::own_secrets::own_secrets;
use crate::app::config::{Changed, ConfigKey, Origin, describe_secret, is_secret_description};
use crate::app::secret::SecretRef;
use crate::app::{App, AppSpec, Deployment, DeploymentStatus, Release};
use crate::cluster::features::{LEVEL_3, LEVEL_4, LEVEL_7, LEVEL_8, LEVEL_9};
use crate::command::Reply;
use crate::ids::AppKey;
use crate::instance::Desired;
use crate::state::ClusterState;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The number of no config change, for a rollback that restored secrets but no other variables.
const ONLY_SECRETS: u64 = 0;
/// The uptime that ends a crash loop, as in the agent.
const STABLE_AFTER: Duration = Duration::from_secs(30);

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
        keeps_secrets: bool,
    ) -> Option<u64> {
        if self.feature_level < LEVEL_3 {
            return None;
        }
        let spec = &self.with_later_secrets(release);

        // The last deployment may have been reverted, with its variables still in the config.
        let last = self.deployments_of(&app.key).last();
        let has_failed = last
            .is_some_and(|it| matches!(it.status, DeploymentStatus::Failed | DeploymentStatus::Reverted))
            || !self.has_working_release(app);
        let left = [app.target, app.serving, last.map(|deployment| deployment.release)].into_iter().flatten();
        let left: Vec<_> = left.filter_map(|number| self.release(&app.key, number)).cloned().collect();
        // An earlier rollback to one of them has given the config the later secrets.
        let as_restored: Vec<AppSpec> = left.iter().map(|release| self.with_later_secrets(release)).collect();
        let specs = left.iter().map(|release| &*release.spec).chain(&as_restored);
        let mut secrets = Self::secrets_to_restore(specs, spec);
        // Nobody can read a secret back, so the app keeps a later one for its next release, unless that may be the
        // cause of the failure.
        let drops_later = self.feature_level < LEVEL_4 || (self.feature_level >= LEVEL_9 && has_failed);
        secrets.retain(|_, secret| !keeps_secrets && (secret.is_some() || drops_later));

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

    /// The variables that the command of a deploy has changed, with those of a rollout that it supersedes. Empty if
    /// the app does not work now: its owner may be adding the missing variables one by one.
    pub(super) fn variables_to_undo(&self, fx: &Effects<'_>, app: &App, spec: &AppSpec) -> BTreeSet<String> {
        let is_derived = spec.basis.as_ref().is_some_and(|basis| !basis.is_manifest);
        let applies = self.feature_level >= LEVEL_7 && is_derived && self.has_working_release(app);
        let record = self.config(&ConfigKey::of_app(&app.key));
        let Some(record) = record.filter(|record| applies && record.modified == fx.index) else {
            return BTreeSet::new();
        };

        let changes = record.history.iter().filter(|change| change.at == fx.command.at);
        let superseded = app.deployment.and_then(|id| self.deployments.get(&(app.key.clone(), id)));
        let earlier = superseded.into_iter().flat_map(|deployment| &deployment.changed_variables);
        let changes = changes.flat_map(|change| &change.changes);
        let undone = changes.filter(|(name, changed)| self.may_undo(app, spec, name, changed));
        undone.map(|(name, _)| name).chain(earlier).cloned().collect()
    }

    /// Whether the failure of the deploy of `spec` may undo a change. A secret whose command has succeeded is final:
    /// one that the caller does not wait for, and one that was saved without a deploy.
    fn may_undo(&self, app: &App, spec: &AppSpec, variable: &str, changed: &Changed) -> bool {
        let secret = |value: &Option<String>| value.clone().filter(|value| is_secret_description(value));
        let serving = app.serving.and_then(|number| self.release(&app.key, number));
        let deployed = serving.and_then(|it| own_secrets(&it.spec).get(variable).map(describe_secret));
        let is_plain = deployed.is_none() && secret(&changed.before).or(secret(&changed.after)).is_none();

        let is_awaited = spec.basis.as_ref().is_some_and(|basis| basis.restores_secrets);
        self.feature_level < LEVEL_8 || is_plain || (is_awaited && secret(&changed.before) == deployed)
    }

    /// Whether a release serves, and none of its processes has only crashed instances.
    pub(super) fn has_working_release(&self, app: &App) -> bool {
        let mut works = BTreeMap::new();
        for instance in self.instances_of(&app.key) {
            if Some(instance.release) == app.serving && instance.desired == Desired::Run {
                let seen = &instance.observed;
                // A server that listens before it crashes is briefly ready in each attempt.
                let is_stable = seen.failures == 1
                    || seen.started_at.is_some_and(|at| self.now.since(at) >= STABLE_AFTER);
                *works.entry(&instance.process).or_insert(false) |=
                    seen.failures == 0 || (seen.ready && is_stable);
            }
        }
        app.serving.is_some() && works.into_values().all(|works| works)
    }

    /// Resets the `changed_variables` of a failed rollout, except those that were changed again, and returns their
    /// names. As in the watch, variables that came with a new image are kept.
    pub(super) fn undo_changed_variables(
        &mut self,
        fx: &mut Effects<'_>,
        deployment: &Deployment,
    ) -> Option<Vec<String>> {
        let key = ConfigKey::of_app(&deployment.app);
        let record = self.config(&key)?;
        let failed = self.release(&deployment.app, deployment.release)?;
        let served =
            self.release(&deployment.app, deployment.previous?).filter(|it| it.image == failed.image)?;
        let mut previous = self.with_later_secrets(served);
        // `config set` has encrypted a password without being asked to, which must not make its failure last.
        for (name, _) in own_secrets(&failed.spec).iter().filter(|(_, secret)| secret.name.is_readable()) {
            if let Some((value, config)) = served.spec.env.get(name).zip(previous.config.as_mut()) {
                config.origins.insert(name.clone(), served.spec.origin(name));
                previous.secrets.remove(name);
                previous.env.insert(name.clone(), value.clone());
            }
        }

        let failed_values = own_variables(&failed.spec);
        let failed_secrets = own_secrets(&failed.spec);
        let previous_values = own_variables(&previous);
        let previous_secrets = own_secrets(&previous);

        let mut values = BTreeMap::new();
        let mut secrets = WantedSecrets::new();
        for name in &deployment.changed_variables {
            let present = (record.values.get(name), record.secrets.get(name));
            let wanted = (previous_values.get(name), previous_secrets.get(name));
            if present == wanted || present != (failed_values.get(name), failed_secrets.get(name)) {
                continue;
            }
            if let Some(secret) = previous_secrets.get(name) {
                secrets.insert(name.clone(), Some(secret.clone()));
            } else {
                values.insert(name.clone(), previous_values.get(name).cloned());
            }
        }

        let names: Vec<String> = values.keys().chain(secrets.keys()).cloned().collect();
        // A config that would become too large stays as it is.
        if names.is_empty() || self.set_config(fx, &key, &values).is_err() {
            return None;
        }
        self.give_secrets(fx, &deployment.app, &secrets);
        Some(names)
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
        deployment.config_change.filter(|_| !deployment.keeps_secrets)?;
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
pub(crate) fn own_variables(spec: &AppSpec) -> BTreeMap<String, String> {
    let own = spec.env.iter().filter(|(name, _)| spec.origin(name) == Origin::App);
    own.map(|(name, value)| (name.clone(), value.clone())).collect()
}
