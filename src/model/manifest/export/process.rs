//! Writes `[process.NAME]`.

use super::document::{Table, Value};
use crate::app::autoscale::{AutoscaleSpec, ScalingCommand, rate, thousandths};
use crate::app::files::{FileMount, FileSource};
use crate::app::placement::{
    Affinity, Attribute, Constraint, DEFAULT_WEIGHT, Extent, Packing, Placement, Pools, Preference, Test,
};
use crate::app::schedule::{Days, Times, Window, format_minute};
use crate::app::secret::{SECRETS_DIR, SecretFile};
use crate::app::sidecar::{SharedMount, Sidecar};
use crate::app::uptest::UptestSpec;
use crate::app::volume::{Mount, Source};
use crate::app::{Check, Health, MetricsPage, PreStop, ProcessSpec, UserNamespace};
use crate::manifest::health::LIVENESS_INTERVAL;
use crate::manifest::sidecar::SIDECAR_KEYS;
use crate::manifest::{project, signal};
use crate::resources::Cpu;

pub(super) fn write(process: &ProcessSpec) -> Table {
    let mut table = Table::default();
    table.put_some("command", process.command.as_ref().map(Value::texts));
    table.put_some("port", process.port);
    let udp: Vec<String> =
        process.container.public_udp.iter().map(|(port, to)| format!("{port}:{to}")).collect();
    table.put_filled("public_udp", Value::texts(udp));
    match &process.container.disposable[..] {
        [only] if only == "/" => table.put("disposable", true),
        paths => table.put_filled("disposable", Value::texts(paths)),
    }
    table.put_some("metrics", process.container.metrics.as_ref().map(metrics));
    table.put_unless("once", process.once, false);
    table.put_unless("restart", process.container.restart.to_string().as_str(), "always");
    table.put_some("memory_reservation", process.container.memory_reservation_bytes.map(Value::size));
    if !process.once && process.autoscale.is_none() && !process.placement.extent.follows_nodes() {
        table.put_unless("count", process.count, 1);
    }
    table.put_some("autoscale", process.autoscale.as_ref().map(autoscale));
    table.put_filled("schedule", Value::tables(process.schedule.iter().map(window)));

    write_inheritable(process, &mut table);
    write_checks(process, &mut table);
    table.put_some("uptests", process.uptests.as_ref().map(uptests));
    write_placement(&process.placement, &mut table);
    table.put_filled("sidecar", Value::tables(process.sidecars.iter().map(sidecar)));
    table
}

fn metrics(page: &MetricsPage) -> Table {
    let mut table = Table::default();
    table.put_some("port", page.port);
    table.put("path", page.path.as_str());
    table
}

fn sidecar(sidecar: &Sidecar) -> Table {
    let mut table = Table::default().with("name", sidecar.name.as_str());
    table.put_some("image", sidecar.image.as_ref().map(|image| image.name.as_str()));

    let settings = write(&sidecar.process).0.into_iter();
    table.0.extend(settings.filter(|(key, _)| SIDECAR_KEYS.known.contains(&key.as_str())));
    table.put_filled("inherit", Value::texts(&sidecar.inherited));
    table.put_filled("mounts", Value::texts(sidecar.mounts.iter().map(shared_mount)));
    table.put_some("timeout", sidecar.timeout);
    table.put_unless("tasks", sidecar.joins_tasks, false);
    table
}

fn shared_mount(SharedMount { source, path, read_only }: &SharedMount) -> String {
    let access = if *read_only { ":ro" } else { "" };
    if source == path { format!("{source}{access}") } else { format!("{source}:{path}{access}") }
}

/// Writes the keys of [`inheritable`], as defaults where a process has that value without them.
pub(super) fn write_inheritable(process: &ProcessSpec, table: &mut Table) {
    let mut usual = inheritable(&ProcessSpec::default());
    if process.states_default_memory() {
        usual.remove("memory");
    }

    for (key, value) in inheritable_with_defaults(process).0 {
        if usual.get(&key) == Some(&value.clone().without_defaults()) {
            table.put_default(&key, value);
        } else {
            table.put(&key, value);
        }
    }
}

