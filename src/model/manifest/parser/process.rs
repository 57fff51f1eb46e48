//! Parses `[process.NAME]`.

use super::container;
use super::key_list::join;
use super::reader::{Field, Keys, Section};
use crate::app::secret::SECRETS_DIR;
use crate::app::{PreStop, ProcessSpec, StopPolicy, UserNamespace, priority};
use crate::ids::ProcessName;
use crate::resources::{Bytes, Cpu};
use crate::syntax::quantity::{Span, parse_bytes, parse_cpu_milli, parse_duration};
use std::path::Path;
use std::time::Duration;

/// More instances of one process than any supported cluster can run.
pub const COUNT_MAX: u32 = 10_000;
/// The kernel's own limit of process ids.
const PIDS_MAX: u64 = 4_194_304;
const CPU_MILLI_MAX: u64 = 1_024_000;
/// Below this a container cannot even start.
const MEMORY_BYTES_MIN: u64 = 4_000_000;
const MEMORY_BYTES_MAX: u64 = 64_000_000_000_000;
pub(super) const HOUR: Duration = Duration::from_secs(3600);

pub(crate) const PROCESS_KEYS: Keys = Keys {
    known: join!(
        &["command"],
        container::KEYS,
        &[
            "count",
            "cpu",
            "cpu_max",
            "memory",
            "pids",
            "port",
            "public",
            "health",
            "liveness",
            "stop",
            "env",
            "userns",
            "read_only",
            "where",
            "cluster",
            "max_per",
            "unique",
            "group_by",
            "prefer",
            "near",
            "away",
            "pack",
            "pool",
            "per_zone",
            "everywhere",
            "exclusive",
            "all_zones",
            "reschedule",
            "standby",
            "volumes",
            "secrets",
            "uptests",
            "autoscale",
            "schedule",
            "priority",
            "once",
            "sidecar",
        ]
    ),
    later: &["config", "tmpfs", "disk", "devices", "gpu", "protocol", "capabilities", "image"],
    elsewhere: &[
        (&["host", "path", "domains"], "[[route]]"),
        (&["tcp"], "[[tcp]]"),
        (&["depends_on", "databases"], "the top level, above the first [table]"),
        (
            &["strategy", "max_surge", "max_unavailable", "deadline", "auto_revert", "release_command"],
            "[deploy]",
        ),
        (&["interval", "timeout", "unhealthy", "http"], "health = { … }"),
        (&["signal", "grace", "pre_stop", "pre_stop_timeout"], "stop = { … }"),
    ],
};

const STOP_KEYS: Keys =
    Keys { known: &["signal", "grace", "pre_stop", "pre_stop_timeout"], later: &[], elsewhere: &[] };
/// Leaves time for the grace period before systemd forces a reboot, after 30 minutes.
const PRE_STOP_TIMEOUT_MAX: Duration = Duration::from_mins(10);
/// A third of the lease, which is not renewed during a stop.
const EXCLUSIVE_PRE_STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A parsed process table and the defaults applied to it.
pub(super) struct Process {
    pub spec: ProcessSpec,
    /// The defaults that were applied: `count 1`, `cpu 100m`.
    pub defaults: Vec<String>,
    /// The kind of a health check that needs a port, if there is one.
    pub checks_port: Option<&'static str>,
    pub line: usize,
}

pub(super) fn read(name: &ProcessName, section: &Section<'_>) -> Process {
    section.check_keys(&PROCESS_KEYS);
    let mut process = read_settings(name, section);
    process.spec.schedule = super::scheduling::schedule::read(name, section, &process.spec);
    super::scheduling::autoscale::complete(section, &mut process);
    super::rollout::release::read_once(name, section, &mut process);
    process.spec.sidecars = super::sidecar::read(name, section, &process.spec);
    process
}

