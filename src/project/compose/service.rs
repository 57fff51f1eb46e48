//! One compose service as an app with one process.

use super::Outcome::{self, Changed, Kept, Unsupported};
use super::yaml::{entries, is_true, items, pairs, text};
use super::{KeyReport, Manifest, network};
use crate::dotenv::{self, Variables};
use crate::label::label_from;
use serde_json::{Value, json};
use std::path::Path;

/// Compose has no default limit, and nodectl's 256 MB is too little for MySQL or a JVM.
const DEFAULT_MEMORY: &str = "512MiB";

/// Mappings whose keys are translated and reported one by one.
const NESTED: [&str; 6] = [
    "build",
    "healthcheck",
    "deploy",
    "deploy.resources",
    "deploy.resources.limits",
    "deploy.resources.reservations",
];

/// The compose file and its surroundings.
#[derive(Clone, Copy)]
pub(super) struct Project<'a> {
    pub document: &'a Value,
    pub dir: &'a Path,
    pub variables: &'a Variables,
}

/// A translation in progress.
pub(super) struct Service<'a> {
    pub name: &'a str,
    pub project: Project<'a>,
    pub source: &'a Value,
    pub manifest: Value,
    pub process: Value,
    pub env: Variables,
    keys: Vec<KeyReport>,
}

pub(super) fn translate(name: &str, project: Project<'_>) -> Result<(Manifest, Vec<KeyReport>), String> {
    let app = label_from(name).ok_or_else(|| format!("the service name {name:?} has no letter or digit"))?;
    let source = &project.document["services"][name];
    if source["image"].is_null() && source["build"].is_null() {
        return Err(format!("services.{name} has neither image nor build"));
    }

    let (manifest, process) = (json!({ "app": app }), json!({}));
    let mut service =
        Service { name, project, source, manifest, process, env: Variables::new(), keys: Vec::new() };
    if !app.eq_ignore_ascii_case(name) {
        service
            .report("name", Changed(format!("the app and its host name are {app}; update references to it")));
    }
    service.walk("", source)?;

    let text = toml::to_string(&service.finish()).map_err(|error| format!("services.{name}: {error}"))?;
    Ok((Manifest { path: project.dir.join(format!("{app}.nodectl.toml")), app, text }, service.keys))
}

impl Service<'_> {
    pub fn report(&mut self, key: &str, outcome: Outcome) {
        self.keys.push(KeyReport { key: format!("services.{}.{key}", self.name), outcome });
    }

    fn walk(&mut self, prefix: &str, mapping: &Value) -> Result<(), String> {
        for (key, value) in entries(mapping) {
            let (name, key) = (self.name, format!("{prefix}{key}"));
            let located = |problem: String| format!("services.{name}.{key}: {problem}");
            match key.as_str() {
                _ if value.is_null() => self.report(&key, Kept),
                "ports" | "expose" => {} // reported by `connect`
                "volumes" | "tmpfs" | "secrets" => self.mount_all(&key, value).map_err(located)?,
                key if NESTED.contains(&key) && value.is_object() => self.walk(&format!("{key}."), value)?,
                key => {
                    let outcome = self.translate_key(key, value).map_err(located)?;
                    self.report(key, outcome);
                }
            }
        }

        Ok(())
    }

    fn translate_key(&mut self, key: &str, value: &Value) -> Result<Outcome, String> {
        let process = &mut self.process;
        match key {
            "image" if !self.source["build"].is_null() => {
                return Ok(Changed("the app is built instead".into()));
            }
            "image" => self.manifest["image"] = text(value)?.into(),
            "build" | "build.context" => self.manifest["build"]["context"] = text(value)?.into(),
            "build.dockerfile" => self.manifest["build"]["dockerfile"] = text(value)?.into(),
            "build.target" => self.manifest["build"]["target"] = text(value)?.into(),
            "build.args" => self.manifest["build"]["args"] = json!(self.assignments(value)),
            "environment" => self.env.extend(self.assignments(value)),
            "env_file" => return self.read_env_files(value),
            "command" if words(value)?.is_empty() => {
                return Ok(Unsupported("it is empty; set entrypoint instead".into()));
            }
            "command" | "entrypoint" => process[key] = words(value)?.into(),
            "user" | "working_dir" => process[key] = text(value)?.into(),
            "init" | "read_only" => process[key] = is_true(value).into(),
            "shm_size" => process[key] = size(value)?,
            "mem_limit" | "deploy.resources.limits.memory" => process["memory"] = size(value)?,
            "cpus" | "deploy.resources.limits.cpus" => process["cpu_max"] = text(value)?.into(),
            "deploy.resources.reservations.cpus" => process["cpu"] = text(value)?.into(),
            "pids_limit" | "deploy.resources.limits.pids" => process["pids"] = number(value)?,
            "scale" | "deploy.replicas" => process["count"] = number(value)?,
            "stop_signal" => process["stop"]["signal"] = text(value)?.trim_start_matches("SIG").into(),
            "stop_grace_period" => process["stop"]["grace"] = duration(value)?,
            "healthcheck.test" => {
                if let Some(command) = health_command(value)? {
                    process["health"]["command"] = command.into();
                }
            }
            "healthcheck.interval" => process["health"]["interval"] = duration(value)?,
            "healthcheck.timeout" => process["health"]["timeout"] = duration(value)?,
            "healthcheck.retries" => process["health"]["unhealthy"] = number(value)?,
            "healthcheck.start_period" | "healthcheck.disable" => {} // used by `finish_health`
            "depends_on" => return Ok(self.add_dependencies(value)),
            "restart" if value == "always" || value == "unless-stopped" => {}
            _ => return Ok(without_equivalent(key)),
        }

        Ok(Kept)
    }

    fn add_dependencies(&mut self, value: &Value) -> Outcome {
        let services = &self.project.document["services"];
        let names = pairs(value).into_iter().map(|(name, _)| name).filter(|name| !services[*name].is_null());
        let (one_off, lasting): (Vec<&str>, Vec<&str>) =
            names.partition(|name| value[*name]["condition"] == "service_completed_successfully");
        let apps: Vec<String> = lasting.into_iter().filter_map(label_from).collect();
        if !apps.is_empty() {
            self.manifest["depends_on"] = apps.into();
        }

        if one_off.is_empty() {
            Changed("each dependency also sets NAME_HOST, NAME_PORT and NAME_URL".into())
        } else {
            Unsupported("make the one-off service this app's [deploy] release_command".into())
        }
    }

    /// A name without a value takes it from the shell, or is left out.
    fn assignments(&self, value: &Value) -> Variables {
        let assign = |(name, value): (&str, Option<&str>)| {
            Some((
                name.to_owned(),
                value.map(str::to_owned).or_else(|| self.project.variables.get(name).cloned())?,
            ))
        };
        pairs(value).into_iter().filter_map(assign).collect()
    }

    fn read_env_files(&mut self, value: &Value) -> Result<Outcome, String> {
        // `environment` wins over the files, and a later file over an earlier one.
        for entry in items(value).iter().rev() {
            let path = self.project.dir.join(text(entry.get("path").unwrap_or(entry))?);
            if entry.get("required").is_none_or(is_true) || path.exists() {
                for (name, value) in dotenv::read(&path).map_err(|error| error.to_string())? {
                    self.env.entry(name).or_insert(value);
                }
            }
        }

        Ok(Changed("the values are copied into [env]".into()))
    }

    fn finish(&mut self) -> Value {
        let process_name = self.connect();
        self.finish_health();
        if self.process.get("memory").is_none() {
            self.process["memory"] = DEFAULT_MEMORY.into();
            self.report(
                "mem_limit",
                Changed(format!("every process has a limit; memory is set to {DEFAULT_MEMORY}")),
            );
        }

        if !self.source["build"].is_null() && self.source["build"]["dockerfile"].is_null() {
            self.manifest["build"]["dockerfile"] = "Dockerfile".into();
        }
        if !self.env.is_empty() {
            self.manifest["env"] = json!(self.env);
        }
        self.manifest["process"][process_name] = self.process.take();

        self.manifest.take()
    }

    /// Fills in Docker's defaults, which are far more patient than nodectl's.
    fn finish_health(&mut self) {
        let check = &self.source["healthcheck"];
        let Some(mut health) = self.process.as_object_mut().and_then(|process| process.remove("health"))
        else {
            return;
        };
        if is_true(&check["disable"]) {
            return;
        }

        for key in ["interval", "timeout"] {
            if health[key].is_null() {
                health[key] = "30s".into();
            }
        }

        let seconds = |key: &str| milliseconds(&check[key]).map(|ms| ms.div_ceil(1000));
        let retrying =
            seconds("interval").unwrap_or(30).saturating_mul(health["unhealthy"].as_u64().unwrap_or(3));
        let grace = retrying.saturating_add(seconds("start_period").unwrap_or(0));
        health["grace"] = format!("{}s", grace.clamp(60, 3600)).into();
        self.process["health"] = health;
    }
}

