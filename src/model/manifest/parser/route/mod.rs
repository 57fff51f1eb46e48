//! `[[route]]`: hosts, path prefix and process. The submodules read the route's options.

mod actions;
mod conditions;
mod forward_auth;
mod policies;

use super::reader::{Field, Keys, Section};
use crate::app::RouteSpec;
use crate::ids::ProcessName;
use crate::routes::internal::is_internal;
use crate::routes::options::{RouteOptions, TlsMode};
use std::sync::Arc;

/// Each host becomes a rule in every node's table.
pub(crate) const MAX_HOSTS: usize = 100;
/// Bounds the options of one route, which are stored once for each of its hosts.
const MAX_OPTIONS_BYTES: usize = 128 * 1024;

pub(crate) const ROUTE_KEYS: Keys = Keys {
    known: &[
        "host",
        "hosts",
        "path",
        "process",
        "path_suffix",
        "path_regex",
        "method",
        "methods",
        "header",
        "headers",
        "query",
        "percent",
        "redirect",
        "redirect_status",
        "rewrite",
        "strip_prefix",
        "request_headers",
        "response_headers",
        "tls",
        "ask",
        "https_redirect",
        "hsts",
        "target_port",
        "protocol",
        "timeout",
        "connect_timeout",
        "idle_timeout",
        "retries",
        "reuse_connections",
        "buffer_requests",
        "buffer_responses",
        "sticky",
        "compress",
        "cache",
        "max_body",
        "rate_limit",
        "rate_burst",
        "basic_auth",
        "auth",
        "allow",
        "sign_in",
        "forward_auth",
        "forward_auth_headers",
        "open",
        "maintenance",
        "maintenance_html",
        "error_html",
        "access_log",
        "trace",
    ],
    later: &[],
    elsewhere: &[(&["tcp"], "[[tcp]]"), (&["port"], "[process.web]")],
};

/// A route for one host. `None` in `process`: the app's main process.
#[derive(Clone)]
pub(super) struct Route {
    pub host: Option<String>,
    pub path: String,
    pub process: Option<ProcessName>,
    pub options: Arc<RouteOptions>,
    pub line: usize,
}

impl Route {
    /// `shop.example.com/`, `*/api`.
    pub fn name(&self) -> String {
        format!("{}{}", self.host.as_deref().unwrap_or("*"), self.path)
    }

    /// Whether `earlier` takes exactly the requests that this route asks for.
    pub fn duplicates(&self, earlier: &Route) -> bool {
        (&self.host, &self.path) == (&earlier.host, &earlier.path)
            && self.options.has_same_conditions(&earlier.options)
            && self.options.percent.is_none()
    }

    pub fn to(self, process: ProcessName) -> RouteSpec {
        RouteSpec { host: self.host, path: self.path, process, options: self.options }
    }
}

/// Returns one route for each host, or `None` after reporting an error to the reader.
pub(super) fn read(section: &Section<'_>) -> Option<Vec<Route>> {
    section.check_keys(&ROUTE_KEYS);
    let mut options = RouteOptions::default();
    conditions::read(section, &mut options);
    actions::read(section, &mut options);
    policies::read(section, &mut options);
    options.forward_auth = forward_auth::read(section, &options);
    let selectors = ["host", "hosts", "path", "path_suffix", "path_regex"];
    if selectors.iter().all(|key| section.get(key).is_none()) && !policies::is_on_demand(section) {
        section.fail(
            "a [[route]] needs a host, such as \"shop.example.com\", or a path, such as \"/api\"".into(),
        );
        return None;
    }

    let hosts = either(section, "hosts", "host").map_or(Some(vec![None]), |field| read_hosts(&field));
    let path = section.get("path").map_or(Some("/".to_owned()), |field| read_path(&field));
    let process = section.get("process").map(|field| read_process(&field));
    // Everything is read before the first early return, so that all errors are reported.
    let (hosts, path, process) = (hosts?, path?, transpose(process)?);
    if policies::is_on_demand(section) {
        if hosts.iter().flatten().any(|host| !host.starts_with('*')) {
            section.fail(
                "tls = \"on-demand\" needs a wildcard or no host: use tls = \"auto\" for this one".into(),
            );
        }
        if options.sign_in.is_some() && hosts.contains(&None) {
            section.fail("sign_in does not work on on-demand names: name each host".into());
        }
    } else if options.tls == TlsMode::Auto && hosts.contains(&None) {
        section.fail("tls = \"auto\" needs a host: name one, or use tls = \"on-demand\"".into());
    }

    if options.sign_in.is_some() && hosts.iter().flatten().any(|host| host.starts_with('*')) {
        section.fail("sign_in needs a host without a wildcard: name each host".into());
    }

    if options.encode().len() * hosts.len() > MAX_OPTIONS_BYTES {
        section.fail(format!(
            "the settings of this route, counted once per host, exceed {MAX_OPTIONS_BYTES} bytes"
        ));
    }

    let route = Route { host: None, path, process, options: Arc::new(options), line: section.line };
    Some(hosts.into_iter().map(|host| Route { host, ..route.clone() }).collect())
}

