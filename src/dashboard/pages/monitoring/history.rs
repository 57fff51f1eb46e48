//! The tabs of an app's past: its incidents, and its archived requests. Each returns its command and its parts.

use super::usage;
use crate::chart::requests_url;
use crate::client::READ_TIMEOUT;
use crate::pages::Context;
use crate::widgets::{self, local_time, number, section};
use futures_util::TryStreamExt;
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use serde_json::Value;
use tonic::Status;

const REQUESTS_SHOWN: u32 = 100;

pub(in crate::pages) async fn incidents(context: &Context, app: &str) -> (String, Vec<Markup>) {
    let range = usage::range(context);
    let request =
        v1::IncidentsRequest { app: app.to_owned(), window_ms: range.window_ms, ..Default::default() };
    let body = match context.sample(rpc::history::INCIDENTS, request).await {
        Ok(reply) => html! {
            @if reply.incidents.is_empty() { p class="empty" { "No incident was recorded in this time." } }
            @for it in reply.incidents.iter().rev() { (incident(app, it)) }
            @if reply.omitted > 0 { p class="dim" { (reply.omitted) " more appear in shorter ranges." } }
            @for gap in &reply.unmeasured { p class="dim" { "No server recorded metrics from " (period(*gap)) "." } }
        },
        Err(error) => widgets::unavailable(&error),
    };

    let parts = vec![usage::charts(context, app).await, section("Incidents", html! {}, body)];
    (format!("nodectl why {app} --since {}", range.name), parts)
}

pub(in crate::pages) async fn requests(context: &Context, app: &str) -> (String, Vec<Markup>) {
    let hour_ago_ms = context.now_ms.saturating_sub(3_600_000) / 60_000 * 60_000;
    let since_ms = context.field("from").parse().unwrap_or(hour_ago_ms);
    let until_ms = context.field("until").parse::<u64>().ok();
    let request = v1::RequestHistoryRequest {
        target: app.to_owned(),
        since_ms: Some(since_ms),
        until_ms,
        tail: Some(REQUESTS_SHOWN),
        ..Default::default()
    };
    let problems = v1::RequestHistoryRequest { only_problems: true, ..request.clone() };
    let (problems, all) =
        futures_util::future::join(request_table(context, problems), request_table(context, request)).await;

    let scope = html! { span class="dim" {
        "The last " (REQUESTS_SHOWN) " from " (local_time(since_ms))
        @if let Some(until_ms) = until_ms { " to " (local_time(until_ms)) }
    } };
    let parts = vec![
        section("Failed and slow requests", scope.clone(), problems),
        section("All requests", scope, all),
    ];
    let until = until_ms.map(|ms| format!(" --until {}", widgets::rfc_3339(ms))).unwrap_or_default();
    (format!("nodectl logs {app} --access --since {}{until}", widgets::rfc_3339(since_ms)), parts)
}

fn incident(app: &str, incident: &v1::Incident) -> Markup {
    let time = incident.period.unwrap_or_default();
    html! {
        h3 { (period(time)) ": " (incident.symptoms.join(", ")) }
        p { (incident.summary) ". " a href=(requests_url(app, time.from_ms, time.until_ms)) { "Requests" } }
        ul class="lines" {
            @for path in &incident.paths {
                li {
                    code { (path.method) " " (path.path) }
                    ": " (path.errors) " failed, " (path.slow_requests) " slow, up to " (path.slowest_ms) " ms"
                }
            }
            @if incident.coincided.is_empty() { li class="dim" { "No recorded event coincided." } }
            @for mark in &incident.coincided {
                li { span class="dim" { "Coincided at " (local_time(mark.at_ms)) ": " } (mark.message) }
            }
            @for warning in &incident.warnings { li class="dim" { (widgets::prose(warning)) } }
        }
    }
}

fn period(period: v1::TimePeriod) -> Markup {
    html! { (local_time(period.from_ms)) " to " (local_time(period.until_ms)) }
}

async fn request_table(context: &Context, request: v1::RequestHistoryRequest) -> Markup {
    let search =
        async { context.client.stream(rpc::history::REQUESTS, request).await?.try_collect::<Vec<_>>().await };
    // Longer than the server's wait for a node that does not answer.
    let replies = match tokio::time::timeout(READ_TIMEOUT * 2, search).await {
        Ok(Ok(replies)) => replies,
        Ok(Err(error)) => return widgets::unavailable(&error),
        Err(_) => return widgets::unavailable(&Status::deadline_exceeded("the search took too long")),
    };

    let rows: Vec<Markup> =
        replies.iter().flat_map(|reply| &reply.lines).rev().filter_map(request_row).collect();
    let columns = ["Time", "Request", "Status", "Duration", "Release", "Cause"];
    html! {
        @for missing in replies.iter().flat_map(|reply| &reply.missing) {
            p class="dim" {
                "Requests " @if !missing.node.is_empty() { "of " (missing.node) " " }
                "may be missing: " (widgets::prose(&missing.reason)) "."
            }
        }
        (widgets::table(&columns, "None in this time.", &mut rows.into_iter()))
    }
}

fn request_row(line: &v1::FoundLogLine) -> Option<Markup> {
    let fields: Value = serde_json::from_slice(&line.line).ok()?;
    let text = |name: &str| fields[name].as_str().unwrap_or_default().to_owned();
    let duration_ms = fields["duration_ms"].as_f64()?;
    Some(html! { tr {
        td { (local_time(line.at_unix_nanos / 1_000_000)) }
        td { code { (text("method")) " " (text("path")) } }
        td { (fields["status"].to_string()) }
        td { (number(duration_ms)) " ms" }
        td { @if line.release > 0 { "v" (line.release) } }
        td { (text("cause")) }
    } })
}
