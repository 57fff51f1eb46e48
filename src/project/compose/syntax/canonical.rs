//! Rewrites the short syntax of a Compose document in the long one, and makes its paths absolute, so
//! that documents from different directories can be merged.

use super::merge::deduplicate;
use super::yaml::{entries, entries_mut, items, text};
use crate::source::normalize;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};

/// The directories that paths start from. Both are absolute.
#[derive(Clone, Copy)]
pub struct Base<'a> {
    pub dir: &'a Path,
    pub home: &'a Path,
}

impl Base<'_> {
    pub fn resolve(&self, path: &str) -> PathBuf {
        let joined = match path.strip_prefix('~') {
            Some(rest) => self.home.join(rest.trim_start_matches('/')),
            None => self.dir.join(path),
        };
        Path::new("/").join(normalize(&joined))
    }

    fn resolved(&self, path: &Value) -> Result<Value, String> {
        Ok(self.resolve(text(path)?).to_string_lossy().into())
    }
}

pub fn document(document: &mut Value, base: Base<'_>) -> Result<(), String> {
    if !document.is_object() && !document.is_null() {
        return Err("it is not a Compose file: expected a mapping with services".into());
    }

    for (section, definitions) in entries_mut(document) {
        if !["services", "volumes", "networks", "secrets", "configs"].contains(&section) {
            continue;
        }

        expect_mapping(definitions).map_err(|problem| format!("{section}: {problem}"))?;
        for (name, definition) in entries_mut(definitions) {
            expect_mapping(definition).map_err(|problem| format!("{section}.{name}: {problem}"))?;
            for (key, value) in entries_mut(definition).filter(|(_, value)| !value.is_null()) {
                let located = |problem: String| format!("{section}.{name}.{key}: {problem}");
                if section == "services" {
                    service_key(key, value, base).map_err(located)?;
                } else if key == "file" {
                    *value = base.resolved(value).map_err(located)?;
                }
            }
        }
    }

    Ok(())
}

fn expect_mapping(value: &Value) -> Result<(), String> {
    if value.is_object() || value.is_null() { Ok(()) } else { Err("expected a mapping".into()) }
}

fn service_key(key: &str, value: &mut Value, base: Base<'_>) -> Result<(), String> {
    match key {
        "environment" | "labels" | "annotations" | "sysctls" | "networks" => to_mapping(value)?,
        "healthcheck" | "deploy" | "ulimits" | "logging" => expect_mapping(value)?,
        "depends_on" => {
            let is_short = !value.is_object();
            to_mapping(value)?;
            for (_, dependency) in entries_mut(value) {
                expect_mapping(dependency)?;
                if is_short {
                    *dependency = json!({ "condition": "service_started", "required": "true" });
                }
            }
        }
        "build" => build(value, base)?,
        "extends" if value.is_string() => *value = json!({ "service": value.take() }),
        "extra_hosts" if value.is_object() => {
            let lines = entries(value).flat_map(|(name, all)| {
                items(all).iter().map(move |one| Ok(format!("{name}={}", text(one)?)))
            });
            *value = lines.collect::<Result<Vec<String>, String>>()?.into();
        }
        "ports" | "volumes" | "secrets" | "configs" | "env_file" | "tmpfs" | "dns" | "dns_search"
        | "expose" => {
            let mut list = Vec::new();
            for entry in items(value) {
                list.push(match key {
                    "ports" => port(entry)?,
                    "volumes" => volume(entry, base)?,
                    "secrets" => file_reference(entry, "/run/secrets")?,
                    "configs" => file_reference(entry, "/")?,
                    "env_file" => env_file(entry, base)?,
                    _ => text(entry)?.into(),
                });
            }
            deduplicate(key, &mut list);
            *value = list.into();
        }
        _ => {}
    }

    Ok(())
}

/// A list of `KEY` and `KEY=VALUE` becomes a mapping.
pub fn to_mapping(value: &mut Value) -> Result<(), String> {
    if value.is_object() {
        return Ok(());
    }

    let mut map = Map::new();
    for item in items(value) {
        let item = item.as_str().ok_or("expected KEY=VALUE; quote an entry that has a colon and a space")?;
        let (key, value) =
            item.split_once('=').map_or((item, Value::Null), |(key, value)| (key, value.into()));
        map.insert(key.to_owned(), value);
    }
    *value = map.into();

    Ok(())
}

