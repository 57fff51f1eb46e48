//! Reads a `render.yaml`: its services and databases, also those in the environments of projects.

use super::{Build, Error, Role, Service, Volume, join, string};
use crate::compose::syntax::yaml::{Reader, items};
use serde_json::Value;

/// Render has no type `static`, but people write it for a site.
const TYPES: [&str; 8] = ["cron", "keyvalue", "pserv", "redis", "static", "web", "worker", "workflow"];
/// The directory of the source in Render's own runtimes. Buildpacks use `/app`.
const SOURCE_DIRECTORY: &str = "/opt/render/project/src/";

pub(super) fn read(text: &str, directory: &str) -> Result<Vec<Service>, Error> {
    let documents = Reader::default().parse(text, &mut |text| Ok(text.to_owned())).map_err(Error::Yaml)?;
    let mut scopes = Vec::new();
    for document in &documents {
        scopes.extend([document, &document["ungrouped"]]);
        scopes
            .extend(items(&document["projects"]).iter().flat_map(|project| items(&project["environments"])));
    }
    let all =
        |key: &'static str| scopes.iter().flat_map(move |scope| items(&scope[key])).take(super::SERVICES_MAX);

    let mut services = Vec::new();
    for entry in all("services") {
        if let Some(kind) = string(&entry["type"]).filter(|kind| !TYPES.contains(&kind.as_str())) {
            return Err(Error::ServiceType { name: name(entry).to_owned(), kind });
        }

        let own = items(&entry["envVars"]);
        let groups =
            all("envVarGroups").filter(|group| own.iter().any(|it| it["fromGroup"] == group["name"]));
        let variables = own.iter().chain(groups.flat_map(|group| items(&group["envVars"])));
        let service = Service {
            variables: variables.filter_map(|variable| string(&variable["key"])).collect(),
            ..service(entry, directory)
        };

        let release = service.with_command(&service.name, Role::Release, &entry["preDeployCommand"]);
        let setup = service.with_command(&service.name, Role::Setup, &entry["initialDeployHook"]);
        services.extend([Some(service), release, setup].into_iter().flatten());
    }
    services.extend(all("databases").map(|entry| Service::new(name(entry), Role::Postgres)));
    Ok(services)
}

fn service(entry: &Value, directory: &str) -> Service {
    let role = match entry["type"].as_str() {
        Some("redis" | "keyvalue") => return Service::new(name(entry), Role::Redis),
        Some("worker") => Role::Worker,
        Some("cron") => Role::Job { schedule: string(&entry["schedule"]).unwrap_or_default() },
        _ => Role::Web,
    };
    let volume = string(&entry["disk"]["mountPath"]).map(|path| Volume {
        name: name(&entry["disk"]).to_owned(),
        path: path.replace(SOURCE_DIRECTORY, "/app/"),
    });
    Service {
        build: build(entry, directory),
        command: string(&entry["startCommand"]).or_else(|| string(&entry["dockerCommand"])),
        health_path: string(&entry["healthCheckPath"]),
        volumes: Vec::from_iter(volume),
        ..Service::new(name(entry), role)
    }
}

fn build(entry: &Value, directory: &str) -> Option<Build> {
    // A private service from a named repository is usually a database or a search engine.
    if !entry["image"].is_null() || (entry["type"] == "pserv" && !entry["repo"].is_null()) {
        return None;
    }
    let root = join(directory, entry["rootDir"].as_str().unwrap_or_default())?;
    Some(Build {
        directory: join(&root, entry["dockerContext"].as_str().unwrap_or_default())?,
        dockerfile: entry["dockerfilePath"].as_str().and_then(|file| join(&root, file)),
        command: string(&entry["buildCommand"]),
        ..Build::default()
    })
}

fn name(entry: &Value) -> &str {
    entry["name"].as_str().unwrap_or("unnamed")
}