/// Returns a key that has two spellings.
fn either<'a>(section: &Section<'a>, key: &str, alias: &str) -> Option<Field<'a>> {
    if let (Some(_), Some(second)) = (section.get(key), section.get(alias)) {
        second.fail(format_args!("means the same as {key:?}: keep one of them"));
    }
    section.get(key).or_else(|| section.get(alias))
}

fn flag(section: &Section<'_>, key: &str) -> bool {
    section.get(key).and_then(|field| field.boolean()).unwrap_or(false)
}

/// Returns the value if it is a boolean, and reports no error otherwise.
fn as_boolean(field: &Field<'_>) -> Option<bool> {
    field.scalar_text().filter(|_| !field.is_string())?.parse().ok()
}

/// An empty list is refused, because it could mean either everything or nothing.
fn non_empty_strings(field: &Field<'_>, kind: &str, example: &str) -> Option<Vec<String>> {
    let strings = field.strings(kind, example)?;
    if strings.is_empty() {
        field.fail("must not be empty");
        return None;
    }
    Some(strings)
}

/// Returns `None` for an invalid value and `Some(None)` for an absent key.
fn transpose<T>(read: Option<Option<T>>) -> Option<Option<T>> {
    match read {
        Some(None) => None,
        Some(Some(value)) => Some(Some(value)),
        None => Some(None),
    }
}

fn read_process(field: &Field<'_>) -> Option<ProcessName> {
    let name = field.string("a process name", "\"web\"")?;
    ProcessName::new(name).map_err(|error| field.fail(format_args!("is not a valid process: {error}"))).ok()
}

fn read_hosts(field: &Field<'_>) -> Option<Vec<Option<String>>> {
    let written = non_empty_strings(field, "a host name", "\"shop.example.com\"")?;
    if written.len() > MAX_HOSTS {
        field.fail(format_args!("has {} hosts; a route has at most {MAX_HOSTS}", written.len()));
        return None;
    }
    written
        .iter()
        .map(|host| check_host(host).map(Some).map_err(|problem| field.fail(problem)).ok())
        .collect()
}

/// The host in lower case, without the dot that may end it (RFC 1123 §2.1).
pub(crate) fn check_host(written: &str) -> Result<String, String> {
    let host = written.strip_suffix('.').unwrap_or(written).to_ascii_lowercase();
    if host.contains("://") {
        return Err(format!("must be a host name without a scheme; it is {written:?}"));
    }

    let domain = host.strip_prefix("*.").unwrap_or(&host);
    if domain.contains('*') {
        return Err(format!(
            "may have a wildcard only as its first label, as in \"*.example.com\"; it is {written:?}"
        ));
    }
    if let Some((name, _)) = host.split_once(':') {
        return Err(format!("must be a host name without a port, such as {name:?}; it is {written:?}"));
    }
    if let Some((name, path)) = host.split_once('/') {
        return Err(format!("must be a host name: write host = {name:?}, path = \"/{path}\""));
    }
    if !host.is_ascii() {
        return Err(format!("must be written in its ASCII form, xn--…; it is {written:?}"));
    }

    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    if host.len() > 253 || !domain.split('.').all(is_label) {
        return Err(format!("must be a host name, such as \"shop.example.com\"; it is {written:?}"));
    }
    if is_internal(&host) {
        return Err(format!(
            "must not end in \".internal\", which is reserved for service discovery; it is {written:?}"
        ));
    }

    Ok(host)
}

fn read_path(field: &Field<'_>) -> Option<String> {
    let written = field.string("a path", "\"/\" or \"/api\"")?;
    check_path(written).map_err(|problem| field.fail(problem)).ok()
}

/// The path without a slash at its end: routes match whole segments.
fn check_path(written: &str) -> Result<String, String> {
    if !written.starts_with('/') {
        return Err(format!("must start with \"/\"; it is {written:?}"));
    }
    if written.len() > 1024 {
        return Err("is longer than 1024 characters".into());
    }
    if written.contains('*') {
        return Err(format!(
            "matches everything below it already: write it without \"*\"; it is {written:?}"
        ));
    }

    // RFC 3986 §3.3, `pchar` without percent-encoding: what a proxy compares must have one spelling.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~!$&'()+,;=:@".contains(c);
    if let Some(c) = written.chars().find(|c| !is_plain(*c)) {
        return Err(format!("has the character {c:?}, which a route's path cannot have; it is {written:?}"));
    }

    let path = written.strip_suffix('/').unwrap_or(written);
    if path.split('/').skip(1).any(|segment| matches!(segment, "" | "." | "..")) {
        return Err(format!("has an empty segment, \".\" or \"..\"; it is {written:?}"));
    }

    Ok(if path.is_empty() { "/".to_owned() } else { path.to_owned() })
}
