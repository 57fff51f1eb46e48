//! Edits a release as a manifest: a [`Draft`] is exported from its spec, changed by key, and read by the parser,
//! which therefore checks every edit.

mod domains;
mod keyed;
pub mod merge;
pub mod patch;
mod path;

pub use domains::{add_host, check_host, remove_host};

use super::export::document::{Table, Value};
use super::site::SPA_VARIABLE;
use super::{Manifest, ManifestError, TEXT_BYTES_MAX, export};
use crate::app::AppSpec;
use crate::ids::{AppName, ProcessName};
use crate::project::main_process;
use std::fmt;

/// A process has its count in only one of these ways.
const COUNT_KEYS: [&str; 4] = ["count", "per_zone", "everywhere", "autoscale"];

/// A message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

impl From<Vec<ManifestError>> for Error {
    /// Drops the line numbers, which refer to a text that the user has not seen.
    fn from(errors: Vec<ManifestError>) -> Self {
        Self(errors.into_iter().map(|error| error.message).collect::<Vec<_>>().join("; "))
    }
}

/// The manifest of a release. It displays as TOML.
#[derive(Clone, Debug)]
pub struct Draft {
    top: Table,
    /// The process that a key without a process belongs to.
    main: Option<ProcessName>,
    is_static_site: bool,
    has_new_image: bool,
    recounted: Vec<ProcessName>,
}

impl Draft {
    pub fn new(app: &AppName, image: &str, spec: &AppSpec, is_static_site: bool) -> Self {
        let first = || spec.processes.iter().find(|(_, process)| !process.once).map(|(name, _)| name);
        Self {
            top: export::write(app, image, spec, is_static_site),
            main: main_process(spec).or_else(first).cloned(),
            is_static_site,
            has_new_image: false,
            recounted: Vec::new(),
        }
    }

    /// Makes the manifest build its image and upload its files. `build` is an inline table, or empty for none.
    pub fn build_from_source(&mut self, build: &str) {
        self.top.remove("image");
        self.top.remove("stored_files");
        self.top.put_some("build", Value::parse(build));
    }

    /// Applies `KEY=VALUE`. The value is checked by [`Self::parse`].
    pub fn set(&mut self, assignment: &str) -> Result<(), Error> {
        if assignment.len() > TEXT_BYTES_MAX {
            return Err(Error(format!("a setting has at most {TEXT_BYTES_MAX} bytes")));
        }
        let (key, text) = path::split_assignment(assignment)?;
        let path = path::resolve(key, &self.top, self.main.as_ref())?;
        let value = read_value(key, &path, text)?;

        match path.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["build", "spa"] if self.is_static_site => return self.set_spa(&value),
            ["image"] => self.has_new_image = true,
            ["public"] => self.unset_in_processes("public"),
            ["process", name, key, ..] if COUNT_KEYS.contains(&key) => {
                self.recounted.extend(ProcessName::new(name))
            }
            [first, ..] => check_editable(first)?,
            [] => {}
        }
        path::set(&mut self.top, &path, value)
            .map_err(|problem| Error(format!("cannot set {key}: {problem}")))
    }

    /// Removes a key, which then has its default.
    pub fn unset(&mut self, key: &str) -> Result<(), Error> {
        let path = path::resolve(key, &self.top, self.main.as_ref())?;
        match path.iter().map(String::as_str).collect::<Vec<_>>()[..] {
            ["build", "spa"] if self.is_static_site => return self.set_spa(&Value::from(false)),
            ["image"] => return Err(Error("an app needs an image: set another with image=NAME".into())),
            ["public"] => self.unset_in_processes("public"),
            ["process", name, "count"] => self.recounted.extend(ProcessName::new(name)),
            [first, ..] => check_editable(first)?,
            [] => {}
        }

        let failed = |problem: String| Error(format!("cannot unset {key}: {problem}"));
        if path::remove(&mut self.top, &path).map_err(failed)? {
            return Ok(());
        }
        if path::is_variable(&path) {
            return Err(failed(
                "the manifest has no such variable; `nodectl config unset` removes others".into(),
            ));
        }

        // The key has its default already, or is misspelled. Only the parser knows which.
        let mut probe = self.clone();
        path::set(&mut probe.top, &path, Value::from("")).map_err(failed)?;
        let errors = super::parse("", &probe.to_string()).err().unwrap_or_default();
        match errors.into_iter().find(|error| error.is_unknown_key()) {
            Some(error) => Err(Error(error.message)),
            None => Ok(()),
        }
    }

    /// Removes a variable from `[env]` and from every process and job. Returns whether any had it.
    pub fn unset_variable(&mut self, name: &str) -> bool {
        let tables = self.names("process").into_iter().map(|process| vec!["process".to_owned(), process]);
        let jobs = match self.top.get("job") {
            Some(Value::List(jobs)) => jobs.len(),
            _ => 0,
        };
        let tables = tables.chain((0..jobs).map(|index| vec!["job".to_owned(), index.to_string()]));

        let mut was_found = false;
        for mut path in tables.chain([Vec::new()]) {
            path.extend(["env".to_owned(), name.to_owned()]);
            was_found |= path::remove(&mut self.top, &path) == Ok(true);
        }
        was_found
    }

    pub fn parse(&self) -> Result<Manifest, Error> {
        Ok(super::parse("the edited manifest", &self.to_string())?)
    }

    /// Whether `image` was set. Otherwise the release's image stays, even if its name has moved on.
    pub fn has_new_image(&self) -> bool {
        self.has_new_image
    }

    /// The processes whose count was set, so that an earlier `scale` must not hide it.
    pub fn recounted(&self) -> &[ProcessName] {
        &self.recounted
    }

    fn unset_in_processes(&mut self, key: &str) {
        for process in self.names("process") {
            let path = ["process", process.as_str(), key].map(str::to_owned);
            // The process exists, so this cannot fail.
            let _ = path::remove(&mut self.top, &path);
        }
    }

    /// A release has `spa` as a variable of its processes.
    fn set_spa(&mut self, value: &Value) -> Result<(), Error> {
        if *value == Value::from(false) {
            self.unset_variable(SPA_VARIABLE);
            return Ok(());
        }
        if *value != Value::from(true) {
            return Err(Error("build.spa must be true or false".into()));
        }

        for process in self.names("process") {
            let path = ["process", process.as_str(), "env", SPA_VARIABLE].map(str::to_owned);
            path::set(&mut self.top, &path, Value::from("true")).map_err(Error)?;
        }
        Ok(())
    }

    fn names(&self, table: &str) -> Vec<String> {
        let entries = self.top.get(table).and_then(Value::as_table).into_iter().flat_map(|table| &table.0);
        entries.map(|(name, _)| name.clone()).collect()
    }
}

