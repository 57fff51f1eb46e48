//! Reads a `fly.toml`: one image, and a service for each process group.

use super::{Build, Error, Role, Service, Volume, join, keys, port, shell_text, string};
use crate::compose::syntax::yaml::{entries, items, strings};
use serde_json::Value;

/// The process group of an app without `[processes]`.
const DEFAULT_GROUP: &str = "app";

pub(super) fn read(text: &str, directory: &str) -> Result<Vec<Service>, Error> {
    let document: Value = toml::from_str(text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        Error::Toml {
            line: before.filter(|byte| *byte == b'\n').count() + 1,
            problem: error.message().to_owned(),
        }
    })?;
    let build = Build {
        directory: directory.trim_end_matches('/').to_owned(),
        dockerfile: document["build"]["dockerfile"].as_str().and_then(|file| join(directory, file)),
        arguments: keys(&document["build"]["args"]),
        ..Build::default()
    };

    let mut groups: Vec<(&str, &Value)> = entries(&document["processes"]).take(super::SERVICES_MAX).collect();
    if groups.is_empty() {
        groups.push((DEFAULT_GROUP, &document["experimental"]["cmd"]));
    }

    let mut services = Vec::new();
    for &(name, command) in &groups {
        let is_default = groups.len() == 1 || [DEFAULT_GROUP, "web"].contains(&name);
        let mut listeners = items(&document["http_service"]).iter().chain(items(&document["services"]));
        let listener = listeners.find(|table| names_group(table, name).unwrap_or(is_default));
        let mounts =
            items(&document["mounts"]).iter().filter(|table| names_group(table, name).unwrap_or(true));
        let role = if listener.is_some() || is_default { Role::Web } else { Role::Worker };
        services.push(Service {
            build: Some(build.clone()),
            command: match shell_text(&document["experimental"]["entrypoint"]) {
                Some(entrypoint) => shell_text(command).map(|command| format!("{entrypoint} {command}")),
                None => shell_text(command),
            },
            port: listener.and_then(|table| port(&table["internal_port"])),
            health_path: listener.and_then(health_path),
            volumes: mounts.filter_map(volume).collect(),
            variables: keys(&document["env"]),
            ..Service::new(name, role)
        });
    }

    services.extend(services[0].with_command(
        "release",
        Role::Release,
        &document["deploy"]["release_command"],
    ));
    Ok(services)
}

/// `None` if the table names no groups.
fn names_group(table: &Value, group: &str) -> Option<bool> {
    let groups = &table["processes"];
    (!items(groups).is_empty()).then(|| strings(groups).any(|name| name == group))
}

fn health_path(listener: &Value) -> Option<String> {
    items(&listener["checks"])
        .iter()
        .chain(items(&listener["http_checks"]))
        .find_map(|check| string(&check["path"]))
}

fn volume(mount: &Value) -> Option<Volume> {
    Some(Volume { name: string(&mount["source"]).unwrap_or_default(), path: string(&mount["destination"])? })
}