/// Reads the process keys of a table that may have other keys too.
pub(super) fn read_settings(name: &ProcessName, section: &Section<'_>) -> Process {
    let mut spec = ProcessSpec::default();
    let mut defaults = Vec::new();
    let location = section.place();
    if let Some(field) = section.get("command") {
        spec.command = field.command();
    }

    match section.get("count") {
        Some(field) => {
            spec.count = field.integer(0..=COUNT_MAX.into(), 3).map_or(1, |count| count as u32);
        }
        None if ["per_zone", "everywhere"].iter().any(|key| section.get(key).is_some()) => {}
        None => defaults.push(format!("count {}", spec.count)),
    }

    match section.get("cpu") {
        Some(field) => spec.cpu_milli = cpu(&field).unwrap_or(spec.cpu_milli),
        None => defaults.push(format!("cpu {}", Cpu(spec.cpu_milli))),
    }

    if let Some(field) = section.get("cpu_max") {
        spec.cpu_max_milli = cpu(&field);
        if let Some(max) = spec.cpu_max_milli.filter(|max| *max < spec.cpu_milli) {
            field.fail(format_args!(
                "is below the CPU reservation: cpu_max is {}, cpu is {}",
                Cpu(max),
                Cpu(spec.cpu_milli)
            ));
        }
    }

    match section.get("memory") {
        Some(field) => spec.memory_bytes = memory(&field).unwrap_or(spec.memory_bytes),
        None => defaults.push(format!("memory {}", Bytes(spec.memory_bytes))),
    }
    if let Some(field) = section.get("pids") {
        spec.pids_max = field.integer(1..=PIDS_MAX, 4096).unwrap_or(spec.pids_max);
    }
    if let Some(field) = section.get("port") {
        spec.port = field.integer(1..=65_535, 8080).and_then(|port| u16::try_from(port).ok());
    }
    spec.container = container::read(section);
    if let Some((field, page)) = section.get("metrics").zip(spec.container.metrics.as_ref())
        && page.port.or(spec.port).is_none()
        && name.as_str() != "web"
    {
        field.fail("needs a port, because the process has none: write metrics = { port = 9100 }");
    }
    if section.get("memory").is_some() && spec.has_default_memory() {
        spec.container.memory_origin = Some(crate::app::memory::Origin::Stated);
    }
    if let Some(field) = section.get("memory_reservation")
        && spec.container.memory_reservation_bytes > Some(spec.memory_bytes)
    {
        field.fail(format_args!("is above the limit: memory is {}", Bytes(spec.memory_bytes)));
    }
    let checks_port = super::health::read(section, &mut spec);

    // Without a port there is no TCP check, so no default to report.
    if section.get("health").is_none() && (spec.port.is_some() || name.as_str() == "web") {
        defaults.push("health tcp".into());
    }

    spec.placement = super::scheduling::placement::read(section);
    if let Some(field) = section.get("stop")
        && let Some(stop) =
            field.section(format!("{location} stop"), "{ signal = \"TERM\", grace = \"10s\" }")
    {
        spec.stop = read_stop(&stop, spec.placement.exclusive);
        if stop.get("grace").is_some() && spec.stated_grace().is_none() {
            spec.container.grace_origin = Some(crate::app::memory::Origin::Stated);
        }
    }

    if let Some(env) = section.get("env").and_then(|field| field.env(format!("{location} env"))) {
        spec.env = env.values;
        spec.secrets = env.secrets;
    }

    if let Some(field) = section.get("userns") {
        match field.string("a kind of user namespace", "\"private\"") {
            Some("private") | None => {}
            Some("host") => spec.user_namespace = UserNamespace::Host,
            Some(other) => {
                field.fail(format_args!("must be \"private\" (the default) or \"host\"; it is {other:?}"));
            }
        }
    }

    if let Some(read_only) = section.get("read_only").and_then(|field| field.boolean()) {
        spec.read_only_root = read_only;
    }
    spec.priority = section.get("priority").and_then(|field| read_priority(&field));
    if let Some(field) = section.get("volumes") {
        (spec.mounts, spec.backups) = super::storage::volumes::read(&field);
    }

    if let Some(field) = section.get("secrets") {
        spec.secret_files = super::secrets::read(&field);
        let is_in_the_way = |path: &str| path == "/run" || Path::new(path).starts_with(SECRETS_DIR);
        if let Some(mount) = spec.mounts.iter().find(|mount| is_in_the_way(&mount.path)) {
            field.fail(format_args!(
                "are mounted at {SECRETS_DIR}, where {} has a volume: move the volume",
                mount.path
            ));
        }
    }

    if let Some(field) = section.get("volumes").filter(|_| spec.volumes().next().is_some()) {
        // Slots are not tied to zones, so a volume could not be matched to a zone.
        if matches!(spec.placement.extent, crate::app::placement::Extent::PerZone(_)) {
            field.fail("cannot be combined with \"per_zone\": a volume stays with its slot; use count");
        }
    }

    if let Some(field) = section.get("volumes").filter(|_| spec.placement.extent.follows_nodes())
        && spec.mounts.iter().any(|mount| mount.is_shared())
    {
        field.fail(
            "has a shared volume, which is on one node, so it cannot be combined with per_zone or everywhere",
        );
    }

    super::storage::standby::check_volumes(section, &spec);
    super::storage::files::check_against_mounts(section, &spec);
    super::rollout::uptest::read(section, &mut spec);
    super::scheduling::autoscale::read(name, section, &mut spec, &mut defaults);
    Process { spec, defaults, checks_port, line: section.line }
}

