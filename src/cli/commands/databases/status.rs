//! `db ls` and `db show`.

use super::{activity, fetch, fetch_one, parse_name};
use crate::client::Client;
use crate::output::{Cell, Out, ReadArguments, Table, Tone, plain, units};
use clap::Args;
use nodectl_proto::v1::{
    DatabaseActivity, DatabaseBackupSummary, DatabaseMember, DatabaseStatus, DatabaseUsage,
};
use serde::Serialize;
use std::collections::BTreeMap;

#[derive(Args, Debug)]
pub struct StatusArguments {
    /// The database
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    read: ReadArguments,
}

#[derive(Serialize)]
pub(crate) struct DatabaseView {
    name: String,
    engine: String,
    version: String,
    image: String,
    state: String,
    reason: Option<String>,
    last_failure: Option<String>,
    host: String,
    replica_host: Option<String>,
    port: u32,
    memory_bytes: u64,
    cpu_milli: u64,
    members: Vec<MemberView>,
    /// Variables by app.
    attachments: BTreeMap<String, String>,
    /// The apps' own databases on this server.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    own_databases: Vec<String>,
    /// The copies that a mask runs on: `refreshes` and `previews`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    masks: Vec<&'static str>,
    backups: BackupsView,
    settings: BTreeMap<String, String>,
    usage: Option<UsageView>,
    /// Only `db show` asks for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    activity: Option<serde_json::Value>,
    warnings: Vec<String>,
    url_secret: String,
    /// The database whose previous data it has.
    #[serde(skip_serializing_if = "Option::is_none")]
    set_aside_from: Option<String>,
    created_at: String,
}

#[derive(Serialize)]
struct MemberView {
    name: String,
    slot: u32,
    node: Option<String>,
    zone: Option<String>,
    role: Option<String>,
    state: String,
    ready: bool,
    lag_bytes: Option<u64>,
    disk_full: bool,
}

#[derive(Serialize)]
struct UsageView {
    connections: u32,
    connection_limit: u32,
    size_bytes: u64,
    disk_free_bytes: u64,
    disk_bytes: u64,
    longest_transaction_seconds: u64,
    transaction_id_age: u64,
}

#[derive(Serialize)]
struct BackupsView {
    enabled: bool,
    last_backup_at: Option<String>,
    earliest_restore_at: Option<String>,
    latest_restore_at: Option<String>,
    problem: Option<String>,
}

#[derive(Serialize)]
struct ListView {
    databases: Vec<DatabaseView>,
}

pub async fn list(args: ReadArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.output);
    out.note_age(args.stale);
    let databases = fetch(client, "", args.stale).await?;
    if out.is_json() {
        return out.json(&ListView { databases: databases.into_iter().map(DatabaseView::from).collect() });
    }
    if databases.is_empty() {
        out.line("no databases")?;
        out.next("nodectl db add postgres NAME");
        return Ok(());
    }

    let mut table = Table::new(&["NAME", "ENGINE", "STATE", "MEMBERS", "MEMORY", "BACKUP", "APPS"]);
    for status in &databases {
        let ready = status.members.iter().filter(|member| member.ready).count();
        let mut apps: Vec<String> =
            status.attachments.iter().map(|attachment| attachment.app.clone()).collect();
        if !status.set_aside_from.is_empty() {
            apps.push(format!("(previous data of {})", status.set_aside_from));
        }
        table.row(vec![
            status.name.as_str().into(),
            format!("{} {}", status.engine, status.version).into(),
            Cell::toned(status.state.as_str(), tone(&status.state)),
            format!("{ready}/{}", status.wanted_members).into(),
            units::bytes(status.memory_bytes).into(),
            backup_cell(&status.backups.clone().unwrap_or_default()),
            apps.join(", ").into(),
        ]);
    }
    out.table(&table)
}

