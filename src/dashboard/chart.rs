//! The markup and the data of charts. `assets/charts.js` draws them with uPlot.

use crate::widgets::{self, Bytes, number};
use maud::{Html, html};
use nodectl_proto::v1::{GaugeSeries, HistoryMark, UsageFigures, UsagePoint};
use serde_json::json;

#[derive(Clone, Copy)]
pub(super) enum Unit {
    Rate,
    Milliseconds,
    Millicores,
    Bytes,
    Count,
}

#[derive(Clone, Copy)]
pub(super) struct Metric {
    pub title: &'static str,
    pub unit: Unit,
    pub value: fn(&UsageFigures) -> Option<f64>,
    /// The label and the value of a horizontal line, which the axis always includes.
    pub limit: Option<(&'static str, u64)>,
}

/// Charts that share a time axis and a cursor.
pub(super) struct Charts<'a> {
    pub from_ms: u64,
    pub until_ms: u64,
    pub step_ms: u64,
    /// Oldest first.
    pub points: &'a [UsagePoint],
    /// Each gets a chart after those of the metrics.
    pub gauges: &'a [GaugeSeries],
    pub marks: &'a [HistoryMark],
    pub is_large: bool,
}

impl Unit {
    pub fn format(self, value: f64) -> String {
        match self {
            Unit::Rate => number(value) + "/s",
            Unit::Milliseconds => number(value) + " ms",
            Unit::Millicores => crate::widgets::cores(value),
            Unit::Bytes => Bytes(value as u64).to_string(),
            Unit::Count => number(value),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Unit::Rate => "rate",
            Unit::Milliseconds => "milliseconds",
            Unit::Millicores => "millicores",
            Unit::Bytes => "bytes",
            Unit::Count => "count",
        }
    }
}

impl Metric {
    pub const fn new(title: &'static str, unit: Unit, value: fn(&UsageFigures) -> Option<f64>) -> Self {
        Self { title, unit, value, limit: None }
    }

    /// Zero stands for an unknown limit.
    pub fn with_limit(self, label: &'static str, value: u64) -> Self {
        Self { limit: (value > 0).then_some((label, value)), ..self }
    }
}

impl Charts<'_> {
    pub fn render(&self, metrics: &[Metric]) -> Html {
        let points = with_gaps(self.points, self.step_ms);
        let times: Vec<u64> = points.iter().map(|point| point.at_ms).collect();
        let marks: Vec<_> = self
            .marks
            .iter()
            .map(|it| json!({"at": it.at_ms, "kind": it.kind, "message": it.message}))
            .collect();
        let axis = json!({
            "from": self.from_ms, "until": self.until_ms, "step": self.step_ms, "times": times, "marks": marks
        });

        html! {
            div id="charts" class=[self.is_large.then_some("large")] data-axis=(axis.to_string()) {
                @for metric in metrics { (metric_figure(metric, &points)) }
                @for gauge in self.gauges { (gauge_figure(gauge, &points, self.step_ms)) }
            }
            @if !self.marks.is_empty() { details id="chart-events" {
                summary { (widgets::plural(self.marks.len(), "marked event")) }
                ul class="lines" { @for mark in self.marks.iter().rev() {
                    li data-kind=(mark.kind) {
                        span class="dim" { (widgets::local_time(mark.at_ms)) " · " (mark.kind) " · " } (mark.message)
                        @if !mark.by.is_empty() { ", by " (mark.by) }
                    }
                } }
            } }
        }
    }
}

fn metric_figure(metric: &Metric, points: &[UsagePoint]) -> Html {
    let values: Vec<_> = points.iter().map(|point| point.figures.as_ref().and_then(metric.value)).collect();
    figure(metric.title, metric.unit, metric.limit, &values)
}

fn gauge_figure(gauge: &GaugeSeries, points: &[UsagePoint], step_ms: u64) -> Html {
    // A volume is measured less often than once a step, and keeps its size until the next measurement.
    let (title, unit, valid_ms) = match gauge.kind.as_str() {
        "volume" => (format!("Volume {}", gauge.name), Unit::Bytes, u64::MAX),
        "connections" => ("Connections".to_owned(), Unit::Count, step_ms),
        _ => return html! {},
    };
    let value = |point: &UsagePoint| {
        let (_, value) =
            gauge.values.range(point.at_ms.saturating_sub(valid_ms)..=point.at_ms).next_back()?;
        point.figures.map(|_| *value as f64)
    };
    let values: Vec<_> = points.iter().map(value).collect();
    figure(&title, unit, (gauge.limit > 0).then_some(("limit", gauge.limit)), &values)
}

fn figure(title: &str, unit: Unit, limit: Option<(&str, u64)>, values: &[Option<f64>]) -> Html {
    let peak = values.iter().flatten().copied().reduce(f64::max);
    let summary = peak.map_or("no data".to_owned(), |peak| format!("peak {}", unit.format(peak)));
    let series = json!({"unit": unit.name(), "values": values, "limit": limit.map(|it| it.1)});
    let limit = limit.map(|(label, value)| format!("{label} {}", unit.format(value as f64)));

    html! { figure data-series=(series.to_string()) {
        figcaption {
            strong { (title) }
            span class="dim" { (summary) }
            @if let Some(limit) = limit { span class="dim limit" { (limit) } }
        }
        p class="reading" data-keep {}
        div role="img" aria-label={ (title) ", " (summary) } { div class="plot" data-keep {} }
    } }
}

/// Inserts an empty point where more than one step is missing, so that no line crosses that time.
fn with_gaps(points: &[UsagePoint], step_ms: u64) -> Vec<UsagePoint> {
    let mut all: Vec<UsagePoint> = Vec::new();
    for point in points {
        let next_ms = all.last().map_or(point.at_ms, |last| last.at_ms + step_ms);
        if point.at_ms > next_ms + step_ms {
            all.push(UsagePoint { at_ms: next_ms, figures: None });
        }
        all.push(*point);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_has_its_limit_and_a_gap_where_samples_are_missing() {
        let figures = Some(UsageFigures { cpu_milli: Some(20.0), ..Default::default() });
        let points = [100, 110, 500].map(|at_ms| UsagePoint { at_ms, figures });
        let gauge =
            |kind: &str| GaugeSeries { kind: kind.into(), values: [(100, 3)].into(), ..Default::default() };
        let gauges = &[gauge("connections"), gauge("volume")];
        let charts = Charts {
            from_ms: 0,
            until_ms: 600,
            step_ms: 10,
            points: &points,
            gauges,
            marks: &[],
            is_large: true,
        };
        let cpu = Metric::new("CPU", Unit::Millicores, |it| it.cpu_milli).with_limit("limit", 500);

        let html = charts.render(&[cpu]).into_string();
        for expected in [
            "[100,110,120,500]",
            "[20.0,20.0,null,20.0]",
            "CPU, peak 0.02 cores",
            "limit 0.5 cores",
            "[3.0,3.0,null,null]",
            "[3.0,3.0,null,3.0]",
        ] {
            assert!(html.contains(expected), "{html}");
        }
    }
}
