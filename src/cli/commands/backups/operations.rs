//! `nodectl backups run`, `verify`, `restore` and `rm`. The leader does the work, so it continues if the
//! client goes away.

use super::list::{backup_json, short_id};
use super::store::SourceArguments;
use super::{Selection, connect};
use crate::client::{Client, request};
use crate::confirm::{self, Consent};
use crate::failure::{Failure, from_status, may_pass};
use crate::output::{Out, Tone, plain, say, units};
use crate::time::{At, Purpose};
use clap::{ArgGroup, Args};
use nodectl_proto::rpc;
use nodectl_proto::v1;
use serde_json::{Value, json};
use std::process::ExitCode;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Outlasts an election, and a restart of the node that the client talks to.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

#[derive(Args, Debug)]
pub struct RunArguments {
    #[command(flatten)]
    selection: Selection,
    /// Only the cluster's state and images
    #[arg(long, conflicts_with_all = ["volume", "app"])]
    cluster: bool,
    /// Return without waiting for the result
    #[arg(short, long)]
    detach: bool,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("source").args(["volume", "app", "lost"]).multiple(true).required(true)))]
pub struct RestoreArguments {
    #[command(flatten)]
    selection: Selection,
    /// Use the newest backup not later than this: "2h ago", "yesterday 18:00", 2026-03-01 (local time unless
    /// it has a zone) [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| Purpose::Backup.parse(text), allow_hyphen_values = true)]
    at: Option<At>,
    /// Use the backup with this ID in `backups ls`
    #[arg(long, conflicts_with_all = ["at", "lost"])]
    id: Option<String>,
    /// Replace this volume instead, and leave the original alone
    #[arg(long, value_name = "APP/VOLUME", conflicts_with = "lost")]
    to: Option<String>,
    /// Restore every volume of this node, or of all nodes that are down or were removed
    #[arg(long, value_name = "NODE", num_args = 0..=1, default_missing_value = "")]
    lost: Option<String>,
    /// Node to restore on [default: the volume's own, unless it is lost]
    #[arg(long)]
    node: Option<String>,
    #[command(flatten)]
    store: Box<SourceArguments>,
    /// Try even if the backups are larger than the free disk space
    #[arg(long)]
    ignore_space: bool,
    /// Only show which backups would be restored
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Return without waiting for the result
    #[arg(short, long)]
    detach: bool,
}

#[derive(Args, Debug)]
#[command(group(ArgGroup::new("which").args(["id", "all"]).required(true)))]
pub struct RemoveArguments {
    #[command(flatten)]
    selection: Selection,
    /// Delete the backup with this ID in `backups ls`
    #[arg(long)]
    id: Option<String>,
    /// Delete all backups of the volume
    #[arg(long)]
    all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

impl RunArguments {
    fn request(&self) -> tonic::Request<v1::BackupSelection> {
        let volume = self.selection.qualified();
        request(v1::BackupSelection {
            tenant: String::new(),
            volume,
            all_tenants: true,
            cluster_only: self.cluster,
        })
    }
}

pub async fn run(args: RunArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let queued = connect(client).await?.run(args.request()).await.map_err(from_status)?.into_inner();
    follow(&Out::new(args.selection.output).surviving_reader(), client, queued, args.detach).await
}

pub async fn verify(args: RunArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let queued = connect(client).await?.verify(args.request()).await.map_err(from_status)?.into_inner();
    follow(&Out::new(args.selection.output).surviving_reader(), client, queued, args.detach).await
}

pub async fn restore(args: RestoreArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.selection.output).surviving_reader();
    At::explain(args.at, "--at", &out);
    for (flag, value) in [("--id", &args.id), ("--to", &args.to)] {
        // An unset shell variable must not turn this into a restore of something else.
        if value.as_deref().is_some_and(|value| value.trim().is_empty()) {
            return Err(Failure::usage(format!("{flag} is empty")).into());
        }
    }

    let message = v1::RestoreBackupRequest {
        tenant: String::new(),
        volume: args.selection.qualified(),
        at_ms: args.at.map(At::ms),
        backup_id: args.id.unwrap_or_default(),
        to: args.to.unwrap_or_default(),
        node: args.node.unwrap_or_default(),
        lost: args.lost.is_some(),
        lost_node: args.lost.unwrap_or_default(),
        dry_run: args.dry_run,
        ignore_space: args.ignore_space,
        source: args.store.open(client).await?,
    };

    let mut consent = Consent::default();
    if !args.yes && !args.dry_run && confirm::is_interactive(&out) {
        consent = confirm::plan(client, rpc::backups::RESTORE, &message, "restore this data?", |it| it.notes)
            .await?;
    }

    let reply = connect(client).await?.restore(consent.attach(request(message))).await;
    let mut queued = reply.map_err(from_status)?.into_inner();
    queued.notes.retain(|note| !consent.has_shown(note));
    let is_queued_only = args.detach || args.dry_run;
    let code = follow(&out, client, queued, is_queued_only).await?;
    if code == ExitCode::SUCCESS && !is_queued_only {
        out.note("`nodectl volume ls --deleted` lists any data that was replaced");
        out.next("nodectl status");
    }
    Ok(code)
}

