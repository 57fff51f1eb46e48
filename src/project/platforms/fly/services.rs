//! Reads the ports and health checks of a `fly.toml`: `[http_service]`, `[[services]]` and `[checks]`.

use super::{DEFAULT_GROUP, Group, duration_ms, duration_text, selected};
use crate::compose::Outcome;
use crate::platforms::deployment::App;
use crate::platforms::document::Node;
use serde_json::json;

const DEFAULT_PORT: u16 = 8080;
/// Fly waits this long for a new machine to pass its checks.
const GRACE_MS: u64 = 300_000;
/// On Fly, such a service usually has only a private address, which the file does not say.
const DATABASE_PORTS: [u16; 8] = [3306, 5432, 5433, 6379, 7700, 9200, 11211, 27017];
const NEEDS_ROUTE: &str = "set it on a [[route]] with your domain";

/// The group that serves HTTP becomes the process `web`, which has the app's URL.
pub(super) fn name_web_group(top: &Node<'_>, groups: &mut [Group<'_>]) {
    let service = all(top).into_iter().find(|(service, is_short)| *is_short || serves_http(service));
    let name = service.and_then(|(service, _)| Some(served_groups(&service, groups).first()?.name));
    for group in groups.iter_mut().filter(|group| Some(group.name) == name) {
        group.process = "web".to_owned();
    }
}

pub(super) fn read(app: &mut App, top: &Node<'_>, groups: &[Group<'_>]) {
    let mut services = all(top);
    services.sort_by_key(|(service, is_short)| !is_short && !serves_http(service));
    for (service, is_short) in &services {
        let port = service.get("internal_port").port().unwrap_or(DEFAULT_PORT);
        for group in served_groups(service, groups) {
            listen(app, service, *is_short, group, port);
            checks(app, service, group, port);
            scale(app, service, group);
        }
        proxy_options(service);
    }

    for (_, check) in top.get("checks").entries() {
        let listeners = selected(&check, groups);
        let web_first = listeners.iter().filter(|group| group.process == "web").chain(&listeners);
        let mut ports = web_first.filter_map(|group| crate::platforms::port(app.get(&group.key("port"))));
        let port = check.get("port").port().or_else(|| ports.next()).unwrap_or(DEFAULT_PORT);
        let is_http = check.get("type").string().is_some_and(|kind| kind.eq_ignore_ascii_case("http"));
        let has_port = |group: &&Group<'_>| *app.get(&group.key("port")) == port;
        let group = listeners.iter().copied().find(has_port).or(listeners.first().copied());
        match group {
            Some(group) if is_http => http_check(app, &check, group, port),
            _ => tcp_check(&check),
        }
    }

    if groups.iter().all(|group| group.process != "web") && app.get("tcp").is_null() {
        app.set("public", false, top);
        top.get("http_service").remark(Outcome::Changed(
            "without it, the app has no URL; to let other apps call it, give its process a port".into(),
        ));
    }
}

/// Each service, and whether it is the short form `[http_service]`.
fn all<'a>(top: &Node<'a>) -> Vec<(Node<'a>, bool)> {
    let short = top.get("http_service").items().into_iter().map(|service| (service, true));
    short.chain(top.get("services").items().into_iter().map(|service| (service, false))).collect()
}

