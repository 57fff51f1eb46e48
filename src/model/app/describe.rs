//! Describes a release as manifest keys and values, and diffs two releases for deploy previews.

use super::config::Origin;
use super::job::JobSpec;
use super::network::NetworkSpec;
use super::placement::{Extent, Packing, Placement, Pools};
use super::secret::{SecretFile, SecretRef};
use super::volume::Source;
use super::{AppSpec, Check, DeployPolicy, ProcessSpec, Share, Strategy, UserNamespace};
use crate::manifest::describe_container;
use crate::resources::{Bytes, Cpu};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A key with its values before and after; `None` is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub key: String,
    pub before: Option<Line>,
    pub after: Option<Line>,
}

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
    fn says_the_same(&self, other: &Line) -> bool {
        let manifest = Origin::Manifest.to_string();
        let origin = |line: &Line| line.origin.clone().unwrap_or_else(|| manifest.clone());
        self.value == other.value && self.is_private == other.is_private && origin(self) == origin(other)
    }

    fn variable(value: &str, origin: Option<String>) -> Self {
        Self { value: value.to_owned(), is_private: true, origin }
    }
}

type Lines = BTreeMap<String, Line>;

/// The differences, ordered by key. `before` is `None` if there is no previous release.
pub fn differences(before: Option<&AppSpec>, after: &AppSpec) -> Vec<Difference> {
    let (before, after) = (before.map(describe).unwrap_or_default(), describe(after));
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let pairs = keys.into_iter().map(|key| (key, before.get(key).cloned(), after.get(key).cloned()));
    let changed = pairs.filter(|(_, before, after)| match (before, after) {
        (Some(before), Some(after)) => !before.says_the_same(after),
        _ => before != after,
    });
    changed.map(|(key, before, after)| Difference { key: key.clone(), before, after }).collect()
}

/// Every key with its value, defaults filled in except those of jobs.
pub fn describe(spec: &AppSpec) -> Lines {
    let mut lines = Lines::new();
    for (key, value) in &spec.env {
        let origin = spec.config.as_ref().map(|_| spec.origin(key).to_string());
        lines.insert(format!("env.{key}"), Line::variable(value, origin));
    }
    for (key, secret) in &spec.secrets {
        let origin = spec.config.as_ref().map(|_| spec.origin(key).to_string());
        lines.insert(format!("env.{key}.secret"), Line { origin, ..secret_line(secret) });
    }
    if !spec.config_sets().is_empty() {
        let sets: Vec<&str> = spec.config_sets().iter().map(|set| set.as_str()).collect();
        lines.insert("config".into(), sets.join(", ").into());
    }

    for route in &spec.routes {
        let place = format!("{}{}", route.host.as_deref().unwrap_or("*"), route.path);
        let words = [vec![route.process.to_string()], route.options.summary()].concat().join(" ");
        // Routes with conditions can share a host and a path.
        let entry = lines.entry(format!("route.{place}"));
        entry.and_modify(|line| line.value += &format!("; {words}")).or_insert(words.into());
    }

    for service in &spec.tcp {
        let port = service.port.map_or("allotted".to_owned(), |port| port.to_string());
        let (key, value) = match service.target_port {
            Some(target) => (format!("tcp.{}.{port}", service.process), format!("to port {target}")),
            None => (format!("tcp.{}", service.process), port),
        };
        if let Some(port) = service.public_port {
            lines.insert(format!("{key}.public_port"), port.to_string().into());
        }
        lines.insert(key, value.into());
    }
    if let Some(digest) = &spec.stored_files {
        lines.insert("stored_files".into(), digest.to_string().into());
    }

    for (name, process) in &spec.processes {
        // Derived from the main process, which is already described.
        if process.once && name.as_str() == crate::manifest::PROCESS_OF_RELEASE {
            let command = process.command.iter().flatten().map(String::as_str).collect::<Vec<_>>().join(" ");
            lines.insert("deploy.release_command".into(), command.into());
            if process.container.skips_volumes {
                lines.insert("deploy.release_command.mount_volumes".into(), "false".to_owned().into());
            }
            continue;
        }

        of_variables(&format!("process.{name}"), process, &mut lines);
        let mut put = |key: &str, value: String| {
            lines.insert(format!("process.{name}.{key}"), value.into());
        };
        of_process(process, &mut put);
        if process.once {
            put("once", "true".into());
        }
        of_container(process, &mut put);
        of_placement(&process.placement, &mut put);
        process.uptests.iter().for_each(|uptests| uptests.describe(&mut put));
        process.autoscale.iter().for_each(|autoscale| autoscale.describe(&mut put));
    }

    let mut put = |key: &str, value: String| {
        lines.insert(key.to_owned(), value.into());
    };
    spec.alerts.iter().for_each(|alerts| alerts.describe(&mut put));

    for job in &spec.jobs {
        // An app may have many jobs, so only the keys that differ from the defaults are listed.
        let defaults = of_job(&JobSpec::new(job.name.clone()));
        lines.extend(of_job(job).into_iter().filter(|(key, line)| defaults.get(key) != Some(line)));
    }

    of_policy(&spec.deploy, &mut lines);
    of_network(&spec.network, &mut lines);
    lines
}

