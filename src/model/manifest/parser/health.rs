//! The `health` and `liveness` keys of a process.

use super::process::{HOUR, duration};
use super::reader::{Field, Keys, Section};
use crate::app::{Check, Health, ProbeTarget, ProcessSpec};
use std::time::Duration;

/// Longer than the health interval, since failing this check restarts the instance.
pub(crate) const LIVENESS_INTERVAL: Duration = Duration::from_secs(10);
const MILLISECOND: Duration = Duration::from_millis(1);
const HEADERS_MAX: usize = 32;
/// The keys that choose the kind of a check.
const FORMS: [&str; 4] = ["http", "tcp", "grpc", "command"];

const HEALTH_KEYS: Keys = Keys {
    known: &[
        "http",
        "tcp",
        "grpc",
        "command",
        "port",
        "host",
        "headers",
        "interval",
        "timeout",
        "unhealthy",
        "healthy",
        "grace",
        "start_interval",
    ],
    later: &["status", "method"],
    elsewhere: &[(&["liveness"], "the process, beside health: liveness = { … }")],
};

const LIVENESS_KEYS: Keys = Keys {
    known: &["http", "tcp", "grpc", "command", "port", "host", "headers", "interval", "timeout", "unhealthy"],
    later: HEALTH_KEYS.later,
    elsewhere: &[(&["grace", "healthy", "start_interval"], "health = { … }")],
};

