//! The `volumes`, `tmpfs` and `secrets` of a service.

use super::Outcome::{self, Changed, Kept, Unsupported};
use super::service::{Service, size};
use super::yaml::{entries, is_true, items, text};
use crate::label::label_from;
use serde_json::{Value, json};
use std::path::Path;

const DEFAULT_TMPFS_SIZE: &str = "64MiB";

impl Service<'_> {
    /// Translates and reports each entry of one of the three keys.
    pub fn mount_all(&mut self, key: &str, value: &Value) -> Result<(), String> {
        for (index, entry) in items(value).iter().enumerate() {
            let outcome = match key {
                "secrets" => self.secret(entry)?,
                "tmpfs" => {
                    let mut parts = text(entry)?.split([':', ',']);
                    let path = parts.next().unwrap_or_default();
                    self.tmpfs(path, &json!(parts.find_map(|option| option.strip_prefix("size="))))?
                }
                _ if entry["type"] == "tmpfs" => {
                    self.tmpfs(text(&entry["target"])?, &entry["tmpfs"]["size"])?
                }
                _ => self.volume(entry)?,
            };
            self.report(&format!("{key}[{index}]"), outcome);
        }

        Ok(())
    }

    fn push(&mut self, key: &str, item: Value) {
        match &mut self.process[key] {
            Value::Array(list) => list.push(item),
            absent => *absent = json!([item]),
        }
    }

    fn tmpfs(&mut self, path: &str, limit: &Value) -> Result<Outcome, String> {
        let limit = if limit.is_null() { DEFAULT_TMPFS_SIZE.into() } else { size(limit)? };
        self.push("volumes", json!({ "tmpfs": limit, "path": path }));
        Ok(Changed(format!("{path} is a tmpfs of {limit}, writable by all users")))
    }

    fn volume(&mut self, entry: &Value) -> Result<Outcome, String> {
        let (source, path, read_only) = split_volume(entry)?;
        let label = |text: &str| label_from(text).ok_or_else(|| format!("{entry} gives no volume name"));
        let (source, outcome) = if source.is_empty() {
            return Ok(Changed(format!(
                "the anonymous volume {path} is not kept over restarts; name it to keep it"
            )));
        } else if source.starts_with('/') {
            (source.to_owned(), Changed(format!("{source} must be in each node's allowed-host-paths file")))
        } else if source.starts_with(['.', '~']) {
            // A project directory is either a database's storage, which must stay persistent, or code
            // and configuration, which a volume would freeze at its first version.
            if read_only || !(path.starts_with("/var/lib/") || path.split('/').any(|part| part == "data")) {
                return Ok(Unsupported(format!(
                    "{source} is not on the nodes: copy it into the image, or mount a named volume at {path}"
                )));
            }
            (
                label(path)?,
                Changed(format!("{path} is a named volume; the contents of {source} are not copied")),
            )
        } else if self.is_shared(source) {
            (label(source)?, Changed(format!("{source} is not shared: each service gets separate data")))
        } else {
            (label(source)?, Kept)
        };
        self.push("volumes", format!("{source}:{path}{}", if read_only { ":ro" } else { "" }).into());
        Ok(outcome)
    }

    fn is_shared(&self, volume: &str) -> bool {
        let others = entries(&self.project.document["services"]).filter(|(name, _)| *name != self.name);
        others
            .flat_map(|(_, other)| items(&other["volumes"]))
            .flat_map(split_volume)
            .any(|(source, ..)| source == volume)
    }

    fn secret(&mut self, entry: &Value) -> Result<Outcome, String> {
        let source = text(entry.get("source").unwrap_or(entry))?;
        let name = label_from(source).ok_or_else(|| format!("{source:?} gives no secret name"))?;
        let path = Path::new("/run/secrets").join(entry["target"].as_str().unwrap_or(source));
        if path.parent() != Some(Path::new("/run/secrets")) {
            return Ok(Unsupported("a secret file must be in /run/secrets".into()));
        }

        let mut secret =
            json!({ "name": name, "path": path, "mode": entry["mode"].as_str().unwrap_or("0444") });
        if entry["uid"].is_string() || entry["gid"].is_string() {
            secret["user"] = ["uid", "gid"].map(|key| entry[key].as_str().unwrap_or("0")).join(":").into();
        }
        self.push("secrets", secret);

        let file = self.project.document["secrets"][source]["file"].as_str().unwrap_or("FILE");
        let file = shlex::try_quote(file).map_err(|error| error.to_string())?;
        Ok(Changed(format!("first run: nodectl secret set {name} < {file}")))
    }
}

/// The source (empty if anonymous), the path in the container, and whether it is read-only.
fn split_volume(entry: &Value) -> Result<(&str, &str, bool), String> {
    let Some(short) = entry.as_str() else {
        return Ok((
            entry["source"].as_str().unwrap_or_default(),
            text(&entry["target"])?,
            is_true(&entry["read_only"]),
        ));
    };

    let (source, rest) = short.split_once(':').unwrap_or(("", short));
    let (path, options) = rest.split_once(':').unwrap_or((rest, ""));
    Ok((source, path, options.split(',').any(|option| option == "ro")))
}
