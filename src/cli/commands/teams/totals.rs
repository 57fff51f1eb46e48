//! `nodectl tenant ls --since`: what each tenant has used in a period.

use crate::client::{Client, request_within};
use crate::failure::{Failure, from_status};
use crate::output::{Cell, Out, Table, Tone, units};
use crate::time::At;
use nodectl_proto::v1::{self, history_client::HistoryClient};
use serde::Serialize;
use std::time::Duration;

/// The server reads a month of every app and volume.
const ANSWER_WITHIN: Duration = Duration::from_mins(5);
const HOUR_MS: f64 = 3_600_000.0;

#[derive(Serialize)]
struct Report {
    since: String,
    until: String,
    /// The part of the period for which the history has metrics.
    measured_ms: u64,
    tenants: Vec<Row>,
}

#[derive(Serialize)]
struct Row {
    name: String,
    cpu_hours: f64,
    memory_gb_hours: f64,
    disk_gb_hours: f64,
    requests: u64,
}

pub(super) async fn show(since: At, out: &Out, client: &Client) -> anyhow::Result<()> {
    At::explain(Some(since), "--since", out);
    let window_ms = units::now_ms().saturating_sub(since.ms());
    if window_ms == 0 {
        return Err(Failure::usage("--since must be in the past").hint("--since 30d").into());
    }

    let message = request_within(v1::TenantTotalsRequest { window_ms }, ANSWER_WITHIN);
    let reply = HistoryClient::new(client.channel().await?).tenant_totals(message).await;
    let v1::TenantTotalsReply { range, measured_ms, tenants } = reply.map_err(from_status)?.into_inner();
    let range = range.unwrap_or_default();
    let rows = tenants.into_iter().map(|it| Row {
        name: it.tenant,
        cpu_hours: it.cpu_hours,
        memory_gb_hours: it.memory_gb_hours,
        disk_gb_hours: it.disk_gb_hours,
        requests: it.requests,
    });
    let report = Report {
        since: units::rfc3339(range.from_ms),
        until: units::rfc3339(range.until_ms),
        measured_ms,
        tenants: rows.collect(),
    };
    if out.is_json() {
        return out.json(&report);
    }

    out.table(&table(&report))?;
    out.note(format!("since {:.19}Z, without removed apps and volumes", report.since));
    if measured_ms < window_ms - window_ms / 100 {
        let measured = units::short_duration(Duration::from_millis(measured_ms));
        out.note(format!("the history covers only {measured} of the period, and so do the averages"));
    }
    Ok(())
}

fn table(report: &Report) -> Table {
    let hours = report.measured_ms.max(1) as f64 / HOUR_MS;
    let average_size = |gb_hours: f64| units::bytes((gb_hours / hours * 1e9) as u64);

    let mut table = Table::new(&[
        "TENANT",
        "CPU HOURS",
        "AVERAGE",
        "MEMORY GB-HOURS",
        "AVERAGE",
        "DISK GB-HOURS",
        "AVERAGE",
        "REQUESTS",
    ]);
    for row in &report.tenants {
        table.row(vec![
            Cell::toned(&row.name, Tone::Bold),
            format!("{:.2}", row.cpu_hours).into(),
            units::cpus((row.cpu_hours / hours * 1000.0).round() as u64).into(),
            format!("{:.2}", row.memory_gb_hours).into(),
            average_size(row.memory_gb_hours).into(),
            format!("{:.2}", row.disk_gb_hours).into(),
            average_size(row.disk_gb_hours).into(),
            row.requests.to_string().into(),
        ]);
    }
    table
}
