//! The charts of apps and nodes, and current figures for tables.

use crate::chart::Chart;
use crate::pages::Context;
use crate::widgets::{self, Bytes, number};
use maud::{Markup, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, UsageFigures};

struct Metric {
    title: &'static str,
    value: fn(&UsageFigures) -> Option<f64>,
    format: fn(f64) -> String,
}

/// A period that ends now.
#[derive(Clone, Copy)]
pub(in crate::pages) struct Range {
    pub name: &'static str,
    pub title: &'static str,
    pub window_ms: u64,
}

const HOUR: Range = Range { name: "1h", title: "Last hour", window_ms: 3_600_000 };
const RANGES: [Range; 6] = [
    Range { name: "10m", title: "Last 10 minutes", window_ms: 600_000 },
    HOUR,
    Range { name: "12h", title: "Last 12 hours", window_ms: 12 * HOUR.window_ms },
    Range { name: "24h", title: "Last 24 hours", window_ms: 24 * HOUR.window_ms },
    Range { name: "7d", title: "Last 7 days", window_ms: 7 * 24 * HOUR.window_ms },
    Range { name: "30d", title: "Last 30 days", window_ms: 30 * 24 * HOUR.window_ms },
];

const CPU: Metric = Metric { title: "CPU", value: |it| it.cpu_milli, format: |milli| number(milli) + "m" };
const MEMORY: Metric =
    Metric { title: "Memory", value: |it| it.memory_bytes.map(|bytes| bytes as f64), format: size };
const DISK: Metric =
    Metric { title: "Disk", value: |it| it.disk_bytes.map(|bytes| bytes as f64), format: size };
const RESTARTS: Metric = Metric { title: "Restarts", value: |it| it.restarts.map(f64::from), format: number };
const METRICS: [Metric; 5] = [
    Metric { title: "Requests", value: |it| it.requests_per_second, format: |rate| number(rate) + "/s" },
    Metric { title: "Errors", value: |it| it.errors_per_second, format: |rate| number(rate) + "/s" },
    Metric { title: "Latency p95", value: |it| it.latency_p95_ms, format: |ms| number(ms) + " ms" },
    CPU,
    MEMORY,
];

/// Empty if the figures are unavailable, so that tables show dashes.
pub(in crate::pages) async fn current(context: &Context, app: &str) -> v1::CurrentUsageReply {
    let request = v1::CurrentUsageRequest { app: app.to_owned(), ..Default::default() };
    context.sample(rpc::usage::CURRENT, request).await.unwrap_or_default()
}

/// One cell for each metric.
pub(in crate::pages) fn cells(metrics: Option<UsageFigures>) -> Markup {
    html! {
        @for metric in &METRICS {
            td { (metrics.as_ref().and_then(metric.value).map_or("–".to_owned(), metric.format)) }
        }
    }
}

pub(in crate::pages) async fn charts(context: &Context, app: &str) -> Markup {
    let range = range(context);
    let request =
        v1::UsageHistoryRequest { app: app.to_owned(), window_ms: range.window_ms, ..Default::default() };
    let metrics: Vec<Metric> = METRICS.into_iter().chain([RESTARTS]).collect();

    let path = format!("apps/{app}");
    let body = html! {
        (render(context, request, &metrics).await)
        p class="dim" {
            "Dashed lines mark deploys, crashes and other events. Click a chart for the "
            a href=(widgets::url(&path, &[("tab", "requests")])) { "requests" } " of that time, or see the "
            a href=(widgets::url(&path, &[("tab", "incidents"), ("range", range.name)])) { "incidents" } "."
        }
    };
    let scope = if context.path.matches('/').count() > 1 { ", whole app" } else { "" };
    widgets::section(&format!("{}{scope}", range.title), range_links(context), body)
}

/// The usage of a node's whole machine, beside the reservations of its instances.
pub(in crate::pages) async fn node_charts(
    context: &Context,
    node: &v1::Node,
    reserved: v1::Resources,
) -> Markup {
    let range = range(context);
    let request =
        v1::UsageHistoryRequest { node: node.name.clone(), window_ms: range.window_ms, ..Default::default() };
    let capacity = node.capacity.unwrap_or_default();

    let body = html! {
        (render(context, request, &[CPU, MEMORY, DISK]).await)
        p class="dim" {
            "The charts show the whole machine. Instances reserve "
            (reserved.cpu_milli) "m of " (capacity.cpu_milli) "m CPU and "
            (Bytes(reserved.memory_bytes).to_string()) " of " (Bytes(capacity.memory_bytes).to_string()) " memory."
        }
    };
    widgets::section(range.title, range_links(context), body)
}

pub(in crate::pages) fn range(context: &Context) -> Range {
    RANGES.into_iter().find(|range| range.name == context.field("range")).unwrap_or(HOUR)
}

fn range_links(context: &Context) -> Markup {
    html! { @for Range { name, title, .. } in RANGES {
        @if name == range(context).name {
            strong { (name) }
        } @else {
            a href=(widgets::url(&context.path, &[("tab", context.field("tab")), ("range", name)])) title=(title) {
                (name)
            }
        }
    } }
}

async fn render(context: &Context, request: v1::UsageHistoryRequest, metrics: &[Metric]) -> Markup {
    let mut reply = match context.sample(rpc::usage::HISTORY, request.clone()).await {
        Ok(reply) => reply,
        Err(error) => return widgets::unavailable(&error),
    };
    // A server older than 0.5 ignores the node, and sends the series of all apps.
    reply.series.retain(|series| series.app == request.app);

    let step_ms = reply.step_ms.max(1000);
    // Rounded, so that the charts move only once a step.
    let end_ms = context.now_ms.next_multiple_of(step_ms);
    let chart =
        Chart { end_ms, window_ms: request.window_ms, step_ms, marks: &reply.marks, app: &request.app };
    let points = |metric: &Metric| -> Vec<(u64, f64)> {
        let all = reply.series.iter().flat_map(|series| &series.points);
        all.filter_map(|point| Some((point.at_ms, (metric.value)(point.figures.as_ref()?)?))).collect()
    };

    html! { div class="charts" {
        @for metric in metrics { (chart.render(metric.title, &points(metric), metric.format)) }
    } }
}

fn size(bytes: f64) -> String {
    Bytes(bytes as u64).to_string()
}
