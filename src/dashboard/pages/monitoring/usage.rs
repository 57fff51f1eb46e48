//! The charts of apps, databases and nodes, and current figures for tables. Charts are large on a Metrics tab.

use super::period::{Period, tab_url};
use super::sidecars;
use crate::chart::{Charts, Metric, Unit};
use crate::pages::Context;
use crate::states;
use crate::widgets::{self, Bytes};
use maud::{Html, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, UsageFigures};
use tonic::Status;

const REQUESTS: Metric = Metric::new("Requests", Unit::Rate, |it| it.requests_per_second);
const ERRORS: Metric = Metric::new("Errors", Unit::Rate, |it| it.errors_per_second);
const LATENCY: Metric = Metric::new("Latency p95", Unit::Milliseconds, |it| it.latency_p95_ms);
const CPU: Metric = Metric::new("CPU", Unit::Millicores, |it| it.cpu_milli);
const MEMORY: Metric = Metric::new("Memory", Unit::Bytes, |it| it.memory_bytes.map(|bytes| bytes as f64));
const DISK: Metric = Metric::new("Disk", Unit::Bytes, |it| it.disk_bytes.map(|bytes| bytes as f64));
const RESTARTS: Metric = Metric::new("Restarts", Unit::Count, |it| it.restarts.map(f64::from));

/// Empty if the figures are unavailable, so that tables show dashes.
pub(in crate::pages) async fn current(context: &Context, app: &str) -> v1::CurrentUsageReply {
    let request = v1::CurrentUsageRequest { app: app.to_owned(), ..Default::default() };
    context.sample(rpc::usage::CURRENT, request).await.unwrap_or_default()
}

/// One cell for each metric.
pub(in crate::pages) fn cells(metrics: Option<UsageFigures>) -> Html {
    html! {
        @for metric in [REQUESTS, ERRORS, LATENCY, CPU, MEMORY] {
            td { (metrics.as_ref().and_then(metric.value).map_or("–".to_owned(), |it| metric.unit.format(it))) }
        }
    }
}

pub(in crate::pages) fn is_metrics_tab(context: &Context) -> bool {
    context.field("tab") == "metrics"
}

/// The tabs of a database or a node.
pub(in crate::pages) fn tabs(context: &Context, label: &str) -> Html {
    let is_metrics = is_metrics_tab(context);
    let tabs = [
        ("Status", widgets::url(&context.path, &[]), !is_metrics),
        ("Metrics", widgets::url(&context.path, &[("tab", "metrics")]), is_metrics),
    ];
    widgets::tabs(label, &mut tabs.into_iter())
}

pub(in crate::pages) async fn charts(context: &Context, app: &str) -> Html {
    let has_requests = !context.is_database(app);
    let mut metrics = if has_requests { vec![REQUESTS, ERRORS, LATENCY] } else { Vec::new() };
    metrics.extend(context.app(app).map_or([CPU, MEMORY], resources));
    metrics.push(RESTARTS);

    let path = format!("apps/{app}");
    let note = html! {
        "See the "
        @if has_requests { a id="chart-requests" href=(tab_url(context, &path, "requests")) { "requests" } " or the " }
        a href=(tab_url(context, &path, "incidents")) { "incidents" } " of this time. "
        "The charts cover all instances together, except those of volumes."
    };
    let request = v1::UsageHistoryRequest { app: app.to_owned(), ..Default::default() };
    section(context, request, &metrics, note).await
}

/// The usage of a node's whole machine, beside the reservations of its instances.
pub(in crate::pages) async fn node_charts(
    context: &Context,
    node: &v1::Node,
    reserved: v1::Resources,
) -> Html {
    let capacity = node.capacity.unwrap_or_default();
    let disk = disk_capacity(context, &node.name).await;
    let metrics = [
        CPU.with_limit("capacity", capacity.cpu_milli),
        MEMORY.with_limit("allocatable", capacity.memory_bytes),
        DISK.with_limit("capacity", *disk.as_ref().unwrap_or(&0)),
    ];

    let note = html! {
        "The charts show the whole machine. Instances reserve "
        (widgets::cores(reserved.cpu_milli as f64)) " and " (Bytes(reserved.memory_bytes)) " of memory."
        @if let Err(error) = &disk { " The disk's capacity is unknown: " (error.message()) "." }
    };
    let request = v1::UsageHistoryRequest { node: node.name.clone(), ..Default::default() };
    section(context, request, &metrics, note).await
}