fn of_network(network: &NetworkSpec, lines: &mut Lines) {
    if !network.depends_on.is_empty() {
        let names: Vec<String> = network.depends_on.iter().map(ToString::to_string).collect();
        lines.insert("depends_on".into(), names.join(", ").into());
    }
    if let Some(environment) = &network.environment {
        lines.insert("environment".into(), environment.clone().into());
    }
    if !network.databases.is_empty() {
        let names: Vec<&str> = network.databases.iter().map(|entry| entry.database.as_str()).collect();
        lines.insert("databases".into(), names.join(", ").into());
    }
    if let Some(project) = &network.project {
        lines.insert("project.name".into(), project.name.to_string().into());
        lines.insert("project.names".into(), project.names.join(", ").into());
    }
    if network.is_private {
        lines.insert("public".into(), "false".to_owned().into());
    }
    if network.declared_callers_only {
        lines.insert("network.callers".into(), "declared".to_owned().into());
    }

    if let Some(groups) = &network.egress {
        let names: Vec<&str> = groups.iter().map(String::as_str).collect();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        lines.insert("network.egress".into(), names.into());
    }

    for (key, value) in &network.published {
        lines.insert(format!("publish.{key}"), Line::variable(value, None));
    }
    for (key, secret) in &network.published_secrets {
        lines.insert(format!("publish.{key}.secret"), secret.to_string().into());
    }
}

fn of_job(job: &JobSpec) -> Lines {
    let mut lines = Lines::new();
    let prefix = format!("job.{}", job.name);
    of_variables(&prefix, &job.process, &mut lines);

    let mut put = |key: &str, value: String| {
        lines.insert(format!("{prefix}.{key}"), value.into());
    };
    of_process(&job.process, &mut put);
    of_container(&job.process, &mut put);
    of_placement(&job.process.placement, &mut put);
    job.describe(&mut put);
    if job.process.container.skips_volumes {
        put("mount_volumes", "false".into());
    }

    lines
}

fn of_variables(prefix: &str, process: &ProcessSpec, lines: &mut Lines) {
    for (key, value) in &process.env {
        lines.insert(format!("{prefix}.env.{key}"), Line::variable(value, None));
    }
    for (key, secret) in &process.secrets {
        lines.insert(format!("{prefix}.env.{key}.secret"), secret_line(secret));
    }

    for SecretFile { file, secret, mode, user } in &process.secret_files {
        for (key, value) in [("mode", mode.map(|mode| format!("{mode:04o}"))), ("user", user.clone())] {
            lines.extend(value.map(|value| (format!("{prefix}.secrets.{file}.{key}"), Line::from(value))));
        }
        lines.insert(format!("{prefix}.secrets.{file}"), secret_line(secret));
    }
}

/// The secret's name and version, never its value.
fn secret_line(secret: &SecretRef) -> Line {
    format!("{} (version {})", secret.name, secret.version).into()
}

