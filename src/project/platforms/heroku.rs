//! Reads Heroku's `app.json`, with Dokku's additions, and a Procfile.

use super::{Build, Error, Role, Service, string};
use crate::compose::syntax::yaml::{entries, items};
use crate::procfile;
use serde_json::Value;

const KEYS: [&str; 7] = ["addons", "buildpacks", "cron", "env", "formation", "scripts", "stack"];

/// Expo and others have an `app.json` too. Null stands for an invalid file.
pub(super) fn may_be_manifest(document: &Value) -> bool {
    document.is_null() || KEYS.iter().any(|key| document.get(key).is_some())
}

pub(super) fn read(text: &str) -> Result<Vec<Service>, Error> {
    let document: Value = serde_json::from_str(text)?;
    let buildpacks =
        items(&document["buildpacks"]).iter().filter_map(|it| string(short_or(it, "url"))).collect();
    let variables =
        entries(&document["env"]).filter(|(_, it)| it["required"] != false || !it["value"].is_null());
    let web = Service {
        build: Some(Build { buildpacks, ..Build::default() }),
        variables: variables.map(|(name, _)| name.to_owned()).collect(),
        ..Service::new("web", Role::Web)
    };

    let mut services = vec![web.clone()];
    let scripts = &document["scripts"];
    services.extend(web.with_command("postdeploy", Role::Setup, short_or(&scripts["postdeploy"], "command")));
    services.extend(web.with_command("predeploy", Role::Release, &scripts["dokku"]["predeploy"]));
    for (job, number) in items(&document["cron"]).iter().zip(1..=super::SERVICES_MAX) {
        let role = Role::Job { schedule: string(&job["schedule"]).unwrap_or_default() };
        services.extend(web.with_command(&format!("cron-{number}"), role, &job["command"]));
    }
    for (name, _) in
        entries(&document["formation"]).filter(|(name, it)| *name != "web" && it["quantity"] != 0)
    {
        services.push(process(name, None));
    }
    for plan in items(&document["addons"]).iter().filter_map(|addon| short_or(addon, "plan").as_str()) {
        let name = plan.split_once(':').map_or(plan, |(name, _)| name);
        services.push(Service::new(name, Role::of_product(name)));
    }
    Ok(services)
}

pub(super) fn read_procfile(text: &str) -> Result<Vec<Service>, Error> {
    Ok(procfile::parse(text)?.into_iter().map(|(name, line)| process(&name, Some(line))).collect())
}

fn process(name: &str, command: Option<String>) -> Service {
    let role = match name {
        "web" => Role::Web,
        "release" => Role::Release,
        _ => Role::Worker,
    };
    Service { build: Some(Build::default()), command, ..Service::new(name, role) }
}

/// A value that is written by itself, or under `key` of an object.
fn short_or<'a>(value: &'a Value, key: &str) -> &'a Value {
    value.get(key).unwrap_or(value)
}
