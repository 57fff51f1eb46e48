//! Limits a template to its own project: it publishes only its hosts, and gets nothing of the node or the tenant.

use super::hosts::{Exposure, Hosts};
use crate::compose::Outcome::{self, Changed, Refused, Unsupported};
use crate::compose::app::push;
use crate::compose::storage::directory::is_file_name;
use crate::compose::storage::is_system_path;
use crate::compose::yaml::{entries, entries_mut, is_true, items, take};
use crate::compose::{KeyReport, Source};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the URLs of each service.
pub fn apply(
    source: &mut Source,
    exposures: &[Exposure],
    hosts: &Hosts<'_>,
    routes_ports: bool,
) -> BTreeMap<String, Vec<String>> {
    let mounts = source.services().flat_map(|(_, service)| items(&service["volumes"]));
    let written = mounts.filter(|mount| !is_true(&mount["read_only"]));
    let written: BTreeSet<String> =
        written.filter_map(|mount| Some(mount["source"].as_str()?.to_owned())).collect();

    let mut reports = Vec::new();
    for (name, secret) in entries(&source.document["secrets"]) {
        if secret["external"].is_object() || is_true(&secret["external"]) {
            reports.push((
                format!("secrets.{name}"),
                Refused("a template cannot use the tenant's secrets".into()),
            ));
        }
    }
    for (name, service) in entries_mut(&mut source.document["services"]).filter(|(_, it)| it.is_object()) {
        let mut report = |key: &str, outcome| reports.push((format!("services.{name}.{key}"), outcome));
        if !take(service, "x-nodectl").is_null() {
            report("x-nodectl", Refused("a template cannot set manifest keys".into()));
        }
        if let Some(mounts) = service.get_mut("volumes").and_then(Value::as_array_mut)
            && let Some(index) = mounts.iter().position(is_resolver_file)
        {
            mounts.remove(index);
            let detail = "the container has its own /etc/resolv.conf, which leads to the node's name servers";
            report("volumes", Changed(detail.into()));
        }
        for mount in service.get_mut("volumes").and_then(Value::as_array_mut).into_iter().flatten() {
            if let Some(outcome) = replace_host_path(mount, &written) {
                report("volumes", outcome);
            }
        }
    }

    let mut urls = BTreeMap::<String, Vec<String>>::new();
    for exposure in exposures {
        match publish(source, exposure, hosts, routes_ports) {
            Ok(url) if urls.get(&exposure.service).is_some_and(|known| known.contains(&url)) => {}
            Ok(url) => urls.entry(exposure.service.clone()).or_default().push(url),
            Err(outcome) => reports.push((format!("services.{}", exposure.service), outcome)),
        }
    }

    source.keys.extend(reports.into_iter().map(|(key, outcome)| KeyReport::new(key, outcome)));
    urls
}

fn is_resolver_file(mount: &Value) -> bool {
    mount["source"] == "/etc/resolv.conf"
        && mount["target"] == mount["source"]
        && is_true(&mount["read_only"])
}

/// A directory of the node that the template writes becomes a volume. The translation reports system paths.
fn replace_host_path(mount: &mut Value, written: &BTreeSet<String>) -> Option<Outcome> {
    take(mount, "x-nodectl");
    let path = mount["source"].as_str().filter(|_| mount["is_on_node"] == true)?.to_owned();
    if is_system_path(&path) || ["/etc/localtime", "/etc/timezone"].contains(&path.as_str()) {
        return None;
    }
    if !written.contains(&path) || path.starts_with("/etc/") || is_file_name(&path) {
        return Some(Refused(format!("a template cannot mount the node's {path}")));
    }

    mount["x-nodectl"] = "volume".into();
    None
}

/// Returns the URL.
fn publish(
    source: &mut Source,
    exposure: &Exposure,
    hosts: &Hosts<'_>,
    routes_ports: bool,
) -> Result<String, Outcome> {
    let Some(service) = source.document["services"].get_mut(&exposure.service).filter(|it| it.is_object())
    else {
        return Err(Unsupported("the template gives it a host, but has no such service".into()));
    };
    let port = *source.http_ports.entry(exposure.service.clone()).or_insert(exposure.port);
    let target_port = exposure.port.filter(|_| exposure.port != port);
    if let Some(other) = target_port.filter(|_| !routes_ports) {
        return Err(Unsupported(format!("port {other} gets a URL with `nodectl project update`")));
    }

    if let Some(route) = hosts
        .route(exposure, target_port)
        .filter(|route| !items(&service["x-nodectl"]["route"]).contains(route))
    {
        push(&mut service["x-nodectl"], "route", route);
    }
    Ok(hosts.url(exposure))
}
