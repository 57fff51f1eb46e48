//! `nodectl project ls` and `show`. A project is the set of apps that name it.

use super::{backups, record, removal};
use crate::client::{Client, request};
use crate::commands::apps::status::{ready_text, release_text};
use crate::confirm;
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, OutputArguments, OutputOnly, Table, Tone, plain, states};
use crate::views;
use clap::{Args, Subcommand};
use nodectl_project::compose::Options;
use nodectl_project::label::label_from;
use nodectl_proto::v1;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;

#[derive(Subcommand, Debug)]
pub enum ProjectVerb {
    #[command(flatten)]
    Deployed(DeployedVerb),
    /// Write manifests for a Docker Compose file, a fly.toml, a render.yaml or Heroku's app.json
    #[command(
        after_help = "Examples:\n  nodectl project convert compose.yaml\n  nodectl project convert fly.toml"
    )]
    Convert(super::import::ConvertArguments),
}

// The commands that need a cluster. clap would take a doc comment for the help of `project`.
#[derive(Subcommand, Debug)]
pub enum DeployedVerb {
    /// List projects
    #[command(after_help = "Example:\n  nodectl project ls -o json")]
    Ls(OutputOnly),
    /// Show the services of a project
    #[command(visible_alias = "ps", after_help = "Example:\n  nodectl project show shop")]
    Show(StatusArguments),
    /// Change a project's values, host or ports, and keep its template's version
    #[command(after_help = "Example:\n  nodectl project set wiki TITLE=Notes --host wiki.example.com")]
    Set(record::SetArguments),
    /// Back up a project, and give it the catalogue's version of its template
    #[command(after_help = "Example:\n  nodectl project update wiki --dry-run")]
    Update(record::UpdateArguments),
    /// Back up a project's volumes, releases and passwords together
    #[command(after_help = "Example:\n  nodectl project backup wiki")]
    Backup(backups::BackupArguments),
    /// List the backups of a project, or delete one
    #[command(after_help = "Example:\n  nodectl project backups wiki")]
    Backups(backups::ListArguments),
    /// Return a project to a backup, or make a copy from one
    #[command(after_help = "Example:\n  nodectl project restore wiki --to wiki-copy")]
    Restore(backups::RestoreArguments),
    /// Remove a project's apps, and wait until they are gone
    #[command(after_help = "Example:\n  nodectl project rm shop --volumes")]
    Rm(RmArguments),
}

#[derive(Args, Debug)]
pub struct StatusArguments {
    /// The project [default: that of the Compose file in this directory]
    project: Option<String>,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct RmArguments {
    /// The project (never read from a Compose file)
    project: String,
    /// Also delete its volumes; otherwise the next deploy of the project reuses them
    #[arg(long)]
    pub(super) volumes: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(super) yes: bool,
    #[command(flatten)]
    pub(super) output: OutputArguments,
}

#[derive(Serialize)]
struct ProjectView<'a> {
    project: &'a str,
    /// `running`, `deploying`, `stopped`, `removing` or `degraded`.
    state: &'static str,
    services: Vec<ServiceView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<serde_json::Value>,
}

#[derive(Serialize)]
struct ServiceView<'a> {
    service: &'a str,
    #[serde(flatten)]
    app: views::App,
}

pub async fn run(verb: ProjectVerb, client: Client) -> anyhow::Result<ExitCode> {
    match verb {
        ProjectVerb::Deployed(verb) => run_deployed(verb, client).await,
        ProjectVerb::Convert(args) => super::import::run(args).map(|()| ExitCode::SUCCESS),
    }
}

