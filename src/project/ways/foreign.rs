//! Reads the volumes and steps of the deployment files that nodectl cannot deploy, so that they can be named.

use super::{Build, Outline, Service, Step, StepKind};
use crate::compose::syntax::yaml::{self, entries, items, strings};
use crate::platforms::Error;
use crate::source::find_dockerfile;
use regex::Regex;
use serde_json::Value;
use std::path::Path;

const KAMAL: &str = "config/deploy.yml";
const FILES: [&str; 7] =
    [KAMAL, "heroku.yml", "nixpacks.toml", "railpack.json", "railway.json", "railway.toml", "vercel.json"];
/// The keys that hold a command, as JSON pointers. The formats share none with another meaning.
const COMMANDS: [(&str, StepKind); 9] = [
    ("/build/buildCommand", StepKind::Build),
    ("/phases/build/cmds", StepKind::Build),
    ("/deploy/startCommand", StepKind::Start),
    ("/start/cmd", StepKind::Start),
    ("/servers/web/cmd", StepKind::Start),
    ("/run/web", StepKind::Start),
    ("/deploy/preDeployCommand", StepKind::Release),
    ("/release/command", StepKind::Release),
    ("/deploy/cronSchedule", StepKind::Job),
];

pub(super) fn is_foreign(path: &str) -> bool {
    FILES.contains(&path)
}

/// Returns the outline, and the Dockerfile that the file builds. `root` is the top of the source.
pub(super) fn read(path: &str, text: &str, root: &Path) -> Result<(Outline, Option<String>), Error> {
    let document = parse(path, text)?;
    let mut outline = Outline { steps: steps(&document), ..Outline::default() };

    let named = ["/builder/dockerfile", "/build/dockerfilePath", "/build/docker/web"]
        .iter()
        .find_map(|pointer| document.pointer(pointer)?.as_str());
    let dockerfile = named.map(|file| file.trim_start_matches("./").trim_start_matches('/'));
    let dockerfile = dockerfile.or(find_dockerfile(root));
    let build =
        Build { context: root.to_owned(), dockerfile: dockerfile.map(|file| root.join(file)), target: None };
    outline.services.push(Service {
        is_own: true,
        paths: volumes(&document),
        build: Some(build),
        ..Service::default()
    });
    // Railway's builders put the app into the same directory as buildpacks do.
    if path == KAMAL && dockerfile.is_none() {
        outline.refusal = Some("its paths are those of an image whose Dockerfile is not here".to_owned());
    }
    Ok((outline, dockerfile.map(str::to_owned)))
}

fn parse(path: &str, text: &str) -> Result<Value, Error> {
    if path.ends_with(".json") {
        return Ok(serde_json::from_str(text)?);
    }
    if path.ends_with(".toml") {
        return toml::from_str(text).map_err(|error| Error::of_toml(text, &error));
    }

    // Kamal's file is a template of Ruby's.
    let text = Regex::new(r"(?s)<%.*?%>").expect("a constant pattern").replace_all(text, "");
    let documents = yaml::Reader::default().parse(&text, &mut |text: &str| Ok(text.to_owned()));
    Ok(documents?.into_iter().next().unwrap_or_default())
}

fn volumes(document: &Value) -> Vec<String> {
    let of_roles = entries(&document["servers"]).flat_map(|(_, role)| strings(&role["options"]["volume"]));
    let mounts = strings(&document["volumes"]).chain(of_roles).filter(|mount| !mount.ends_with(":ro"));
    let targets = mounts.filter_map(|mount| mount.split(':').nth(1));
    let paths = targets.chain(document["deploy"]["requiredMountPath"].as_str());
    paths.filter(|path| path.starts_with('/') && !path.ends_with(".sock")).map(str::to_owned).collect()
}

fn steps(document: &Value) -> Vec<Step> {
    let with_command = |kind: StepKind, name: &str, value: &Value| {
        let lines: Vec<&str> = strings(value.get("command").unwrap_or(value)).collect();
        (!lines.is_empty()).then(|| Step { command: Some(lines.join(" && ")), ..Step::new(kind, name) })
    };
    let mut steps = Vec::new();
    for (pointer, kind) in COMMANDS {
        steps.extend(document.pointer(pointer).and_then(|value| with_command(kind, "cron", value)));
    }

    let roles = entries(&document["servers"]).map(|(name, role)| (name, &role["cmd"]));
    for (name, command) in roles.chain(entries(&document["run"])).filter(|(name, _)| *name != "web") {
        steps.extend(with_command(StepKind::Process, name, command));
    }
    for job in items(&document["crons"]) {
        steps.extend(with_command(StepKind::Job, job["path"].as_str().unwrap_or("cron"), &job["schedule"]));
    }
    steps.extend(entries(&document["accessories"]).map(|(name, _)| Step::new(StepKind::Service, name)));
    steps
}