/// The keys that a job inherits from a process, with their defaults spelled out where that is possible.
pub(super) fn inheritable(process: &ProcessSpec) -> Table {
    inheritable_with_defaults(process).without_defaults()
}

fn inheritable_with_defaults(process: &ProcessSpec) -> Table {
    let (mut table, container) = (Table::default(), &process.container);
    table.put_some("entrypoint", container.entrypoint.as_ref().map(Value::texts));
    table.put_some("user", container.user.as_deref());
    table.put_some("working_dir", container.working_dir.as_deref());
    table.put("init", container.init);
    table.put_some("hostname", container.hostname.as_deref());
    table.put("extra_hosts", Value::texts(project::host_entries(&container.extra_hosts)));
    table.put("cpu", Cpu(process.cpu_milli).to_string());
    table.put_some("cpu_max", process.cpu_max_milli.map(|milli| Cpu(milli).to_string()));
    table.put("memory", Value::size(process.memory_bytes));
    table.put_some("shm_size", container.shm_bytes.map(Value::size));
    table.put("pids", process.pids_max);
    table.put("read_only", process.read_only_root);
    table.put("userns", if process.user_namespace == UserNamespace::Host { "host" } else { "private" });

    let mut stop = Table::default();
    stop.put_some("signal", process.stop.signal.map(signal::name));
    match process.stated_grace() {
        Some(grace) => stop.put("grace", grace),
        None => stop.put_default("grace", process.stop.grace),
    }
    if let Some(hook) = &process.stop.pre_stop {
        stop.put("pre_stop", Value::texts(&hook.command));
        stop.put_unless("pre_stop_timeout", hook.timeout, PreStop::DEFAULT_TIMEOUT);
    }
    table.put("stop", stop);
    table.put_some("priority", process.priority);

    let secrets = process.secrets.iter().map(|(variable, secret)| (variable.clone(), secret.name.clone()));
    table.put("env", super::variables(&process.env, &secrets.collect()));
    table.put("secrets", Value::List(process.secret_files.iter().map(secret_file).collect()));
    table.put("files", Value::tables(container.files.iter().map(file)));
    table.put("volumes", Value::tables(process.mounts.iter().map(|it| mount(it, process))));

    let pool = match &process.placement.pool {
        Pools::Any => "*",
        Pools::Named(name) => name.as_str(),
    };
    table.put("pool", pool);
    write_constraints(&process.placement.constraints, &mut table);
    table
}

fn write_checks(process: &ProcessSpec, table: &mut Table) {
    let health = check(&process.health, &Health::default());
    if process.container.image_health {
        table.put("health", "image");
    } else if process.liveness.is_some() && process.port.is_none() {
        // Without the key, the liveness check would decide readiness too.
        table.put("health", health);
    } else {
        table.put_filled("health", health);
    }

    if let Some(liveness) = &process.liveness {
        let mut written = check(liveness, &Health { interval: LIVENESS_INTERVAL, ..Health::default() });
        // A liveness check has no default kind.
        if written.remove("tcp").is_some() {
            written.put("tcp", true);
        }
        table.put("liveness", written);
    }
}

fn check(health: &Health, usual: &Health) -> Table {
    let mut table = Table::default();
    match &health.check {
        Check::Tcp => table.put_unless("tcp", health.only_connects, false),
        Check::Http { path } => table.put("http", path.as_str()),
        Check::Grpc { service } if service.is_empty() => table.put("grpc", true),
        Check::Grpc { service } => table.put("grpc", service.as_str()),
        Check::Command { command } => table.put("command", Value::texts(command)),
    }

    let headers: Table = health.target.headers.iter().map(|(name, value)| (name, value.as_str())).collect();
    table.put_some("port", health.target.port);
    table.put_some("host", health.target.host.as_deref());
    table.put_filled("headers", headers);
    table.put_unless("interval", health.interval, usual.interval);
    table.put_unless("timeout", health.timeout, usual.timeout);
    table.put_unless("unhealthy", health.unhealthy, usual.unhealthy);
    table.put_unless("healthy", health.healthy, usual.healthy);
    table.put_unless("grace", health.grace, usual.grace);
    table.put_some("start_interval", health.start_interval);
    table
}

