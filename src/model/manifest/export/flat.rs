//! Lists the exported manifest key by key, with its defaults. `app::describe` turns the [`entries`] into a plan's lines.

use super::document::Value;
use super::{job, route, settings};
use crate::app::AppSpec;

/// One key of a manifest.
pub struct Entry {
    /// As in an edit, the elements of lists are addressed by name: `process`, `web`, `volumes`, `/data`.
    pub path: Vec<String>,
    pub value: Value,
    /// The manifest leaves the key out.
    pub is_default: bool,
}

/// The keys of `spec`, in the manifest's order. Routes with conditions can have the same path.
///
/// Unlike an export, they describe what runs: `env` is merged with the config, a job has the keys that it inherits,
/// and the settings that come from the image are included.
pub fn entries(spec: &AppSpec) -> Vec<Entry> {
    let mut merged = AppSpec { jobs: Vec::new(), ..spec.clone() };
    if let Some(config) = &mut merged.config {
        config.manifest = spec.env.clone();
        config.manifest_secrets =
            spec.secrets.iter().map(|(variable, secret)| (variable.clone(), secret.name.clone())).collect();
    }

    let mut top = settings(&merged);
    top.put_filled("job", Value::tables(spec.jobs.iter().map(job::write_resolved)));
    // An export groups the hosts of an app that has very many.
    top.put_filled("route", Value::tables(spec.routes.chunks(1).flat_map(route::write)));

    let mut entries = Vec::new();
    flatten(&[], top.into(), false, &mut entries);
    entries
}

fn flatten(path: &[&str], value: Value, is_default: bool, entries: &mut Vec<Entry>) {
    match (value, path) {
        (Value::Default(value), _) => flatten(path, *value, true, entries),
        (value, _) if is_default && value.is_empty() => {}
        // The name is in the path.
        (_, ["job", _, "name"] | ["job", _, "action", _, "name"] | ["process", _, "sidecar", _, "name"]) => {}
        (Value::Table(table), _) if !is_one_entry(path) => {
            for (key, value) in table.0 {
                flatten(&[path, &[key.as_str()]].concat(), value, is_default, entries);
            }
        }
        (
            Value::List(elements),
            [list @ ("route" | "tcp" | "job")]
            | ["process" | "job", _, list @ ("volumes" | "action" | "sidecar")],
        ) => {
            for element in elements {
                let name = element_name(list, &element);
                flatten(&[path, &[name.as_str()]].concat(), element, is_default, entries);
            }
        }
        (value, _) => {
            let path = path.iter().map(ToString::to_string).collect();
            entries.push(Entry { path, value: value.without_defaults(), is_default });
        }
    }
}

/// Whether the table at `path` is read as a whole, and so is not split into its keys.
fn is_one_entry(path: &[&str]) -> bool {
    matches!(
        path,
        ["route" | "tcp", _] | ["process" | "job", _, "volumes" | "where" | "cluster" | "prefer", _]
    )
}

/// The name of a route, service, job, action, sidecar or volume in a path.
pub fn element_name(list: &str, element: &Value) -> String {
    let text = |key: &str| match element.as_table()?.get(key)? {
        Value::Text(text) => Some(text.clone()),
        other => Some(other.to_string()),
    };
    let or = |key: &str, default: &str| text(key).unwrap_or_else(|| default.to_owned());

    match list {
        "route" => text("hosts").unwrap_or_else(|| or("host", "*")) + &or("path", "/"),
        "tcp" if text("target_port").is_some() => format!("{}.{}", or("process", ""), or("port", "")),
        "tcp" => or("process", ""),
        "job" | "action" | "sidecar" => or("name", ""),
        _ => or("path", ""),
    }
}
