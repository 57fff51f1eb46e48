//! Stores the passwords among plain variables as readable secrets, so that they never enter the log unencrypted.

use crate::public::edits::secret::SecretValues;
use crate::transaction::Transaction;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::app::config::{ConfigKey, Origin, Owner, check_variable, is_secret_description};
use nodectl_model::app::secret::passwords::password_in;
use nodectl_model::app::secret::{SecretId, SecretRef, SecretValue, VALUE_BYTES_MAX};
use nodectl_model::app::{AppSpec, ProcessSpec, Release};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, Digest, SecretName};
use std::collections::BTreeMap;

/// A change of a config, sorted by the way in which each value is stored.
pub(crate) struct ConfigUpdate {
    key: ConfigKey,
    /// `None` unsets.
    pub plain: BTreeMap<String, Option<String>>,
    /// The variables that are secrets already, and cannot be read back.
    pub secrets: SecretValues,
    pub passwords: SecretValues,
}

impl ConfigUpdate {
    /// An import leaves a password unencrypted that the config has so, because scripts repeat it at every deploy.
    pub fn sort(
        state: &ClusterState,
        key: &ConfigKey,
        values: BTreeMap<String, Option<String>>,
        is_import: bool,
    ) -> Result<Self, Fault> {
        let unreadable = key.app().map(|app| state.unreadable_variables(&app)).unwrap_or_default();
        let present =
            |name: &str| state.config(key).filter(|_| is_import).and_then(|record| record.values.get(name));

        let mut plain = BTreeMap::new();
        let mut secrets = SecretValues::new();
        let mut passwords = SecretValues::new();
        for (name, value) in values {
            match value {
                Some(value) if is_secret_description(&value) => {
                    return Err(Fault::Invalid(format!(
                        "the value of {name} only describes a secret: read the real one with `nodectl config get {name}`"
                    )));
                }
                Some(value) if unreadable.contains(&name) => {
                    secrets.insert(name, SecretValue::new(value.into_bytes()));
                }
                Some(value) if needs_encryption(&name, &value) && present(&name) != Some(&value) => {
                    passwords.insert(name, SecretValue::new(value.into_bytes()));
                }
                value => {
                    plain.insert(name, value);
                }
            }
        }
        Ok(Self { key: key.clone(), plain, secrets, passwords })
    }
}

/// The passwords of a deploy's `--env`, and the transaction that stores them.
pub(crate) struct FlagPasswords {
    pub transaction: Transaction,
    /// The secrets that the release names in place of the values, by variable.
    secrets: BTreeMap<String, SecretName>,
}

impl FlagPasswords {
    pub fn is_empty(&self) -> bool {
        self.secrets.is_empty()
    }

    /// Lays them over the manifest's `[env]`, like the other flags.
    pub fn add_to(&self, spec: &mut AppSpec) {
        for (variable, name) in &self.secrets {
            spec.env.remove(variable);
            spec.secrets.insert(variable.clone(), SecretRef::newest(name.clone()));
            if let Some(config) = &mut spec.config {
                config.manifest.remove(variable);
                config.manifest_secrets.insert(variable.clone(), name.clone());
            }
        }
    }
}

/// An `env` table of a manifest, before an edit.
#[derive(Default)]
struct Variables {
    plain: BTreeMap<String, String>,
    secrets: BTreeMap<String, SecretName>,
}

impl Variables {
    fn of(process: Option<&ProcessSpec>) -> Self {
        let Some(process) = process else { return Self::default() };
        let secrets =
            process.secrets.iter().map(|(variable, secret)| (variable.clone(), secret.name.clone()));
        Self { plain: process.env.clone(), secrets: secrets.collect() }
    }

    /// The passwords that `edited` adds or changes. Those of the manifest's own file stay as they are.
    fn new_passwords(&self, edited: &BTreeMap<String, String>) -> SecretValues {
        let changed = edited.iter().filter(|(name, value)| self.plain.get(*name) != Some(*value));
        let passwords = changed.filter(|(name, value)| needs_encryption(name, value));
        passwords.map(|(name, value)| (name.clone(), SecretValue::new(value.clone().into_bytes()))).collect()
    }
}

