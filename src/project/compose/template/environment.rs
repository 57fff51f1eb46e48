//! Records how a project's values reach the environment of its services, so that a value can change without the
//! project's files.

use super::{parse_raw, references_in};
use crate::compose::canonical::to_mapping;
use crate::compose::interpolate::{Interpolator, references};
use crate::compose::yaml::{entries, entries_mut, items, take};
use crate::compose::{Error, Source};
use crate::dotenv::{self, Variables};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Environment {
    bindings: Vec<Binding>,
    /// The values that are also used elsewhere, such as in a build, with one such place.
    fixed: BTreeMap<String, String>,
}

/// The new value of a service's variable.
pub struct Assignment {
    pub service: String,
    pub variable: String,
    /// `None` unsets it.
    pub value: Option<String>,
    pub has_password: bool,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Binding {
    service: String,
    variable: String,
    /// The text before interpolation. `None` takes the value of the same name.
    expression: Option<String>,
}

/// The texts in the files, by service and variable.
type Expressions = BTreeMap<(String, String), Option<String>>;

impl Environment {
    /// `None` if the files cannot be read again, or use `include` or `extends`.
    pub(super) fn read(source: &Source) -> Option<Self> {
        let mut environment = Self::default();
        let mut expressions = environment.read_files(source)?;
        environment.find_indirect_uses(source);

        for (service, definition) in source.services() {
            for (variable, value) in entries(&definition["environment"]) {
                // One without an expression may be from `env_file: .env`.
                let expression = expressions.remove(&(service.to_owned(), variable.to_owned())).flatten();
                let binding =
                    Binding { service: service.to_owned(), variable: variable.to_owned(), expression };
                let is_exact =
                    binding.evaluate(&source.variables).is_ok_and(|it| it.as_deref() == value.as_str());
                if is_exact && !binding.inputs().is_empty() {
                    environment.bindings.push(binding);
                }
            }
        }
        Some(environment)
    }

    /// The names of the values that reach a service.
    pub(super) fn inputs(&self) -> BTreeSet<String> {
        self.bindings.iter().flat_map(Binding::inputs).collect()
    }

    /// Evaluates the variables that depend on one of `changed`. `values` has all of the project's new values.
    pub fn assignments(&self, changed: &[String], values: &Variables) -> Result<Vec<Assignment>, Error> {
        let inputs = self.inputs();
        for name in changed {
            if let Some(place) = self.fixed.get(name) {
                return Err(Error(format!(
                    "{name} is used in {place}: change it in the project's files, and deploy them"
                )));
            }
            if !inputs.contains(name) {
                return Err(Error(format!(
                    "no service uses ${{{name}}}: `nodectl config set` sets a variable of one app"
                )));
            }
        }

        let mut passwords = Source::default();
        passwords.hide_passwords(values);
        let mut assignments = Vec::new();
        for binding in self.bindings.iter().filter(|it| it.inputs().iter().any(|name| changed.contains(name)))
        {
            let value = binding.evaluate(values)?;
            assignments.push(Assignment {
                service: binding.service.clone(),
                variable: binding.variable.clone(),
                has_password: value.as_deref().is_some_and(|text| passwords.has_secret(text)),
                value,
            });
        }
        Ok(assignments)
    }

    fn read_files(&mut self, source: &Source) -> Option<Expressions> {
        let mut expressions = Expressions::new();
        for file in &source.files {
            // A pipe can be read only once.
            if !file.is_file() {
                return None;
            }
            let mut document = parse_raw(&dotenv::read_text(file).ok()?).ok()?;
            let extends = entries(&document["services"]).any(|(_, it)| !it["extends"].is_null());
            if extends || !document["include"].is_null() {
                return None;
            }

            let mut services = take(&mut document, "services");
            for (service, definition) in entries_mut(&mut services) {
                let mut variables = take(definition, "environment");
                to_mapping(&mut variables).ok()?;
                for (variable, text) in entries(&variables) {
                    expressions
                        .insert((service.to_owned(), variable.to_owned()), text.as_str().map(str::to_owned));
                }
                for (key, value) in entries(definition) {
                    let place = format!("services.{service}.{key}");
                    self.fixed.extend(references_in(value).into_iter().map(|it| (it.name, place.clone())));
                }
            }
            // An extension counts where its anchor is used.
            for (key, value) in entries(&document).filter(|(key, _)| !key.starts_with("x-")) {
                self.fixed.extend(references_in(value).into_iter().map(|it| (it.name, key.to_owned())));
            }
        }
        Some(expressions)
    }

    /// Finds the values that are used by name alone, or inside an env file.
    fn find_indirect_uses(&mut self, source: &Source) {
        for section in ["secrets", "configs"] {
            let names = entries(&source.document[section]).filter_map(|(_, it)| it["environment"].as_str());
            self.fixed.extend(names.map(|name| (name.to_owned(), section.to_owned())));
        }

        let mut files = BTreeSet::from([source.dir.join(".env")]);
        for (service, definition) in source.services() {
            for (name, _) in entries(&definition["build"]["args"]) {
                self.fixed.insert(name.to_owned(), format!("services.{service}.build"));
            }
            files.extend(
                items(&definition["env_file"]).iter().filter_map(|it| it["path"].as_str()).map(PathBuf::from),
            );
        }

        files.retain(|file| {
            source.root.as_deref().is_none_or(|root| crate::compose::confine::check(root, file).is_ok())
        });
        for text in files.iter().filter(|file| file.is_file()).filter_map(|file| dotenv::read_text(file).ok())
        {
            self.fixed.extend(references(&text).into_iter().map(|it| (it.name, "an env file".to_owned())));
        }
    }
}

impl Binding {
    fn inputs(&self) -> Vec<String> {
        match &self.expression {
            Some(text) => references(text).into_iter().map(|it| it.name).collect(),
            None => vec![self.variable.clone()],
        }
    }

    fn evaluate(&self, values: &Variables) -> Result<Option<String>, Error> {
        let lookup = |name: &str| values.get(name).cloned();
        match &self.expression {
            Some(text) => Interpolator::default().expand(text, &lookup).map(Some).map_err(Error),
            None => Ok(lookup(&self.variable)),
        }
    }
}