pub async fn remove(args: RemoveArguments, client: &Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(args.selection.output).surviving_reader();
    let volume = args.selection.qualified();
    let which = args.id.as_ref().map_or_else(|| "all backups".to_owned(), |id| format!("backup {id}"));
    let question = format!("delete {which} of {volume}?");
    let backup_id = args.id.unwrap_or_default();
    let message = v1::RemoveBackupsRequest { tenant: String::new(), volume, backup_id, all: args.all };
    let mut consent = Consent::default();
    if !args.yes && confirm::is_interactive(&out) {
        consent =
            confirm::plan(client, rpc::backups::REMOVE, &message, &question, confirm::no_warnings).await?;
    }

    let reply = connect(client).await?.remove(consent.attach(request(message))).await;
    let queued = reply.map_err(from_status)?.into_inner();
    follow(&out, client, queued, false).await
}

/// Reports each operation as it ends. The exit status is 1 if any failed.
pub(crate) async fn follow(
    out: &Out,
    client: &Client,
    queued: v1::BackupOperations,
    is_detached: bool,
) -> anyhow::Result<ExitCode> {
    confirm::warn(&queued.notes);
    let (mut pending, mut ended) = (queued.operations, Vec::new());
    if is_detached {
        pending.iter().try_for_each(|operation| report(out, operation))?;
        ended.append(&mut pending);
    }

    let mut shown_at = Instant::now();
    while !pending.is_empty() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = poll(client, &pending).await?;
        if current.len() < pending.len() {
            let failure = Failure::new("the cluster no longer knows this operation");
            return Err(failure.hint("see `nodectl backups show` and `nodectl events`").into());
        }

        pending.clear();
        for operation in current {
            if operation.finished_at_ms.is_some() {
                report(out, &operation)?;
                ended.push(operation);
            } else {
                pending.push(operation);
            }
        }

        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            for operation in pending.iter().filter(|operation| !operation.progress.is_empty()) {
                out.note(plain(&format!("{}: {}", operation.subject, operation.progress)));
            }
            shown_at = Instant::now();
        }
    }

    if out.is_json() {
        out.json(&json!({ "operations": ended.iter().map(to_json).collect::<Vec<_>>() }))?;
    }
    let has_failed = ended.iter().any(|operation| !operation.error.is_empty());
    Ok(if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

async fn poll(client: &Client, pending: &[v1::BackupOperation]) -> anyhow::Result<Vec<v1::BackupOperation>> {
    let ids = pending.iter().map(|operation| operation.id.clone()).collect();
    let message = v1::GetBackupOperationsRequest { ids, tenant: String::new() };
    let since = Instant::now();

    loop {
        let error = match connect(client).await {
            Ok(mut backups) => match backups.get_operations(request(message.clone())).await {
                Ok(reply) => return Ok(reply.into_inner().operations),
                Err(status) if may_pass(&status) => from_status(status),
                Err(status) => return Err(from_status(status)),
            },
            Err(error) => error,
        };
        if since.elapsed() > OUTAGE_MAX {
            let failure = Failure::new(format!("could not learn the result: {error}"));
            return Err(failure.hint("the work continues; see `nodectl backups show`").into());
        }
        tokio::time::sleep(5 * POLL_INTERVAL).await;
    }
}

fn report(out: &Out, operation: &v1::BackupOperation) -> anyhow::Result<()> {
    confirm::warn(&operation.warnings);
    if !operation.error.is_empty() {
        say(Tone::Bad, &format!("error: could not {}: {}", summary(operation), plain(&operation.error)));
        return Ok(());
    }
    if out.is_json() {
        return Ok(());
    }
    if operation.backups.is_empty() {
        let status = if operation.id.is_empty() { "would" } else { operation.status.as_str() };
        out.line(format!("{status}: {}", summary(operation)))?;
        if !operation.undo_command.is_empty() {
            out.note(format!("to undo: {}", plain(&operation.undo_command)));
        }
        return Ok(());
    }

    for (name, backup) in operation.subject.split(", ").zip(&operation.backups) {
        out.line(format!(
            "backed up {name}{} as {}: {}, {} ({} new) in {}",
            in_tenant(operation),
            short_id(backup),
            backup.consistency,
            units::bytes(backup.size_bytes),
            units::bytes(backup.added_bytes),
            units::duration(backup.duration_ms)
        ))?;
    }
    Ok(())
}

fn summary(operation: &v1::BackupOperation) -> String {
    plain(&format!("{}{}", operation.summary, in_tenant(operation)))
}

fn in_tenant(operation: &v1::BackupOperation) -> String {
    match operation.tenant.as_str() {
        "" | "default" => String::new(),
        tenant => format!(" in tenant {tenant}"),
    }
}

pub(super) fn to_json(operation: &v1::BackupOperation) -> Value {
    let made = operation.subject.split(", ").zip(&operation.backups);
    json!({
        "id": (!operation.id.is_empty()).then_some(&operation.id),
        "kind": operation.kind,
        "tenant": (!operation.tenant.is_empty()).then_some(&operation.tenant),
        "subject": operation.subject,
        "status": operation.status,
        "summary": operation.summary,
        "error": (!operation.error.is_empty()).then_some(&operation.error),
        "warnings": operation.warnings,
        "undo_command": (!operation.undo_command.is_empty()).then_some(&operation.undo_command),
        "progress": (!operation.progress.is_empty()).then_some(&operation.progress),
        "backups": made.map(|(name, backup)| backup_json(&operation.tenant, name, backup)).collect::<Vec<_>>(),
    })
}