/// Without `processes`, a service belongs to the default group.
fn served_groups<'g, 'a>(service: &Node<'_>, groups: &'g [Group<'a>]) -> Vec<&'g Group<'a>> {
    let mut served = selected(service, groups);
    if service.get("processes").is_empty() {
        served.sort_by_key(|group| (group.name != DEFAULT_GROUP, group.name != "web"));
        served.truncate(1);
    }
    served
}

fn serves_http(service: &Node<'_>) -> bool {
    !is_udp(service) && service.get("ports").items().iter().any(is_http_port)
}

fn is_udp(service: &Node<'_>) -> bool {
    service.get("protocol").string().is_some_and(|name| name.eq_ignore_ascii_case("udp"))
}

fn is_http_port(entry: &Node<'_>) -> bool {
    let handlers = entry.get("handlers").strings();
    match entry.get("port").port() {
        Some(80) => true,
        Some(443) => handlers.iter().any(|handler| handler == "tls" || handler == "http"),
        _ => false,
    }
}

fn listen(app: &mut App, service: &Node<'_>, is_short: bool, group: &Group<'_>, port: u16) {
    let node = service.get("internal_port");
    let is_udp = is_udp(service);
    if !is_udp && app.get(&group.key("port")).is_null() {
        app.set(&group.key("port"), port, &node);
    }
    let is_web = group.process == "web" && *app.get("process.web.port") == port;
    if (is_short || serves_http(service)) && !is_web {
        service.remark(Outcome::Unsupported(format!(
            "the app's URL leads to another service, not to port {port} of {}; add a [[route]]",
            group.process
        )));
    }

    let entries = service.get("ports").items();
    if entries.is_empty() && !is_short && !is_web && !is_udp {
        node.change("a service without ports is not public");
        add_tcp(app, group, port, None, &node);
    }
    for entry in entries {
        proxy_options(&entry);
        let handlers = entry.get("handlers").strings();
        if handlers.iter().any(|handler| handler == "proxy_proto") {
            entry.get("handlers").refuse("nodectl does not send the PROXY protocol");
        }
        for key in ["start_port", "end_port"] {
            entry.get(key).lose("a range of ports is not opened; list each port in the manifest");
        }

        let node = entry.get("port");
        let Some(public) = node.port() else { continue };
        if is_udp {
            app.push(&group.key("public_udp"), format!("{public}:{port}"), &node);
            node.change("the app must listen on 0.0.0.0, not on fly-global-services");
        } else if is_http_port(&entry) {
            continue;
        } else if public == 443 {
            node.lose("the proxy ends TLS on port 443, and cannot pass it on to the app");
        } else if handlers.iter().any(|handler| handler.ends_with("tls")) {
            node.lose("nodectl adds no TLS to a TCP port, so only other apps can reach it");
            add_tcp(app, group, port, None, &node);
        } else if DATABASE_PORTS.contains(&port) {
            node.change("only other apps can reach a database's port, unless you add public_port to [[tcp]]");
            add_tcp(app, group, port, None, &node);
        } else {
            node.change("every node opens this port to the public");
            add_tcp(app, group, port, Some(public), &node);
        }
    }
}

/// A port has one TCP service, and so one public port.
fn add_tcp(app: &mut App, group: &Group<'_>, port: u16, public: Option<u16>, node: &Node<'_>) {
    let mut service = json!({ "process": group.process });
    if *app.get(&group.key("port")) != port {
        service["target_port"] = port.into();
    }

    let mut existing = app.get("tcp").as_array().into_iter().flatten().take(200);
    if existing.any(|it| it["process"] == service["process"] && it["target_port"] == service["target_port"]) {
        if public.is_some() {
            node.lose("the port in the container already has a TCP service");
        }
        return;
    }
    if let Some(public) = public {
        service["public_port"] = public.into();
    }
    app.push("tcp", service, node);
}

fn checks(app: &mut App, service: &Node<'_>, group: &Group<'_>, port: u16) {
    for check in [service.get("checks"), service.get("http_checks")].iter().flat_map(Node::items) {
        match check.get("type").string().as_deref() {
            Some("tcp") => tcp_check(&check),
            _ => http_check(app, &check, group, port),
        }
    }
    service.get("tcp_checks").items().iter().for_each(tcp_check);
    for key in ["script_checks", "machine_checks"] {
        service.get(key).lose("it does not run; a probe can run a command, with health.command");
    }
}

fn tcp_check(check: &Node<'_>) {
    check.change("the default check connects to the process's port");
}

fn http_check(app: &mut App, check: &Node<'_>, group: &Group<'_>, port: u16) {
    if !app.get(&group.key("health")).is_null() {
        return check.change("a process has one health check, which is its first");
    }
    if check.get("protocol").string().is_some_and(|name| name.eq_ignore_ascii_case("https")) {
        return check.lose("a probe cannot use HTTPS, so the default check applies");
    }

    let path = check.get("path").string().unwrap_or_default();
    let grace_ms = duration_ms(&check.get("grace_period"), 1).unwrap_or(0).max(GRACE_MS);
    let mut health =
        json!({ "http": format!("/{}", path.trim_start_matches('/')), "grace": duration_text(grace_ms) });
    if *app.get(&group.key("port")) != port {
        health["port"] = port.into();
    }
    for key in ["interval", "timeout"] {
        match duration_ms(&check.get(key), 1) {
            Some(milliseconds @ 100..) => health[key] = duration_text(milliseconds).into(),
            _ => check.get(key).change("it is below 100 ms, so the default applies"),
        }
    }
    for (name, node) in check.get("headers").entries() {
        let value = node.strings().join(", ");
        match name.eq_ignore_ascii_case("host") {
            true => health["host"] = value.into(),
            false => health["headers"][name] = value.into(),
        }
    }

    if check.get("method").string().is_some_and(|method| !method.eq_ignore_ascii_case("get")) {
        check.get("method").change("a probe uses GET");
    }
    if check.get("restart_limit").number().is_some_and(|limit| limit > 0) {
        check.get("restart_limit").change("only a `liveness` probe restarts an instance");
    }
    for key in ["tls_skip_verify", "tls_server_name", "name"] {
        check.get(key).keep();
    }
    app.set(&group.key("health"), health, check);
}

fn scale(app: &mut App, service: &Node<'_>, group: &Group<'_>) {
    let minimum = service.get("min_machines_running");
    if let Some(count @ 2..) = minimum.number() {
        app.set(&group.key("count"), count, &minimum);
    }

    let stops = service.get("auto_stop_machines");
    if stops.string().is_some_and(|value| !["false", "off"].contains(&value.as_str())) {
        stops.change("the process keeps running; to let it sleep, set autoscale with min = 0");
    }
    service.get("auto_start_machines").keep();
}

fn proxy_options(table: &Node<'_>) {
    if table.get("force_https").flag() == Some(true) {
        table.get("force_https").change("HTTP is redirected once the app has a domain with a certificate");
    }
    table.get("concurrency").change("the proxy does not limit the requests to an instance");
    table.get("tls_options").change("the proxy's own TLS settings apply");
    for (key, node) in table.get("http_options").entries() {
        match key {
            _ if *node.value == false => node.keep(),
            "compress" | "idle_timeout" => node.change(NEEDS_ROUTE),
            _ => node.lose(NEEDS_ROUTE),
        }
    }
}