impl Api {
    /// Adds the whole update, and returns the variables whose secrets change.
    pub(crate) fn add_config_update(
        &self,
        transaction: &mut Transaction,
        update: &ConfigUpdate,
    ) -> Result<Vec<String>, Fault> {
        transaction.add(Action::SetConfig { key: update.key.clone(), values: update.plain.clone() })?;
        let mut changed = self.add_passwords(transaction, &update.key, &update.passwords)?;
        if let Some(app) = update.key.app() {
            changed.extend(self.add_secret_variables(transaction, &app, &update.secrets)?);
        }
        Ok(changed)
    }

    /// Takes the passwords out of `flags`. A deploy that repeats the running image with an unencrypted password keeps
    /// that, so that it restarts nothing.
    pub(crate) fn take_flag_passwords(
        &self,
        state: &ClusterState,
        app: &AppKey,
        image: &Digest,
        flags: &mut BTreeMap<String, String>,
    ) -> Result<FlagPasswords, Fault> {
        let running = state.app(app).and_then(|app| state.base_release(app)).filter(|it| it.image == *image);
        let mut passwords = SecretValues::new();
        for (name, value) in std::mem::take(flags) {
            let is_repeated = running.is_some_and(|it| it.spec.manifest_env().get(&name) == Some(&value));
            if needs_encryption(&name, &value) && !is_repeated {
                check_variable(&name, &value)
                    .map_err(|problem| Fault::Invalid(format!("--env {problem}")))?;
                passwords.insert(name, SecretValue::new(value.into_bytes()));
            } else {
                flags.insert(name, value);
            }
        }

        let mut transaction = self.transaction(state);
        let mut secrets = BTreeMap::new();
        // A preview's manifest may name no secret, so its config gets them.
        if crate::public::forge::confinement(state, app)?.is_some() {
            self.add_passwords(&mut transaction, &ConfigKey::of_app(app), &passwords)?;
        } else {
            for (variable, value) in passwords {
                let present = state.app(app).and_then(|app| state.base_release(app));
                let present = present.and_then(|release| release.spec.manifest_secrets().remove(&variable));
                let name = self.add_manifest_password(&mut transaction, app, &variable, &value, present)?;
                secrets.insert(variable, name);
            }
        }
        Ok(FlagPasswords { transaction, secrets })
    }

    /// Replaces the passwords that an edit of `base` has put into any `env` table of `spec` by secrets.
    pub(crate) fn take_edited_passwords(
        &self,
        transaction: &mut Transaction,
        base: &Release,
        spec: &mut AppSpec,
    ) -> Result<(), Fault> {
        let is_preview = crate::public::forge::confinement(transaction.state(), &base.app)?.is_some();
        // A job repeats the variables of its process, and must keep doing so.
        let mut added: Vec<(String, SecretValue, SecretName)> = Vec::new();
        let mut take = |before: Variables,
                        env: &mut BTreeMap<String, String>,
                        secrets: &mut BTreeMap<String, SecretRef>| {
            for (variable, value) in before.new_passwords(env) {
                if is_preview {
                    return Err(Fault::Invalid(format!(
                        "a preview's manifest can have no password: run `nodectl config set {variable}=VALUE -a {}`",
                        base.app
                    )));
                }
                let same = added.iter().find(|(other, known, _)| *other == variable && *known == value);
                let present = same.map(|(.., name)| name).or(before.secrets.get(&variable)).cloned();
                let name = self.add_manifest_password(transaction, &base.app, &variable, &value, present)?;
                env.remove(&variable);
                secrets.insert(variable.clone(), SecretRef::newest(name.clone()));
                added.push((variable, value, name));
            }
            Ok(())
        };

        let before =
            Variables { plain: base.spec.manifest_env().clone(), secrets: base.spec.manifest_secrets() };
        take(before, &mut spec.env, &mut spec.secrets)?;
        let processes =
            spec.processes.iter_mut().map(|(name, process)| (base.spec.processes.get(name), process));
        let jobs = spec.jobs.iter_mut().map(|job| {
            (base.spec.jobs.iter().find(|it| it.name == job.name).map(|it| &it.process), &mut job.process)
        });
        for (before, process) in processes.chain(jobs) {
            take(Variables::of(before), &mut process.env, &mut process.secrets)?;
            for sidecar in &mut process.sidecars {
                let before = before.and_then(|it| it.sidecar(sidecar.name.as_str())).map(|it| &it.process);
                take(Variables::of(before), &mut sidecar.process.env, &mut sidecar.process.secrets)?;
            }
        }
        Ok(())
    }

