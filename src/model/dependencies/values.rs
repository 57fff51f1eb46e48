//! The values that a provider supplies with an approval, and their rollout.
//!
//! Each value is a secret of the consumer's tenant under a reserved name, which no manifest may use. Delivery,
//! backups and key rotation therefore need no special case. A changed value marks its app as due, and the first
//! command that finds the app idle deploys its serving release again with the current values and no other change.

use super::requests::{DUE, RequestKey, full_name};
use crate::ClusterState;
use crate::app::config::{Merged, Origin};
use crate::app::network::Dependency;
use crate::app::secret::{Sealed, SecretId, SecretRef};
use crate::app::{App, AppSpec, Release};
use crate::apply::Effects;
use crate::cluster::settings::SettingChange;
use crate::command::{Action, Command, Rejection, Reply, Touched};
use crate::event::Event;
use crate::ids::{AppKey, ReleaseNumber, SecretName, TenantName};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Fits a certificate chain. The values count towards the limit on the consumer's secrets.
pub const VALUE_BYTES_MAX: usize = 16 * 1024;

const NAME_PREFIX: &str = "dep--";
const NAME_DIGITS: usize = 32;
const HASH_SUFFIX_DIGITS: usize = 16;
/// Of the releases that differ only in values, the first one is kept, and this many of the newest.
const ROTATIONS_KEPT: usize = 3;

/// A secret, its next version and its value.
pub type SealedValue = (SecretId, u64, Sealed);

/// The relation of an app's releases to the values that it is approved for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// No release is serving, so the next deploy gets the values.
    NotDeployed,
    Current,
    RollingOut,
    /// The rollout starts by itself, once this reason is gone.
    Waiting(String),
    /// The rollout failed or was cancelled.
    Outdated,
}

impl SecretName {
    /// Whether the name is reserved for the value of an approval.
    pub fn is_dependency_value(&self) -> bool {
        let digits = self.as_str().strip_prefix(NAME_PREFIX).unwrap_or_default();
        digits.len() == NAME_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
    }
}

impl RequestKey {
    /// The secret that stores the value `name`.
    pub fn secret(&self, name: &str) -> SecretId {
        let hash = blake3::hash(format!("{}/{name}", self.setting()).as_bytes()).to_hex();
        let name = SecretName::new(&format!("{NAME_PREFIX}{}", &hash[..NAME_DIGITS])).expect("a DNS label");
        SecretId { tenant: self.consumer.tenant.clone(), name }
    }

    /// The variable in which the consumer gets the value `name`.
    pub fn variable(&self, name: &str) -> String {
        let dependency = Dependency {
            tenant: Some(self.provider.tenant.clone()),
            app: self.provider.app.clone(),
            alias: None,
        };
        format!("{}{name}", dependency.variable_prefix())
    }
}

impl AppSpec {
    /// The spec without its values, and the suffix that stands for them in a release's hash. `None` if it has no
    /// values. `apply` cannot encode a spec, but can replace the suffix.
    pub fn split_dependency_values(&self) -> Option<(AppSpec, String)> {
        let suffix = Some(self.hash_suffix()).filter(|suffix| !suffix.is_empty())?;
        let mut rest = self.clone();
        for (variable, _) in self.dependency_values() {
            rest.remove_variable(variable);
        }
        Some((rest, suffix))
    }

    fn dependency_values(&self) -> impl Iterator<Item = (&String, &SecretRef)> {
        self.secrets.iter().filter(|(_, secret)| secret.name.is_dependency_value())
    }

    pub(crate) fn hash_suffix(&self) -> String {
        let line = |(variable, secret): (&String, &SecretRef)| {
            format!("{variable} {} {}\n", secret.name, secret.version)
        };
        let lines: String = self.dependency_values().map(line).collect();
        if lines.is_empty() {
            return lines;
        }
        blake3::hash(lines.as_bytes()).to_hex()[..HASH_SUFFIX_DIGITS].to_owned()
    }

    pub(crate) fn remove_variable(&mut self, variable: &str) {
        self.env.remove(variable);
        self.secrets.remove(variable);
        if let Some(config) = &mut self.config {
            config.origins.remove(variable);
        }
    }
}

impl Release {
    /// Equal for releases that differ only in the values of approvals.
    pub(crate) fn hash_without_values(&self) -> &str {
        self.hash.strip_suffix(self.spec.hash_suffix().as_str()).unwrap_or(&self.hash)
    }
}

