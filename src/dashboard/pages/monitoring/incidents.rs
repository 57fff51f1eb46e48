//! An app's incidents, and the recent ones of all apps for the overview.

use super::period::{DAY, Period};
use super::usage;
use crate::pages::Context;
use crate::states::Tone;
use crate::widgets::{self, local_time, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

const RECENT_MAX: usize = 5;
/// The time that the charts show on each side of an incident.
const MARGIN_MS: u64 = 600_000;
/// The kinds of event that may cause an incident, and the label and the page of the control that helps.
const CONTROLS: [(&[&str], &str, &str); 9] = [
    (&["deploy", "setting", "probe", "crash"], "Roll back", "apps/APP?tab=releases"),
    (&["oom-kill", "cpu-throttling"], "Raise its limits", "apps/APP?tab=settings"),
    (&["traffic"], "See its clients", "apps/APP?tab=requests"),
    (&["traffic", "scale", "stop"], "Scale or start it", "apps/APP"),
    (&["database"], "See its databases", "databases?q=APP"),
    (&["unrouted", "certificate"], "Change its domains", "apps/APP?tab=routes"),
    (&["job", "job-failed"], "Pause or retry the job", "apps/APP?tab=jobs"),
    (&["volume", "backup-pause"], "See its volumes", "apps/APP?tab=volumes"),
    (&["node", "node-busy", "node-lost", "instance"], "See its instances", "apps/APP"),
];

/// Returns the equivalent command, and the parts of the tab.
pub(in crate::pages) async fn render(context: &Context, app: &str) -> (String, Vec<Html>) {
    let period = Period::of(context);
    let request = v1::IncidentsRequest {
        app: app.to_owned(),
        window_ms: period.range.window_ms,
        since_ms: period.since_ms,
        until_ms: period.until_ms,
        ..Default::default()
    };
    let body = match context.sample(rpc::history::INCIDENTS, request).await {
        Ok(reply) => html! {
            @if reply.incidents.is_empty() { p class="empty" { "No incident was recorded in this time." } }
            @for it in reply.incidents.iter().rev() { (details(context, app, it)) }
            @if reply.omitted > 0 { p class="dim" { (reply.omitted) " more appear in shorter ranges." } }
            @for gap in &reply.unmeasured { p class="dim" { "No server recorded metrics from " (bounds(*gap)) "." } }
        },
        Err(error) => widgets::unavailable(&error),
    };

    let parts = vec![section("Incidents", html! {}, body), usage::charts(context, app).await];
    (format!("nodectl why {app} {}", period.flags()), parts)
}

/// The newest incidents of the last day. Empty without apps.
pub(in crate::pages) async fn recent(context: &Context) -> Html {
    let all_tenants = context.identity().sees_whole_cluster();
    let cluster_apps = context.snapshot.cluster.as_ref().map_or(0, |cluster| cluster.apps);
    if context.apps().is_empty() && !(all_tenants && cluster_apps > 0) {
        return html! {};
    }

    let request =
        v1::IncidentsRequest { window_ms: DAY.window_ms, brief: true, all_tenants, ..Default::default() };
    let body = match context.sample(rpc::history::INCIDENTS, request).await {
        Ok(reply) if reply.incidents.is_empty() => {
            html! { p class="empty" { "None was recorded in the last 24 hours." } }
        }
        Ok(reply) => html! {
            ul class="attention" id="incidents" { @for it in reply.incidents.iter().rev().take(RECENT_MAX) { (summary(it, &context.identity().tenant)) } }
            (widgets::omitted(reply.incidents.len() + reply.omitted as usize, RECENT_MAX))
        },
        Err(error) => widgets::unavailable(&error),
    };
    section("Recent incidents", widgets::hint("nodectl why --since 24h"), body)
}

/// `tenant` is the open one.
fn summary(incident: &v1::Incident, tenant: &str) -> Html {
    let time = incident.period.unwrap_or_default();
    let around = v1::TimePeriod {
        from_ms: time.from_ms.saturating_sub(MARGIN_MS),
        until_ms: time.until_ms.saturating_add(MARGIN_MS),
    };
    let symptom = incident.symptoms.first().map_or("incident", String::as_str);
    let tone = if matches!(symptom, "down" | "failing" | "crashed") { Tone::Failed } else { Tone::Degraded };

    html! { li {
        (widgets::badge((tone, symptom)))
        div {
            @if !incident.app.is_empty() {
                @let is_own = incident.tenant.is_empty() || incident.tenant == tenant;
                @let prefix = if is_own { String::new() } else { format!("t/{}/", incident.tenant) };
                a href=(url(&format!("{prefix}apps/{}", incident.app), "incidents", around)) {
                    @if !is_own { (incident.tenant) "/" } (incident.app)
                }
            } @else if !incident.node.is_empty() {
                a href=(url(&format!("nodes/{}", incident.node), "metrics", around)) { (incident.node) }
            } @else {
                "The cluster"
            }
            ", " (widgets::time(time.from_ms)) ": " (widgets::prose(&incident.summary))
            @if let Some(mark) = incident.coincided.first() { div class="dim" { "Likeliest cause: " (event(mark)) } }
        }
    } }
}

fn details(context: &Context, app: &str, incident: &v1::Incident) -> Html {
    let time = incident.period.unwrap_or_default();
    html! { div class="incident" {
        h3 { (bounds(time)) ": " (incident.symptoms.join(", ")) }
        p {
            (widgets::prose(&incident.summary)) @if !incident.origin.is_empty() { "; " (incident.origin) } ". "
            @if incident.requests > 0 { a href=(url(&format!("apps/{app}"), "requests", time)) { "Requests" } }
        }
        ul class="lines" {
            @if incident.coincided.is_empty() && incident.new_lines.is_empty() && incident.last_lines.is_empty() {
                li class="dim" { "Nothing else was recorded at that time." }
            }
            @if let Some(mark) = incident.coincided.first() {
                li { span class="dim" { "Likeliest cause, at " (local_time(mark.at_ms)) ": " } (event(mark)) }
            }
            @for line in &incident.new_lines { (new_line(line)) }
            @for path in &incident.paths {
                li {
                    code { (path.method) " " (path.path) }
                    ": " (path.errors) " failed, " (path.slow_requests) " slow, up to " (path.slowest_ms) " ms"
                }
            }
            @for warning in &incident.warnings { li class="dim" { (widgets::prose(warning)) } }
        }
        @if context.is_database(app) {
            p { a class="button" href={ "/ui/databases/" (app) } { "See its sessions and members" } }
        } @else {
            (controls(app, incident))
        }
        @if !incident.last_lines.is_empty() {
            p class="dim" { "The last lines of " (incident.last_lines_of) ":" }
            pre class="output" tabindex="0" { (incident.last_lines.join("\n")) }
        }
        (other_events(incident))
    } }
}

/// The events besides the likeliest cause, folded and in the order of time.
fn other_events(incident: &v1::Incident) -> Html {
    let mut marks: Vec<&v1::HistoryMark> = incident.coincided.iter().skip(1).collect();
    marks.sort_by_key(|mark| mark.at_ms);
    html! { @if !marks.is_empty() { details {
        summary { (widgets::plural(marks.len(), "other event")) " of that time" }
        ul class="lines" { @for mark in &marks {
            li { span class="dim" { (local_time(mark.at_ms)) ": " } (event(mark)) }
        } }
    } } }
}

fn controls(app: &str, incident: &v1::Incident) -> Html {
    let has_event =
        |kinds: &[&str]| incident.coincided.iter().any(|mark| kinds.contains(&mark.kind.as_str()));
    html! { p {
        @for (_, label, page) in CONTROLS.iter().filter(|(kinds, ..)| has_event(kinds)) {
            a class="button" href={ "/ui/" (page.replace("APP", app)) } { (label) } " "
        }
        @if incident.errors > 0 { a class="button" href={ "/ui/apps/" (app) "?tab=settings" } { "Start maintenance" } }
    } }
}

fn event(mark: &v1::HistoryMark) -> Html {
    html! { (mark.message) @if !mark.by.is_empty() { ", by " (mark.by) } }
}

fn new_line(line: &v1::IncidentLine) -> Html {
    html! { li class="quote" {
        span class="dim" {
            "New in the log of " (line.source) ", " (line.count) @if line.is_count_partial { "+" } "×"
            @if line.earlier_count > 0 { " (" (line.earlier_count) "× before)" } ": "
        }
        code { (line.text) }
    } }
}

fn bounds(period: v1::TimePeriod) -> Html {
    html! { (local_time(period.from_ms)) " to " (local_time(period.until_ms)) }
}

fn url(path: &str, tab: &str, period: v1::TimePeriod) -> String {
    let from = period.from_ms.to_string();
    let until = period.until_ms.to_string();
    widgets::url(path, &[("tab", tab), ("from", &from), ("until", &until)])
}