/// Fills in both checks. Returns the kind of a check that needs the process's port, if any.
pub(super) fn read(section: &Section<'_>, spec: &mut ProcessSpec) -> Option<&'static str> {
    let location = section.place();
    let mut checks_port = None;
    if let Some(field) = section.get("health") {
        let example = "{ http = \"/healthz\" }, or \"image\"";
        match field.scalar_text().as_deref() {
            Some("image") => spec.container.image_health = true,
            Some(path) if check_request_path(path).is_ok() => {
                spec.health.check = Check::Http { path: path.to_owned() };
                checks_port = Some("http");
            }
            _ => {
                if let Some(health) = field.section(format!("{location} health"), example) {
                    (spec.health, checks_port) = read_health(&health, &HEALTH_KEYS, Health::default());
                    // A check of another port needs no mark, and so keeps its release's hash.
                    spec.health.only_connects = checks_port == Some("tcp");
                }
            }
        }
    }

    if let Some(field) = section.get("liveness")
        && let Some(liveness) = field.section(format!("{location} liveness"), "{ http = \"/alive\" }")
    {
        if !FORMS.iter().any(|key| liveness.get(key).is_some()) {
            field.fail("defines no check: set http = \"/alive\", tcp = true or command = [\"…\"]");
        }

        let every = Health { interval: LIVENESS_INTERVAL, ..Health::default() };
        let (liveness, needs_port) = read_health(&liveness, &LIVENESS_KEYS, every);
        checks_port = checks_port.or(needs_port);

        // Without a port or a health check, the liveness check also decides readiness.
        if spec.port.is_none() && section.get("health").is_none() {
            spec.health.check = liveness.check.clone();
            spec.health.target = liveness.target.clone();
        }
        spec.liveness = Some(liveness);
    }

    checks_port
}

/// `health` supplies the defaults.
fn read_health(section: &Section<'_>, keys: &Keys, mut health: Health) -> (Health, Option<&'static str>) {
    section.check_keys(keys);
    let mut checks_port = None;
    let forms: Vec<_> = FORMS.into_iter().filter_map(|key| section.get(key)).collect();
    if let [first, second, ..] = &forms[..] {
        second.fail(format_args!("cannot be combined with {:?}: a process has one check", first.key));
    }

    for form in &forms {
        match form.key {
            "http" => {
                checks_port = Some("http");
                if let Some(path) = form.string("a path", "\"/healthz\"") {
                    if let Err(problem) = check_request_path(path) {
                        form.fail(problem);
                    }
                    health.check = Check::Http { path: path.to_owned() };
                }
            }
            "tcp" => match form.boolean() {
                Some(true) => checks_port = Some("tcp"),
                Some(false) => form.fail("cannot be false: use http or command for another kind of check"),
                None => {}
            },
            "grpc" => {
                checks_port = Some("grpc");
                health.check = Check::Grpc { service: grpc_service(form).unwrap_or_default() };
            }
            _ => {
                if let Some(command) = form.command() {
                    health.check = Check::Command { command };
                }
            }
        }
    }

    if let Some(field) = section.get("interval") {
        let interval = duration(&field, Duration::from_millis(100), HOUR, "2s");
        health.interval = interval.unwrap_or(health.interval);
    }
    if let Some(field) = section.get("timeout") {
        let timeout = duration(&field, MILLISECOND, Duration::from_secs(600), "1s");
        health.timeout = timeout.unwrap_or(health.timeout);
    }
    if let Some(field) = section.get("unhealthy") {
        health.unhealthy = field.integer(1..=1000, 3).map_or(health.unhealthy, |times| times as u32);
    }
    if let Some(field) = section.get("healthy") {
        health.healthy = field.integer(1..=1000, 1).map_or(health.healthy, |times| times as u32);
    }
    if let Some(field) = section.get("grace") {
        health.grace = duration(&field, Duration::ZERO, HOUR, "30s").unwrap_or(health.grace);
    }
    if let Some(field) = section.get("start_interval") {
        health.start_interval = duration(&field, Duration::from_millis(100), HOUR, "5s");
    }
    health.target = read_target(section, &health.check);

    let checks_port = checks_port.filter(|_| health.target.port.is_none());
    (health, checks_port)
}

/// `true` is the empty name, which stands for the whole server.
fn grpc_service(field: &Field<'_>) -> Option<String> {
    let text = field.scalar_text().or_else(|| field.wrong("true, or the name of a service"))?;
    match text.as_str() {
        "true" => return Some(String::new()),
        "false" => field.fail("cannot be false: use http or command for another kind of check"),
        name if name.is_empty() || name.len() > 256 || !name.bytes().all(|byte| byte.is_ascii_graphic()) => {
            field.fail("must be true, or the name of a service, such as \"shop.Orders\"")
        }
        _ => {}
    }
    Some(text)
}

/// A request target: a path, and a query if one is needed (RFC 9112 §3.2.1).
fn check_request_path(path: &str) -> Result<(), String> {
    if !path.starts_with('/') {
        return Err(format!("must start with \"/\"; it is {path:?}"));
    }
    if path.len() > 2048 {
        return Err("is longer than 2048 characters".into());
    }

    match path.chars().find(|c| !c.is_ascii_graphic() || *c == '#') {
        Some(c) => {
            Err(format!("has the character {c:?}, which a request's path cannot have; it is {path:?}"))
        }
        None => Ok(()),
    }
}

fn read_target(section: &Section<'_>, check: &Check) -> ProbeTarget {
    let mut target = ProbeTarget::default();
    if let Some(field) = section.get("port") {
        if matches!(check, Check::Command { .. }) {
            field.fail("applies only to http, tcp and grpc checks");
        }
        target.port = field.integer(1..=65_535, 9090).map(|port| port as u16);
    }

    if !matches!(check, Check::Http { .. }) {
        for field in ["host", "headers"].into_iter().filter_map(|key| section.get(key)) {
            field.fail("applies only to an http check: add http = \"/healthz\"");
        }
    }

    target.host = section.get("host").and_then(|field| header_value(&field));
    if let Some(field) = section.get("headers")
        && let Some(headers) = field.section(field.inside(), "{ X-Forwarded-Proto = \"https\" }")
    {
        target.headers = headers.fields().iter().filter_map(header).collect();
        if target.headers.len() > HEADERS_MAX {
            field.fail(format_args!("has more than {HEADERS_MAX} headers"));
        }
    }

    target
}

fn header(field: &Field<'_>) -> Option<(String, String)> {
    if http::HeaderName::from_bytes(field.key.as_bytes()).is_err() {
        field.fail("is not a valid header name");
    }
    Some((field.key.to_ascii_lowercase(), header_value(field)?))
}

fn header_value(field: &Field<'_>) -> Option<String> {
    let value = field.scalar_text().or_else(|| field.wrong("a string"))?;
    if value.contains(char::is_control) {
        field.fail("must not contain control characters");
    }
    Some(value)
}