impl ClusterState {
    pub fn value_delivery(&self, key: &AppKey) -> Delivery {
        let Some(app) = self.app(key).filter(|app| app.serving.is_some() && !app.removing) else {
            return Delivery::NotDeployed;
        };
        let is_current = |number: Option<ReleaseNumber>| {
            let release = number.and_then(|number| self.release(key, number));
            release.is_some_and(|release| self.with_current_values(key, &release.spec).is_none())
        };

        if is_current(app.serving) {
            Delivery::Current
        } else if app.deployment.is_some() && is_current(app.target) {
            Delivery::RollingOut
        } else if self.setting(&due_key(key)).is_some() {
            Delivery::Waiting(self.obstacle_to_values(app).unwrap_or_else(|| "it cannot be deployed".into()))
        } else {
            Delivery::Outdated
        }
    }

    /// The secrets that a deploy of `consumer` in `environment` gets from `provider`, by variable.
    pub(super) fn approved_values(
        &self,
        consumer: &AppKey,
        provider: &AppKey,
        environment: Option<&str>,
    ) -> BTreeMap<String, SecretName> {
        let mut values = BTreeMap::new();
        for (key, request) in self.approvals_for(consumer, provider, environment) {
            values.extend(request.variables.iter().map(|name| (key.variable(name), key.secret(name).name)));
        }
        values
    }

    /// Stores new versions of the values `names`. The caller then lists them in the request.
    pub(super) fn store_values(
        &mut self,
        fx: &mut Effects<'_>,
        key: &RequestKey,
        names: &BTreeSet<String>,
        values: &[SealedValue],
    ) -> Result<(), Rejection> {
        let author = format!("tenant {}", key.provider.tenant);
        for (id, version, sealed) in values {
            let action = Action::SetSecret { id: id.clone(), version: *version, sealed: sealed.clone() };
            // Its event is dropped: the secret's name means nothing to users.
            self.act_as(fx, &author, action)?;
        }

        // The API leaves out a value that was the same when it looked.
        match names.iter().find(|name| self.secret(&key.secret(name)).is_none()) {
            Some(name) => Err(Rejection::Conflict(format!("the value {name} was just changed: try again"))),
            None => Ok(()),
        }
    }

    /// Deletes the values among `names` that no approval lists and no release pins.
    pub(crate) fn drop_unused_values(&mut self, tenant: &TenantName, names: &BTreeSet<SecretName>) {
        let mut unused: BTreeSet<SecretName> =
            names.iter().filter(|name| name.is_dependency_value()).cloned().collect();
        if unused.is_empty() {
            return;
        }

        for (key, request) in self.requests_by_tenant(tenant) {
            for name in &request.variables {
                unused.remove(&key.secret(name).name);
            }
        }
        for secret in self.pinned(tenant, names) {
            unused.remove(&secret.name);
        }

        for name in unused {
            if let Some(secret) = self.secrets.remove(&SecretId { tenant: tenant.clone(), name }) {
                self.secret_floor = self.secret_floor.max(secret.newest());
            }
        }
    }

    pub(crate) fn mark_values_due(&mut self, fx: &mut Effects<'_>, app: &AppKey) {
        if self.app(app).is_some() {
            // If the settings are full, `why` reports the values as outdated.
            let _ = self.change_settings(&[SettingChange::set(due_key(app), "")]);
            fx.touch(app);
        }
    }

    pub(super) fn clear_values_due(&mut self, app: &AppKey) {
        self.settings.remove(&due_key(app));
    }

    /// Starts the rollouts that are due among the apps that the command has touched.
    pub(crate) fn roll_out_due_values(&mut self, fx: &mut Effects<'_>) {
        if fx.touched.apps.is_empty() || self.settings_under(DUE).next().is_none() {
            return;
        }

        let is_due = |key: &&AppKey| self.setting(&due_key(key)).is_some();
        let due = fx.touched.apps.iter().filter(is_due).filter_map(|key| self.app(key).cloned());
        for app in due.collect::<Vec<_>>() {
            if self.roll_out_values(fx, &app) {
                self.clear_values_due(&app.key);
            }
        }
    }

    /// The release that a rollback to `release` deploys. As with an add-on's credentials, the values stay the
    /// current ones: the provider may no longer accept the old ones, or may have revoked them.
    pub(crate) fn release_with_current_values(
        &mut self,
        fx: &Effects<'_>,
        app: &mut App,
        release: &Release,
    ) -> ReleaseNumber {
        let Some(mut spec) = self.with_current_values(&app.key, &release.spec) else { return release.number };
        spec.metadata = Arc::new(self.metadata_for_copy(release));
        let hash = format!("{}{}", release.hash_without_values(), spec.hash_suffix());
        if let Some(same) = self.releases_of(&app.key).find(|other| other.hash == hash) {
            return same.number;
        }

        let number = ReleaseNumber(app.next_release);
        app.next_release += 1;
        if let Some(edits) = app.edits.get(&release.number).cloned() {
            app.edits.insert(number, edits);
        }

        let (created_at, created_by) = (fx.command.at, fx.command.by.clone());
        let new = Release { number, hash, spec: Arc::new(spec), created_at, created_by, ..release.clone() };
        self.releases.insert((app.key.clone(), number), Arc::new(new));
        number
    }