fn of_process(process: &ProcessSpec, put: &mut impl FnMut(&str, String)) {
    put("command", process.command.as_ref().map_or("the image's".into(), |words| words.join(" ")));
    if !process.placement.extent.follows_nodes() {
        put("count", process.count.to_string());
    }
    put("cpu", Cpu(process.cpu_milli).to_string());
    if let Some(max) = process.cpu_max_milli {
        put("cpu_max", Cpu(max).to_string());
    }

    put("memory", Bytes(process.memory_bytes).to_string());
    if process.states_default_memory() {
        put("memory_reservation", Bytes(process.memory_bytes).to_string());
    }
    put("pids_max", process.pids_max.to_string());
    if let Some(port) = process.port {
        put("port", port.to_string());
    }

    let health = &process.health;
    let asked = |check: &Check| match check {
        Check::Tcp => "tcp".to_owned(),
        Check::Http { path } => format!("http {path}"),
        Check::Command { command } => format!("command {}", command.join(" ")),
    };
    put("health", asked(&health.check));
    if health.only_connects {
        put("health.tcp", "true".into());
    }
    put("health.interval", time(health.interval));
    put("health.timeout", time(health.timeout));
    put("health.unhealthy", health.unhealthy.to_string());
    put("health.healthy", health.healthy.to_string());
    put("health.grace", time(health.grace));
    if let Some(interval) = health.start_interval {
        put("health.start_interval", time(interval));
    }

    if let Some(liveness) = &process.liveness {
        put("liveness", asked(&liveness.check));
        put("liveness.interval", time(liveness.interval));
        put("liveness.timeout", time(liveness.timeout));
        put("liveness.unhealthy", liveness.unhealthy.to_string());
    }

    put("stop.signal", process.stop.signal.map_or("the image's".into(), |number| number.to_string()));
    put("stop.grace", time(process.stop.grace));
    if let Some(hook) = &process.stop.pre_stop {
        put("stop.pre_stop", hook.command.join(" "));
        put("stop.pre_stop_timeout", time(hook.timeout));
    }

    if let Some(priority) = process.priority {
        put("priority", priority.to_string());
    }
    for (number, window) in (1..).zip(&process.schedule) {
        put(&format!("schedule.{number}"), format!("{}: {}", window.period, process.limits_in(Some(window))));
    }

    if process.user_namespace == UserNamespace::Host {
        put("user_namespace", "host".into());
    }
    if process.read_only_root {
        put("read_only_root", "true".into());
    }

    for mount in &process.mounts {
        let access = if mount.read_only { ", read only" } else { "" };
        let source = match &mount.source {
            Source::Volume { name, size_bytes, is_separate } => {
                let size = size_bytes.map(|size| format!(", {}", Bytes(size))).unwrap_or_default();
                let sharing = if *is_separate { ", not shared" } else { "" };
                format!("volume {name}{size}{sharing}{access}")
            }
            Source::Shared { name, owner: None } => format!("volume {name}, shared{access}"),
            Source::Shared { name, owner: Some(owner) } => format!("volume {owner}/{name}, shared{access}"),
            Source::Host { path } => format!("host path {path}{access}"),
            Source::Tmpfs { size_bytes } => format!("tmpfs of {}{access}", Bytes(*size_bytes)),
        };
        put(&format!("volumes.{}", mount.path), source);
        if let Some(backup) = mount.volume_name().and_then(|name| process.backups.get(name)) {
            put(&format!("volumes.{}.backup", mount.path), backup.to_toml());
        }
    }
}

fn of_container(process: &ProcessSpec, put: &mut impl FnMut(&str, String)) {
    for (key, value) in describe_container(&process.container) {
        put(key, value);
    }

    let mut put_some = |key: &str, value: Option<String>| {
        if let Some(value) = value {
            put(key, value);
        }
    };
    for (key, probe) in [("health", Some(&process.health)), ("liveness", process.liveness.as_ref())] {
        let Some(target) = probe.map(|probe| &probe.target) else { continue };
        put_some(&format!("{key}.port"), target.port.map(|port| port.to_string()));
        put_some(&format!("{key}.host"), target.host.clone());
        // Names only: a value may be a credential, and plans end up in CI logs.
        let names: Vec<&str> = target.headers.keys().map(String::as_str).collect();
        put_some(&format!("{key}.headers"), (!names.is_empty()).then(|| names.join(", ")));
    }
}

fn of_placement(placement: &Placement, put: &mut impl FnMut(&str, String)) {
    let usual = Placement::default();
    if placement.pool != usual.pool {
        put(
            "pool",
            match &placement.pool {
                Pools::Any => "any".into(),
                Pools::Named(name) => name.clone(),
            },
        );
    }

    for constraint in &placement.constraints {
        let text = constraint.to_string();
        let test = text.strip_prefix(&format!("{} ", constraint.attribute)).unwrap_or(&text);
        put(&format!("where.{}", constraint.attribute), test.strip_prefix("= ").unwrap_or(test).to_owned());
    }
    for (attribute, most) in &placement.max_per {
        put(&format!("max_per.{attribute}"), most.to_string());
    }
    if let Some(attribute) = &placement.group_by {
        put("group_by", attribute.to_string());
    }
    for preference in &placement.prefer {
        let key = format!("prefer.{}", preference.constraint.attribute);
        put(&key, format!("{} (weight {})", preference.constraint, preference.weight));
    }

    for affinity in &placement.affinities {
        let must =
            if affinity.required { "required".to_owned() } else { format!("weight {}", affinity.weight) };
        put(if affinity.away { "away" } else { "near" }, format!("{} ({must})", affinity.to()));
    }

    if placement.packing == Packing::Binpack {
        put("pack", "tight".into());
    }

    match placement.extent {
        Extent::Count => {}
        Extent::PerZone(count) => put("per_zone", count.to_string()),
        Extent::Everywhere => put("everywhere", "true".into()),
    }

    if let Some(standby) = placement.standby {
        put("standby", standby.to_string());
    }
    for (key, is_on) in [("all_zones", placement.all_zones), ("exclusive", placement.exclusive)] {
        if is_on {
            put(key, "true".into());
        }
    }

    if placement.sets_reschedule() {
        put("reschedule", time(placement.reschedule));
    }
}

