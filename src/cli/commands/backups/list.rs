//! `nodectl backups show` and `ls`, and the line on backups in `cluster show`.

use super::{Selection, connect, operations, store, with_tenant};
use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::{Cell, Out, Table, Tone, plain, units};
use clap::Args;
use nodectl_model::app::backup::format_period;
use nodectl_model::app::job::schedule::format_time;
use nodectl_proto::v1;
use serde::Serialize;
use serde_json::{Value, json};
use std::time::Duration;
use tonic::Code;

const NAMES_SHOWN_MAX: usize = 5;

#[derive(Args, Debug)]
pub struct ListArguments {
    #[command(flatten)]
    selection: Selection,
    /// Read the node's local state, which may be stale, without contacting the leader
    #[arg(long)]
    stale: bool,
}

#[derive(Args, Debug)]
pub struct ListFromArguments {
    #[command(flatten)]
    list: ListArguments,
    #[command(flatten)]
    store: Box<store::SourceArguments>,
}

async fn fetch(
    args: &ListArguments,
    client: &Client,
    latest_only: bool,
    source: String,
) -> anyhow::Result<v1::ListBackupsReply> {
    let message = v1::ListBackupsRequest {
        tenant: String::new(),
        volume: args.selection.qualified(),
        all_tenants: true,
        latest_only,
        stale: args.stale,
        source,
    };
    Ok(connect(client).await?.list(request(message)).await.map_err(from_status)?.into_inner())
}

pub async fn list(args: ListFromArguments, client: &Client) -> anyhow::Result<()> {
    let source = args.store.open(client).await?;
    let args = args.list;
    let out = Out::new(args.selection.output);
    out.note_age(args.stale);
    let reply = fetch(&args, client, false, source).await?;
    let name = |series: &v1::BackupSeries| display_name(&reply, series);
    let all = || reply.cluster.iter().chain(&reply.volumes);

    if out.is_json() {
        let of_series = |series: &v1::BackupSeries| -> Vec<Value> {
            series.backups.iter().map(|backup| backup_json(&series.tenant, subject(series), backup)).collect()
        };
        return out.json(&json!({ "backups": all().flat_map(of_series).collect::<Vec<_>>() }));
    }
    if all().all(|series| series.backups.is_empty()) {
        out.line("no backups")?;
        out.next(if reply.is_on { "nodectl backups show" } else { "nodectl backups set --store STORE" });
        return Ok(());
    }

    let mut table =
        Table::new(&["VOLUME", "ID", "TIME", "AGE", "CONSISTENCY", "SIZE", "KEPT UNTIL", "NOTES"]);
    for series in all() {
        for backup in &series.backups {
            let notes = [
                backup.is_damaged.then(|| "damaged".to_owned()),
                backup.is_foreign.then(|| "from another copy of the cluster".to_owned()),
                backup.is_of_earlier_data.then(|| "earlier data".to_owned()),
                backup.release.map(|release| format!("v{release}")),
                backup.is_manual.then(|| "manual".to_owned()),
                backup.has_dump.then(|| "with dump".to_owned()),
            ];
            let notes: Vec<String> = notes.into_iter().flatten().collect();
            let is_overdue = backup.expires_at_ms == u64::MAX || backup.expires_at_ms <= reply.now_ms;

            table.row(vec![
                Cell::toned(name(series), Tone::Bold),
                short_id(backup).into(),
                format_time(backup.at_ms, "UTC").into(),
                units::age(backup.at_ms).into(),
                consistency(backup),
                units::bytes(backup.size_bytes).into(),
                if is_overdue { "-".into() } else { format_time(backup.expires_at_ms, "UTC").into() },
                Cell::toned(notes.join(", "), if backup.is_damaged { Tone::Bad } else { Tone::Plain }),
            ]);
        }
    }
    out.table(&table)
}

