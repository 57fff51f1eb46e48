//! Supplies the values that a checkout lacks, usually because git ignores `.env`.
//!
//! The shell and the env files always win. A variable that neither has takes its value from the config set with the
//! project's name, or else from the last deploy, unless the file's default is the intended value.

use super::Outcome::Changed;
use super::load::Loader;
use super::load_error::LoadError;
use super::template::{Origin, Record};
use super::yaml::entries;
use super::{Error, KeyReport, Options, Source, names, relative};
use crate::dotenv::Variables;
use nodectl_model::app::secret::passwords::suggests_password;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The values that a deploy took from outside the Compose files.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Inputs {
    /// In a record, only those that its `variables` and `formulas` lack.
    pub(super) values: Variables,
    /// The names of the values that came from `.env`.
    from_env_file: BTreeSet<String>,
    /// The env files with `required: false` that existed.
    optional_files: BTreeSet<String>,
}

/// The cluster's values for a project.
#[derive(Default)]
pub struct Stored {
    pub config_set: Variables,
    /// That of the last deploy, if it has one that the caller may read.
    pub record: Option<Record>,
    /// The files are a commit, whose own values are complete. It gets only those that were in an uncommitted `.env`.
    pub is_for_commit: bool,
}

/// Absent values that cannot be supplied, although the last deploy may have had them.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Gaps {
    pub variables: Vec<String>,
    /// The keys that depend on those variables, by service. A variable of the service is `env.NAME`.
    pub keys: BTreeMap<String, BTreeSet<String>>,
    /// Relative to the project's directory.
    pub env_files: Vec<String>,
}

/// A project as it was read without the cluster's values.
pub struct Draft {
    options: Options,
    loader: Loader,
    result: Result<Source, LoadError>,
}

impl Inputs {
    pub(super) fn of(loader: &Loader, variables: &Variables, dir: &Path) -> Self {
        let mut values = variables.clone();
        values.retain(|name, value| loader.interpolator.found.contains(name) && !value.is_empty());
        let from_env_file = values.keys().filter(|name| loader.file_variables.contains(*name));
        let existing = loader.optional_files.iter().filter(|(_, exists)| **exists);
        Self {
            from_env_file: from_env_file.cloned().collect(),
            optional_files: existing.map(|(path, _)| relative(dir, path)).collect(),
            values,
        }
    }
}

impl Stored {
    fn inputs(&self) -> Option<&Inputs> {
        self.record.as_ref()?.inputs.as_ref()
    }

    /// Version 0.6 did not record the origin of a value.
    fn was_in_env_file(&self, name: &str) -> bool {
        match self.inputs() {
            Some(inputs) => inputs.from_env_file.contains(name),
            None => self.record.as_ref().is_some_and(|record| record.origin == Origin::Directory),
        }
    }

    fn values(&self) -> Result<Variables, Error> {
        let mut values = self.inputs().map(|inputs| inputs.values.clone()).unwrap_or_default();
        values.extend(self.record.as_ref().map(Record::values).transpose()?.unwrap_or_default());
        values.extend(self.config_set.clone());
        values.retain(|name, value| !value.is_empty() && (!self.is_for_commit || self.was_in_env_file(name)));
        Ok(values)
    }

    /// Whether the last deploy is known to have had no value for a variable that [`Self::values`] lacks.
    fn was_empty(&self, name: &str) -> bool {
        self.record.as_ref().is_some_and(|record| {
            record.inputs.is_some()
                || !record.compose.is_empty()
                || !record.files.is_empty()
                || record.environment.as_ref().is_some_and(|it| it.inputs().contains(name))
        })
    }
}

impl Draft {
    pub fn read(options: Options) -> Self {
        let mut loader = options.loader();
        let result = options.read(&mut loader);
        Self { options, loader, result }
    }

    /// The project's name, if a variable or an optional env file is absent.
    pub fn incomplete_project(&self) -> Option<String> {
        let is_complete =
            self.loader.interpolator.absent.is_empty() && self.loader.optional_files.values().all(|it| *it);
        self.loader.project.as_deref().filter(|_| !is_complete).map(|written| names::project(written).1)
    }

