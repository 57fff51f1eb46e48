//! `nodectl audit verify`.

use super::audit::{fetch, to_entry};
use super::audit_export::{Comparison, Export, Line, compare};
use crate::client::{Client, request};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, ReadArguments, Table, Tone, plain};
use anyhow::Context;
use nodectl_model::audit::AuditEntry;
use nodectl_proto::v1::{self, audit_chain_client::AuditChainClient};
use serde::Serialize;
use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Room for the heads of the most chains that a log can have. A longer line is from some other file.
const LINE_BYTES_MAX: u64 = 4 << 20;
/// `-o json` lists them all.
const PROBLEMS_SHOWN_MAX: usize = 20;

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  nodectl audit verify
  nodectl audit --limit 0 -o json > audit.jsonl
  nodectl audit verify audit.jsonl")]
pub struct VerifyArguments {
    /// An earlier export to compare with the log, or - for standard input
    export: Option<PathBuf>,
    /// Check the whole cluster, even if a tenant is selected (administrators only)
    #[arg(long)]
    all_tenants: bool,
    #[command(flatten)]
    read: ReadArguments,
}

#[derive(Serialize)]
struct Report {
    is_intact: bool,
    logs: Vec<LogView>,
    export: Option<Comparison>,
}

#[derive(Serialize)]
struct LogView {
    /// Null for the cluster's own log.
    tenant: Option<String>,
    entries: u64,
    dropped: u64,
    sequence: u64,
    hash: String,
    problems: Vec<String>,
}

pub async fn run(arguments: VerifyArguments, client: Client) -> anyhow::Result<ExitCode> {
    let out = Out::new(arguments.read.output);
    let exported = arguments.export.as_deref().map(read_export).transpose()?;

    // The entries come first, so that the count of dropped ones covers all that are absent.
    let entries = if exported.is_some() { fetch_log(&arguments, &client).await? } else { Vec::new() };
    let logs = verify_chains(&arguments, &client).await?;
    let dropped_count = logs.iter().map(|log| log.dropped).sum();
    let export = exported.map(|exported| compare(&exported, &entries, dropped_count));

    let is_intact = logs.iter().all(|log| log.problems.is_empty())
        && export.iter().all(|export| export.problems.is_empty());
    let report = Report { is_intact, logs, export };
    out.note_age(arguments.read.stale);
    if out.is_json() {
        out.json(&report)?;
    } else {
        show(&out, &report)?;
    }

    Ok(if is_intact { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn read_export(path: &Path) -> anyhow::Result<Export> {
    let name = path.display();
    let mut reader: Box<dyn BufRead> = if path == Path::new("-") {
        Box::new(std::io::stdin().lock())
    } else {
        Box::new(BufReader::new(std::fs::File::open(path).with_context(|| format!("could not open {name}"))?))
    };
    let invalid =
        |message: String| Failure::new(message).hint("export with `nodectl audit --limit 0 -o json`");

    let mut export = Export::default();
    for number in 1_u64.. {
        let mut line = Vec::new();
        let length = reader.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
        if length.with_context(|| format!("could not read {name}"))? == 0 {
            break;
        }
        if line.trim_ascii().is_empty() {
            continue;
        }

        let not_an_entry =
            |cause: String| invalid(format!("line {number} of {name} is not an audit entry: {cause}"));
        let line: Line = serde_json::from_slice(&line).map_err(|error| not_an_entry(error.to_string()))?;
        export.push(line).map_err(|field| not_an_entry(format!("invalid `{field}`")))?;
    }

    if export.entries.is_empty() {
        return Err(invalid(format!("{name} has no audit entries")).into());
    }
    Ok(export)
}

async fn fetch_log(arguments: &VerifyArguments, client: &Client) -> anyhow::Result<Vec<AuditEntry>> {
    let query = v1::ListAuditRequest {
        all_tenants: arguments.all_tenants,
        limit: u32::MAX,
        stale: arguments.read.stale,
        ..Default::default()
    };
    fetch(query, client).await?.0.into_iter().map(to_entry).collect()
}

async fn verify_chains(arguments: &VerifyArguments, client: &Client) -> anyhow::Result<Vec<LogView>> {
    let message = v1::VerifyAuditRequest {
        tenant: String::new(),
        all_tenants: arguments.all_tenants,
        stale: arguments.read.stale,
    };
    let reply = AuditChainClient::new(client.channel().await?).verify(request(message)).await;
    let reply = reply.map_err(from_status)?;

    let view = |log: v1::AuditVerification| LogView {
        tenant: log.tenant,
        entries: log.entries,
        dropped: log.dropped,
        sequence: log.sequence,
        hash: hex::encode(&log.hash),
        problems: log.problems,
    };
    Ok(reply.into_inner().logs.into_iter().map(view).collect())
}

fn show(out: &Out, report: &Report) -> anyhow::Result<()> {
    let mut table = Table::new(&["LOG", "CHAIN", "ENTRIES", "DROPPED", "HEAD"]);
    let mut problems = Vec::new();
    for log in &report.logs {
        let name = log.tenant.as_ref().map_or("cluster".to_owned(), |tenant| format!("tenant {tenant}"));
        problems.extend(log.problems.iter().map(|problem| format!("{name}: {problem}")));
        table.row(vec![
            Cell::toned(name, Tone::Bold),
            if log.problems.is_empty() { "intact".into() } else { Cell::toned("broken", Tone::Bad) },
            log.entries.to_string().into(),
            log.dropped.to_string().into(),
            format!("{}:{:.16}", log.sequence, log.hash).into(),
        ]);
    }

    if report.logs.is_empty() {
        out.line("the audit log is empty")?;
    } else {
        out.table(&table)?;
    }

    if let Some(export) = &report.export {
        let Comparison { confirmed, amended, dropped, older, newer, .. } = export;
        out.line(format!("export: {confirmed} confirmed, {amended} amended since, {dropped} dropped since"))?;
        out.line(format!("not in the export: {older} older, {newer} newer"))?;
        problems.extend(export.problems.iter().cloned());
    }

    problems.iter().take(PROBLEMS_SHOWN_MAX).try_for_each(|problem| out.line(plain(problem)))?;
    if problems.len() > PROBLEMS_SHOWN_MAX {
        out.line(format!("and {} more problems", problems.len() - PROBLEMS_SHOWN_MAX))?;
    }
    if report.export.iter().any(|export| !export.problems.is_empty()) {
        out.note("the export must be of the same tenant, and made without --user, --app or --refused");
    }

    Ok(())
}