/// The used plus the free bytes. A file system with reserved blocks is full before it reaches its size.
async fn disk_capacity(context: &Context, node: &str) -> Result<u64, Status> {
    let disk = context.sample(rpc::disks::GET, v1::DiskRequest { node: node.to_owned() }).await?;
    let request = v1::UsageHistoryRequest { node: node.to_owned(), window_ms: 600_000, ..Default::default() };
    let recent = context.sample(rpc::usage::HISTORY, request).await?;

    let points = recent.series.iter().flat_map(|series| &series.points);
    let used_bytes = points.rev().find_map(|point| point.figures?.disk_bytes);
    Ok(used_bytes.map_or(disk.total_bytes, |used| disk.total_bytes.min(used + disk.free_bytes)))
}

/// CPU and memory, with the limits of all wanted instances. Without a CPU limit, the reservation takes its place.
fn resources(status: &v1::AppStatus) -> [Metric; 2] {
    let total = |amount: fn(&v1::ProcessSpec) -> Option<u64>| -> Option<u64> {
        let mut total = 0_u64;
        for process in status.processes.iter().filter(|it| it.wanted > it.completed) {
            let each = amount(states::spec(status)?.processes.get(&process.process)?)?;
            total = total.saturating_add(each.saturating_mul(u64::from(process.wanted - process.completed)));
        }
        Some(total)
    };

    let reserved = total(|it| sidecars::total(it, Some(it.cpu_milli), |sidecar| Some(sidecar.cpu_milli)));
    let memory = total(|it| sidecars::total(it, Some(it.memory_bytes), |sidecar| Some(sidecar.memory_bytes)));
    let cpu = match total(|it| sidecars::total(it, it.cpu_max_milli, |sidecar| sidecar.cpu_max_milli)) {
        Some(milli) => CPU.with_limit("limit", milli),
        None => CPU.with_limit("reserved", reserved.unwrap_or(0)),
    };
    [cpu, MEMORY.with_limit("limit", memory.unwrap_or(0))]
}

async fn section(
    context: &Context,
    subject: v1::UsageHistoryRequest,
    metrics: &[Metric],
    note: Html,
) -> Html {
    let period = Period::of(context);
    let Period { range, since_ms, until_ms } = period;
    let request = v1::UsageHistoryRequest { window_ms: range.window_ms, since_ms, until_ms, ..subject };
    let charts = match context.sample(rpc::usage::HISTORY, request.clone()).await {
        Ok(reply) => render(context, &request, reply, metrics),
        Err(error) => widgets::unavailable(&error),
    };

    let body = html! { (charts) p class="dim" { "Drag across a chart to zoom. " (note) } };
    widgets::section(period.title(), period.links(context, &[]), body)
}

fn render(
    context: &Context,
    request: &v1::UsageHistoryRequest,
    reply: v1::UsageHistoryReply,
    metrics: &[Metric],
) -> Html {
    let step_ms = reply.step_ms.max(1000);
    // Rounded, so that the charts move only once a step.
    let end_ms = context.now_ms.next_multiple_of(step_ms);
    let until_ms = request.until_ms.map_or(end_ms, |ms| ms.min(end_ms));
    let from_ms = request.since_ms.unwrap_or(end_ms.saturating_sub(request.window_ms));
    let from_ms = from_ms.min(until_ms.saturating_sub(step_ms));

    // A server may send more than the requested bounds.
    let series = reply.series.into_iter().filter(|series| series.app == request.app);
    let mut points: Vec<_> = series.flat_map(|series| series.points).collect();
    points.retain(|point| point.at_ms + step_ms > from_ms && point.at_ms <= until_ms);
    let mut marks = reply.marks;
    marks.retain(|mark| (from_ms..=until_ms).contains(&mark.at_ms));

    let is_large = is_metrics_tab(context);
    Charts { from_ms, until_ms, step_ms, points: &points, gauges: &reply.gauges, marks: &marks, is_large }
        .render(metrics)
}