    /// Reads the project with the stored values that it needs, and reports each of them.
    pub fn complete(mut self, stored: &Stored) -> Result<Source, Error> {
        let mut available = stored.values()?;
        let mut supplied = Vec::new();
        self.options.name.clone_from(&self.loader.project);

        // A required variable ends the reading, so each round may find further ones.
        loop {
            let needed: Variables = available.extract_if(.., |name, _| self.needs(name, stored)).collect();
            if needed.is_empty() {
                break;
            }
            supplied.extend(needed.keys().cloned());
            self.read_with(needed);
        }

        let mut source = self.result.as_ref().map_err(Error::from)?.clone();
        if !stored.is_for_commit {
            source.gaps = gaps(&self.loader, stored, &source.dir);
        }
        if !source.gaps.variables.is_empty() {
            self.read_with(source.gaps.variables.iter().map(|name| (name.clone(), "1".to_owned())).collect());
            source.gaps.keys = differing_keys(&source, &self.result.unwrap_or_default());
        }
        for name in supplied {
            let detail = match stored.config_set.contains_key(&name) {
                true => format!("not set, so it comes from the config set {}", source.name),
                false => "not set, so it keeps the value of the last deploy".to_owned(),
            };
            source.keys.push(KeyReport::new(format!("${name}"), Changed(detail)));
            if stored.was_in_env_file(&name) {
                source.inputs.from_env_file.insert(name);
            }
        }
        Ok(source)
    }

    fn read_with(&mut self, values: Variables) {
        self.options.shell.extend(values);
        let texts = std::mem::take(&mut self.loader.texts);
        self.loader = self.options.loader();
        self.loader.texts = texts;
        self.result = self.options.read(&mut self.loader);
    }

    /// A variable returns to its default if its line was removed from `.env`, but not if that whole file is absent.
    fn needs(&self, name: &str, stored: &Stored) -> bool {
        let Loader { interpolator, file_variables, .. } = &self.loader;
        let Some(has_default) = interpolator.absent.get(name).filter(|_| !file_variables.contains(name))
        else {
            return false;
        };
        let replaces_env_file = file_variables.is_empty()
            && (stored.config_set.contains_key(name) || stored.was_in_env_file(name));
        !has_default || suggests_password(name) || replaces_env_file
    }
}

impl Source {
    /// Empty unless the project was read with [`Draft::complete`].
    pub fn gaps(&self) -> &Gaps {
        &self.gaps
    }
}

fn gaps(loader: &Loader, stored: &Stored, dir: &Path) -> Gaps {
    let mut gaps = Gaps::default();
    for (name, has_default) in &loader.interpolator.absent {
        let has_no_safe_default = !has_default || suggests_password(name);
        if has_no_safe_default && !loader.file_variables.contains(name) && !stored.was_empty(name) {
            gaps.variables.push(name.clone());
        }
    }
    for (path, exists) in &loader.optional_files {
        let file = relative(dir, path);
        if !exists && stored.inputs().is_none_or(|inputs| inputs.optional_files.contains(&file)) {
            gaps.env_files.push(file);
        }
    }
    gaps
}

/// The keys of each service of `source` that are not the same in `other`.
fn differing_keys(source: &Source, other: &Source) -> BTreeMap<String, BTreeSet<String>> {
    let mut services = BTreeMap::new();
    for (name, service) in source.services() {
        let theirs = other.service(name);
        let mut keys = BTreeSet::new();
        for (key, value) in entries(service).filter(|(key, _)| *key != "environment") {
            let has_other_content =
                matches!(key, "secrets" | "configs") && source.document[key] != other.document[key];
            if *value != theirs[key] || has_other_content {
                keys.insert(key.to_owned());
            }
        }

        let variables = entries(&service["environment"]);
        let changed = variables.filter(|(variable, value)| **value != theirs["environment"][*variable]);
        keys.extend(changed.map(|(variable, _)| format!("env.{variable}")));
        services.insert(name.to_owned(), keys);
    }
    services
}