pub async fn status(args: ListArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.selection.output);
    out.note_age(args.stale);
    let reply = fetch(&args, client, true, String::new()).await?;
    let (store, unfinished) = if args.stale { (None, Vec::new()) } else { fetch_details(client).await? };

    if out.is_json() {
        return out.json(&json!({
            "on": reply.is_on,
            "store": store.as_ref().map(store::to_json),
            "cluster": reply.cluster.as_ref().map(series_json),
            "volumes": reply.volumes.iter().map(series_json).collect::<Vec<_>>(),
            "operations": unfinished.iter().map(operations::to_json).collect::<Vec<_>>(),
        }));
    }

    match &store {
        Some(store) => out.line(format!("backups are {}", store::describe(store)))?,
        None => out.line(if reply.is_on { "backups are on" } else { "backups are off" })?,
    }
    let all: Vec<&v1::BackupSeries> = reply.cluster.iter().chain(&reply.volumes).collect();
    if !all.is_empty() {
        out.line("")?;
        out.table(&status_table(&reply))?;
    }

    for series in &all {
        for (text, tone) in [(&series.error, Tone::Bad), (&series.warning, Tone::Warn)] {
            if !text.is_empty() {
                out.prose(
                    format!("\n{}: {}", out.paint.paint(tone, &display_name(&reply, series)), plain(text)),
                    2,
                )?;
            }
        }
    }
    for operation in &unfinished {
        let separator = if operation.progress.is_empty() { "" } else { ": " };
        out.line(plain(&format!(
            "{}: {}{separator}{}",
            operation.status, operation.summary, operation.progress
        )))?;
    }
    if !reply.is_on {
        out.next(if store.is_some() { "nodectl backups set" } else { "nodectl backups set --store STORE" });
    }
    Ok(())
}

/// The store, if there is one and the caller may see it, and the operations that have not ended.
async fn fetch_details(
    client: &Client,
) -> anyhow::Result<(Option<v1::BackupStoreView>, Vec<v1::BackupOperation>)> {
    let mut backups = connect(client).await?;

    // A member's request for the store would be audited as a refusal.
    let mut tenants = v1::tenants_client::TenantsClient::new(client.channel().await?);
    let caller = tenants.who_am_i(request(v1::WhoAmIRequest {})).await.ok();
    let store = match caller.and_then(|reply| reply.into_inner().user) {
        Some(user) if !user.is_administrator => None,
        _ => match backups.get_store(request(v1::GetBackupStoreRequest {})).await {
            Err(status) if status.code() == Code::PermissionDenied => None,
            reply => Some(reply.map_err(from_status)?.into_inner()),
        },
    };

    let reply = backups.get_operations(request(v1::GetBackupOperationsRequest::default())).await;
    let mut operations = reply.map_err(from_status)?.into_inner().operations;
    operations.retain(|operation| operation.finished_at_ms.is_none());
    Ok((store.filter(|store| !store.url.is_empty()), operations))
}

fn status_table(reply: &v1::ListBackupsReply) -> Table {
    let now_ms = reply.now_ms;
    let headers =
        ["VOLUME", "STATUS", "LAST BACKUP", "CONSISTENCY", "SIZE", "COUNT", "NEXT", "KEPT", "SCHEDULE"];
    let mut table = Table::new(&headers);
    for series in reply.cluster.iter().chain(&reply.volumes) {
        let tone = match series.status.as_str() {
            "ok" => Tone::Good,
            "failed" | "late" | "torn" => Tone::Bad,
            "none" | "off" => Tone::Warn,
            _ => Tone::Dim,
        };
        let next = match series.next_at_ms {
            _ if series.is_lost => "its node is lost".to_owned(),
            _ if series.is_running => "running".to_owned(),
            Some(at_ms) if at_ms <= now_ms => "now".to_owned(),
            // The age of a time that lies as far back.
            Some(at_ms) => format!("in {}", units::age(units::now_ms().saturating_sub(at_ms - now_ms))),
            None => String::new(),
        };
        let (latest, scheduled) = (series.backups.last(), series.next_at_ms);
        let retention = format_period(Duration::from_millis(series.retention_ms));

        table.row(vec![
            Cell::toned(display_name(reply, series), Tone::Bold),
            Cell::toned(series.status.as_str(), tone),
            latest.map_or_else(|| "never".to_owned(), |it| format!("{} ago", units::age(it.at_ms))).into(),
            latest.map(consistency).unwrap_or_default(),
            latest.map(|latest| units::bytes(latest.size_bytes)).unwrap_or_default().into(),
            series.count.to_string().into(),
            next.into(),
            scheduled.map(|_| retention).unwrap_or_default().into(),
            scheduled.map(|_| series.schedule.clone()).unwrap_or_default().into(),
        ]);
    }
    table
}