pub async fn show(args: StatusArguments, client: &Client) -> anyhow::Result<()> {
    let out = Out::new(args.read.output);
    out.note_age(args.read.stale);
    let status = fetch_one(client, &args.name, args.read.stale).await?;
    let activity = activity::fetch(&out, client, &status).await?;
    if out.is_json() {
        let activity = activity.as_ref().map(activity::to_json);
        return out.json(&DatabaseView { activity, ..DatabaseView::from(status) });
    }

    let (name, state) =
        (out.paint.paint(Tone::Bold, &status.name), out.paint.paint(tone(&status.state), &status.state));
    out.line(format!("{name}  {} {}  {state}", status.engine, plain(&status.version)))?;
    for (label, text) in facts(&status, activity.as_ref()).into_iter().filter(|(_, text)| !text.is_empty()) {
        out.line(format!("  {label:<10}{}", plain(&text)))?;
    }

    let mut table = Table::new(&["MEMBER", "ROLE", "NODE", "ZONE", "LAG", "STATE"]);
    for member in &status.members {
        table.row(vec![
            member.name.as_str().into(),
            member.role.as_str().into(),
            member.node.as_str().into(),
            member.zone.as_str().into(),
            member.lag_bytes.map(units::bytes).unwrap_or_default().into(),
            Cell::toned(
                member.state.as_str(),
                if member.ready && !member.disk_full { Tone::Good } else { Tone::Warn },
            ),
        ]);
    }
    out.line("")?;
    out.table(&table)?;
    activity.map_or(Ok(()), |activity| activity::print(&out, &status.name, &activity))
}

fn facts(status: &DatabaseStatus, activity: Option<&DatabaseActivity>) -> Vec<(&'static str, String)> {
    let address =
        |host: &str| if host.is_empty() { String::new() } else { format!("{host}:{}", status.port) };
    let mut apps = Vec::new();
    for attachment in &status.attachments {
        apps.push(match attachment.own_database.as_str() {
            "" => format!("{} ({})", attachment.app, attachment.variable),
            own => format!("{} ({}, {}/{own})", attachment.app, attachment.variable, status.name),
        });
    }
    let own: Vec<String> = status.own_databases.iter().map(|own| format!("{}/{own}", status.name)).collect();
    let backups = status.backups.clone().unwrap_or_default();
    let has_standbys = status.wanted_members > 1;

    vec![
        ("reason", status.reason.clone()),
        ("rollout", if status.state == "failed" { String::new() } else { status.last_failure.clone() }),
        ("address", address(&status.host)),
        ("standbys", if has_standbys { address(&status.replica_host) } else { String::new() }),
        ("image", status.image.clone()),
        (
            "size",
            format!(
                "{} and {} CPU for each member",
                units::bytes(status.memory_bytes),
                units::cpus(status.cpu_milli)
            ),
        ),
        ("data", status.usage.as_ref().map(describe_data).unwrap_or_default()),
        ("memory", activity.and_then(|it| Some(it.memory.as_ref()?.summary.clone())).unwrap_or_default()),
        ("clients", status.usage.as_ref().map(describe_clients).unwrap_or_default()),
        ("warning", status.warnings.join("; ")),
        ("settings", describe_settings(status)),
        ("apps", if apps.is_empty() { "none".to_owned() } else { apps.join(", ") }),
        ("databases", own.join(", ")),
        ("masks", masked_copies(status).join(", ")),
        ("backups", describe_backups(&backups)),
        ("problem", backups.problem),
    ]
}

fn masked_copies(status: &DatabaseStatus) -> Vec<&'static str> {
    let mut copies = Vec::new();
    copies.extend(status.masks_refreshes.then_some("refreshes"));
    copies.extend(status.masks_previews.then_some("previews"));
    copies
}

fn describe_data(usage: &DatabaseUsage) -> String {
    let [size, free, disk] = [usage.size_bytes, usage.disk_free_bytes, usage.disk_bytes].map(units::bytes);
    format!("{size}; {free} free on a disk of {disk}")
}

fn describe_clients(usage: &DatabaseUsage) -> String {
    let longest = units::duration(usage.longest_transaction_seconds.saturating_mul(1000));
    format!("{} of {} connections; longest transaction {longest}", usage.connections, usage.connection_limit)
}

fn describe_settings(status: &DatabaseStatus) -> String {
    let Some(settings) = &status.settings else { return String::new() };
    let values: Vec<String> = settings.values.iter().map(|(name, value)| format!("{name}={value}")).collect();

    let mut parts = vec![values.join(" "), settings.problem.clone()];
    parts.extend(settings.needs_restart.then(|| format!("some wait for `nodectl restart {}`", status.name)));
    parts
        .extend(filled(settings.failure.clone()).map(|cause| format!("the last change was undone: {cause}")));
    parts.retain(|part| !part.is_empty());
    parts.join("; ")
}

