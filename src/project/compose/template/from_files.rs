//! The record of a project that is deployed from a directory or a commit. Each such deploy replaces it.

use super::{Environment, Record, Request, parse_raw, record_name, references_in};
use crate::compose::yaml::items;
use crate::compose::{Source, names};
use crate::dotenv;
use nodectl_model::app::secret::VALUE_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::path::Path;

/// The owner of a project's text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// A template, or a Compose text that was sent to a server.
    #[default]
    Cluster,
    Directory,
    Commit,
}

/// It is among the project's own secrets, so it goes with them, and with a deploy that does not renew it.
pub fn files_record_name(project: &str) -> String {
    names::secret(project, "compose:record")
}

impl Record {
    /// It has the text only if that and the values alone give the same project. `scratch` is an empty directory.
    pub fn of_files(source: &Source, scratch: &Path) -> Self {
        let origin = if source.root.is_some() { Origin::Commit } else { Origin::Directory };
        let bare = Self {
            origin,
            encrypts_passwords: source.unencrypted.is_some(),
            services: source.services().map(|(name, _)| name.to_lowercase()).collect(),
            ..Self::default()
        };
        let record = with_text(bare.clone(), source, scratch)
            .or_else(|| with_environment(bare.clone(), source))
            .unwrap_or(bare);
        with_inputs(record.clone(), source).unwrap_or(record)
    }

    pub fn secret_name(&self, project: &str) -> String {
        match self.origin {
            Origin::Cluster => record_name(project),
            Origin::Directory | Origin::Commit => files_record_name(project),
        }
    }
}

fn with_text(mut record: Record, source: &Source, scratch: &Path) -> Option<Record> {
    let [file] = source.files.as_slice() else { return None };
    // A pipe can be read only once.
    if !file.is_file() || source.services().any(|(_, service)| needs_files(service)) {
        return None;
    }

    record.compose = dotenv::read_text(file).ok()?;
    let references = references_in(&parse_raw(&record.compose).ok()?);
    record.store_values(source, references.into_iter().map(|it| it.name).collect());
    record.variables.retain(|_, value| !value.is_empty());

    let mut request = Request { project: source.name.clone(), record, ..Request::default() };
    request.template.compose.clone_from(&request.record.compose);
    let is_same = request.instantiate(scratch).ok()?.source.document == source.document;
    let fits = serde_json::to_vec(&request.record).ok()?.len() <= VALUE_BYTES_MAX;
    (is_same && fits).then_some(request.record)
}

fn with_environment(mut record: Record, source: &Source) -> Option<Record> {
    let environment = Environment::read(source)?;
    record.store_values(source, environment.inputs());
    record.environment = Some(environment);

    let fits = serde_json::to_vec(&record).ok()?.len() <= VALUE_BYTES_MAX;
    fits.then_some(record)
}

fn with_inputs(mut record: Record, source: &Source) -> Option<Record> {
    let mut inputs = source.inputs.clone();
    let known = record.values().ok()?;
    inputs.values.retain(|name, _| !known.contains_key(name));
    record.inputs = Some(inputs);

    let fits = serde_json::to_vec(&record).ok()?.len() <= VALUE_BYTES_MAX;
    fits.then_some(record)
}

fn needs_files(service: &Value) -> bool {
    !service["build"].is_null()
        || items(&service["volumes"]).iter().any(|mount| mount["type"] == "bind")
        || service["x-nodectl"].to_string().contains(r#""files":"#)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compose::Options;

    fn record_of(text: &str) -> Record {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("compose.yaml"), text).unwrap();
        std::fs::write(dir.path().join(".env"), "TITLE=Notes\nUNUSED=private").unwrap();
        let source = Options { dir: dir.path().to_owned(), name: Some("shop".into()), ..Options::default() }
            .load()
            .unwrap();
        Record::of_files(&source, tempfile::tempdir().unwrap().path())
    }

    #[test]
    fn record_has_the_text_and_only_the_values_that_it_uses() {
        let text = "services: { web: { image: a, environment: [PAGE=$TITLE], volumes: ['data:/data'] } }\nvolumes: { data: {} }";
        let record = record_of(text);
        assert_eq!(record.compose, text);
        assert_eq!(Vec::from_iter(record.variables), [("TITLE".to_owned(), "Notes".to_owned())]);
    }

    #[test]
    fn value_of_a_built_project_can_change_only_if_just_variables_use_it() {
        let record = record_of(
            "services: { web: { build: { args: [TAG] }, environment: ['PAGE=$TITLE ${YEAR:-1}', A=$TITLE, B=$TAG] } }",
        );
        assert_eq!(Vec::from_iter(record.variables.keys()), ["TITLE"]);
        let set = |name: &str| record.check_can_set(name);

        set("YEAR").unwrap();
        assert!(set("TAG").is_err_and(|error| error.to_string().contains("services.web.build")));
        assert!(set("TYPO").is_err_and(|error| error.to_string().contains("no service uses ${TYPO}")));
    }

    #[test]
    fn text_that_needs_other_files_is_not_kept() {
        for key in ["env_file: .env", "build: .", "volumes: ['.:/app']"] {
            assert_eq!(
                record_of(&format!("services: {{ web: {{ image: a, {key} }} }}")).compose,
                "",
                "{key}"
            );
        }
    }
}
