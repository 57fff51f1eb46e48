//! An app's stored requests and their clients, and the form that filters them.

use super::period::Period;
use crate::client::READ_TIMEOUT;
use crate::pages::{Context, controls};
use crate::states::{self, Tone};
use crate::widgets::{self, input, local_time, number, section};
use futures_util::TryStreamExt;
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use serde_json::Value;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tonic::Status;

const REQUESTS_SHOWN: u32 = 100;
const CLIENTS_SHOWN: usize = 5;
const FILTERS: [&str; 5] = ["path", "status", "client", "instance", "duration"];

/// The names of an app's present instances, by the id that the access log has.
type Instances = BTreeMap<String, String>;

/// A line of the access log. An absent text is empty.
struct Request {
    at_ms: u64,
    method: String,
    path: String,
    status: u64,
    cause: String,
    duration_ms: f64,
    instance: Option<String>,
    is_cache_hit: bool,
    release: u64,
    client: String,
    /// The app that made the request, if it came from inside the cluster.
    caller: String,
}

/// Returns the equivalent command, and the parts of the tab.
pub(in crate::pages) async fn render(context: &Context, status: &v1::AppStatus) -> (String, Vec<Html>) {
    let app = states::app_name(status);
    let period = Period::of(context);
    let instances: Instances = status
        .instances
        .iter()
        .map(|it| (it.id.to_string(), format!("{}.{}", it.process, it.slot)))
        .collect();
    let is_filtered = FILTERS.iter().any(|name| !context.field(name).trim().is_empty());

    let (first, second) = match request(context, app, period) {
        Err(error) => (failure(&error), html! {}),
        Ok(request) if is_filtered => {
            (list(context, "Matching requests", request, &instances).await, html! {})
        }
        Ok(request) => {
            let problems = v1::RequestHistoryRequest { only_problems: true, ..request.clone() };
            let problems = list(context, "Failed and slow requests", problems, &instances);
            futures_util::future::join(problems, list(context, "All requests", request, &instances)).await
        }
    };

    let blocked = controls::blocked_clients(context, app).await;
    let filters = section(period.title(), period.links(context, &FILTERS), form(context, &instances));
    (format!("nodectl logs {app} --access {}", period.flags()), vec![filters, first, second, blocked])
}

fn request(context: &Context, app: &str, period: Period) -> Result<v1::RequestHistoryRequest, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let min_duration_ms = match context.field("duration").trim() {
        "" => 0,
        text => text.parse().map_err(|_| {
            Status::invalid_argument(format!("invalid duration {text:?}: use whole milliseconds"))
        })?,
    };
    Ok(v1::RequestHistoryRequest {
        target: app.to_owned(),
        since_ms: Some(period.since_ms.unwrap_or(context.now_ms.saturating_sub(period.range.window_ms))),
        until_ms: period.until_ms,
        tail: Some(REQUESTS_SHOWN),
        status: field("status").to_lowercase(),
        path: field("path"),
        client: field("client"),
        instance: field("instance"),
        min_duration_ms,
        ..Default::default()
    })
}

fn form(context: &Context, instances: &Instances) -> Html {
    let chosen = context.field("instance");
    html! { form class="search filters" method="get" action=(widgets::url(&context.path, &[])) data-keep {
        @for name in ["tab", "range", "from", "until"] { input type="hidden" name=(name) value=(context.field(name)); }
        (input("Path contains", "path", context.field("path"), "any", false))
        (input("Status", "status", context.field("status"), "404 or 5xx", false))
        (input("Client", "client", context.field("client"), "any address", false))
        label { "Instance" select name="instance" {
            option value="" { "any" }
            @for (id, name) in instances { option value=(id) selected[id == chosen] { (name) } }
            @if !chosen.is_empty() && !instances.contains_key(chosen) { option value=(chosen) selected { "#" (chosen) } }
        } }
        label { "At least (ms)" input type="number" min="0" name="duration" value=(context.field("duration")) placeholder="0"; }
        button class="primary" { "Filter" }
    } }
}