fn of_policy(policy: &DeployPolicy, lines: &mut Lines) {
    let share = |share: Share| match share {
        Share::Count(count) => count.to_string(),
        Share::Percent(percent) => format!("{percent}%"),
    };

    let strategy = match policy.strategy {
        Strategy::Rolling => "rolling",
        Strategy::Recreate => "recreate",
        Strategy::BlueGreen => "bluegreen",
        Strategy::Canary => "canary",
    };
    for (key, value) in [
        ("strategy", strategy.to_owned()),
        ("max_surge", share(policy.max_surge)),
        ("max_unavailable", share(policy.max_unavailable)),
        ("deadline", time(policy.deadline)),
        ("auto_revert", policy.auto_revert.to_string()),
    ] {
        lines.insert(format!("deploy.{key}"), value.into());
    }

    if let Some(watch) = policy.watch {
        lines.insert("deploy.watch".into(), time(watch).into());
    }
    if policy.rehearse {
        lines.insert("deploy.rehearse".into(), "true".to_owned().into());
    }
    if policy.strategy.tries_first() {
        lines.insert("deploy.auto_promote".into(), policy.auto_promote.to_string().into());
    }
    let Some(canary) = &policy.canary else { return };

    let judge: Vec<String> = canary.judge.iter().map(ToString::to_string).collect();
    for (key, value) in [
        ("weight", canary.weight.to_string()),
        ("judge", judge.join(" and ")),
        ("for", time(canary.window)),
        ("min_requests", canary.min_requests.to_string()),
        ("sticky", canary.sticky.to_string()),
    ] {
        lines.insert(format!("deploy.canary.{key}"), value.into());
    }
}

fn time(time: Duration) -> String {
    match time.as_millis() {
        ms if ms % 60_000 == 0 && ms > 0 => format!("{}m", ms / 60_000),
        ms if ms % 1000 == 0 => format!("{}s", ms / 1000),
        ms => format!("{ms}ms"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest;

    fn spec(text: &str) -> AppSpec {
        let manifest = manifest::parse("nodectl.toml", text).expect("a manifest");
        manifest.resolve(&Default::default()).expect("it resolves").spec
    }

    const BEFORE: &str = "app = \"shop\"\nimage = \"shop:1\"\n[env]\nA = \"1\"\nB = \"2\"\n\
        [process.web]\ncommand = [\"/web\"]\nport = 80\ncount = 2\n";

    fn value(line: &Option<Line>) -> Option<&str> {
        line.as_ref().map(|line| line.value.as_str())
    }

    #[test]
    fn spec_diff_uses_manifest_keys() {
        let after =
            BEFORE.replace("A = \"1\"\n", "").replace("\"2\"", "\"3\"").replace("count = 2", "count = 4")
                + "where = { disk = \"ssd\" }\nvolumes = [{ name = \"data\", path = \"/data\" }]\n";
        let actual = differences(Some(&spec(BEFORE)), &spec(&after));
        let actual: Vec<String> = actual
            .iter()
            .map(|d| format!("{}: {:?} -> {:?}", d.key, value(&d.before), value(&d.after)))
            .collect();
        assert_eq!(actual.len(), 5, "{actual:#?}");

        for line in [
            "env.A: Some(\"1\") -> None",
            "env.B: Some(\"2\") -> Some(\"3\")",
            "process.web.count: Some(\"2\") -> Some(\"4\")",
            "process.web.volumes./data: None -> Some(\"volume data\")",
        ] {
            assert!(actual.iter().any(|l| l == line), "{line}: {actual:#?}");
        }

        assert!(differences(Some(&spec(BEFORE)), &spec(BEFORE)).is_empty());
        assert!(differences(None, &spec(BEFORE)).iter().all(|d| d.before.is_none()));
    }
}
