//! Reads the deployment files of other platforms. Start at [`Format`], or at [`Conversion`].
//!
//! ```text
//!   fly.toml, render.yaml, app.json ──▶ Deployment ──▶ Conversion: manifests, and a report on every key
//!                                                          └──▶ an outline for `crate::ways`
//! ```

mod conversion;
mod deployment;
mod document;
mod fly;
mod heroku;
mod host_variables;
mod lines;
mod outline;
mod render;
#[cfg(test)]
mod tests;

pub use conversion::Conversion;
pub use deployment::{App, Database, Deployment};
pub use document::Key;

use crate::compose::syntax::yaml;
use crate::compose::syntax::yaml::ParseError;
use crate::listing::{Listing, split};
use crate::procfile;
use serde_json::Value;
use std::path::Path;

/// Of one file. Each has a copy of the settings that they share.
const SERVICES_MAX: usize = 100;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Format {
    Fly,
    Render,
    AppJson,
    Compose,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("it is empty, a link, unreadable or larger than 1 MiB")]
    NoText,
    #[error("line {line}: {problem}")]
    Syntax { line: usize, problem: String },
    #[error("{0}")]
    Yaml(String),
    #[error("its name is not that of a fly.toml, render.yaml or app.json")]
    NoFormat,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    InvalidBytes(#[from] nodectl_model::syntax::text::InvalidBytes),
    #[error(transparent)]
    Procfile(#[from] procfile::InvalidLine),
}

/// A file to read, with its surroundings.
struct Input<'a> {
    /// From the top of the source.
    path: &'a str,
    text: &'a str,
    source: &'a Listing<'a>,
    /// The name that the user gave to the app.
    name: Option<&'a str>,
    /// The name of an app that has no other.
    directory_name: &'a str,
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Self {
        match error {
            ParseError::Syntax { line, problem } => Self::Syntax { line, problem },
            ParseError::TooLarge(limit) => Self::Yaml(limit),
        }
    }
}

impl Error {
    pub(crate) fn of_toml(text: &str, error: &toml::de::Error) -> Self {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        Self::Syntax {
            line: before.filter(|byte| *byte == b'\n').count() + 1,
            problem: error.message().to_owned(),
        }
    }

    /// The line of a syntax or encoding error, or else 1.
    pub fn line(&self) -> usize {
        match self {
            Self::Syntax { line, .. } => *line,
            Self::InvalidBytes(error) => error.line,
            Self::Json(error) => error.line().max(1),
            _ => 1,
        }
    }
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
            _ if path == "app.json" && heroku::may_be_manifest(&source.json(path)) => Some(Self::AppJson),
            _ => None,
        }
    }

    fn read_deployment(self, input: &Input<'_>) -> Result<Deployment, Error> {
        match self {
            _ if input.text.trim().is_empty() => Err(Error::NoText),
            Self::Fly => fly::read(input),
            Self::Render => render::read(input),
            Self::AppJson => heroku::read(input),
            Self::Compose => Err(Error::NoFormat),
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

/// The way from a directory of the source to a file in the source.
fn relative(directory: &str, path: &str) -> String {
    crate::compose::relative(&Path::new("/").join(directory), &Path::new("/").join(path))
}