/// The count as written, defaulting to 1. Errors are reported elsewhere.
pub(super) fn count_of(section: &Section<'_>) -> u64 {
    let written = section.get("count").and_then(|field| field.number_text());
    written.and_then(|text| text.parse().ok()).unwrap_or(1)
}

fn read_priority(field: &Field<'_>) -> Option<u32> {
    let text = field.number_text().unwrap_or_else(|| field.as_written().to_owned());
    priority::parse(&text).map_err(|problem| field.fail(problem)).ok()
}

fn cpu(field: &Field<'_>) -> Option<u64> {
    // `cpu = 2` can only mean cores, so it needs no quotes.
    let Some(text) = field.number_text() else {
        field.string("a number of cores", "\"250m\" or \"2\"")?;
        return None;
    };

    let milli = parse_cpu_milli(&text).map_err(|message| field.fail(message)).ok()?;
    if !(1..=CPU_MILLI_MAX).contains(&milli) {
        field.fail(format_args!("must be from \"1m\" to \"{}\"; it is {text:?}", CPU_MILLI_MAX / 1000));
        return None;
    }

    Some(milli)
}

pub(super) fn memory(field: &Field<'_>) -> Option<u64> {
    let bytes = field.quantity("a size with its unit", "\"256MB\"", parse_bytes)?;
    if !(MEMORY_BYTES_MIN..=MEMORY_BYTES_MAX).contains(&bytes) {
        field.fail(format_args!("must be from \"4MB\" to \"64TB\"; it is {}", Bytes(bytes)));
        return None;
    }
    Some(bytes)
}

/// A duration within bounds.
pub(super) fn duration(field: &Field<'_>, min: Duration, max: Duration, example: &str) -> Option<Duration> {
    let example = format!("{example:?}");
    let duration = field.quantity("a duration with its unit", &example, parse_duration)?;
    if duration < min || duration > max {
        field.fail(format_args!(
            "must be from \"{}\" to \"{}\"; it is {}",
            Span(min),
            Span(max),
            Span(duration)
        ));
        return None;
    }

    Some(duration)
}

fn read_stop(section: &Section<'_>, is_exclusive: bool) -> StopPolicy {
    section.check_keys(&STOP_KEYS);
    let mut stop = StopPolicy::default();
    if let Some(field) = section.get("signal")
        && let Some(name) = field.string("a signal name", "\"TERM\"")
    {
        match super::signal::number(name) {
            Ok(number) => stop.signal = Some(number),
            Err(problem) => field.fail(problem),
        }
    }

    if let Some(field) = section.get("grace") {
        stop.grace = duration(&field, Duration::ZERO, HOUR, "10s").unwrap_or(stop.grace);
    }

    let timeout = section.get("pre_stop_timeout");
    if let Some(field) = section.get("pre_stop") {
        let timeout = pre_stop_timeout(timeout, is_exclusive);
        stop.pre_stop = field.command().map(|command| PreStop { command, timeout });
    } else if let Some(field) = timeout {
        field.fail("has no effect without a command: add pre_stop = \"…\"");
    }

    stop
}

fn pre_stop_timeout(field: Option<Field<'_>>, is_exclusive: bool) -> Duration {
    let default = if is_exclusive { EXCLUSIVE_PRE_STOP_TIMEOUT } else { PreStop::DEFAULT_TIMEOUT };
    let Some(field) = field else { return default };

    let timeout = duration(&field, Duration::from_secs(1), PRE_STOP_TIMEOUT_MAX, "30s").unwrap_or(default);
    if is_exclusive && timeout > default {
        field.fail(format_args!(
            "must be at most {} for an exclusive process, which is killed {} after its stop begins",
            Span(default),
            Span(crate::app::placement::EXCLUSIVE_LIFE)
        ));
    }
    timeout
}

#[cfg(test)]
mod tests {
    use crate::manifest::parse;

    #[test]
    fn pre_stop_leaves_an_exclusive_process_time_for_its_signal() {
        let timeout_s = |keys: &str| {
            let text = format!("app = 'shop'\n[process.web]\nstop.pre_stop = 'flush'\n{keys}");
            let processes = parse("f", &text).map_err(|errors| errors[0].message.clone())?.spec.processes;
            Ok::<_, String>(processes.into_values().next().unwrap().stop.pre_stop.unwrap().timeout.as_secs())
        };

        assert_eq!(timeout_s(""), Ok(30));
        assert_eq!(timeout_s("stop.pre_stop_timeout = '2m'"), Ok(120));
        assert_eq!(timeout_s("exclusive = true"), Ok(5));
        assert!(
            timeout_s("exclusive = true\nstop.pre_stop_timeout = '6s'").unwrap_err().contains("at most 5s")
        );
    }
}
