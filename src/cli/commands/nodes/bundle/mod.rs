//! `nodectl node doctor --bundle`: one archive for a bug report.
//!
//! It is built from a list of sources that describe the cluster, never from apps' variables, manifests or logs.
//! Messages can still quote those, so all text also passes `redact.rs`.

mod redact;

use super::doctor::DoctorCheck;
use crate::client::{Client, request, request_within};
use crate::failure::from_status;
use crate::output::units;
use crate::views;
use anyhow::Context as _;
use flate2::write::GzEncoder;
use nodectl_proto::v1;
use nodectl_proto::v1::tenants_client::TenantsClient;
use redact::Redactor;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// For each source. A node that hangs is a likely reason for the report.
const TIMEOUT: Duration = Duration::from_secs(20);
const HOST_FILES: [&str; 5] =
    ["/etc/os-release", "/proc/version", "/proc/meminfo", "/proc/loadavg", "/proc/pressure/memory"];
const NO_VALUES: &str =
    "the apps' variables could not be read, so node.log is cleaned only by patterns and events are left out";

enum Content {
    Text(String),
    Json(Value),
}

/// Writes the archive, and returns a line for each source that could not be read.
pub(super) fn write(
    path: &Path,
    data_dir: &Path,
    checks: &[DoctorCheck],
    client: &Client,
) -> anyhow::Result<Vec<String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (values, log, status, events, metrics) = runtime.block_on(async {
        tokio::join!(
            in_time(variable_values(client)),
            in_time(node_log()),
            in_time(status(client)),
            in_time(events(client)),
            in_time(metrics(client)),
        )
    });

    // The log stays, since it is all that a stopped node has.
    let has_values = values.is_ok();
    let events = if has_values { events } else { Err(anyhow::anyhow!("{NO_VALUES}")) };

    let settings = std::fs::read_to_string(data_dir.join("node.toml"));
    let sources = [
        ("doctor.json", Ok(Content::Json(json!(checks)))),
        ("host.txt", Ok(Content::Text(host()))),
        ("node.toml", settings.map(Content::Text).map_err(anyhow::Error::from)),
        ("node.log", log),
        ("status.json", status),
        ("events.json", events),
        ("metrics.txt", metrics),
    ];

    let redactor = Redactor::new(values.unwrap_or_default());
    let (mut files, mut missing) = (Vec::new(), Vec::new());
    for (name, source) in sources {
        match source {
            Ok(Content::Text(text)) => files.push((name, redactor.text(&text))),
            Ok(Content::Json(value)) => files.push((name, format!("{:#}\n", redactor.json(value)))),
            Err(error) => missing.push(redactor.text(&format!("{name}: {error}"))),
        }
    }
    files.push(("missing.txt", missing.join("\n")));

    archive(path, &files).with_context(|| format!("could not write {}", path.display()))?;
    Ok(missing)
}

async fn in_time<T>(source: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::time::timeout(TIMEOUT, Box::pin(source)).await.context("no answer in time")?
}

fn host() -> String {
    let mut text = format!("nodectl {} at {}\n", env!("CARGO_PKG_VERSION"), units::rfc3339(units::now_ms()));
    for path in HOST_FILES {
        text += &format!("\n# {path}\n{}", std::fs::read_to_string(path).unwrap_or_default());
    }
    text
}

async fn node_log() -> anyhow::Result<Content> {
    let mut journalctl = tokio::process::Command::new("journalctl");
    journalctl.args(["--unit=nodectl", "--lines=10000", "--output=short-iso", "--no-pager", "--quiet"]);
    let output = journalctl.kill_on_drop(true).output().await.context("could not run journalctl")?;
    anyhow::ensure!(
        !output.stdout.is_empty(),
        "the journal has no entries of nodectl.service that you may read"
    );

    // An entry's further lines are indented, and may quote an app's output.
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(Content::Text(text.split_inclusive('\n').filter(|line| !line.starts_with(' ')).collect()))
}

async fn status(client: &Client) -> anyhow::Result<Content> {
    let message = request_within(v1::ClusterStatusRequest::default(), TIMEOUT);
    let reply = client.cluster().await?.status(message).await.map_err(from_status)?.into_inner();
    let conditions: Vec<views::Condition> = reply.conditions.into_iter().map(Into::into).collect();
    let services: Vec<views::OutsideService> = reply.services.into_iter().map(Into::into).collect();
    Ok(Content::Json(json!({
        "answered_by": reply.answered_by,
        "leader": reply.leader,
        "term": reply.term,
        "index": reply.index,
        "unconfirmed": reply.unconfirmed,
        "conditions": conditions,
        "services": services,
        "nodes": reply.nodes.iter().map(views::Node::new).collect::<Vec<_>>(),
    })))
}

async fn events(client: &Client) -> anyhow::Result<Content> {
    let message = v1::WatchEventsRequest { stale: true, ..Default::default() };
    let mut batches = client.events().await?.watch(message).await.map_err(from_status)?.into_inner();

    let mut events = Vec::new();
    while let Some(batch) = batches.message().await.map_err(from_status)? {
        events.extend(batch.events.iter().map(views::Event::new));
    }
    Ok(Content::Json(json!(events)))
}

async fn metrics(client: &Client) -> anyhow::Result<Content> {
    let message = request_within(v1::MetricsRequest::default(), TIMEOUT);
    Ok(Content::Text(client.cluster().await?.metrics(message).await.map_err(from_status)?.into_inner().text))
}

/// The variables of the apps' current releases, only in order to remove them.
async fn variable_values(client: &Client) -> anyhow::Result<Vec<String>> {
    let (mut apps, mut values) = (client.apps().await?, Vec::new());
    for tenant in tenants(client).await? {
        let listed = apps.list(v1::ListAppsRequest { tenant, stale: true }).await?.into_inner().apps;
        for spec in listed.into_iter().filter_map(|app| app.release?.spec) {
            values.extend(spec.env.into_values());
            for process in spec.processes.into_values() {
                values.extend(process.env.into_values());
                values.extend(process.sidecars.into_iter().flat_map(|sidecar| sidecar.env.into_values()));
            }
        }
    }
    Ok(values)
}

/// The file appears only once it is complete, and only its owner can read it.
fn archive(path: &Path, files: &[(&str, String)]) -> anyhow::Result<()> {
    anyhow::ensure!(path.symlink_metadata().is_err(), "it exists already");
    let path = std::path::absolute(path)?;
    let file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(&path))?;

    let mut tar = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(units::now_ms() / 1000);
        tar.append_data(&mut header, format!("nodectl-bundle/{name}"), text.as_bytes())?;
    }

    tar.into_inner()?.finish()?.persist(path)?;
    Ok(())
}

async fn tenants(client: &Client) -> anyhow::Result<Vec<String>> {
    let mut service = TenantsClient::new(client.channel().await?);
    let reply = service.list(request(v1::ListTenantsRequest::default())).await.map_err(from_status)?;
    Ok(reply.into_inner().tenants.into_iter().map(|tenant| tenant.name).collect())
}
