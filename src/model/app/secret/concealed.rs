//! Finds the plain values that must not be shown, because their variable has become a secret since.
//!
//! Releases are immutable and a rollback needs their values, so these stay in the state and the API hides them.

use crate::ClusterState;
use crate::app::config::{ConfigChange, ConfigKey, is_secret_description};
use crate::app::{AppSpec, Release};
use crate::ids::AppKey;
use std::collections::{BTreeMap, BTreeSet};

/// Stands for a concealed value.
pub const CONCEALED: &str = "(now a secret)";

impl AppSpec {
    /// The variables that are secrets for at least one process.
    pub fn secret_variables(&self) -> impl Iterator<Item = String> {
        self.secrets.keys().chain(self.all_processes().flat_map(|process| process.secrets.keys())).cloned()
    }

    /// Replaces the plain values of `variables`.
    pub fn conceal(&mut self, variables: &BTreeSet<String>) {
        let conceal = |env: &mut BTreeMap<String, String>| {
            for (name, value) in env {
                if variables.contains(name) {
                    CONCEALED.clone_into(value);
                }
            }
        };
        conceal(&mut self.env);
        self.for_each_process(|process| conceal(&mut process.env));
        if let Some(config) = &mut self.config {
            conceal(&mut config.manifest);
        }

        // An edit repeats the value, alone or in the table of an added process.
        let metadata = std::sync::Arc::make_mut(&mut self.metadata);
        for edit in metadata.edits.iter_mut().chain(&mut metadata.rebased_edits) {
            let is_variable = edit.path.last().is_some_and(|name| variables.contains(name));
            for text in edit.original.iter_mut().chain(&mut edit.value) {
                if is_variable
                    || (text.starts_with('{') && variables.iter().any(|name| text.contains(name.as_str())))
                {
                    *text = format!("{CONCEALED:?}");
                }
            }
        }
    }
}

impl ClusterState {
    /// The variables that are secrets in the app's next release, whatever their source.
    pub fn secret_variables(&self, app: &AppKey) -> BTreeSet<String> {
        let release = self.app(app).and_then(|app| self.base_release(app));
        let spec = release.map(|release| release.spec.clone()).unwrap_or_default();

        let mut names = self.own_secret_variables(app);
        match self.configure(app, &spec) {
            Ok(next) => names.extend(next.spec.secret_variables()),
            Err(_) => names.extend(spec.secret_variables()),
        }
        names
    }

    /// The variables that `secret set --app` has set.
    pub fn own_secret_variables(&self, app: &AppKey) -> BTreeSet<String> {
        let record = self.config(&ConfigKey::of_app(app));
        record.into_iter().flat_map(|record| record.secrets.keys().cloned()).collect()
    }

    /// The variables whose plain values in `release` are concealed.
    pub fn concealed_variables(&self, release: &Release) -> BTreeSet<String> {
        let mut names = self.own_secret_variables(&release.app);
        names.extend(release.spec.secrets.keys().cloned());
        for later in self.releases_of(&release.app).filter(|other| other.number > release.variables_of()) {
            names.extend(later.spec.secret_variables());
        }
        names
    }

    /// A config's history, newest first, without the concealed values.
    pub fn concealed_history(&self, key: &ConfigKey) -> Vec<ConfigChange> {
        let Some(record) = self.config(key) else { return Vec::new() };
        let mut history: Vec<ConfigChange> = record.history.iter().rev().cloned().collect();
        let Some(app) = key.app() else { return history };

        let mut names = self.secret_variables(&app);
        for change in &mut history {
            let later = self.releases_of(&app).filter(|release| release.created_at > change.at);
            names.extend(later.flat_map(|release| release.spec.secret_variables()));

            for (name, changed) in &mut change.changes {
                if changed.after.as_deref().is_some_and(is_secret_description) {
                    names.insert(name.clone());
                }
                for value in changed.before.iter_mut().chain(&mut changed.after) {
                    if names.contains(name) && !is_secret_description(value) {
                        CONCEALED.clone_into(value);
                    }
                }
            }
        }
        history
    }
}
