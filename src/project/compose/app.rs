//! A translated service: its manifest, and what a deploy must do besides sending that.

use super::Error;
use super::yaml::{entries, items, take};
use crate::ways::Mounted;
use nodectl_model::manifest::image_volumes::anonymous_name;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

#[derive(Clone, Default)]
pub struct App {
    pub name: String,
    pub service: String,
    /// The manifest's paths start here. It is the project's directory, unless the build lies outside that.
    pub dir: PathBuf,
    pub is_one_shot: bool,
    /// It gets no URL, although its port may serve HTTP.
    pub has_private_http_port: bool,
    /// It declares no port, although its image's own command may serve HTTP.
    pub may_lack_port: bool,
    /// Its restart policy gives it one attempt.
    pub has_one_attempt: bool,
    /// Services that must be ready, or have completed, before this one starts.
    pub waits_for: Vec<String>,
    /// Those of `waits_for` that need only have started.
    pub waits_for_start: Vec<String>,
    /// The services that its `depends_on`, `environment` or `command` names.
    pub peers: Vec<String>,
    /// The name under which Compose would store the image that it builds.
    pub builds: Option<String>,
    /// Secrets that the deploy stores in the cluster.
    pub secrets: Vec<Secret>,
    /// By the id that the Dockerfile uses.
    pub build_secrets: Vec<Secret>,
    pub data: Vec<Data>,
    /// Temporary files to overwrite with these texts before the upload, since their content is in `secrets`.
    pub placeholders: BTreeMap<PathBuf, String>,
    /// The text of `dockerfile_inline`. The manifest expects it in [`Self::dockerfile_path`].
    pub dockerfile: Option<String>,
    pub always_pulls: bool,
    pub never_pulls: bool,
    pub skips_cache: bool,
    pub(super) process_name: &'static str,
    pub(super) manifest: Value,
}

/// It has no `Debug`, so that the value is never printed.
#[derive(Clone, PartialEq)]
pub struct Secret {
    pub name: String,
    pub value: Vec<u8>,
}

/// A directory of this machine that is the first content of a volume.
#[derive(Clone, Debug)]
pub struct Data {
    pub volume: String,
    pub dir: PathBuf,
    pub is_shared: bool,
}

impl App {
    /// Whether its `x-nodectl` has a table for this environment.
    pub fn has_environment(&self, name: &str) -> bool {
        self.manifest["environment"].get(name).is_some()
    }

    pub fn text(&self) -> Result<String, Error> {
        toml::to_string(&self.manifest).map_err(|error| Error(format!("services.{}: {error}", self.service)))
    }

    /// `None` if it is built.
    pub fn image(&self) -> Option<&str> {
        self.manifest["image"].as_str()
    }

    /// Whether it is served as HTTP.
    pub fn is_web(&self) -> bool {
        self.process_name == "web"
    }

    /// Such as `8080 (HTTP)`, `5432` and `25 (public as 2525)`.
    pub fn ports(&self) -> Vec<String> {
        let main = &self.manifest["process"][self.process_name]["port"];
        let mut ports = match (self.process_name, main) {
            ("web", Value::Null) => vec!["the image's (HTTP)".to_owned()],
            ("web", port) => vec![format!("{port} (HTTP)")],
            (_, Value::Null) => Vec::new(),
            (_, port) => vec![port.to_string()],
        };
        for tcp in items(&self.manifest["tcp"]).iter().filter(|tcp| !tcp["public_port"].is_null()) {
            ports.push(format!(
                "{} (public as {})",
                tcp.get("target_port").unwrap_or(main),
                tcp["public_port"]
            ));
        }
        let udp = items(&self.manifest["process"][self.process_name]["public_udp"]);
        for (public, port) in udp.iter().filter_map(|pair| pair.as_str()?.split_once(':')) {
            ports.push(format!("{port}/udp (public as {public})"));
        }
        ports
    }

    /// As `NAME:PATH`, or with a path of the node in place of the name.
    pub fn volumes(&self) -> Vec<String> {
        let describe = |volume: &Value| {
            let source = volume["name"].as_str().or(volume["host"].as_str())?;
            Some(format!("{source}:{}", volume["path"].as_str()?))
        };
        items(&self.manifest["process"][self.process_name]["volumes"]).iter().filter_map(describe).collect()
    }

    /// Its named volumes.
    pub fn mounted(&self) -> Vec<Mounted> {
        Mounted::of_manifest(&self.name, &self.manifest)
    }

