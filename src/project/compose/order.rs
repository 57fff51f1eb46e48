//! The order in which services start, and which of them run to completion.

use super::network::backend_port;
use super::values::{name_words, words};
use super::yaml::{entries, is_true, items, strings};
use super::{Context, Source, Target};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Words in the names of services that prepare something and exit.
const SETUP_WORDS: &str = "bootstrap chown configurator create createbucket createbuckets fixtures init initdb \
    initialize initializer installer migrate migration migrations migrator once oneshot permissions populate \
    provision seed seeder setup";
/// Programs that do one thing and exit, and arguments that make others do so.
const SHORT_PROGRAMS: [&str; 10] =
    ["chmod", "chown", "cp", "echo", "exit", "mc", "mkdir", "psql", "touch", "true"];
const SHORT_ARGUMENTS: [&str; 4] = ["collectstatic", "db:migrate", "db:prepare", "migrate"];

/// The evidence that a service runs to completion. Compose needs none, because it does not restart by default.
#[derive(Clone, Copy, PartialEq)]
pub enum OneShot {
    /// Another service waits for it to complete, or `x-nodectl` says so.
    Declared,
    Guessed,
}

pub fn one_shot(name: &str, context: Context<'_>) -> Option<OneShot> {
    let source = context.source;
    let service = source.service(name);
    if let Some(once) = service["x-nodectl"].get("once") {
        return is_true(once).then_some(OneShot::Declared);
    }
    if is_awaited(name, "service_completed_successfully", source) {
        return Some(OneShot::Declared);
    }

    let has = |key: &&str| !items(&service[*key]).is_empty();
    let serves = ["ports", "expose"].iter().any(has)
        || !service["healthcheck"]["test"].is_null()
        || is_awaited(name, "service_healthy", source);
    let is_named_so =
        name_words(name).iter().any(|word| SETUP_WORDS.split_whitespace().any(|known| known == word));

    // `restart: "no"` is the default, so it means something only where it sets a service apart.
    let says_no = |service: &Value| service["restart"] == "no" || service["restart"] == "false";
    let has_dependents = source.services().any(|(_, other)| other["depends_on"].get(name).is_some());
    let is_set_apart = says_no(service)
        && ["command", "entrypoint"].iter().any(has)
        && !has_dependents
        && !source.services().all(|(_, other)| says_no(other));

    // An earlier deploy may have seen this command exit.
    let command = words(&service["command"]).unwrap_or_default().0;
    let has_completed = matches!(context.target, Target::Cluster(deployed)
        if deployed.one_shots.get(&context.apps[name]) == Some(&command));

    let is_likely = is_named_so || is_set_apart || has_completed || ends_with_short_command(service);
    (!serves && !always_restarts(service) && is_likely).then_some(OneShot::Guessed)
}

/// Whether the command, or the last one of its shell script, is known to exit.
fn ends_with_short_command(service: &Value) -> bool {
    let all = ["entrypoint", "command"].map(|key| words(&service[key]).unwrap_or_default().0).concat();
    let script = match &all[..] {
        [shell, flags, script, ..] if shell.ends_with("sh") && flags.ends_with('c') => script.clone(),
        // Without an entrypoint of its own, a word such as `echo` may be an argument for the image's.
        [word] if service["entrypoint"].is_null() && word != "migrate" => return false,
        _ => all.join(" "),
    };

    let last = script.split([';', '&', '|', '\n']).rfind(|part| !part.trim().is_empty()).unwrap_or_default();
    let mut words = last.split_whitespace();
    let program = words.clone().next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    SHORT_PROGRAMS.contains(&program) || words.any(|word| SHORT_ARGUMENTS.contains(&word))
}

pub fn always_restarts(service: &Value) -> bool {
    let policy = &service["deploy"]["restart_policy"];
    match policy.is_object() {
        true => policy["condition"].is_null() || policy["condition"] == "any",
        false => service["restart"] == "always" || service["restart"] == "unless-stopped",
    }
}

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
        let settings = format!("{} {}", service["environment"], service["command"]);
        let words: BTreeSet<&str> =
            settings.split(|c: char| !c.is_alphanumeric() && !"-_.".contains(c)).collect();
        waits.entry(name).or_default().extend(databases.iter().copied().filter(|name| words.contains(name)));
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
