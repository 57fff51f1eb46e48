//! Shows one key of a manifest in a plan. [`of_entry`] hides what may be a credential, since plans end up in CI logs,
//! and adds what only a release has: the origins of variables, the versions of secrets and the owners of volumes.

use crate::app::config::Origin;
use crate::app::secret::SecretRef;
use crate::app::volume::Source;
use crate::app::{AppSpec, ProcessSpec};
use crate::manifest::{Table, Value};

/// Stands for a value that no plan shows.
const HIDDEN: &str = "…";

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    pub value: String,
    /// The value is a variable's and must not be logged.
    pub is_private: bool,
    /// The source of a variable that may come from outside the manifest.
    pub origin: Option<String>,
}

impl From<String> for Line {
    fn from(value: String) -> Self {
        Self { value, is_private: false, origin: None }
    }
}

impl Line {
    /// Compares two lines, treating a missing origin as the manifest.
    pub(super) fn says_the_same(&self, other: &Line) -> bool {
        let manifest = Origin::Manifest.to_string();
        let origin = |line: &Line| line.origin.clone().unwrap_or_else(|| manifest.clone());
        self.value == other.value && self.is_private == other.is_private && origin(self) == origin(other)
    }

    /// A variable of `[env]` that the config overrides. It may have become a secret, so its value is never shown.
    pub(super) fn overridden() -> Self {
        Self::variable(HIDDEN.to_owned(), Some(format!("{}, overridden", Origin::Manifest)))
    }

    fn variable(value: String, origin: Option<String>) -> Self {
        Self { value, is_private: true, origin }
    }
}

/// The lines of the entry at `path`, each with its key. Only `secrets` has several.
pub(super) fn of_entry(path: &[&str], value: &Value, spec: &AppSpec) -> Vec<(String, Line)> {
    let origin = |variable: &str| spec.config.as_ref().map(|_| spec.origin(variable).to_string());

    let line = match *path {
        ["process", name, "sidecar", sidecar, ref rest @ ..] => {
            return of_sidecar(name, sidecar, rest, value, spec);
        }
        ["env", variable] => Line::variable(text(value), origin(variable)),
        ["publish", _] | ["process" | "job", _, "env", _] => Line::variable(text(value), None),
        ["env", variable, "secret"] => {
            Line { origin: origin(variable), ..secret(value, spec.secrets.get(variable)) }
        }
        [kind @ ("process" | "job"), name, "env", variable, "secret"] => {
            secret(value, process(spec, kind, name).and_then(|process| process.secrets.get(variable)))
        }
        [kind @ ("process" | "job"), name, "secrets"] => {
            return secret_files(&path.join("."), value, process(spec, kind, name));
        }
        ["process", name, "volumes", mount_path] => volume(value, process(spec, "process", name), mount_path),
        ["process" | "job", _, "files"] => without_content(value).to_string().into(),
        ["process", _, "health" | "liveness", "headers", _] => HIDDEN.to_owned().into(),
        // A check has one kind, so a change of it is one line.
        ["process", name, check @ ("health" | "liveness"), kind @ ("http" | "command" | "tcp" | "grpc")] => {
            let is_flag = kind == "tcp" || *value == Value::from(true);
            let words = if is_flag { kind.to_owned() } else { format!("{kind} {}", text(value)) };
            return vec![(format!("process.{name}.{check}"), words.into())];
        }
        ["route", _] => route(value).into(),
        _ => text(value).into(),
    };
    vec![(path.join("."), line)]
}