impl fmt::Display for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.top, f)
    }
}

/// The manifest's `[build]` as an inline table, or an empty string. `spa` is part of the spec.
pub fn build_table(manifest: &Manifest) -> String {
    let mut table = Table::default();
    table.put_some("static", manifest.build.as_ref().map(|site| site.folder.as_str()));
    table
        .put_some("downloads", Some(&manifest.downloads).filter(|paths| !paths.is_empty()).map(Value::texts));
    let Some(build) = &manifest.source_build else {
        let is_absent = manifest.build.is_none() && manifest.downloads.is_empty();
        return if is_absent { String::new() } else { Value::from(table).to_string() };
    };

    for (key, value) in [
        ("context", &build.context),
        ("dockerfile", &build.dockerfile),
        ("target", &build.target),
        ("builder", &build.builder),
        ("stack", &build.stack),
        ("run_image", &build.run_image),
        ("workspace", &build.workspace),
        ("cpu", &build.cpu),
        ("memory", &build.memory),
        ("disk", &build.disk),
        ("timeout", &build.timeout),
    ] {
        table.put_some(key, value.as_deref());
    }
    table.put_some("buildpack", build.buildpacks.as_ref().map(Value::texts));
    table.put_some("unused", Some(&build.unused).filter(|paths| !paths.is_empty()).map(Value::texts));
    for (key, entries) in [("args", &build.args), ("secrets", &build.secrets)] {
        table.put_filled(key, entries.iter().map(|(name, value)| (name, value.as_str())).collect::<Table>());
    }
    Value::from(table).to_string()
}

fn check_editable(key: &str) -> Result<(), Error> {
    let problem = match key {
        "app" => "an edit cannot change the name: use `nodectl app rename`",
        "build" => "[build] is no part of a release: change it in nodectl.toml, and deploy the source again",
        "environment" | "pipeline" => {
            "environments and pipelines exist only in nodectl.toml: change them there"
        }
        _ => return Ok(()),
    };
    Err(Error(problem.into()))
}

/// Reads a value as TOML if it looks like TOML, and otherwise as text. A variable's value is always text, such
/// as JSON, unless it names a secret.
fn read_value(key: &str, path: &[String], text: &str) -> Result<Value, Error> {
    let trimmed = text.trim();
    if path::is_variable(path) {
        let names_secret =
            |value: &Value| value.as_table().is_some_and(|table| table.get("secret").is_some());
        return Ok(Value::parse(trimmed).filter(names_secret).unwrap_or_else(|| Value::from(text)));
    }

    let is_command = path.last().is_some_and(|key| key.ends_with("command") || key == "entrypoint");
    let is_integer = trimmed.parse::<u64>().is_ok_and(|number| number.to_string() == trimmed);
    if trimmed.is_empty() && !is_command {
        return Err(Error(format!("{key} has no value: to remove the key, run `nodectl app unset {key}`")));
    }
    if !is_command && (is_integer || matches!(trimmed, "true" | "false")) {
        return Ok(Value::Literal(trimmed.to_owned()));
    }

    match trimmed.starts_with(['[', '{', '"', '\'']).then(|| Value::parse(trimmed)) {
        Some(Some(value)) => Ok(value),
        // `[ -f x ] && y` is a command line; `[a, b]` is a list that has lost its quotes to a shell.
        Some(None) if trimmed.starts_with(['[', '{']) && !(is_command && trimmed.starts_with("[ ")) => {
            Err(Error(format!(
                "the value of {key} is not a TOML list or table: quote its strings, and put the whole argument \
                 in single quotes, as in 'depends_on=[\"db\"]'"
            )))
        }
        _ => Ok(Value::from(trimmed)),
    }
}
