//! One Compose service as an app with one process.

use super::Outcome::{self, Changed, Kept, Refused};
use super::canonical::is_remote;
use super::merge::merge;
use super::values::{bytes, cpu_milli, duration, milliseconds, number, size, words};
use super::yaml::{entries, entries_mut, is_true, items, strings, take, text};
use super::{App, Context, KeyReport, keys, relative};
use crate::source::normalize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

const DEFAULT_CPU_MILLI: u64 = 100;

/// Mappings whose keys are translated and reported one by one.
const NESTED: [&str; 5] =
    ["build", "deploy", "deploy.resources", "deploy.resources.limits", "deploy.resources.reservations"];

/// A translation in progress.
pub(super) struct Service<'a> {
    pub name: &'a str,
    pub context: Context<'a>,
    pub source: &'a Value,
    pub app: App,
    pub manifest: Value,
    pub process: Value,
    pub needs_one_writer: bool,
    is_built: bool,
    keys: Vec<KeyReport>,
}

pub(super) fn translate<'a>(name: &'a str, context: Context<'a>) -> Result<(App, Vec<KeyReport>), String> {
    let source = context.source.service(name);
    let has_image = source["image"].as_str().is_some_and(|image| !image.is_empty());
    if !has_image && source["build"].is_null() && source["provider"].is_null() {
        return Err(format!("services.{name} has neither image nor build"));
    }

    // A file that is handed out without its source relies on the published image.
    let has_source = source["build"]["context"].as_str().is_some_and(|path| Path::new(path).is_dir());
    let is_built = source["build"].is_object() && (has_source || !has_image);
    let app = App {
        name: context.apps[name].clone(),
        service: name.to_owned(),
        dir: match &context.source.root {
            Some(root) => root.clone(),
            None if is_built => build_root(&source["build"], &context.source.dir),
            None => context.source.dir.clone(),
        },
        is_one_shot: super::lifetime::is_one_shot(name, context),
        builds: is_built.then(|| context.source.built_image(name)),
        ..App::default()
    };

    let (manifest, process, keys) = (json!({ "app": app.name }), json!({}), Vec::new());
    let mut service =
        Service { name, context, source, app, manifest, process, needs_one_writer: false, is_built, keys };
    service.walk("", source)?;
    service.finish().map_err(|problem| format!("services.{name}.{problem}"))?;
    service.validate();

    Ok((service.app, service.keys))
}

/// A manifest's build cannot leave its directory, so that must hold the context and the Dockerfile.
fn build_root(build: &Value, project: &Path) -> PathBuf {
    let context = Path::new(build["context"].as_str().unwrap_or_default());
    let dockerfile =
        Path::new("/").join(normalize(&context.join(build["dockerfile"].as_str().unwrap_or("Dockerfile"))));
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let holds_both =
        |dir: &&Path| [context, dockerfile.as_path()].iter().all(|path| real(path).starts_with(real(dir)));

    let candidates = std::iter::once(project).chain(context.ancestors());
    candidates.filter(|dir| dir.is_absolute()).find(holds_both).unwrap_or(project).to_owned()
}