fn subject(series: &v1::BackupSeries) -> &str {
    if series.volume.is_empty() { "cluster" } else { &series.volume }
}

/// Names the tenant only in a list that reaches beyond it, so that a member can pass the name to a command.
fn display_name(reply: &v1::ListBackupsReply, series: &v1::BackupSeries) -> String {
    let is_mixed = reply.cluster.is_some() || reply.volumes.iter().any(|other| other.tenant != series.tenant);
    with_tenant(if is_mixed { series.tenant.as_str() } else { "" }, subject(series))
}

fn consistency(backup: &v1::BackupView) -> Cell {
    Cell::toned(backup.consistency.as_str(), if backup.is_consistent { Tone::Plain } else { Tone::Warn })
}

pub(super) fn short_id(backup: &v1::BackupView) -> &str {
    backup.id.get(..8).unwrap_or(&backup.id)
}

fn series_json(series: &v1::BackupSeries) -> Value {
    let text = |text: &String| (!text.is_empty()).then(|| text.clone());
    json!({
        "tenant": text(&series.tenant),
        "volume": subject(series),
        "status": series.status,
        "error": text(&series.error),
        "warning": text(&series.warning),
        "running": series.is_running,
        "lost": series.is_lost,
        "count": series.count,
        "latest": series.backups.last().map(|backup| backup_json(&series.tenant, subject(series), backup)),
        "next_at": series.next_at_ms.map(units::rfc3339),
        "verified_at": series.verified_at_ms.map(units::rfc3339),
        "schedule": series.schedule,
        "retention_seconds": series.retention_ms / 1000,
        "repository": series.repository,
    })
}

pub(super) fn backup_json(tenant: &str, volume: &str, backup: &v1::BackupView) -> Value {
    json!({
        "tenant": (!tenant.is_empty()).then_some(tenant),
        "volume": volume,
        "id": backup.id,
        "at": units::rfc3339(backup.at_ms),
        "consistency": backup.consistency,
        "consistent": backup.is_consistent,
        "size_bytes": backup.size_bytes,
        "added_bytes": backup.added_bytes,
        "duration_ms": backup.duration_ms,
        "expires_at": (backup.expires_at_ms != u64::MAX).then(|| units::rfc3339(backup.expires_at_ms)),
        "manual": backup.is_manual,
        "release": backup.release,
        "dump": backup.has_dump,
        "foreign": backup.is_foreign,
        "earlier_data": backup.is_of_earlier_data,
        "damaged": backup.is_damaged,
    })
}

/// Part of the `-o json` output of `cluster show`.
#[derive(Serialize)]
pub struct Overview {
    on: bool,
    cluster_backup_at: Option<String>,
    volumes: u32,
    without_backup: Vec<String>,
    failing: Vec<String>,
    opted_out: u32,
}

impl From<v1::BackupOverview> for Overview {
    fn from(overview: v1::BackupOverview) -> Self {
        Self {
            on: overview.is_on,
            cluster_backup_at: overview.cluster_at_ms.map(units::rfc3339),
            volumes: overview.volumes,
            without_backup: overview.without_backup,
            failing: overview.failing,
            opted_out: overview.opted_out,
        }
    }
}

/// `on; cluster 3h ago; no backup of shop/data.1`.
pub fn describe_overview(out: &Out, overview: &v1::BackupOverview) -> String {
    let listed = |label: &str, names: &[String], tone: Tone| {
        let shown = &names[..names.len().min(NAMES_SHOWN_MAX)];
        let more = names.len() - shown.len();
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        (!names.is_empty())
            .then(|| out.paint.paint(tone, &plain(&format!("{label} {}{more}", shown.join(", ")))))
    };

    let parts = [
        Some(if overview.is_on { "on" } else { "off (see `nodectl help backups set`)" }.to_owned()),
        overview.cluster_at_ms.map(|at_ms| format!("cluster {} ago", units::age(at_ms))),
        listed("failing or late:", &overview.failing, Tone::Bad),
        listed("no backup of", &overview.without_backup, Tone::Warn),
        (overview.opted_out > 0)
            .then(|| format!("{} of {} volumes opted out", overview.opted_out, overview.volumes)),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}
