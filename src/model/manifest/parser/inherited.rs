//! The databases, dependencies, mounts and secrets that an environment takes from the top level of its manifest.
//!
//! `app::environment` compares them with production's.

use super::reader::{ManifestError, Reader};
use crate::app::RouteSpec;
use crate::app::secret::database_url::database_in;
use crate::ids::AppName;
use std::collections::BTreeMap;
use std::sync::Arc;
use toml::de::{DeTable, DeValue};

/// A longer value is not repeated in an error.
const SHOWN_BYTES_MAX: usize = 120;

/// A manifest's relation to the other environments of its file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variant {
    /// The environment whose overrides were applied; empty for none.
    pub environment: String,
    /// The app at the top level.
    pub original: String,
    /// The app of each environment in the file.
    pub apps: BTreeMap<String, AppName>,
    /// `[env]` in each environment, and under the empty name at the top level.
    pub variables: Arc<BTreeMap<String, BTreeMap<String, String>>>,
    pub inherited: Vec<Inherited>,
    /// Production's routes, if the environment has routes of its own.
    pub production_routes: Vec<RouteSpec>,
}

/// A top-level key that the environment's table does not repeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inherited {
    pub reference: Reference,
    /// The dotted key, such as `env.API_KEY`.
    pub key: String,
    /// The value as it is written, or an ellipsis.
    pub value: String,
    line: usize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reference {
    /// The name of a managed database, or the address of another.
    Database(String),
    /// All of `depends_on`.
    Dependencies,
    /// All of `rehearsal_depends_on`.
    RehearsalDependencies,
    /// All `volumes` of a process, or of the jobs.
    Mounts(Option<String>),
    Secret(String),
    ConfigSet(String),
}

impl super::Manifest {
    /// An error at the top-level key that an environment inherits.
    pub fn inherited_error(&self, inherited: &Inherited, message: String) -> ManifestError {
        ManifestError { file: self.file.clone(), line: inherited.line, key: inherited.key.clone(), message }
    }
}

pub(super) fn find(
    reader: &Reader<'_>,
    text: &str,
    document: &DeTable<'_>,
    overrides: &DeTable<'_>,
) -> Vec<Inherited> {
    let mut walk = Walk { reader, text, found: Vec::new() };
    walk.table(&[], document, Some(overrides));
    // An image replaces the build.
    walk.found.retain(|it| !(it.key.starts_with("build.") && overrides.contains_key("image")));
    walk.found
}

struct Walk<'a, 'r> {
    reader: &'a Reader<'r>,
    text: &'a str,
    found: Vec<Inherited>,
}

impl Walk<'_, '_> {
    fn table(&mut self, parent: &[&str], table: &DeTable<'_>, overrides: Option<&DeTable<'_>>) {
        for (key, value) in table {
            let name: &str = key.get_ref();
            let path = [parent, &[name]].concat();
            let replacement = overrides.and_then(|table| table.get(name)).map(|it| it.get_ref());
            match (value.get_ref(), replacement) {
                _ if matches!(path[..], ["environment" | "pipeline"]) => {}
                (DeValue::Table(inner), None | Some(DeValue::Table(_))) if secret_of(inner).is_none() => {
                    self.table(&path, inner, replacement.and_then(DeValue::as_table));
                }
                (_, Some(_)) => {}
                (own, None) => {
                    let written = shown(own, self.text.get(value.span()).unwrap_or_default(), parent);
                    let line = self.reader.line_at(key.span().start);
                    self.found.extend(references(&path, own).into_iter().map(|reference| Inherited {
                        reference,
                        key: path.join("."),
                        value: written.clone(),
                        line,
                    }));
                }
            }
        }
    }
}

fn references(path: &[&str], value: &DeValue<'_>) -> Vec<Reference> {
    match (path, value) {
        (["depends_on"], _) => vec![Reference::Dependencies],
        (["deploy", "rehearsal_depends_on"], _) => vec![Reference::RehearsalDependencies],
        (["process", name, "volumes"], _) => vec![Reference::Mounts(Some((*name).to_owned()))],
        (["job", "volumes"], _) => vec![Reference::Mounts(None)],
        (_, DeValue::Array(items)) => {
            items.iter().flat_map(|item| references(path, item.get_ref())).collect()
        }
        (_, DeValue::Table(table)) => match secret_of(table) {
            Some(name) => vec![Reference::Secret(name.to_owned())],
            None => {
                let entries = table.iter().map(|(key, value)| (&**key.get_ref(), value.get_ref()));
                entries.flat_map(|(key, value)| references(&[path, &[key]].concat(), value)).collect()
            }
        },
        _ => Vec::from_iter(value.as_str().and_then(|text| reference(path, text))),
    }
}

fn reference(path: &[&str], text: &str) -> Option<Reference> {
    Some(match path {
        ["databases", ..] => Reference::Database(text.to_owned()),
        ["config"] => Reference::ConfigSet(text.to_owned()),
        [.., "env" | "args", name] => Reference::Database(database_in(name, text)?.to_owned()),
        ["build", "secrets", _] | [.., "secrets"] | [.., "secrets", "name"] => {
            Reference::Secret(text.to_owned())
        }
        _ => return None,
    })
}

/// `text` is the value's source. A variable is not shown, because a database's address may have a password.
fn shown(value: &DeValue<'_>, text: &str, parent: &[&str]) -> String {
    if let Some(name) = value.as_table().and_then(secret_of) {
        return format!("{{ secret = {name:?} }}");
    }
    let is_variable = matches!(parent, [.., "env" | "args"]);
    let is_short = text.len() <= SHOWN_BYTES_MAX && !text.contains(['\n', '@']) && !text.starts_with("[[");
    if is_short && !is_variable { text.to_owned() } else { "…".to_owned() }
}

/// The name in `{ secret = "NAME" }`.
fn secret_of<'a>(table: &'a DeTable<'_>) -> Option<&'a str> {
    table.get("secret").filter(|_| table.len() == 1)?.get_ref().as_str()
}