/// A sidecar's keys are shown as those of a process. `path` leads from its table to the entry.
fn of_sidecar(owner: &str, name: &str, path: &[&str], value: &Value, spec: &AppSpec) -> Vec<(String, Line)> {
    let Some(sidecar) = process(spec, "process", owner).and_then(|process| process.sidecar(name)) else {
        return Vec::new();
    };
    let prefix = format!("process.{owner}.sidecar");

    if let (["image"], Some(digest)) = (path, sidecar.image.as_ref().and_then(|image| image.digest.as_ref()))
    {
        let line = format!("{} ({:.19})", text(value), digest.as_str());
        return vec![(format!("{prefix}.{name}.image"), line.into())];
    }

    let alone =
        AppSpec { processes: [(sidecar.name.clone(), sidecar.process.clone())].into(), ..AppSpec::default() };
    let path = [&["process", name][..], path].concat();
    let lines = of_entry(&path, value, &alone).into_iter();
    lines.map(|(key, line)| (key.replacen("process", &prefix, 1), line)).collect()
}

/// As in the manifest, but a lone string has no quotes.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Text(text) => text.clone(),
        other => other.to_string(),
    }
}

/// `kind` is `process` or `job`.
fn process<'a>(spec: &'a AppSpec, kind: &str, name: &str) -> Option<&'a ProcessSpec> {
    if kind == "job" {
        return spec.jobs.iter().find(|job| job.name.as_str() == name).map(|job| &job.process);
    }
    spec.processes.iter().find(|(own, _)| own.as_str() == name).map(|(_, process)| process)
}

/// The secret's name and version, never its value.
fn secret(value: &Value, pinned: Option<&SecretRef>) -> Line {
    let version = pinned.map(|secret| format!(" (version {})", secret.version));
    (text(value) + &version.unwrap_or_default()).into()
}

fn secret_files(key: &str, value: &Value, process: Option<&ProcessSpec>) -> Vec<(String, Line)> {
    let (Value::List(elements), Some(process)) = (value, process) else { return Vec::new() };
    let files = elements.iter().zip(&process.secret_files);
    files
        .map(|(element, file)| (format!("{key}.{}", file.file), secret(element, Some(&file.secret))))
        .collect()
}

/// A shared volume may belong to another app of the project.
fn volume(value: &Value, process: Option<&ProcessSpec>, path: &str) -> Line {
    let mount = process.and_then(|process| process.mounts.iter().find(|mount| mount.path == path));
    match mount.map(|mount| &mount.source) {
        Some(Source::Shared { owner: Some(owner), .. }) => format!("{value} (of app {owner})").into(),
        _ => value.to_string().into(),
    }
}

/// The value of `files`, with only the size of each `content`.
fn without_content(files: &Value) -> Value {
    let Value::List(files) = files else { return Value::from(HIDDEN) };
    Value::tables(files.iter().filter_map(Value::as_table).map(|file| {
        let mut file = file.clone();
        if let Some(Value::Text(content)) = file.get("content") {
            file.put("content", format!("({} bytes of text)", content.len()));
        }
        file
    }))
}

/// The process, then the options: `web tls=auto compress`.
fn route(value: &Value) -> String {
    let mut options: Table = value.as_table().cloned().unwrap_or_default();
    let process = options.remove("process").map_or_else(|| "web".to_owned(), |name| text(&name));
    options.remove("host");
    options.remove("path");

    let mut words = vec![process];
    words.extend(options.0.iter().map(|(key, value)| route_option(key, value)));
    words.join(" ")
}

/// Credentials and whole pages are replaced by a fingerprint, which still shows when they change.
fn route_option(key: &str, value: &Value) -> String {
    if *value == Value::from(true) {
        return key.to_owned();
    }

    let names: Vec<String> = match (key, value) {
        ("basic_auth", Value::List(users)) => {
            users.iter().filter_map(|user| Some(text(user).split_once(':')?.0.to_owned())).collect()
        }
        ("request_headers", Value::Table(headers)) => {
            headers.0.iter().map(|(name, _)| name.clone()).collect()
        }
        ("maintenance" | "maintenance_html" | "error_html", _) => Vec::new(),
        _ => return format!("{key}={}", text(value)),
    };
    let fingerprint = blake3::hash(value.to_string().as_bytes()).to_hex();
    format!("{key}={}#{}", names.join(","), &fingerprint[..4])
}
