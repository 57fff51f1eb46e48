//! Reads the deployment files of other platforms into one form, a list of [`Service`]s. Pure; start at [`Format`].
//!
//! The readers take the keys that decide how an app runs. They keep the names of variables, and never their values.

mod compose;
mod fly;
mod heroku;
mod render;

pub use compose::{base as compose_base, is_database_file};

use crate::compose::syntax::yaml;
use crate::listing::{Listing, split};
use crate::procfile;
use serde_json::Value;

/// Of one file. Each has a copy of the settings that they share.
const SERVICES_MAX: usize = 100;
/// Deployment files that have no reader.
const OTHER_FILES: [&str; 10] = [
    "app.yaml",
    "captain-definition",
    "config/deploy.yml",
    "heroku.yml",
    "netlify.toml",
    "nixpacks.toml",
    "railpack.json",
    "railway.json",
    "railway.toml",
    "vercel.json",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    Fly,
    Render,
    Procfile,
    AppJson,
    Compose,
    Other,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is empty, a link, unreadable or larger than 1 MiB")]
    NoText,
    #[error("line {line}: {problem}")]
    Toml { line: usize, problem: String },
    #[error("{0}")]
    Yaml(String),
    #[error("the service {name} has the unknown type {kind:?}")]
    ServiceType { name: String, kind: String },
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Procfile(#[from] procfile::InvalidLine),
}

/// A process, a command or a database.
#[derive(Clone, Debug, Default)]
pub struct Service {
    pub name: String,
    pub role: Role,
    /// `None` unless it is built from this source.
    pub build: Option<Build>,
    /// Shell text.
    pub command: Option<String>,
    pub port: Option<u16>,
    pub health_path: Option<String>,
    pub volumes: Vec<Volume>,
    pub variables: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Web,
    Worker,
    /// Runs before each rollout.
    Release,
    /// Runs once, after the first deploy.
    Setup,
    Job {
        schedule: String,
    },
    Postgres,
    Redis,
    /// Any other supporting service.
    AddOn,
}

/// Paths start at the top of the source.
#[derive(Clone, Debug, Default)]
pub struct Build {
    /// Empty for the top.
    pub directory: String,
    pub dockerfile: Option<String>,
    pub buildpacks: Vec<String>,
    pub command: Option<String>,
    pub arguments: Vec<String>,
}

#[derive(Clone, Debug)]
pub struct Volume {
    pub name: String,
    pub path: String,
}

impl Format {
    /// `None` if the file is no deployment file.
    pub fn of(path: &str, source: &Listing<'_>) -> Option<Self> {
        let words: Vec<&str> = split(path).1.split(['.', '-', '_']).collect();
        match words[..] {
            ["fly", .., "toml"] => Some(Self::Fly),
            ["render", "yaml" | "yml"] => Some(Self::Render),
            ["docker", "compose", .., "yaml" | "yml"] | ["compose", .., "yaml" | "yml"] => {
                Some(Self::Compose)
            }
            _ if path == "Procfile" => Some(Self::Procfile),
            _ if path == "app.json" && heroku::may_be_manifest(&source.json(path)) => Some(Self::AppJson),
            _ => OTHER_FILES.contains(&path).then_some(Self::Other),
        }
    }

    pub fn read(self, path: &str, source: &Listing<'_>) -> Result<Vec<Service>, Error> {
        let text = source.read(path);
        let text = text.trim_start_matches('\u{feff}');
        let (directory, _) = split(path);
        match self {
            Self::Other => Ok(Vec::new()),
            _ if text.is_empty() => Err(Error::NoText),
            // In a directory such as `deploy`, it describes the app at the top.
            Self::Fly if !has_project(&source.below(directory)) => fly::read(text, ""),
            Self::Fly => fly::read(text, directory),
            Self::Render => render::read(text, directory),
            Self::Procfile => heroku::read_procfile(text),
            Self::AppJson => heroku::read(text),
            Self::Compose => compose::read(text, directory, source),
        }
    }
}

impl Service {
    fn new(name: &str, role: Role) -> Self {
        Self { name: name.to_owned(), role, ..Self::default() }
    }

    /// Another command in this service's image, if `command` is one.
    fn with_command(&self, name: &str, role: Role, command: &Value) -> Option<Self> {
        Some(Self { build: self.build.clone(), command: Some(shell_text(command)?), ..Self::new(name, role) })
    }
}

impl Role {
    /// The role of a supporting service, from the name of its image or its add-on.
    fn of_product(name: &str) -> Self {
        let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
        if has(&["commander", "exporter", "insight", "postgrest"]) {
            Self::AddOn
        } else if has(&["postgres"]) {
            Self::Postgres
        } else if has(&["redis", "valkey"]) {
            Self::Redis
        } else {
            Self::AddOn
        }
    }
}

fn has_project(directory: &Listing<'_>) -> bool {
    directory.paths().any(|path| path == "Dockerfile" || crate::languages::of_file(path).is_some())
}

fn string(value: &Value) -> Option<String> {
    value.as_str().map(str::trim).filter(|text| !text.is_empty()).map(str::to_owned)
}

fn keys(value: &Value) -> Vec<String> {
    yaml::entries(value).map(|(key, _)| key.to_owned()).collect()
}

fn port(value: &Value) -> Option<u16> {
    string(value).unwrap_or_else(|| value.to_string()).parse().ok()
}

/// A command that is written as a string or as a list.
fn shell_text(value: &Value) -> Option<String> {
    match value {
        Value::Array(words) if !words.is_empty() => shlex::try_join(yaml::strings(value)).ok(),
        _ => string(value),
    }
}

/// Resolves a path from a directory of the source. `None` if it leads outside.
fn join(directory: &str, path: &str) -> Option<String> {
    let mut names = Vec::new();
    for name in directory.split('/').chain(path.split('/')) {
        match name {
            "" | "." => {}
            ".." => _ = names.pop()?,
            _ => names.push(name),
        }
    }
    Some(names.join("/"))
}