    /// The releases to forget early, so that a provider's rotations do not displace the app's own history.
    pub(crate) fn surplus_value_releases(&self, key: &AppKey) -> Vec<ReleaseNumber> {
        let mut by_content = BTreeMap::<&str, Vec<ReleaseNumber>>::new();
        for release in self.releases_of(key) {
            by_content.entry(release.hash_without_values()).or_default().push(release.number);
        }

        let surplus = by_content.values().flat_map(|numbers| numbers[1..].iter().rev().skip(ROTATIONS_KEPT));
        surplus.copied().collect()
    }

    /// `spec` with the values that the app is approved for now; `None` if it has them.
    pub(crate) fn with_current_values(&self, key: &AppKey, spec: &AppSpec) -> Option<AppSpec> {
        if spec.dependency_values().next().is_none() && !self.has_requested_dependency(key, spec) {
            return None;
        }

        let mut merged = Merged::default();
        self.inject_dependencies(key, spec, &mut merged);
        let wanted = merged.secrets.iter().filter(|(_, name)| name.is_dependency_value());
        let held = spec.dependency_values().map(|(variable, _)| variable);

        let mut new = spec.clone();
        for variable in wanted.map(|(variable, _)| variable).chain(held) {
            let origin = spec.config.as_ref()?.origins.get(variable);
            let is_overridden = origin.is_some_and(|origin| !matches!(origin, Origin::Dependency(_)));
            if is_overridden || spec.network.attached.contains_key(variable) {
                continue;
            }

            new.remove_variable(variable);
            if let Some(name) = merged.secrets.get(variable) {
                let stored = self.secret(&SecretId { tenant: key.tenant.clone(), name: name.clone() })?;
                let secret = SecretRef { name: name.clone(), version: stored.newest() };
                new.secrets.insert(variable.clone(), secret);
            }
            new.env.extend(merged.values.get(variable).map(|value| (variable.clone(), value.clone())));
            if let Some((config, origin)) = new.config.as_mut().zip(merged.origins.get(variable)) {
                config.origins.insert(variable.clone(), origin.clone());
            }
        }

        (new != *spec).then_some(new)
    }

    /// Returns whether the app is no longer due. There is one attempt: a failed rollout is not repeated.
    fn roll_out_values(&mut self, fx: &mut Effects<'_>, app: &App) -> bool {
        if app.deployment.is_some() {
            return false;
        }
        let Some(release) = app.serving.and_then(|number| self.release(&app.key, number)).cloned() else {
            return true;
        };
        let Some(spec) = self.with_current_values(&app.key, &release.spec) else { return true };
        if self.obstacle_to_values(app).is_some() {
            return false;
        }

        let action = Action::Deploy {
            app: app.key.clone(),
            image: release.image.clone(),
            image_name: release.image_name.clone(),
            hash: format!("{}{}", release.hash_without_values(), spec.hash_suffix()),
            spec: Arc::new(AppSpec { basis: Some(self.basis_of(&release)), ..spec }),
            force: false,
            reset_scale: false,
            reads: BTreeMap::new(),
        };
        // After a refusal that is not a known obstacle, `why` reports the values as outdated.
        for event in self.act_as(fx, "dependency values", action).unwrap_or_default() {
            let message = format!("{}, with new values from its dependencies", event.message);
            fx.event(event.kind, event.app.as_ref(), event.target, message);
        }
        true
    }

    /// Another tenant's change must not start an app, or undo a choice between releases.
    fn obstacle_to_values(&self, app: &App) -> Option<String> {
        let obstacle = if app.deployment.is_some() {
            "it is being deployed"
        } else if app.stopped {
            "it is stopped"
        } else if app.split.is_some() {
            "its traffic is split"
        } else if app.target != app.serving {
            "it is held at a failed release"
        } else {
            let release = self.release(&app.key, app.serving?)?;
            return self.check_dependencies(&app.key, &release.spec).err().map(|refusal| refusal.to_string());
        };
        Some(obstacle.to_owned())
    }

    /// Applies `action` as part of the current command, and returns its events. Its author replaces the user,
    /// who belongs to another tenant.
    fn act_as(
        &mut self,
        fx: &mut Effects<'_>,
        author: &str,
        action: Action,
    ) -> Result<Vec<Event>, Rejection> {
        let command = Command::new(fx.command.at, author, action);
        let mut inner = Effects {
            index: fx.index,
            command: &command,
            touched: Touched::default(),
            refused: 0,
            events: Vec::new(),
            filled: BTreeMap::new(),
        };

        let _: Reply = self.within_quota(&mut inner, Self::act)?;
        fx.touched.merge(inner.touched);
        Ok(inner.events)
    }
}

fn due_key(app: &AppKey) -> String {
    format!("{DUE}{}", full_name(app))
}