fn autoscale(policy: &AutoscaleSpec) -> Table {
    let percent = |percent: u32| format!("{percent}%");

    let usual = AutoscaleSpec::default();
    let mut table = Table::default().with("min", policy.min).with("max", policy.max);
    table.put_some("cpu", policy.cpu_percent.map(percent));
    table.put_some("memory", policy.memory_percent.map(percent));
    table.put_some("concurrency", policy.concurrency);
    table.put_some("rate", policy.rate_milli.map(rate));
    if let Some(command) = &policy.command {
        table.put("command", Value::texts(&command.words));
        match u32::try_from(command.target_milli / 1000) {
            Ok(whole) if command.target_milli.is_multiple_of(1000) => table.put("target", whole),
            _ => table.put("target", thousandths(command.target_milli)),
        }
        table.put_unless("interval", command.interval, ScalingCommand::DEFAULT_INTERVAL);
        table.put_unless("timeout", command.timeout, ScalingCommand::DEFAULT_TIMEOUT);
    }
    table.put_unless("down_after", policy.down_after, usual.down_after);
    table.put_unless("idle_after", policy.idle_after, usual.idle_after);
    table.put_some("warm_up", policy.warm_up);
    table.put_some("wake_timeout", policy.wake_timeout);
    table
}

fn window(window: &Window) -> Table {
    let mut table = Table::default();
    let (start, end) = match &window.period.times {
        Times::Cron { start, end } => (start.clone(), end.clone()),
        Times::Weekly { days, start_minute, end_minute } => {
            table.put_some("days", (*days != Days::ALL).then(|| days.to_string()));
            (format_minute(*start_minute), format_minute(*end_minute))
        }
    };
    table.put("start", start);
    table.put("end", end);
    table.put_unless("timezone", window.period.timezone.as_str(), "UTC");

    if window.min == window.max {
        table.put_some("count", window.min);
    } else {
        table.put_some("min", window.min);
        table.put_some("max", window.max);
    }
    table
}

fn uptests(spec: &UptestSpec) -> Table {
    let usual = UptestSpec::new(String::new());
    let mut table = Table::default().with("dir", spec.directory.as_str());
    table.put_unless("timeout", spec.timeout, usual.timeout);
    table.put_unless("interval", spec.interval, usual.interval);
    table
}

/// The value of `volumes` on one line, for `app set`: the process's mounts, and then `added` in the short form.
pub fn volumes_with(process: &ProcessSpec, added: &[String]) -> String {
    let present = process.mounts.iter().map(|it| Value::from(mount(it, process)));
    let added = added.iter().map(|text| Value::from(text.as_str()));
    Value::List(present.chain(added).collect()).without_defaults().to_string()
}

fn mount(mount: &Mount, process: &ProcessSpec) -> Table {
    let mut table = Table::default();
    match &mount.source {
        Source::Volume { name, size_bytes, is_separate } => {
            table.put("name", name.as_str());
            table.put_some("size", size_bytes.map(Value::size));
            table.put_some("shared", is_separate.then_some(false));
        }
        Source::Shared { name, .. } => {
            table.put("name", name.as_str());
            table.put("shared", true);
        }
        Source::Tmpfs { size_bytes } => table.put("tmpfs", Value::size(*size_bytes)),
        Source::Host { path } => table.put("host", path.as_str()),
    }
    table.put("path", mount.path.as_str());
    table.put_unless("read_only", mount.read_only, false);

    let backup = mount.volume_name().and_then(|name| process.backups.get(name));
    table.put_some("backup", backup.and_then(|backup| Value::parse(&backup.to_toml())));
    table
}

