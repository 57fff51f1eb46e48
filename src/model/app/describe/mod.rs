//! Compares two releases for a plan, in [`differences`]. The keys and values are the exporter's, and `line` decides how
//! each is shown.

mod line;

pub use line::Line;

use super::AppSpec;
use crate::manifest::Value;
use crate::manifest::flat::{self, Entry};
use std::collections::{BTreeMap, BTreeSet};

/// A key with its values before and after; `None` is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub key: String,
    pub before: Option<Line>,
    pub after: Option<Line>,
}

/// The state of one key in one release.
struct Setting {
    line: Line,
    /// The whole value, of which `line` may hide a part. It is only compared.
    exact: String,
    /// The manifest leaves the key out.
    is_default: bool,
}

type Settings = BTreeMap<String, Setting>;

impl Setting {
    fn plain(value: String) -> Self {
        Self { line: value.into(), exact: String::new(), is_default: false }
    }

    fn has_value_of(&self, other: &Setting) -> bool {
        self.exact == other.exact && self.line.says_the_same(&other.line)
    }
}

/// The differences, ordered by key. `before` is `None` if there is no previous release.
///
/// A default appears only as one side of a changed value. The caller compares the images.
pub fn differences(before: Option<&AppSpec>, after: &AppSpec) -> Vec<Difference> {
    let changed = compare(&before.map(settings).unwrap_or_default(), &settings(after));
    match before {
        Some(before) if changed.is_empty() => compare(&details(before), &details(after)),
        _ => changed,
    }
}

/// Every key with its value, including the defaults.
pub fn describe(spec: &AppSpec) -> BTreeMap<String, Line> {
    settings(spec).into_iter().map(|(key, setting)| (key, setting.line)).collect()
}

fn compare(before: &Settings, after: &Settings) -> Vec<Difference> {
    let stated = |setting: Option<&Setting>| setting.filter(|it| !it.is_default).map(|it| it.line.clone());

    let mut differences = Vec::new();
    for key in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
        let (before, after) = match (before.get(key), after.get(key)) {
            (Some(old), Some(new)) if !old.has_value_of(new) => {
                (Some(old.line.clone()), Some(new.line.clone()))
            }
            (Some(old), Some(new)) if old.is_default == new.is_default => continue,
            // Stating a default can matter: a stated `memory` is reserved in full.
            (old, new) => (stated(old), stated(new)),
        };
        if before.is_some() || after.is_some() {
            differences.push(Difference { key: key.clone(), before, after });
        }
    }
    differences
}

fn settings(spec: &AppSpec) -> Settings {
    let mut settings = Settings::new();
    for Entry { path, value, is_default } in flat::entries(spec) {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        for (key, line) in line::of_entry(&path, &value, spec) {
            // Every process lists its count and its command, so that a new one is seen even if it has no keys.
            let is_default = is_default && !matches!(path[..], ["process", _, "count"]);
            add(&mut settings, key, Setting { exact: exact(&path, &value), line, is_default });
        }
    }

    for (name, process) in &spec.processes {
        if process.command.is_none() {
            settings.insert(format!("process.{name}.command"), Setting::plain("the image's".to_owned()));
        }
        // They start in this order.
        if process.sidecars.len() > 1 {
            let names: Vec<&str> = process.sidecars.iter().map(|sidecar| sidecar.name.as_str()).collect();
            settings.insert(format!("process.{name}.sidecar"), Setting::plain(names.join(", ")));
        }
    }
    if let Some(environment) = &spec.network.environment {
        settings.insert("environment".to_owned(), Setting::plain(environment.clone()));
    }
    if let Some(confinement) = &spec.network.confinement {
        let closed = match &confinement.production {
            None => "every app of production",
            Some(_) => "its own production app",
        };
        let text = format!("environment {} must name {closed}", confinement.environment);
        settings.insert("confinement".to_owned(), Setting::plain(text));
    }
    settings
}

fn exact(path: &[&str], value: &Value) -> String {
    match path {
        // Each file has a line of its own, which hides nothing.
        ["process" | "job", _, "secrets"] | ["process", _, "sidecar", _, "secrets"] => String::new(),
        _ => value.to_string(),
    }
}

/// Routes with conditions can share a host and a path, and then share a line.
fn add(settings: &mut Settings, key: String, setting: Setting) {
    match settings.get_mut(&key) {
        Some(first) if key.starts_with("route.") => {
            first.line.value += &format!("; {}", setting.line.value);
            first.exact += &setting.exact;
        }
        _ => _ = settings.insert(key, setting),
    }
}

/// The parts of a release that can change while every key keeps its value. They explain a new release that would
/// otherwise have no differences.
fn details(spec: &AppSpec) -> Settings {
    let mut details = key_orders(spec);
    for (name, value) in spec.manifest_env() {
        let setting = Setting { line: Line::overridden(), exact: value.clone(), is_default: false };
        details.insert(format!("env.{name}"), setting);
    }
    for (name, secret) in spec.manifest_secrets() {
        let line = Line { origin: Line::overridden().origin, ..secret.to_string().into() };
        details
            .insert(format!("env.{name}.secret"), Setting { line, exact: String::new(), is_default: false });
    }
    for (variable, database) in &spec.network.attached {
        details.insert(format!("databases.{variable}"), Setting::plain(database.to_string()));
    }

    // A release from before feature level 5 reserves all of a default limit.
    let processes = spec.processes.iter().map(|(name, process)| (format!("process.{name}"), process));
    let jobs = spec.jobs.iter().map(|job| (format!("job.{}", job.name), &job.process));
    for (owner, process) in processes.chain(jobs) {
        let reserved = Value::size(process.need().memory_bytes);
        details.insert(format!("{owner}.memory_reservation"), Setting::plain(line::text(&reserved)));
    }
    details
}

/// For each table or list, its keys in their order.
fn key_orders(spec: &AppSpec) -> Settings {
    let mut orders: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for Entry { path, .. } in flat::entries(spec) {
        for depth in 1..path.len() {
            let keys = orders.entry(path[..depth].join(".")).or_default();
            if keys.last() != Some(&path[depth]) {
                keys.push(path[depth].clone());
            }
        }
    }
    orders.into_iter().map(|(table, keys)| (table, Setting::plain(keys.join(", ")))).collect()
}