fn without_equivalent(key: &str) -> Outcome {
    match key {
        "restart" | "deploy.restart_policy" => Changed("a process that exits is always restarted".into()),
        "networks" | "links" => Changed(network::ONE_NETWORK.into()),
        "container_name" | "hostname" => Unsupported("other apps reach it only by its service name".into()),
        "extends" => Unsupported("import the output of `docker compose config` instead".into()),
        _ => Unsupported("dropped".into()),
    }
}

/// Compose splits a string into words and never runs a shell for it.
fn words(value: &Value) -> Result<Vec<String>, String> {
    match value.as_str() {
        Some(line) => shlex::split(line).ok_or_else(|| "a quote is never closed".into()),
        None => items(value).iter().map(|item| text(item).map(str::to_owned)).collect(),
    }
}

fn health_command(test: &Value) -> Result<Option<Vec<&str>>, String> {
    let words: Vec<&str> = items(test).iter().map(text).collect::<Result<_, _>>()?;
    match &words[..] {
        ["NONE"] => Ok(None),
        ["CMD", command @ ..] => Ok(Some(command.to_vec())),
        ["CMD-SHELL", script @ ..] | script @ [_] => Ok(Some([&["/bin/sh", "-c"], script].concat())),
        _ => Err("a list must start with CMD, CMD-SHELL or NONE".into()),
    }
}

fn number(value: &Value) -> Result<Value, String> {
    text(value)?.parse::<u32>().map(Value::from).map_err(|_| format!("{value} is not a whole number"))
}

/// All of compose's units are binary, like nodectl's single letters, and a bare number is bytes.
pub(super) fn size(value: &Value) -> Result<Value, String> {
    let size = text(value)?.trim_end_matches(['b', 'B']);
    let unit = if size.ends_with(|c: char| c.is_ascii_digit()) { "B" } else { "" };
    Ok(format!("{size}{unit}").into())
}

fn duration(value: &Value) -> Result<Value, String> {
    let ms = milliseconds(value).ok_or_else(|| format!("{value} is not a duration such as 1m30s"))?;
    Ok(if ms.is_multiple_of(1000) { format!("{}s", ms / 1000) } else { format!("{ms}ms") }.into())
}

fn milliseconds(value: &Value) -> Option<u64> {
    value.as_str()?.parse::<jiff::SignedDuration>().ok()?.as_millis().try_into().ok()
}
