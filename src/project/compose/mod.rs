//! Converts a Docker Compose project into one manifest for each service, and a report on every key.
//!
//! `source.rs` chooses the files and `load.rs` reads them into one document. `service.rs` translates
//! a service, with `network.rs`, `storage.rs`, `secrets.rs`, `health.rs`, `lifetime.rs` and `limits.rs`;
//! `keys.rs` has the keys without an equivalent. `volumes.rs`, `nested.rs` and `order.rs` make the decisions that
//! span services. `stored.rs` supplies the values that a checkout lacks.
//! `confine.rs` limits the files of a commit or a `template` to their own directory.

mod app;
mod base_images;
mod confine;
mod development;
mod health;
mod hooks;
mod keys;
mod lifetime;
mod limits;
mod load;
mod load_error;
mod names;
mod network;
mod order;
mod outline;
mod passwords;
mod secrets;
mod service;
mod source;
mod storage;
mod stored;
pub(crate) mod syntax;
pub mod template;
#[cfg(test)]
mod tests;
mod values;

pub use app::{App, Data, Secret};
pub(crate) use development::is_backing;
pub use names::{is_secret_of, label as app_label, secret as secret_name};
pub(crate) use source::DEFAULT_FILES;
pub use source::{Options, Source, is_compose_file};
pub use stored::{Draft, Gaps, Inputs, Stored};

use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use syntax::{canonical, env_file, interpolate, merge, yaml};
use yaml::entries;

/// A file is unreadable or invalid. The message names it, or the key.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// The use that the manifests are made for.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// Files that the user keeps. Apps and secrets are named as in the Compose file.
    Import,
    /// A deploy of the whole project. Names start with the project's.
    Cluster(&'a Deployed),
}

/// The results of earlier deploys, which decide where a service finds its data.
#[derive(Debug, Default)]
pub struct Deployed {
    /// The project's apps, by service.
    pub apps: BTreeMap<String, String>,
    /// The volumes of the project's apps, including its removed ones, as app and name.
    pub volumes: BTreeSet<(String, String)>,
    /// The volumes that the project's apps mount without sharing them.
    pub private: BTreeSet<(String, String)>,
    /// The names of those that they share. These stay shared, since the data may be with any of the apps.
    pub shared: BTreeSet<String>,
    /// The host paths that they mount.
    pub host_paths: BTreeSet<String>,
    /// The apps that run to completion, with their commands.
    pub one_shots: BTreeMap<String, Vec<String>>,
    /// The apps that are restarted after a failure.
    pub restarted: BTreeSet<String>,
    /// The app, the name and the path of each mounted volume.
    pub mounts: BTreeSet<(String, String, String)>,
    /// See [`crate::ways::Record::volume_names`].
    pub volume_names: BTreeMap<String, String>,
    /// The tenant has a quota, which counts memory limits.
    pub has_memory_quota: bool,
    /// The node is this machine, so a path that is missing here is missing there.
    pub is_local: bool,
}

pub struct Project {
    pub name: String,
    /// Each comes after those that it waits for.
    pub apps: Vec<App>,
    pub keys: Vec<KeyReport>,
    /// The project's apps whose service the files no longer have.
    pub orphans: Vec<String>,
}

#[derive(Clone, Debug, Serialize)]
pub struct KeyReport {
    pub key: String,
    #[serde(flatten)]
    pub outcome: Outcome,
    /// The service cannot work without this key, so the project is not deployed.
    #[serde(rename = "refused", skip_serializing_if = "std::ops::Not::not")]
    pub is_refused: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(tag = "outcome", content = "detail", rename_all = "lowercase")]
pub enum Outcome {
    Kept,
    Changed(String),
    Unsupported(String),
    /// Scripts know three outcomes, so this one differs only in `refused`.
    #[serde(rename = "unsupported")]
    Refused(String),
}

impl KeyReport {
    const UNSET: &str = "not set, so it is empty";

    fn of_unset_variable(name: &str) -> Self {
        Self::new(format!("${name}"), Outcome::Changed(Self::UNSET.into()))
    }

    /// The name of the variable, if this reports one that has neither a value nor a default.
    pub fn unset_variable(&self) -> Option<&str> {
        match &self.outcome {
            Outcome::Changed(detail) if detail == Self::UNSET => self.key.strip_prefix('$'),
            _ => None,
        }
    }

    pub(crate) fn new(key: impl Into<String>, outcome: Outcome) -> Self {
        Self { key: key.into(), is_refused: matches!(outcome, Outcome::Refused(_)), outcome }
    }
}

/// The surroundings of a service that is being translated.
#[derive(Clone, Copy)]
struct Context<'a> {
    source: &'a Source,
    target: Target<'a>,
    /// By service.
    apps: &'a BTreeMap<String, String>,
    volumes: &'a storage::volumes::Volumes,
}

impl Source {
    /// Translates the services. Reads the files and directories that they mount, and writes nothing.
    pub fn translate(&self, target: Target<'_>) -> Result<Project, Error> {
        self.project(target).map_err(|problem| Error(format!("{}: {problem}", self.shown_file())))
    }

    fn project(&self, target: Target<'_>) -> Result<Project, String> {
        let names = names::apps(self, target)?;
        let source = storage::nested::share_subdirectories(self, target, &names)?;
        let volumes = storage::volumes::Volumes::decide(&source, target, &names)?;
        let context = Context { source: &source, target, apps: &names, volumes: &volumes };

        let mut keys = source.keys.clone();
        let top_level = entries(&self.document).filter(|(key, _)| *key != "services");
        keys.extend(top_level.map(|(key, _)| KeyReport::new(key, keys::top_level(key))));

        let mut apps = Vec::new();
        for (name, waits_for) in order::start_order(context)? {
            let (app, reports) = service::translate(name, context)?;
            let (waits_for_start, peers) =
                (order::started_is_enough(name, context), order::peers(name, self));
            apps.push(App { waits_for, waits_for_start, peers, ..app });
            keys.extend(reports);
        }

        let orphans = match target {
            Target::Import => Vec::new(),
            Target::Cluster(deployed) => {
                let is_gone = |(service, app): &(&String, &String)| {
                    !self.disabled.contains(*service) && !names.values().any(|used| used == *app)
                };
                deployed.apps.iter().filter(is_gone).map(|(_, app)| app.clone()).collect()
            }
        };
        Ok(Project { name: self.name.clone(), apps, keys, orphans })
    }
}

/// The way from the directory `from` to `to`. Both are absolute.
pub(crate) fn relative(from: &Path, to: &Path) -> String {
    let common = from.components().zip(to.components()).take_while(|(one, other)| one == other).count();
    let up = from.components().skip(common).map(|_| "..".to_owned());
    let down = to.components().skip(common).map(|part| part.as_os_str().to_string_lossy().into_owned());

    let path = up.chain(down).collect::<Vec<_>>().join("/");
    if path.is_empty() { ".".into() } else { path }
}