    /// Returns the secret for a password in a manifest: the `present` one if it is readable and has `value`. A new value
    /// gets a new secret, so that a deploy that fails leaves the app's own value as it is.
    fn add_manifest_password(
        &self,
        transaction: &mut Transaction,
        app: &AppKey,
        variable: &str,
        value: &SecretValue,
        present: Option<SecretName>,
    ) -> Result<SecretName, Fault> {
        let state = transaction.state();
        if let Some(name) = present.filter(SecretName::is_readable) {
            let id = SecretId { tenant: app.tenant.clone(), name };
            let newest = state.secret(&id).map_or(0, |secret| secret.newest());
            if self.vault()?.open(state, &id, newest).is_ok_and(|stored| stored == *value) {
                return Ok(id.name);
            }
        }

        let id = state.new_readable_secret(&ConfigKey::of_app(app), variable);
        self.add_secret(transaction, &id, value)?;
        Ok(id.name)
    }

    /// Returns the variables that change.
    fn add_passwords(
        &self,
        transaction: &mut Transaction,
        key: &ConfigKey,
        passwords: &SecretValues,
    ) -> Result<Vec<String>, Fault> {
        if passwords.is_empty() {
            return Ok(Vec::new());
        }
        let state = transaction.state().clone();
        state.check_secret_variables_fit(key, passwords)?;

        let mut changed = Vec::new();
        let mut actions = Vec::new();
        for (variable, value) in passwords {
            check_variable(variable, &String::from_utf8_lossy(value.expose())).map_err(Fault::Invalid)?;
            let id = state.readable_secret_of_config(key, variable);
            let version = self.plan_secret(transaction, &id, value, &mut actions)?;
            let secret = SecretRef { name: id.name, version };
            if state.config(key).and_then(|record| record.secrets.get(variable)) != Some(&secret) {
                changed.push(variable.clone());
            }
            actions.push(give(key, variable.clone(), secret));
        }

        transaction.add_all(actions)?;
        Ok(changed)
    }
}

/// Names the passwords that a release has as plain variables from a config, where an earlier version stored them.
pub(crate) fn warning(spec: &AppSpec) -> Option<String> {
    let is_of_config = |name: &str| matches!(spec.origin(name), Origin::App | Origin::Set(_));
    let plain = spec.env.iter().filter(|(name, value)| is_of_config(name) && needs_encryption(name, value));
    let names: Vec<&str> = plain.map(|(name, _)| name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "stored as plain variables: {}; `nodectl config set` now makes a password a secret",
            names.join(", ")
        )
    })
}

fn needs_encryption(name: &str, value: &str) -> bool {
    password_in(name, value).is_some() && value.len() <= VALUE_BYTES_MAX
}

fn give(key: &ConfigKey, variable: String, secret: SecretRef) -> Action {
    let tenant = key.tenant.clone();
    match &key.owner {
        Owner::App(app) => Action::GiveSecret { app: AppKey { tenant, app: app.clone() }, variable, secret },
        Owner::Set(set) => Action::GiveSetSecret { tenant, set: set.clone(), variable, secret },
    }
}