    /// Its variables, including the values of secret ones.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let resolve = |value: &Value| match self.secrets.iter().find(|secret| value["secret"] == secret.name)
        {
            Some(secret) => String::from_utf8_lossy(&secret.value).into_owned(),
            None => value.as_str().unwrap_or_default().to_owned(),
        };
        entries(&self.manifest["env"]).map(|(name, value)| (name.to_owned(), resolve(value))).collect()
    }

    /// The keys of its process and its manifest that `other` sets differently, except the image and the variables.
    pub fn changed_keys(&self, other: &Self) -> BTreeSet<String> {
        let processes = [self, other].map(|app| &app.manifest["process"][app.process_name]);
        let mut changed = BTreeSet::new();
        for [one, two] in [processes, [&self.manifest, &other.manifest]] {
            for (key, _) in entries(one).chain(entries(two)) {
                if one[key] != two[key] && !["process", "env", "image"].contains(&key) {
                    changed.insert(key.to_owned());
                }
            }
        }
        changed
    }

    /// Whether both services are built, and one build gives the image of both.
    pub fn has_same_build(&self, other: &Self) -> bool {
        let settings = |app: &Self| {
            let mut build = app.manifest["build"].clone();
            // The file of an inline Dockerfile is named after its service.
            if app.dockerfile.is_some() {
                take(&mut build, "dockerfile");
            }
            (build, app.always_pulls, app.skips_cache)
        };
        // Each app resolves the names of stored secrets for itself.
        let is_shareable = self.manifest["build"].is_object() && self.manifest["build"]["secrets"].is_null();

        is_shareable
            && self.dir == other.dir
            && self.dockerfile == other.dockerfile
            && self.build_secrets == other.build_secrets
            && settings(self) == settings(other)
    }

    pub fn dockerfile_path(&self) -> PathBuf {
        self.dir.join(format!("{}.nodectl.Dockerfile", self.name))
    }

    /// Gives each `VOLUME` of the image a volume, as Docker does, unless it has a mount or lies in a volume.
    pub fn keep_image_volumes<'a>(&mut self, paths: impl Iterator<Item = &'a str>) {
        for path in paths.map(|path| path.trim_end_matches('/')).filter(|path| path.starts_with('/')) {
            let process = &self.manifest["process"][self.process_name];
            let mounts = items(&process["volumes"]).iter().chain(items(&process["files"]));
            let above = mounts
                .filter_map(|mount| mount["path"].as_str())
                .filter(|it| Path::new(path).starts_with(it));
            let is_covered = above.max_by_key(|target| target.len()).is_some_and(|nearest| {
                Path::new(nearest) == Path::new(path)
                    || items(&process["files"]).iter().all(|file| file["path"] != nearest)
            });
            let is_reserved = ["/proc", "/sys", "/dev", "/run", "/var/run"]
                .iter()
                .any(|it| Path::new(path).starts_with(it));
            if self.is_one_shot || is_reserved || path == "/etc" || is_covered {
                continue;
            }

            let volume = json!({ "name": anonymous_name(path), "path": path });
            push(self.process(), "volumes", volume);
        }
    }

    /// The app without some secrets, for a plan that is made before they are stored.
    pub fn without_secrets(&self, names: &BTreeSet<String>) -> Self {
        let mut app = self.clone();
        if let Some(secrets) = app.process().get_mut("secrets").and_then(Value::as_array_mut) {
            secrets.retain(|secret| !secret["name"].as_str().is_some_and(|name| names.contains(name)));
        }
        if let Some(variables) = app.manifest.get_mut("env").and_then(Value::as_object_mut) {
            variables.retain(|_, value| !value["secret"].as_str().is_some_and(|name| names.contains(name)));
        }
        app
    }

    /// The app without instances, so that its volumes can be filled.
    pub fn without_instances(&self) -> Self {
        let mut app = self.clone();
        let process = app.process();
        for key in ["once", "autoscale", "everywhere"] {
            take(process, key);
        }
        process["count"] = 0.into();

        app
    }

    fn process(&mut self) -> &mut Value {
        &mut self.manifest["process"][self.process_name]
    }
}

/// Adds an item to a list of a table.
pub(super) fn push(table: &mut Value, key: &str, item: Value) {
    match &mut table[key] {
        Value::Array(list) => list.push(item),
        absent => *absent = json!([item]),
    }
}
