//! The order in which services start.

use super::network::backend_port;
use super::yaml::{entries, is_true, strings};
use super::{Context, Source};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

pub fn is_awaited(name: &str, condition: &str, source: &Source) -> bool {
    source.services().any(|(_, other)| other["depends_on"][name]["condition"] == condition)
}

/// Every service with those that it waits for, which come before it.
pub fn start_order(context: Context<'_>) -> Result<Vec<(&str, Vec<String>)>, String> {
    let source = context.source;
    let mut waits = BTreeMap::new();
    for (name, service) in source.services() {
        waits.insert(name, dependencies(name, service, source)?);
    }

    // A volume that gains users must be shared by its present holder first. The holder already runs.
    for (holder, user) in context.volumes.newly_shared() {
        waits.entry(holder).or_default().remove(user);
        waits.entry(user).or_default().insert(holder);
    }

    // Under Compose, a service that starts before its database crashes and is restarted. That would fail
    // a rollout, so it waits for a database that it names.
    let is_database =
        |(name, service): &(&str, &Value)| backend_port(service).is_some() && waits[*name].is_empty();
    let databases: Vec<&str> = source.services().filter(is_database).map(|(name, _)| name).collect();
    for (name, service) in source.services().filter(|(name, _)| !databases.contains(name)) {
        let named = named_services(service, source).into_iter();
        waits.entry(name).or_default().extend(named.filter(|name| databases.contains(name)));
    }

    let mut order = Vec::new();
    while !waits.is_empty() {
        let ready = waits.iter().find(|(_, others)| others.iter().all(|other| !waits.contains_key(other)));
        let Some((&name, others)) = ready else {
            let names: Vec<&str> = waits.into_keys().collect();
            return Err(format!("depends_on has a cycle among {}", names.join(", ")));
        };
        order.push((name, others.iter().map(|other| (*other).to_owned()).collect()));
        waits.remove(name);
    }

    Ok(order)
}

/// The dependencies of a service that need only have started. A database is left out, since a service that
/// finds it closed would fail its rollout.
pub fn started_is_enough(name: &str, context: Context<'_>) -> Vec<String> {
    let (source, newly_shared) = (context.source, context.volumes.newly_shared());
    let service = source.service(name);
    let is_enough = |other: &&str| {
        service["depends_on"][*other]["condition"].as_str().is_none_or(|it| it == "service_started")
            && backend_port(source.service(other)).is_none()
            && !newly_shared.contains(&(*other, name))
    };

    let all = dependencies(name, service, source).unwrap_or_default();
    all.into_iter().filter(is_enough).map(str::to_owned).collect()
}

/// The services that one is likely to call.
pub fn peers(name: &str, source: &Source) -> Vec<String> {
    let service = source.service(name);
    let mut all = dependencies(name, service, source).unwrap_or_default();
    all.extend(named_services(service, source));
    all.into_iter().map(str::to_owned).collect()
}

/// The services whose names are in the `environment` or the `command` of `service`.
fn named_services<'a>(service: &Value, source: &'a Source) -> Vec<&'a str> {
    let settings = format!("{} {}", service["environment"], service["command"]);
    let words: BTreeSet<&str> =
        settings.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)).collect();
    source.services().map(|(name, _)| name).filter(|name| words.contains(name)).collect()
}

fn dependencies<'a>(name: &str, service: &'a Value, source: &Source) -> Result<BTreeSet<&'a str>, String> {
    let declared =
        entries(&service["depends_on"]).map(|(other, how)| (other, how.get("required").is_none_or(is_true)));
    let implied = strings(&service["links"]).chain(strings(&service["volumes_from"]));
    let implied = implied.filter_map(|entry| entry.split(':').next()).filter(|other| *other != "container");

    let mut found = BTreeSet::new();
    for (other, is_required) in declared.chain(implied.map(|other| (other, true))) {
        if source.document["services"].get(other).is_some() {
            found.insert(other);
        } else if is_required && source.disabled.contains(other) {
            return Err(format!(
                "services.{name} depends on {other}, whose profile is not active; add --profile"
            ));
        } else if is_required {
            return Err(format!("services.{name} depends on {other}, which is not a service"));
        }
    }

    Ok(found)
}