fn file(file: &FileMount) -> Table {
    let mut table = match &file.source {
        FileSource::Path(source) => Table::default().with("source", source.as_str()),
        FileSource::Content(text) => Table::default().with("content", text.as_str()),
    };
    table.put("path", file.path.as_str());
    table.put_unless("read_only", file.read_only, false);
    table.put_unless("sync", file.sync, false);
    table.put_some("mode", file.mode.map(|mode| format!("{mode:04o}")));
    table.put_some("exclude", (!file.exclude.is_empty()).then(|| Value::texts(&file.exclude)));
    table
}

fn secret_file(file: &SecretFile) -> Value {
    let name = file.secret.name.as_str();
    let mut table = Table::default().with("name", name);
    table.put_some("path", (file.file != name).then(|| format!("{SECRETS_DIR}/{}", file.file)));
    table.put_some("user", file.user.as_deref());
    table.put_some("mode", file.mode.map(|mode| format!("{mode:04o}")));
    if table.0.len() == 1 { Value::from(name) } else { Value::from(table) }
}

/// An attribute can occur twice only if the second condition came from `cluster`.
fn write_constraints(constraints: &[Constraint], table: &mut Table) {
    let is_repeated =
        |at: &usize| constraints[..*at].iter().any(|earlier| earlier.attribute == constraints[*at].attribute);
    let (own, clustered) =
        constraints.split_at((0..constraints.len()).find(is_repeated).unwrap_or(constraints.len()));

    let conditions = |list: &[Constraint]| -> Table {
        let value = |rule: &Constraint| match &rule.test {
            Test::Equals(value) => Value::from(value.as_str()),
            other => Value::from(test(other)),
        };
        list.iter().map(|rule| (rule.attribute.as_str(), value(rule))).collect()
    };
    table.put("where", conditions(own));
    table.put("cluster", conditions(clustered));
}

fn test(test: &Test) -> Table {
    let table = Table::default();
    match test {
        Test::Equals(value) => table.with("equals", value.as_str()),
        Test::Not(value) => table.with("not", value.as_str()),
        Test::In(values) => table.with("in", Value::texts(values)),
        Test::Like(pattern) => table.with("like", pattern.as_str()),
        Test::Unlike(pattern) => table.with("unlike", pattern.as_str()),
        Test::Exists(exists) => table.with("exists", *exists),
    }
}

pub(super) fn write_placement(placement: &Placement, table: &mut Table) {
    let max_per: Table =
        placement.max_per.iter().map(|(attribute, most)| (attribute.as_str(), *most)).collect();
    table.put_filled("max_per", max_per);
    table.put_some("group_by", placement.group_by.as_ref().map(Attribute::as_str));

    let preferred: Table = placement.prefer.iter().map(preference).collect();
    table.put_filled("prefer", preferred);
    for (key, is_away) in [("near", false), ("away", true)] {
        let chosen = placement.affinities.iter().filter(|it| it.away == is_away);
        table.put_filled(key, Value::tables(chosen.map(affinity)));
    }

    match placement.extent {
        Extent::Count => {}
        Extent::PerZone(count) => table.put("per_zone", count),
        Extent::Everywhere => table.put("everywhere", true),
    }
    table.put_some("pack", (placement.packing == Packing::Binpack).then_some("binpack"));
    table.put_unless("all_zones", placement.all_zones, false);
    table.put_unless("exclusive", placement.exclusive, false);
    table.put_some("reschedule", placement.sets_reschedule().then_some(placement.reschedule));
    if let Some(standby) = placement.standby {
        let mut keys = Table::default().with("every", standby.every).with("max_pause", standby.max_pause);
        keys.put_some("max_loss", standby.max_loss);
        table.put("standby", keys);
    }
}

fn preference(preference: &Preference) -> (&str, Table) {
    let mut table = test(&preference.constraint.test);
    table.put_unless("weight", preference.weight, DEFAULT_WEIGHT);
    (preference.constraint.attribute.as_str(), table)
}

fn affinity(affinity: &Affinity) -> Table {
    let mut table = Table::default().with("app", affinity.to());
    table.put_unless("per", affinity.per.as_str(), Attribute::Node.as_str());
    table.put_unless("required", affinity.required, false);
    table.put_unless("weight", affinity.weight, DEFAULT_WEIGHT);
    table
}