async fn list(
    context: &Context,
    title: &str,
    request: v1::RequestHistoryRequest,
    instances: &Instances,
) -> Html {
    let app = request.target.clone();
    let has_all_kinds = !request.only_problems;
    let search =
        async { context.client.stream(rpc::history::REQUESTS, request).await?.try_collect::<Vec<_>>().await };
    // Longer than the server's wait for a node that does not answer.
    let replies = match tokio::time::timeout(READ_TIMEOUT * 2, search).await {
        Ok(Ok(replies)) => replies,
        Ok(Err(error)) => return failure(&error),
        Err(_) => return failure(&Status::deadline_exceeded("the search took too long")),
    };

    let lines = replies.iter().flat_map(|reply| &reply.lines).rev();
    let requests: Vec<Request> = lines.filter_map(Request::parse).collect();
    let hits = requests.iter().filter(|it| it.is_cache_hit).count();
    let scope = html! {
        @if requests.len() >= REQUESTS_SHOWN as usize { span class="dim" { "The newest " (REQUESTS_SHOWN) } }
        @if hits > 0 { span class="dim" { (hits) " of " (requests.len()) " came from the cache" } }
    };

    let mut rows = requests.iter().map(|request| row(context, request, instances));
    let columns = ["Time", "Request", "Status", "Duration", "Answered by", "Release", "Client"];
    let body = html! {
        @for missing in replies.iter().flat_map(|reply| &reply.missing) {
            p class="dim" {
                "Requests " @if !missing.node.is_empty() { "of " (missing.node) " " }
                "may be missing: " (widgets::prose(&missing.reason)) "."
            }
        }
        @if has_all_kinds { (busiest_clients(context, &app, &requests)) }
        div class="stacked requests" { (widgets::table(&columns, "None in this time.", &mut rows)) }
    };
    section(title, scope, body)
}

fn failure(error: &Status) -> Html {
    match error.code() {
        tonic::Code::InvalidArgument => html! { p class="error" role="alert" { (error.message()) } },
        _ => widgets::unavailable(error),
    }
}

/// The clients with most of the listed requests, each with the button that blocks it.
fn busiest_clients(context: &Context, app: &str, requests: &[Request]) -> Html {
    let mut counts = BTreeMap::<&str, usize>::new();
    // A block applies to visitors, and not to the apps of the cluster.
    for request in requests.iter().filter(|it| it.caller.is_empty() && !it.client.is_empty()) {
        *counts.entry(&request.client).or_default() += 1;
    }
    let mut clients = Vec::from_iter(counts);
    clients.sort_by_key(|(_, count)| Reverse(*count));

    html! { @if !clients.is_empty() { ul class="clients" aria-label="The busiest clients" {
        @for (client, count) in clients.iter().take(CLIENTS_SHOWN) { li {
            a href=(narrowed_url(context, "client", client)) { (client) }
            span class="dim" { (widgets::plural(*count, "request")) }
            (context.button("Block", "block-add", &[("app", app), ("networks", *client)]))
        } }
    } } }
}

fn row(context: &Context, request: &Request, instances: &Instances) -> Html {
    let tone = match request.status {
        500.. => Tone::Failed,
        400..500 => Tone::Degraded,
        _ => Tone::Ready,
    };

    html! { tr {
        td class="dim" { (local_time(request.at_ms)) }
        td class="wrap wide" { code { (request.method) " " (request.path) } div class="dim" { (request.cause) } }
        td { (widgets::badge((tone, &request.status.to_string()))) }
        td { (number(request.duration_ms)) " ms" }
        td {
            @if let Some(id) = &request.instance {
                a href=(narrowed_url(context, "instance", id)) {
                    @if let Some(name) = instances.get(id) { (name) } @else { "#" (id) }
                }
            } @else if request.is_cache_hit { "cache" }
        }
        td { @if request.release > 0 { "v" (request.release) } }
        td {
            @if !request.caller.is_empty() { "app " (request.caller) }
            @else if !request.client.is_empty() { a href=(narrowed_url(context, "client", &request.client)) { (request.client) } }
        }
    } }
}

/// The open page, with `value` for one of its filters.
fn narrowed_url(context: &Context, filter: &str, value: &str) -> String {
    let names = ["tab", "range", "from", "until"].into_iter().chain(FILTERS);
    let fields: Vec<_> =
        names.map(|name| (name, if name == filter { value } else { context.field(name) })).collect();
    widgets::url(&context.path, &fields)
}

impl Request {
    /// `None` for a damaged line.
    fn parse(line: &v1::FoundLogLine) -> Option<Self> {
        let fields: Value = serde_json::from_slice(&line.line).ok()?;
        let text = |name: &str| fields[name].as_str().unwrap_or_default().to_owned();
        Some(Self {
            at_ms: line.at_unix_nanos / 1_000_000,
            method: text("method"),
            path: text("path"),
            status: fields["status"].as_u64()?,
            cause: text("cause"),
            duration_ms: fields["duration_ms"].as_f64()?,
            instance: fields["instance"].as_u64().map(|id| id.to_string()),
            is_cache_hit: fields["cache"] == "hit",
            release: line.release,
            client: text("client"),
            caller: text("caller"),
        })
    }
}
