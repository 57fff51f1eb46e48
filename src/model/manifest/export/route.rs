//! Writes `[[route]]`.

use super::document::{Table, Value};
use crate::app::RouteSpec;
use crate::manifest::ROUTES_MAX;
use crate::manifest::route::MAX_HOSTS;
use crate::routes::options::{Maintenance, Protocol, RouteOptions, TlsMode, ValueMatch};
use crate::syntax::quantity::Span;
use std::collections::BTreeMap;
use std::time::Duration;

/// One table for each host, so that an edit can address it, unless that would exceed the limit.
pub(super) fn write(routes: &[RouteSpec]) -> Vec<Table> {
    let can_share = |a: &RouteSpec, b: &RouteSpec| {
        let has_hosts = a.host.is_some() && b.host.is_some() && a.host != b.host;
        routes.len() > ROUTES_MAX
            && has_hosts
            && (&a.path, &a.process, &a.options) == (&b.path, &b.process, &b.options)
    };
    routes.chunk_by(can_share).flat_map(|group| group.chunks(MAX_HOSTS)).map(group).collect()
}

/// `routes` differ only in their hosts, and there is at least one.
fn group(routes: &[RouteSpec]) -> Table {
    let (mut table, route) = (Table::default(), &routes[0]);
    match routes {
        [only] => table.put_some("host", only.host.as_deref()),
        several => table.put("hosts", Value::texts(several.iter().filter_map(|route| route.host.as_ref()))),
    }
    table.put_some("path", (route.host.is_none() || route.path != "/").then_some(route.path.as_str()));
    table.put_unless("process", route.process.as_str(), "web");

    write_conditions(&route.options, &mut table);
    write_actions(&route.options, &mut table);
    write_policies(&route.options, &mut table);
    table
}

fn write_conditions(options: &RouteOptions, table: &mut Table) {
    let matches = |conditions: &BTreeMap<String, ValueMatch>| -> Table {
        conditions.iter().map(|(name, condition)| (name, value_match(condition))).collect()
    };
    table.put_filled("path_suffix", Value::texts(&options.path_suffix));
    table.put_some("path_regex", options.path_regex.as_deref());
    table.put_filled("methods", Value::texts(&options.methods));
    table.put_filled("headers", matches(&options.headers));
    table.put_filled("query", matches(&options.query));
    table.put_some("percent", options.percent);
}

fn value_match(condition: &ValueMatch) -> Value {
    match condition {
        ValueMatch::Present => Value::from(true),
        ValueMatch::Absent => Value::from(false),
        ValueMatch::OneOf(values) => Value::texts(values),
        ValueMatch::Regex(pattern) => Value::from(Table::default().with("regex", pattern.as_str())),
    }
}

fn write_actions(options: &RouteOptions, table: &mut Table) {
    let headers = |edits: &BTreeMap<String, Option<String>>| -> Table {
        edits
            .iter()
            .map(|(name, value)| (name, value.as_deref().map_or(Value::from(false), Value::from)))
            .collect()
    };
    table.put_some("redirect", options.redirect.as_deref());
    table.put_some("redirect_status", options.redirect_status);
    table.put_some("rewrite", options.rewrite.as_deref());
    table.put_unless("strip_prefix", options.strip_prefix, false);
    table.put_filled("request_headers", headers(&options.request_headers));
    table.put_filled("response_headers", headers(&options.response_headers));
}

fn write_policies(options: &RouteOptions, table: &mut Table) {
    let tls = match options.tls {
        TlsMode::Off => options.wants_plain_password().then_some("off"),
        TlsMode::Auto if options.ask.is_some() => Some("on-demand"),
        TlsMode::Auto => Some("auto"),
        TlsMode::Manual => Some("manual"),
    };
    table.put_some("tls", tls);
    table.put_some("ask", options.ask.as_deref());
    table.put_some("https_redirect", options.https_redirect.filter(|_| !options.wants_plain_password()));
    table.put_some("hsts", options.hsts.as_deref().map(hsts));

    let protocol = match options.protocol {
        Protocol::Auto => None,
        Protocol::Http1 => Some("http1"),
        Protocol::H2c => Some("h2c"),
    };
    table.put_some("protocol", protocol);
    table.put_some("timeout", options.timeout_ms.map(Duration::from_millis));
    table.put_some("connect_timeout", options.connect_timeout_ms.map(Duration::from_millis));
    table.put_some("idle_timeout", options.idle_timeout_ms.map(Duration::from_millis));
    table.put_some("retries", options.retries);
    table.put_some("target_port", options.target_port);
    table.put_some("reuse_connections", options.reuse_connections);
    table.put_unless("buffer_requests", options.buffer_requests, false);
    table.put_unless("buffer_responses", options.buffer_responses, false);
    table.put_unless("sticky", options.sticky, false);
    table.put_unless("compress", options.compress, false);
    table.put_some("cache", options.cache);

    table.put_some("max_body", options.max_body_bytes.map(Value::size));
    if let Some(limit) = options.rate_limit {
        table.put(
            "rate_limit",
            format!("{}/{}", limit.requests, Span(Duration::from_millis(limit.period_ms))),
        );
        table.put_unless("rate_burst", limit.burst, limit.requests);
    }
    let users = options.basic_auth.iter().map(|(user, hash)| format!("{user}:{hash}"));
    table.put_filled("basic_auth", Value::texts(users));
    table.put_filled("allow", Value::texts(&options.allow));
    if let Some(sign_in) = &options.sign_in {
        let value = if sign_in.groups.is_empty() { Value::from(true) } else { Value::texts(&sign_in.groups) };
        table.put("sign_in", value);
    }
    if let Some(auth) = &options.forward_auth {
        table.put("forward_auth", auth.url.as_str());
        table.put_filled("forward_auth_headers", Value::texts(&auth.headers));
    }
    table.put_unless("open", options.open, false);

    match &options.maintenance {
        None => {}
        Some(Maintenance::Message(message)) => table.put("maintenance", message.as_str()),
        Some(Maintenance::Html(page)) => {
            table.put("maintenance", true);
            table.put("maintenance_html", page.as_str());
        }
    }
    table.put_some("error_html", options.error_html.as_deref());
    table.put_some("access_log", options.access_log);
    table.put_unless("trace", options.trace, false);
}

/// From the header's value: `max-age=31536000; includeSubDomains; preload`.
fn hsts(header: &str) -> Table {
    let directives = || header.split("; ");
    let mut table = Table::default();
    table.put_some("max_age", directives().find_map(|it| it.strip_prefix("max-age=")?.parse::<u64>().ok()));
    table.put_unless("include_subdomains", directives().any(|it| it == "includeSubDomains"), false);
    table.put_unless("preload", directives().any(|it| it == "preload"), false);
    table
}
