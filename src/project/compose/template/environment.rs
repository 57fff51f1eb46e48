//! Records how a project's values reach the environment of its services, so that a value can change without the
//! project's files.

use super::{Record, formulas, parse_raw, references_in};
use crate::compose::canonical::to_mapping;
use crate::compose::interpolate::{Formula, Interpolator, references};
use crate::compose::yaml::{entries, entries_mut, take};
use crate::compose::{Error, Source};
use crate::dotenv::{self, Variables};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Environment {
    bindings: Vec<Binding>,
    /// The values that are also used elsewhere, such as in a build, with one such place.
    fixed: BTreeMap<String, String>,
    /// The passwords that `bindings` have as literal text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) passwords: Vec<String>,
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

impl Record {
    /// # Errors
    /// The record lacks the project's text, and the value needs more than the services' variables, or reaches none.
    pub fn check_can_set(&self, name: &str) -> Result<(), Error> {
        let Some(environment) = &self.environment else { return Ok(()) };
        if let Some(place) = environment.fixed.get(name) {
            return Err(Error(format!(
                "{name} is used in {place}: change it in the project's files, and deploy them"
            )));
        }
        if !formulas::with_inputs(environment.inputs(), &self.formulas).contains(name) {
            return Err(Error(format!(
                "no service uses ${{{name}}}: `nodectl config set` sets a variable of one app"
            )));
        }
        Ok(())
    }
}

impl Environment {
    /// `None` if the files cannot be read again, or use `include` or `extends`.
    pub(super) fn read(source: &Source) -> Option<Self> {
        let mut environment = Self::default();
        let mut expressions = environment.read_files(source)?;
        environment.find_indirect_uses(source);

        for (service, _) in source.services() {
            environment.bind(source, service, &mut expressions);
        }

        let repeatable: BTreeSet<String> =
            formulas::repeatable(source).into_iter().map(|it| it.name).collect();
        for formula in source.formulas.iter().rev() {
            if environment.fixed.contains_key(&formula.name) || !repeatable.contains(&formula.name) {
                environment.fix_inputs(formula);
            }
        }

        for text in environment.bindings.iter().filter_map(|binding| binding.expression.as_ref()) {
            environment
                .passwords
                .extend(source.secret_values.iter().filter(|it| text.contains(it.as_str())).cloned());
        }
        Some(environment)
    }

    /// The names of the values that reach a service.
    pub(in crate::compose) fn inputs(&self) -> BTreeSet<String> {
        self.bindings.iter().flat_map(Binding::inputs).collect()
    }

    /// A Compose file with only these variables, for the patches of the services that `images` lists in lower case.
    pub fn to_compose(&self, images: &BTreeMap<String, String>) -> String {
        let mut services = json!({});
        for Binding { service, variable, expression } in &self.bindings {
            if let Some(image) = images.get(&service.to_lowercase()) {
                services[service]["image"] = json!(image);
                services[service]["environment"][variable] = json!(expression);
            }
        }
        json!({ "services": services }).to_string().replace('\u{a0}', "\\u00a0")
    }

    /// Finds the expression that gives each variable of the service its value.
    fn bind(&mut self, source: &Source, service: &str, expressions: &mut Expressions) {
        let of_files = source.service_formulas.get(service).map(Vec::as_slice).unwrap_or_default();
        let mut is_complete = true;
        for (variable, value) in entries(&source.service(service)["environment"]) {
            let written = expressions.remove(&(service.to_owned(), variable.to_owned()));
            let formula = of_files.iter().rfind(|it| it.name == variable && written.is_none());
            // A line of `env_file: .env` is the project's value of the same name.
            let own = formula.filter(|it| !source.formulas.contains(it));
            let expression = written.flatten().or_else(|| own.map(|it| it.expression.clone()));

            let binding = Binding { service: service.to_owned(), variable: variable.to_owned(), expression };
            let is_exact =
                binding.evaluate(&source.variables).is_ok_and(|it| it.as_deref() == value.as_str());
            is_complete &= is_exact || formula.is_none();
            if is_exact && !binding.inputs().is_empty() {
                self.bindings.push(binding);
            }
        }

        // A line builds on another variable of the service, and would miss a change.
        if !is_complete {
            of_files.iter().for_each(|formula| self.fix_inputs(formula));
        }
    }

    fn fix_inputs(&mut self, formula: &Formula) {
        for name in formula.inputs().into_iter().filter(|name| *name != formula.name) {
            self.fixed.entry(name).or_insert_with(|| format!("the line {} of an env file", formula.name));
        }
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

    /// Finds the values that are used by name alone.
    fn find_indirect_uses(&mut self, source: &Source) {
        for section in ["secrets", "configs"] {
            let names = entries(&source.document[section]).filter_map(|(_, it)| it["environment"].as_str());
            self.fixed.extend(names.map(|name| (name.to_owned(), section.to_owned())));
        }

        for (service, definition) in source.services() {
            for (name, _) in entries(&definition["build"]["args"]) {
                self.fixed.insert(name.to_owned(), format!("services.{service}.build"));
            }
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
