//! An app's charts, and current figures for tables.

use super::Context;
use crate::chart::Chart;
use crate::widgets::{self, Bytes, number};
use maud::{Markup, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, UsageFigures};

struct Metric {
    title: &'static str,
    value: fn(&UsageFigures) -> Option<f64>,
    format: fn(f64) -> String,
}

const METRICS: [Metric; 5] = [
    Metric { title: "Requests", value: |it| it.requests_per_second, format: |rate| number(rate) + "/s" },
    Metric { title: "Errors", value: |it| it.errors_per_second, format: |rate| number(rate) + "/s" },
    Metric { title: "Latency p95", value: |it| it.latency_p95_ms, format: |ms| number(ms) + " ms" },
    Metric { title: "CPU", value: |it| it.cpu_milli, format: |milli| number(milli) + "m" },
    Metric {
        title: "Memory",
        value: |it| it.memory_bytes.map(|bytes| bytes as f64),
        format: |bytes| Bytes(bytes as u64).to_string(),
    },
];

/// Empty if the figures are unavailable, so that tables show dashes.
pub(super) async fn current(context: &Context, app: &str) -> v1::CurrentUsageReply {
    let request = v1::CurrentUsageRequest { app: app.to_owned(), ..Default::default() };
    context.sample(rpc::usage::CURRENT, request).await.unwrap_or_default()
}

/// One cell for each metric.
pub(super) fn cells(metrics: Option<UsageFigures>) -> Markup {
    html! {
        @for metric in &METRICS {
            td { (metrics.as_ref().and_then(metric.value).map_or("–".to_owned(), metric.format)) }
        }
    }
}

pub(super) async fn charts(context: &Context, app: &str) -> Markup {
    let is_short = context.field("range") == "10m";
    let (window_ms, other, label) =
        if is_short { (600_000, "", "Last hour") } else { (3_600_000, "10m", "Last 10 minutes") };

    let request = v1::UsageHistoryRequest { app: app.to_owned(), window_ms, ..Default::default() };
    let body = match context.sample(rpc::usage::HISTORY, request).await {
        Ok(reply) => {
            let step_ms = reply.step_ms.max(1000);
            let of_app = context
                .snapshot
                .deploys
                .iter()
                .filter(|it| it.app.as_ref().is_some_and(|key| key.app == app));
            let markers: Vec<_> = of_app.map(|it| (it.at_ms, it.message.as_str())).collect();
            // Rounded, so that the charts change only once a step.
            let chart = Chart {
                end_ms: context.now_ms.next_multiple_of(step_ms),
                window_ms,
                step_ms,
                markers: &markers,
            };

            let points = |metric: &Metric| -> Vec<(u64, f64)> {
                let all = reply.series.iter().flat_map(|series| &series.points);
                all.filter_map(|point| Some((point.at_ms, (metric.value)(point.figures.as_ref()?)?)))
                    .collect()
            };

            html! {
                div class="charts" {
                    @for metric in &METRICS { (chart.render(metric.title, &points(metric), metric.format)) }
                }
            }
        }
        Err(error) => widgets::unavailable(&error),
    };

    let controls = html! {
        span class="dim" { "Dashed lines mark deploys" }
        a href=(widgets::url(&context.path, &[("range", other)])) { (label) }
    };
    let scope = if context.path.matches('/').count() > 1 { ", whole app" } else { "" };
    let title = format!("{}{scope}", if is_short { "Last 10 minutes" } else { "Last hour" });
    widgets::section(&title, controls, body)
}
