//! `nodectl project backup`, `backups` and `restore`.

use crate::client::operation::Follower;
use crate::client::{Client, request};
use crate::commands::backups::operations;
use crate::confirm::{self, Consent};
use crate::failure::from_status;
use crate::output::{Out, OutputArguments, Table, plain, units};
use clap::Args;
use nodectl_project::label::label_from;
use nodectl_proto::rpc;
use nodectl_proto::v1::project_backup_lifecycle_client::ProjectBackupLifecycleClient;
use nodectl_proto::v1::{self, project_backups_client::ProjectBackupsClient};
use serde_json::json;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub struct ProjectArguments {
    /// The project
    project: String,
    #[command(flatten)]
    output: OutputArguments,
}

#[derive(Args, Debug)]
pub struct ListArguments {
    #[command(flatten)]
    common: ProjectArguments,
    /// Delete this backup, with its volumes' data in the store
    #[arg(long, value_name = "ID")]
    rm: Option<String>,
    /// Do not ask for confirmation
    #[arg(short, long, requires = "rm")]
    yes: bool,
}

#[derive(Args, Debug)]
pub struct BackupArguments {
    #[command(flatten)]
    common: ProjectArguments,
    /// Stop the project during the copy [default: if its volumes are on several nodes]
    #[arg(long)]
    stop: bool,
    /// Keep it running; volumes on different nodes are then copied at different moments
    #[arg(long, conflicts_with = "stop")]
    no_stop: bool,
}

#[derive(Args, Debug)]
pub struct RestoreArguments {
    #[command(flatten)]
    common: ProjectArguments,
    /// The backup [default: the newest]
    #[arg(long)]
    id: Option<String>,
    /// Make a new project of this name, and leave the original alone
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Let the new project use the original's managed databases
    #[arg(long, requires = "to")]
    share_databases: bool,
    /// If the data does not fit twice, back up the present volumes and delete them first
    #[arg(long, conflicts_with = "to")]
    in_place: bool,
    /// Try although the data seems not to fit, as with sparse files
    #[arg(long, conflicts_with = "in_place")]
    ignore_space: bool,
    /// Undo a restore although the data that it replaced in some volumes is out of reach
    #[arg(long)]
    partial: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub async fn back_up(args: BackupArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.common.output).surviving_reader();
    let project = label(args.common.project);
    let message = v1::BackUpProjectRequest {
        tenant: String::new(),
        project: project.clone(),
        stop: args.stop,
        no_stop: args.no_stop,
    };
    let id = create(message, client, &out).await?;
    if out.is_json() {
        return out.json(&json!({ "project": project, "id": id }));
    }
    out.line(format!("made backup {id} of project {project}"))
}

/// Returns the backup's id.
pub async fn create(message: v1::BackUpProjectRequest, client: &Client, out: &Out) -> anyhow::Result<String> {
    let started = ProjectBackupsClient::new(client.channel().await?).create(request(message)).await;
    Ok(follow(started.map_err(from_status)?.into_inner(), client, out).await?.id)
}

pub async fn list_or_remove(args: ListArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.common.output);
    let project = label(args.common.project);
    let Some(id) = args.rm else {
        list(&out, fetch(&project, client).await?)?;
        return Ok(ExitCode::SUCCESS);
    };

    let out = out.surviving_reader();
    let subject = format!("backup {id} of project {project}");
    let message = v1::RemoveProjectBackupRequest { tenant: String::new(), project, id };
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(&out) {
        let method = rpc::project_backup_lifecycle::REMOVE;
        consent =
            confirm::plan(client, method, &message, &format!("delete {subject}?"), confirm::no_warnings)
                .await?;
    }
    let message = consent.attach(request(message));
    let queued = ProjectBackupLifecycleClient::new(client.channel().await?).remove(message).await;
    let code = operations::follow(&out, client, queued.map_err(from_status)?.into_inner(), false).await?;
    if code == ExitCode::SUCCESS && !out.is_json() {
        out.line(format!("deleted {subject}"))?;
    }
    Ok(code)
}

async fn fetch(project: &str, client: &Client) -> anyhow::Result<Vec<v1::ProjectBackupView>> {
    let message = request(v1::GetProjectRequest { tenant: String::new(), project: project.to_owned() });
    let reply = ProjectBackupsClient::new(client.channel().await?).list(message).await;
    Ok(reply.map_err(from_status)?.into_inner().backups)
}

fn list(out: &Out, backups: Vec<v1::ProjectBackupView>) -> anyhow::Result<()> {
    let mut table = Table::new(&["ID", "TIME", "STATUS", "KIND", "IMAGES"]);
    let mut views = Vec::new();
    for v1::ProjectBackupView { id, at_ms, status, images, volumes, kind, .. } in backups {
        let at = units::rfc3339(at_ms);
        views.push(json!({ "id": id, "at": at, "status": status, "kind": kind, "images": images, "volumes": volumes }));
        let mut names: Vec<&str> = images.iter().filter_map(|image| image.split('@').next()).collect();
        names.sort_unstable();
        names.dedup();
        table.row(vec![id.into(), at.into(), status.into(), kind.into(), plain(&names.join(" ")).into()]);
    }
    if out.is_json() {
        out.json(&json!({ "backups": views }))
    } else if views.is_empty() {
        out.line("no backups yet")
    } else {
        out.table(&table)
    }
}

pub async fn restore(args: RestoreArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.common.output).surviving_reader();
    let project = label(args.common.project);
    let target = args.to.map_or_else(|| project.clone(), label);
    let is_copy = target != project;
    let message = v1::RestoreProjectRequest {
        tenant: String::new(),
        project,
        id: args.id.unwrap_or_default(),
        in_place: args.in_place,
        skip_space_check: args.ignore_space,
        partial: args.partial,
        share_databases: args.share_databases,
        new_name: target.clone(),
    };
    let mut consent = Consent::default();
    if !is_copy && !args.yes && confirm::is_interactive(&out) {
        let question = format!("restore project {target}?");
        consent =
            confirm::plan(client, rpc::project_backups::RESTORE, &message, &question, confirm::no_warnings)
                .await?;
    }

    // It has no deadline, since the server may have to pull images.
    let message = consent.attach(tonic::Request::new(message));
    let started = ProjectBackupsClient::new(client.channel().await?).restore(message).await;
    let operation = follow(started.map_err(from_status)?.into_inner(), client, &out).await?;

    if out.is_json() {
        return out
            .json_line(&json!({ "project": target, "operation": operation.id, "notes": operation.notes }));
    }
    out.line(format!("restored project {target}"))
}

async fn follow(started: v1::Operation, client: &Client, out: &Out) -> anyhow::Result<v1::Operation> {
    let mut follower = Follower::new(out, client, started).announced();
    let followed = tokio::select! {
        result = follower.until_over() => Some(result),
        _ = tokio::signal::ctrl_c() => None,
    };
    if followed.transpose()?.is_none() {
        follower.cancel(false).await?;
    }
    follower.check_done()?;
    Ok(follower.operation)
}

fn label(name: String) -> String {
    label_from(&name).unwrap_or(name)
}
