//! Converts a Docker Compose file into one manifest for each service, and a report on every key.
//!
//! `yaml.rs` and `interpolate.rs` read the file, `service.rs` translates a service, and
//! `network.rs` and `storage.rs` handle its ports and mounts.

mod interpolate;
mod network;
mod service;
mod storage;
#[cfg(test)]
mod tests;
mod yaml;

use crate::dotenv::{self, Variables};
use serde::Serialize;
use serde_json::Value;
use std::io;
use std::path::{Path, PathBuf};

#[derive(Debug, Default, Serialize)]
pub struct Import {
    /// Dependencies first.
    pub manifests: Vec<Manifest>,
    pub keys: Vec<KeyReport>,
}

#[derive(Debug, Serialize)]
pub struct Manifest {
    pub app: String,
    pub path: PathBuf,
    #[serde(skip)]
    pub text: String,
}

#[derive(Debug, Serialize)]
pub struct KeyReport {
    pub key: String,
    #[serde(flatten)]
    pub outcome: Outcome,
}

#[derive(Debug, PartialEq, Serialize)]
#[serde(tag = "outcome", content = "detail", rename_all = "lowercase")]
pub enum Outcome {
    Kept,
    Changed(String),
    Unsupported(String),
}

/// Translates a compose file with the variables of the process and of the `.env` file beside it.
/// Writes nothing.
///
/// # Errors
/// A file is unreadable or invalid. The message names it.
pub fn read(file: &Path) -> io::Result<Import> {
    let dir = file.parent().unwrap_or(Path::new(""));
    let env_file = dir.join(".env");
    let mut variables = if env_file.is_file() { dotenv::read(&env_file)? } else { Variables::new() };
    variables.extend(
        std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())),
    );

    translate(&dotenv::read_text(file)?, dir, &variables)
        .map_err(|problem| io::Error::other(format!("{}: {problem}", file.display())))
}

fn translate(text: &str, dir: &Path, variables: &Variables) -> Result<Import, String> {
    // Common in text copied from a web page. YAML would take it as part of a key or a word.
    if let Some(index) =
        text.lines().position(|line| line.chars().take_while(|c| *c != '#').any(|c| c == '\u{a0}'))
    {
        return Err(format!(
            "line {}: no-break space; use a plain space, or \\u00a0 in double quotes",
            index + 1
        ));
    }

    let mut interpolator = interpolate::Interpolator::new(variables);
    let document = yaml::parse(text, &mut |text| interpolator.expand(text))?;
    let services = &document["services"];
    if yaml::entries(services).next().is_none() {
        return Err("it has no services".into());
    }

    let mut import = Import::default();
    for name in interpolator.unset {
        import.keys.push(KeyReport {
            key: format!("${name}"),
            outcome: Outcome::Changed("not set, so it is empty".into()),
        });
    }

    for (key, value) in yaml::entries(&document).filter(|(key, _)| *key != "services") {
        import.keys.push(KeyReport { key: key.to_owned(), outcome: top_level(key, value) });
    }

    for name in deploy_order(services)? {
        let project = service::Project { document: &document, dir, variables };
        let (manifest, keys) = service::translate(name, project)?;
        if import.manifests.iter().any(|other| other.app == manifest.app) {
            return Err(format!("two services would become the app {}: rename one", manifest.app));
        }
        import.manifests.push(manifest);
        import.keys.extend(keys);
    }

    Ok(import)
}

fn top_level(key: &str, value: &Value) -> Outcome {
    match key {
        "volumes" if yaml::entries(value).any(|(_, options)| yaml::entries(options).next().is_some()) => {
            Outcome::Changed("volumes are local and start empty; their options are dropped".into())
        }
        "volumes" | "secrets" => Outcome::Kept,
        "version" | "name" => Outcome::Changed("not needed".into()),
        "networks" => Outcome::Changed(network::ONE_NETWORK.into()),
        _ if key.starts_with("x-") => Outcome::Changed("expanded where it is used".into()),
        _ => Outcome::Unsupported("dropped".into()),
    }
}

fn deploy_order(services: &Value) -> Result<Vec<&str>, String> {
    let mut waiting: Vec<&str> = yaml::entries(services).map(|(name, _)| name).collect();
    let mut order = Vec::new();
    while !waiting.is_empty() {
        let is_ready = |name: &&str| {
            yaml::pairs(&services[*name]["depends_on"]).iter().all(|(other, _)| !waiting.contains(other))
        };
        let next = waiting
            .iter()
            .position(is_ready)
            .ok_or_else(|| format!("depends_on has a cycle among {}", waiting.join(", ")))?;
        order.push(waiting.remove(next));
    }

    Ok(order)
}