fn describe_backups(backups: &DatabaseBackupSummary) -> String {
    let mut parts = Vec::new();
    if !backups.enabled {
        parts.push("off".to_owned());
    }
    if backups.is_in_earlier_store {
        parts.push("only in the earlier store so far".to_owned());
    }
    if backups.last_backup_ms > 0 {
        parts.push(format!("last {} ago", units::age(backups.last_backup_ms)));
    }
    if backups.latest_restore_ms > 0 {
        let (from, to) =
            (units::rfc3339(backups.earliest_restore_ms), units::rfc3339(backups.latest_restore_ms));
        parts.push(format!("restorable from {from} to {to}"));
    }

    if parts.is_empty() { "none yet".to_owned() } else { parts.join("; ") }
}

fn backup_cell(backups: &DatabaseBackupSummary) -> Cell {
    match backups.last_backup_ms.max(backups.latest_restore_ms) {
        _ if !backups.enabled => Cell::toned("off", Tone::Warn),
        _ if !backups.problem.is_empty() => Cell::toned("failing", Tone::Bad),
        0 if backups.is_in_earlier_store => Cell::toned("earlier store", Tone::Warn),
        0 => Cell::toned("none yet", Tone::Warn),
        at_ms => format!("{} ago", units::age(at_ms)).into(),
    }
}

fn tone(state: &str) -> Tone {
    match state {
        "ready" => Tone::Good,
        "failed" | "unavailable" => Tone::Bad,
        "stopped" => Tone::Dim,
        _ => Tone::Warn,
    }
}

fn filled(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

impl From<DatabaseStatus> for DatabaseView {
    fn from(status: DatabaseStatus) -> Self {
        let time = |at_ms: u64| (at_ms > 0).then(|| units::rfc3339(at_ms));
        let masks = masked_copies(&status);
        let backups = status.backups.unwrap_or_default();
        Self {
            masks,
            own_databases: status.own_databases,
            name: status.name,
            engine: status.engine,
            version: status.version,
            image: status.image,
            state: status.state,
            reason: filled(status.reason),
            last_failure: filled(status.last_failure),
            host: status.host,
            replica_host: filled(status.replica_host),
            port: status.port,
            memory_bytes: status.memory_bytes,
            cpu_milli: status.cpu_milli,
            members: status.members.into_iter().map(MemberView::from).collect(),
            attachments: status.attachments.into_iter().map(|it| (it.app, it.variable)).collect(),
            backups: BackupsView {
                enabled: backups.enabled,
                last_backup_at: time(backups.last_backup_ms),
                earliest_restore_at: time(backups.earliest_restore_ms),
                latest_restore_at: time(backups.latest_restore_ms),
                problem: filled(backups.problem),
            },
            settings: status.settings.unwrap_or_default().values,
            usage: status.usage.map(UsageView::from),
            activity: None,
            warnings: status.warnings,
            url_secret: status.url_secret,
            set_aside_from: filled(status.set_aside_from),
            created_at: units::rfc3339(status.created_at_ms),
        }
    }
}

impl From<DatabaseMember> for MemberView {
    fn from(member: DatabaseMember) -> Self {
        Self {
            name: member.name,
            slot: member.slot,
            node: filled(member.node),
            zone: filled(member.zone),
            role: filled(member.role),
            state: member.state,
            ready: member.ready,
            lag_bytes: member.lag_bytes,
            disk_full: member.disk_full,
        }
    }
}

impl From<DatabaseUsage> for UsageView {
    fn from(usage: DatabaseUsage) -> Self {
        Self {
            connections: usage.connections,
            connection_limit: usage.connection_limit,
            size_bytes: usage.size_bytes,
            disk_free_bytes: usage.disk_free_bytes,
            disk_bytes: usage.disk_bytes,
            longest_transaction_seconds: usage.longest_transaction_seconds,
            transaction_id_age: usage.transaction_id_age,
        }
    }
}
