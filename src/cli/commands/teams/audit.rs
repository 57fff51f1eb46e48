//! `nodectl audit`.

use super::audit_export;
use super::audit_verify::{self, VerifyArguments};
use crate::client::{Client, request};
use crate::failure::from_status;
use crate::output::units;
use crate::output::{Cell, Out, ReadArguments, Table, Tone};
use crate::target::parse_app;
use crate::time::{self, At};
use anyhow::Context;
use nodectl_model::audit::AuditEntry;
use nodectl_proto::v1::{self, AuditOutcome, audit_client::AuditClient};
use std::process::ExitCode;

#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:
  nodectl audit --since 1d --app shop
  nodectl audit --refused
  nodectl audit --limit 0 -o json
  nodectl audit verify"
)]
pub struct AuditArguments {
    #[command(subcommand)]
    verb: Option<AuditVerb>,
    /// Show entries from this time on: 2h, 7d, yesterday, 14:30, 2026-11-21T13:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time::parse_since, allow_hyphen_values = true)]
    since: Option<At>,
    /// Show one user's entries: a name, or the ID of a login or token
    #[arg(long, value_name = "USER")]
    user: Option<String>,
    /// Show one app's entries
    #[arg(short, long, value_name = "APP", value_parser = parse_app)]
    app: Option<String>,
    /// Show only refusals
    #[arg(long)]
    refused: bool,
    /// Show the whole cluster, even if a tenant is selected (administrators only)
    #[arg(long)]
    all_tenants: bool,
    /// Show the newest N entries; 0 shows all
    #[arg(short = 'n', long, value_name = "N", default_value_t = 50)]
    limit: u32,
    #[command(flatten)]
    read: ReadArguments,
}

#[derive(clap::Subcommand, Debug)]
enum AuditVerb {
    /// Check the log's hash chain, and compare the log with an earlier export
    Verify(VerifyArguments),
}

pub async fn run(arguments: AuditArguments, client: Client) -> anyhow::Result<ExitCode> {
    if let Some(AuditVerb::Verify(arguments)) = arguments.verb {
        return audit_verify::run(arguments, client).await;
    }

    let out = Out::new(arguments.read.output);
    At::explain(arguments.since, "--since", &out);
    let (entries, has_more) = fetch(query(&arguments), &client).await?;
    out.note_age(arguments.read.stale);

    if out.is_json() {
        let entries: Vec<AuditEntry> = entries.iter().cloned().map(to_entry).collect::<Result<_, _>>()?;
        let has_gaps = arguments.user.is_some() || arguments.app.is_some() || arguments.refused;
        audit_export::lines(&entries, has_gaps).try_for_each(|line| out.verbatim().json_line(&line))?;
    } else if entries.is_empty() {
        out.note("no audit entries match");
    } else {
        out.verbatim().table(&table(&entries))?;
    }

    if has_more {
        out.note(format!("showing the newest {}; `--limit 0` shows all", entries.len()));
    }
    Ok(ExitCode::SUCCESS)
}

fn query(arguments: &AuditArguments) -> v1::ListAuditRequest {
    v1::ListAuditRequest {
        all_tenants: arguments.all_tenants,
        since_ms: arguments.since.map(At::ms),
        user: arguments.user.clone().unwrap_or_default(),
        app: arguments.app.clone().unwrap_or_default(),
        refused: arguments.refused,
        limit: if arguments.limit == 0 { u32::MAX } else { arguments.limit },
        stale: arguments.read.stale,
        ..Default::default()
    }
}

/// The entries, oldest first, and whether the limit left any out.
pub(super) async fn fetch(
    mut page: v1::ListAuditRequest,
    client: &Client,
) -> anyhow::Result<(Vec<v1::AuditEntry>, bool)> {
    let mut audit = AuditClient::new(client.channel().await?);
    let mut entries = Vec::new();
    loop {
        let reply = audit.list(request(page.clone())).await.map_err(from_status)?.into_inner();
        page.limit = page.limit.saturating_sub(reply.entries.len() as u32);
        page.page_token = reply.next_page_token;
        entries.extend(reply.entries);
        if page.limit == 0 || page.page_token.is_empty() {
            entries.reverse();
            return Ok((entries, !page.page_token.is_empty()));
        }
    }
}

fn outcome(entry: &v1::AuditEntry) -> (&'static str, Tone) {
    match entry.outcome() {
        AuditOutcome::Ok => ("ok", Tone::Plain),
        AuditOutcome::Failed => ("failed", Tone::Warn),
        AuditOutcome::Refused => ("refused", Tone::Bad),
        AuditOutcome::Unknown => ("unknown", Tone::Warn),
    }
}

fn table(entries: &[v1::AuditEntry]) -> Table {
    let has_tenants =
        entries.iter().filter_map(|entry| entry.tenant.as_deref()).any(|name| name != "default");

    let mut table = Table::new(&[
        "TIME",
        "USER",
        "CREDENTIAL",
        "FROM",
        "TENANT",
        "ACTION",
        "TARGET",
        "OUTCOME",
        "DETAIL",
    ]);

    for entry in entries {
        let (word, tone) = outcome(entry);
        let count = if entry.count > 1 { format!(" ×{}", entry.count) } else { String::new() };
        let notes = [short_digest(&entry.detail), entry.reason.as_str()];
        let notes: Vec<&str> = notes.into_iter().filter(|note| !note.is_empty()).collect();
        table.row(vec![
            Cell::toned(format!("{:.19}Z", units::rfc3339(entry.at_ms)), Tone::Dim),
            entry.user.as_str().into(),
            entry.credential.as_str().into(),
            entry.source.as_str().into(),
            if has_tenants { entry.tenant.as_deref().unwrap_or("-").into() } else { Cell::default() },
            entry.method.as_str().into(),
            short_digest(&entry.target).into(),
            Cell::toned(format!("{word}{count}"), tone),
            notes.join(": ").into(),
        ]);
    }

    table
}

/// A trailing digest keeps 12 digits, so that it does not widen every row.
fn short_digest(text: &str) -> &str {
    match text.rsplit_once("sha256:") {
        Some((_, digits)) if digits.len() == 64 => text.get(..text.len() - 52).unwrap_or(text),
        _ => text,
    }
}

pub(super) fn to_entry(entry: v1::AuditEntry) -> anyhow::Result<AuditEntry> {
    AuditEntry::try_from(entry).context("the server sent an invalid audit entry")
}