impl Service<'_> {
    pub fn report(&mut self, key: &str, outcome: Outcome) {
        self.keys.push(KeyReport::new(format!("services.{}.{key}", self.name), outcome));
    }

    pub fn push(&mut self, key: &str, item: Value) {
        super::app::push(&mut self.process, key, item);
    }

    fn walk(&mut self, prefix: &str, mapping: &Value) -> Result<(), String> {
        for (key, value) in entries(mapping) {
            let (name, key) = (self.name, format!("{prefix}{key}"));
            let located = |problem: String| format!("services.{name}.{key}: {problem}");
            match key.as_str() {
                _ if value.is_null() => self.report(&key, Kept),
                // These are reported by `finish`.
                "ports" | "expose" | "healthcheck" | "restart" | "deploy.restart_policy" => {}
                "build" if !self.is_built => {
                    self.report(&key, Changed("its context is not here, so the image is pulled".into()))
                }
                "volumes" | "tmpfs" | "secrets" | "configs" | "build.secrets" => {
                    self.each_entry(&key, value).map_err(located)?;
                }
                key if NESTED.contains(&key) && value.is_object() => self.walk(&format!("{key}."), value)?,
                key => {
                    let outcome = self.translate_key(key, value).map_err(located)?;
                    self.report(key, outcome);
                }
            }
        }

        Ok(())
    }

    fn each_entry(&mut self, key: &str, list: &Value) -> Result<(), String> {
        const ENTRIES_MAX: usize = 128;
        if items(list).len() > ENTRIES_MAX {
            return Err(format!("it has more than {ENTRIES_MAX} entries"));
        }

        for (index, entry) in items(list).iter().enumerate() {
            let outcome = match key {
                "volumes" => self.mount(entry)?,
                "tmpfs" => self.short_tmpfs(entry)?,
                "secrets" => self.secret(entry)?,
                "configs" => self.config(entry)?,
                _ => self.build_secret(entry)?,
            };
            // The file has no entry for an implied mount.
            let key = if entry["is_implied"] == true { key.to_owned() } else { format!("{key}[{index}]") };
            self.report(&key, outcome);
        }

        Ok(())
    }

    fn translate_key(&mut self, key: &str, value: &Value) -> Result<Outcome, String> {
        let process = &mut self.process;
        match key {
            "image" if self.is_built => {}
            "image" => self.manifest["image"] = text(value)?.into(),
            "pull_policy" if value == "never" => self.app.never_pulls = true,
            "pull_policy" => self.app.always_pulls |= value == "always",
            "environment" => self.set_environment(assignments(value)?),
            "command" | "entrypoint" => return self.set_command(key, value),
            // These come from variables that are not set, and mean the default to Docker.
            "user" | "working_dir" | "hostname" if text(value)?.trim_matches(':').is_empty() => {}
            "hostname" => process[key] = text(value)?.trim_end_matches([':', '.']).into(),
            "user" | "working_dir" => process[key] = text(value)?.trim_end_matches(':').into(),
            "init" | "read_only" => process[key] = is_true(value).into(),
            "scale" | "deploy.replicas" if self.app.is_one_shot && number(value)? != 1 => {
                return Ok(Changed("a service that runs to completion runs once".into()));
            }
            "scale" | "deploy.replicas" if self.app.is_one_shot => {}
            "scale" | "deploy.replicas" => process["count"] = number(value)?.into(),
            "stop_signal" => {
                process["stop"]["signal"] = text(value)?.to_uppercase().trim_start_matches("SIG").into()
            }
            "stop_grace_period" => process["stop"]["grace"] = duration(milliseconds(value)?),
            "pre_stop" => return super::hooks::pre_stop(value, process),
            "networks" => return Ok(self.join_networks(value)),
            "network_mode" => return Ok(self.set_network_mode(text(value)?)),
            "extra_hosts" => return Ok(self.add_hosts(value)),
            "depends_on" => return dependency_outcome(value),
            "volumes_from" if strings(value).any(|entry| entry.starts_with("container:")) => {
                return Ok(Refused("it names a container outside the project".into()));
            }
            "deploy.update_config" if value["order"] == "stop-first" => {
                self.manifest["deploy"]["strategy"] = "recreate".into();
            }
            // These are used while loading, or by `finish`.
            "env_file" | "profiles" | "volumes_from" | "links" | "container_name" | "x-nodectl" => {}
            _ if key.starts_with("build.") => return self.translate_build_key(key, value),
            _ => return self.translate_limit(key, value),
        }

        Ok(Kept)
    }

    fn translate_build_key(&mut self, key: &str, value: &Value) -> Result<Outcome, String> {
        let build = &mut self.manifest["build"];
        match key {
            "build.context" if is_remote(text(value)?) => {
                return Ok(Refused("a remote context cannot be built; clone it and give its path".into()));
            }
            "build.context" if !Path::new(text(value)?).is_dir() => {
                let context = relative(&self.context.source.dir, Path::new(text(value)?));
                build["context"] = context.as_str().into();
                return Ok(Refused(format!("the directory {context} does not exist")));
            }
            "build.context" => build["context"] = relative(&self.app.dir, Path::new(text(value)?)).into(),
            "build.dockerfile" | "build.target" if value == "" => {}
            "build.dockerfile" => build["dockerfile"] = text(value)?.into(),
            "build.target" => build["target"] = text(value)?.into(),
            "build.args" => {
                build["args"] = assignments(value)?;
                let arguments = entries(&build["args"]).filter_map(|(name, it)| Some((name, it.as_str()?)));
                return Ok(self.context.source.report_build_passwords(self.context.target, arguments));
            }
            "build.dockerfile_inline" => {
                let context = Path::new(text(&self.source["build"]["context"])?);
                build["dockerfile"] = relative(context, &self.app.dockerfile_path()).into();
                self.app.dockerfile = Some(text(value)?.to_owned());
                let file = [("the Dockerfile", text(value)?)];
                return Ok(self.context.source.report_build_passwords(self.context.target, file));
            }
            "build.pull" => self.app.always_pulls |= is_true(value),
            "build.no_cache" => self.app.skips_cache = is_true(value),
            _ => return Ok(keys::without_equivalent(key, value)),
        }

        Ok(Kept)
    }

    fn translate_limit(&mut self, key: &str, value: &Value) -> Result<Outcome, String> {
        let is_unlimited = value == "0" || value == "-1" || value == "";
        let (name, limit): (&str, Value) = match key {
            "shm_size" | "mem_limit" | "cpus" | "pids_limit" if is_unlimited => return Ok(Kept),
            _ if is_unlimited && key.starts_with("deploy.resources.") => return Ok(Kept),
            "shm_size" => (key, size(bytes(text(value)?)?).into()),
            "mem_limit" | "deploy.resources.limits.memory" => ("memory", size(bytes(text(value)?)?).into()),
            "pids_limit" | "deploy.resources.limits.pids" => ("pids", number(value)?.into()),
            "cpus" | "deploy.resources.limits.cpus" => match cpu_milli(value)? {
                0 => return Ok(Kept),
                milli => {
                    if milli < DEFAULT_CPU_MILLI && self.process.get("cpu").is_none() {
                        self.process["cpu"] = format!("{milli}m").into();
                    }
                    ("cpu_max", format!("{milli}m").into())
                }
            },
            "deploy.resources.reservations.cpus" => ("cpu", format!("{}m", cpu_milli(value)?.max(1)).into()),
            "mem_reservation" | "deploy.resources.reservations.memory" => return Ok(Kept),
            _ => return Ok(keys::without_equivalent(key, value)),
        };
        self.process[name] = limit;

        Ok(Kept)
    }

    fn set_command(&mut self, key: &str, value: &Value) -> Result<Outcome, String> {
        let (words, operator) = words(value)?;
        // Docker uses the image's command in place of an empty one.
        if key == "entrypoint" || !words.is_empty() {
            self.process[key] = words.into();
        }

        let ends = |operator| {
            Changed(format!("it ends at {operator}, as in Compose, which runs no shell; use sh -c"))
        };
        Ok(operator.map_or(Kept, ends))
    }

    /// An error starts with its key.
    fn finish(&mut self) -> Result<(), String> {
        self.app.process_name = self.connect()?;
        self.check_health().map_err(|problem| format!("healthcheck: {problem}"))?;
        self.set_resources();
        self.set_lifetime()?;

        self.hide_scripts();

        self.manifest["project"] = json!({ "name": self.context.source.name.clone(), "names": self.names() });
        if self.is_built && self.manifest["build"]["dockerfile"].is_null() {
            let context = Path::new(self.source["build"]["context"].as_str().unwrap_or_default());
            self.manifest["build"]["dockerfile"] =
                crate::source::find_dockerfile(context).unwrap_or("Dockerfile").into();
        }

        let mut extension = self.source["x-nodectl"].clone();
        if !extension.is_null() && !extension.is_object() {
            return Err("x-nodectl: expected a mapping of manifest keys".into());
        }
        if let Some(key) = ["app", "project"].into_iter().find(|key| extension.get(*key).is_some()) {
            return Err(format!("x-nodectl: {key} cannot be changed"));
        }
        take(&mut extension, "once");
        restore_booleans(&mut extension);
        merge(&mut self.process, take(&mut extension, "process"), &[]);
        merge(&mut self.manifest, extension, &[]);
        if self.context.source.is_copy {
            self.drop_public_addresses();
        }

        self.manifest["process"][self.app.process_name] = self.process.take();
        self.app.manifest = self.manifest.take();
        Ok(())
    }

    /// Removes the hosts and public ports that `x-nodectl` has added.
    fn drop_public_addresses(&mut self) {
        let routes = take(&mut self.manifest, "route");
        let restricts_access = |route: &Value| {
            ["basic_auth", "auth", "allow", "sign_in", "forward_auth"]
                .iter()
                .any(|key| route.get(*key).is_some())
        };
        // The default host takes its access restrictions from the routes.
        if super::yaml::items(&routes).iter().any(restricts_access) {
            self.manifest["public"] = false.into();
        }
        take(&mut self.process, "public_udp");
        for tcp in self.manifest.get_mut("tcp").and_then(Value::as_array_mut).into_iter().flatten() {
            take(tcp, "public_port");
        }
    }

    /// Reports the values that a manifest does not take, so that they are found without a cluster.
    fn validate(&mut self) {
        let problems = match self.app.text() {
            Ok(text) => {
                let errors = nodectl_model::manifest::parse(self.name, &text).err().unwrap_or_default();
                errors.into_iter().map(|error| error.message).collect()
            }
            Err(error) => vec![error.to_string()],
        };
        for problem in problems {
            self.keys.push(KeyReport::new(format!("services.{}", self.name), Refused(problem)));
        }
    }
}