fn build(value: &mut Value, base: Base<'_>) -> Result<(), String> {
    if value.is_string() {
        *value = json!({ "context": value.take() });
    }
    expect_mapping(value)?;

    for (key, value) in entries_mut(value).filter(|(_, value)| !value.is_null()) {
        match key {
            "context" if !is_remote(text(value)?) => *value = base.resolved(value)?,
            "args" | "labels" => to_mapping(value)?,
            _ => {}
        }
    }

    Ok(())
}

pub fn is_remote(location: &str) -> bool {
    location.contains("://") || location.starts_with("git@") || location.starts_with("github.com/")
}

/// `[[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]`. Ranges stay as they are written.
fn port(entry: &Value) -> Result<Value, String> {
    let Some(short) = entry.as_str() else {
        let field = |key: &str, default: &'static str| entry[key].as_str().unwrap_or(default).to_lowercase();
        let target = entry["target"].as_str().ok_or("a port needs a target")?;
        return Ok(long_port(
            &field("host_ip", ""),
            &field("published", ""),
            target,
            &field("protocol", "tcp"),
        ));
    };

    let (ports, protocol) = short.trim().split_once('/').unwrap_or((short.trim(), "tcp"));
    let mut parts = ports.rsplitn(3, ':');
    let mut next = || parts.next().unwrap_or_default();
    let (target, published, address) = (next(), next(), next());
    Ok(long_port(address.trim_matches(['[', ']']), published, target, &protocol.to_lowercase()))
}

fn long_port(address: &str, published: &str, target: &str, protocol: &str) -> Value {
    let address = if address.is_empty() { "0.0.0.0" } else { address };
    json!({ "host_ip": address, "published": published, "target": target, "protocol": protocol })
}

/// `[SOURCE:]TARGET[:OPTIONS]`. A bind mount gets the extra key `written`: its source as in the file.
fn volume(entry: &Value, base: Base<'_>) -> Result<Value, String> {
    let mut long = match entry.as_str() {
        Some(short) => short_volume(short)?,
        None if entry["target"].is_string() => entry.clone(),
        None => return Err("a volume needs a target".into()),
    };

    long["target"] = in_container("/", text(&long["target"])?);
    if long["type"].is_null() {
        long["type"] = kind_of(long["source"].as_str().unwrap_or_default()).into();
    }
    if long["type"] == "bind" {
        let written = long["source"].take();
        long["source"] = base.resolved(&written).map_err(|_| "a bind mount needs a source")?;
        long["written"] = written;
    }

    Ok(long)
}

fn short_volume(short: &str) -> Result<Value, String> {
    let (source, target, options) = match short.split(':').collect::<Vec<_>>()[..] {
        ref parts if parts.contains(&"") => {
            return Err(format!("{short:?} has an empty part; is a variable unset?"));
        }
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(format!("{short:?} has too many colons")),
    };
    if !target.starts_with('/') && !source.is_empty() {
        return Err(format!("{short:?}: the path in the container must be absolute"));
    }

    let has = |wanted: &str| options.split(',').any(|option| option == wanted).to_string();
    Ok(
        json!({ "source": source, "target": target, "read_only": has("ro"), "volume": { "nocopy": has("nocopy") } }),
    )
}

fn kind_of(source: &str) -> &'static str {
    if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" }
}

/// An entry of `secrets` or `configs`, with an absolute target.
fn file_reference(entry: &Value, directory: &str) -> Result<Value, String> {
    let mut long = if entry.is_string() { json!({ "source": entry }) } else { entry.clone() };
    let source = long["source"].as_str().ok_or("an entry needs a source")?;
    let target = in_container(directory, long["target"].as_str().unwrap_or(source));
    long["target"] = target;
    Ok(long)
}

fn in_container(directory: &str, path: &str) -> Value {
    Path::new("/").join(normalize(&Path::new(directory).join(path))).to_string_lossy().into()
}

fn env_file(entry: &Value, base: Base<'_>) -> Result<Value, String> {
    let mut long = if entry.is_string() { json!({ "path": entry }) } else { entry.clone() };
    let path = base.resolved(&long["path"]).map_err(|_| "an entry needs a path")?;
    long["path"] = path;
    Ok(long)
}