async fn run_deployed(verb: DeployedVerb, client: Client) -> anyhow::Result<ExitCode> {
    let reply = list_apps(&client).await?;
    let mut projects = BTreeMap::<&str, Vec<&v1::AppStatus>>::new();
    for status in &reply.apps {
        if let Some(project) = project_of(status) {
            projects.entry(project).or_default().push(status);
        }
    }

    match verb {
        DeployedVerb::Ls(args) => list(&Out::new(args.output), &projects, &reply.nodes)?,
        DeployedVerb::Show(args) => {
            let name = match args.project {
                Some(name) => name,
                None => local_project()?,
            };
            let (name, apps) = find(&projects, &name)?;
            let stored = record::get(name, &client).await?;
            status(&Out::new(args.output), name, apps, &reply.nodes, &stored)?;
            if !stored.problem.is_empty() {
                confirm::warn(&[stored.problem]);
            }
        }
        DeployedVerb::Set(args) => Box::pin(record::set(args, &client)).await?,
        DeployedVerb::Update(args) => Box::pin(record::update(args, &client)).await?,
        DeployedVerb::Backup(args) => Box::pin(backups::back_up(args, &client)).await?,
        DeployedVerb::Backups(args) => return Box::pin(backups::list_or_remove(args, &client)).await,
        DeployedVerb::Restore(args) => Box::pin(backups::restore(args, &client)).await?,
        DeployedVerb::Rm(args) => {
            let (name, _) = find(&projects, &args.project)?;
            return Box::pin(removal::run(name, &args, &client)).await;
        }
    }

    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn list_apps(client: &Client) -> anyhow::Result<v1::ListAppsReply> {
    let message = request(v1::ListAppsRequest::default());
    Ok(client.apps().await?.list(message).await.map_err(from_status)?.into_inner())
}

pub(crate) async fn list_volumes(client: &Client) -> anyhow::Result<Vec<v1::VolumeView>> {
    let message = request(v1::ListVolumesRequest::default());
    Ok(client.volumes().await?.list(message).await.map_err(from_status)?.into_inner().volumes)
}

pub(crate) fn project_of(status: &v1::AppStatus) -> Option<&str> {
    status.project.as_ref().map(|project| project.name.as_str())
}

pub(crate) fn app_of(status: &v1::AppStatus) -> &str {
    status.app.as_ref().and_then(|app| app.key.as_ref()).map_or("", |key| key.app.as_str())
}

pub(super) fn service_of(status: &v1::AppStatus) -> &str {
    status.project.as_ref().and_then(|project| project.names.first()).map_or(app_of(status), String::as_str)
}

/// The sources of the mounts in the app's release.
pub(super) fn mounts_of(status: &v1::AppStatus) -> impl Iterator<Item = &v1::mount::Source> {
    let specs = status.release.iter().flat_map(|release| &release.spec);
    let mounts = specs.flat_map(|spec| spec.processes.values()).flat_map(|process| &process.mounts);
    mounts.filter_map(|mount| mount.source.as_ref())
}

fn local_project() -> anyhow::Result<String> {
    let options = Options { profiles: vec!["*".into()], ..Options::from_shell() };
    if !options.has_default_file() {
        return Err(Failure::usage("name a project; this directory has no Compose file")
            .hint("see `nodectl project ls`")
            .into());
    }
    Ok(options.load()?.name)
}

/// The name may be spelled as in the Compose file, with underscores.
fn find<'a>(
    projects: &'a BTreeMap<&str, Vec<&v1::AppStatus>>,
    name: &str,
) -> Result<(&'a str, &'a [&'a v1::AppStatus]), Failure> {
    let label = label_from(name).unwrap_or_default();
    match projects.iter().find(|(known, _)| **known == name || **known == label) {
        Some((name, apps)) => Ok((*name, apps.as_slice())),
        None => Err(Failure::new(format!("project {} not found", plain(name))).hint(
            "see `nodectl project ls`; `nodectl volume ls` lists the volumes that a removed project has left",
        )),
    }
}

fn list(out: &Out, projects: &BTreeMap<&str, Vec<&v1::AppStatus>>, nodes: &[v1::Node]) -> anyhow::Result<()> {
    if out.is_json() {
        let views: Vec<ProjectView<'_>> =
            projects.iter().map(|(name, apps)| view(name, apps, nodes)).collect();
        return out.json(&json!({ "projects": views }));
    }
    if projects.is_empty() {
        out.line("no projects yet")?;
        out.next("nodectl deploy -f compose.yaml");
        return Ok(());
    }

    let mut table = Table::new(&["PROJECT", "STATE", "SERVICES"]);
    for (name, apps) in projects {
        let (state, tone) = project_verdict(apps);
        let services: Vec<&str> = apps.iter().map(|status| service_of(status)).collect();
        table.row(vec![Cell::toned(*name, Tone::Bold), Cell::toned(state, tone), services.join(", ").into()]);
    }
    out.table(&table)
}

fn status(
    out: &Out,
    name: &str,
    apps: &[&v1::AppStatus],
    nodes: &[v1::Node],
    stored: &v1::ProjectRecord,
) -> anyhow::Result<()> {
    if out.is_json() {
        return out.json(&ProjectView { record: record::view(stored), ..view(name, apps, nodes) });
    }

    let mut table = Table::new(&["SERVICE", "APP", "RELEASE", "STATE", "READY", "URL"]);
    for status in apps {
        let (state, tone) = states::app_state(status);
        table.row(vec![
            Cell::toned(service_of(status), Tone::Bold),
            app_of(status).into(),
            release_text(status).into(),
            Cell::toned(state, tone),
            if status.runs_only_once() { String::new() } else { ready_text(&status.processes) }.into(),
            status.urls.join(" ").into(),
        ]);
    }
    out.table(&table)?;
    record::show(out, name, stored)?;

    for status in apps {
        for problem in &status.reasons() {
            out.prose(format!("{}: {}", service_of(status), plain(problem)), 2)?;
        }
    }
    Ok(())
}

fn view<'a>(project: &'a str, apps: &[&'a v1::AppStatus], nodes: &[v1::Node]) -> ProjectView<'a> {
    let nodes = views::node_names(nodes);
    let services = apps
        .iter()
        .map(|&status| ServiceView { service: service_of(status), app: views::App::new(status, &nodes) });
    ProjectView { project, state: project_state(apps).0, services: services.collect(), record: None }
}

/// The project's state, unless that hides an app which needs attention.
fn project_verdict(apps: &[&v1::AppStatus]) -> (String, Tone) {
    let worst = apps.iter().min_by_key(|status| status.verdict().health);
    match (project_state(apps), worst) {
        (("running", _), Some(worst)) if worst.verdict().health.needs_attention() => states::app_state(worst),
        ((state, tone), _) => (state.to_owned(), tone),
    }
}

fn project_state(apps: &[&v1::AppStatus]) -> (&'static str, Tone) {
    let states: Vec<String> = apps.iter().map(|status| status.state_with_release()).collect();
    let all_in = |known: &[&str]| states.iter().all(|state| known.contains(&state.as_str()));
    if all_in(&["removing"]) {
        ("removing", Tone::Dim)
    } else if states.iter().any(|state| state.starts_with("deploying")) {
        ("deploying", Tone::Warn)
    } else if all_in(&["running", "completed", "asleep", "jobs only", "scaled to 0"]) {
        ("running", Tone::Good)
    } else if all_in(&["stopped", "completed"]) {
        ("stopped", Tone::Dim)
    } else {
        ("degraded", Tone::Warn)
    }
}