/// A variable without a value is left out.
fn assignments(value: &Value) -> Result<Value, String> {
    let set = entries(value).filter(|(_, value)| !value.is_null());
    set.map(|(name, value)| match value.as_str() {
        Some(value) => Ok((name, value)),
        None => Err(format!("{name}: expected a single value; quote it")),
    })
    .collect()
}

fn dependency_outcome(value: &Value) -> Result<Outcome, String> {
    let known = ["service_started", "service_healthy", "service_completed_successfully"];
    let mut conditions = entries(value).filter_map(|(_, how)| how["condition"].as_str());
    if let Some(condition) = conditions.find(|condition| !known.contains(condition)) {
        return Err(format!("{condition:?} is not one of {}", known.join(", ")));
    }

    let restarts = entries(value).any(|(_, how)| is_true(&how["restart"]));
    Ok(if restarts {
        Changed("it is not restarted with its dependencies, whose addresses stay the same".into())
    } else {
        Kept
    })
}

/// The YAML reader keeps every scalar as text, and the manifest takes text for numbers but not for booleans.
fn restore_booleans(value: &mut Value) {
    if *value == "true" || *value == "false" {
        *value = (*value == "true").into();
    } else if let Value::Array(list) = value {
        list.iter_mut().for_each(restore_booleans);
    } else {
        entries_mut(value).for_each(|(_, inner)| restore_booleans(inner));
    }
}
