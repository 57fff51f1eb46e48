//! Alerts, silences and receivers.

use crate::pages::{Context, Page};
use crate::states::Tone;
use crate::widgets::{self, badge, prose, section, time};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

const SUMMARY_MAX: usize = 3;

async fn list(context: &Context, app: &str, all: bool) -> Result<v1::AlertList, Status> {
    let request = v1::ListAlertsRequest { app: app.to_owned(), all, stale: true, ..Default::default() };
    context.read(rpc::alerts::LIST, request).await
}

/// The firing alerts of an app, or of the whole cluster. Empty if there are none.
pub(in crate::pages) async fn summary(context: &Context, app: &str) -> Html {
    let mut alerts = list(context, app, false).await.unwrap_or_default().alerts;
    let all = alerts.clone();
    alerts.retain(|alert| is_firing(alert, &all));

    let body = html! { ul class="attention" { @for alert in alerts.iter().take(SUMMARY_MAX) {
        li {
            (widgets::word_badge(&alert.severity)) div {
                @if let Some((tenant, _)) = alert.app.split_once('/') { (tenant) ": " }
                (prose(&alert.summary)) " " span class="dim" { (time(alert.started_at_ms)) }
            }
        }
    } } };

    let title = format!("{} firing", widgets::plural(alerts.len(), "alert"));
    html! { @if !alerts.is_empty() { (section(&title, html! { a href="/ui/alerts" { "All alerts" } }, body)) } }
}

pub(in crate::pages) async fn render(context: &Context) -> Page {
    let (alerts, silences) = match list(context, "", true).await {
        Ok(reply) => (alerts(context, &reply.alerts), silences(context, &reply.silences)),
        Err(error) => (widgets::unavailable(&error), widgets::unavailable(&error)),
    };

    let (receivers, destinations) = if context.identity().has_in_whole_tenant(v1::TenantRole::Owner) {
        (receivers(context).await, destinations(context).await)
    } else {
        (html! {}, html! {})
    };
    let parts = vec![
        widgets::heading("Alerts", html! {}, widgets::filter("Filter alerts", context.field("q"))),
        alerts,
        section("Silences", html! {}, silences),
        receivers,
        destinations,
    ];
    Page::new("Alerts", "nodectl alert ls --all", parts)
}

/// A covered alert fires for a viewer who cannot see the one that covers it, as it does for the tenant's receivers.
fn is_firing(alert: &v1::AlertView, visible: &[v1::AlertView]) -> bool {
    alert.status == "firing"
        || (alert.status == "covered" && visible.iter().all(|it| it.id != alert.covered_by))
}

fn alerts(context: &Context, alerts: &[v1::AlertView]) -> Html {
    let matching: Vec<_> = alerts
        .iter()
        .filter(|it| context.matches(&|| format!("{} {} {} {}", it.rule, it.status, it.summary, it.team)))
        .collect();
    let mut rows = matching.into_iter().map(|it| html! { tr id={ "alert-" (it.id) } {
        td { (widgets::word_badge(if is_firing(it, alerts) { &it.severity } else { &it.status })) }
        td { (it.rule) }
        td { @if it.app.is_empty() { (it.subject) } @else { a href=(app_url(&it.app)) { (it.subject) } } }
        td class="wrap wide" {
            (prose(&it.summary))
            div class="dim" {
                (prose(&it.fix)) @if !it.runbook.is_empty() {
                    " " (widgets::external_link(&it.runbook, "Runbook"))
                }
            }
            @if !it.details.is_empty() { details { summary { "Details" } pre { (it.details) } } }
        }
        td { (time(it.started_at_ms)) }
        td class="end" { @if is_firing(it, alerts) && context.may_deploy(&it.app) { (context.button("Silence", "silence", &[("id", it.id.as_str())])) } }
    } });

    let columns = ["State", "Rule", "Subject", "Summary", "Started", ""];
    html! { div class="stacked" { (widgets::table(&columns, "No alerts in the last hour.", &mut rows)) } }
}

fn silences(context: &Context, silences: &[v1::AlertSilence]) -> Html {
    let mut rows = silences.iter().map(|it| {
        let scope = format!("{} {} {}", it.rule, it.app, it.subject);
        html! { tr id={ "silence-" (it.id) } {
            td { @if scope.trim().is_empty() { "all alerts" } @else { (scope) } }
            td { (time(it.ends_at_ms)) }
            td { (it.created_by) }
            td class="wrap" { (it.reason) }
            td class="end" { @if context.may_deploy(&it.app) { (context.button("End", "unsilence", &[("id", it.id.as_str())])) } }
        } }
    });

    widgets::table(&["Matches", "Ends", "By", "Reason", ""], "No silences.", &mut rows)
}

async fn receivers(context: &Context) -> Html {
    let mut receivers =
        match context.read(rpc::alerts::LIST_RECEIVERS, v1::ListAlertReceiversRequest::default()).await {
            Ok(reply) => reply.receivers,
            Err(error) => return section("Receivers", html! {}, widgets::unavailable(&error)),
        };

    // An administrator's list has the cluster's receivers, and every tenant's as `TENANT/NAME`.
    let identity = context.identity();
    if !identity.sees_whole_cluster() {
        receivers.retain(|it| it.name.split_once('/').is_none_or(|(tenant, _)| tenant == identity.tenant));
    }

    let mut rows = receivers.iter().map(|it| {
        let named = [("name", it.name.as_str())];
        let is_own = !identity.is_administrator || identity.sees_whole_cluster() || it.name.contains('/');
        html! { tr id={ "receiver-" (it.name) } {
            td { (it.name) @if !is_own { span class="dim" { " of the cluster" } } }
            td { (it.kind) @if it.critical_only { ", critical only" } @if it.deploys { span class="dim" { " with deploys" } } }
            td { @if it.teams.is_empty() { "all" } @else { (it.teams.join(", ")) } }
            td class="wrap" { @if !it.error.is_empty() { (badge((Tone::Failed, "failing"))) " " (it.error) } }
            td class="end" { @if is_own { (context.button("Test", "receiver-test", &named)) (context.button("Remove", "receiver-remove", &named)) } }
        } }
    });

    let empty = if identity.is_administrator {
        "No receivers: alerts are shown here, but sent nowhere."
    } else {
        "This tenant has no receivers of its own."
    };
    let table = widgets::table(&["Receiver", "Kind", "Teams", "Delivery", ""], empty, &mut rows);
    section("Receivers", context.button("Add receiver", "receiver-add", &[]), table)
}

/// Empty if they cannot be read.
async fn destinations(context: &Context) -> Html {
    let Ok(reply) =
        context.read(rpc::self_service::LIST_DESTINATIONS, v1::ListAlertDestinationsRequest::default()).await
    else {
        return html! {};
    };

    let mut rows = reply.destinations.iter().map(|it| {
        html! { tr {
            td { code { (it) } }
            td class="end" { (context.button("Remove", "destination-remove", &[("name", it.as_str())])) }
        } }
    });

    let empty = "None: tenants can have no receivers until an administrator allows a destination.";
    let actions = context.button("Allow", "destination-add", &[]);
    section(
        "Destinations for tenants' receivers",
        actions,
        widgets::table(&["Destination", ""], empty, &mut rows),
    )
}

/// In an administrator's list, `app` starts with its tenant.
fn app_url(app: &str) -> String {
    match app.split_once('/') {
        Some((tenant, app)) => crate::scope::url(tenant, &format!("apps/{app}")),
        None => format!("/ui/apps/{app}"),
    }
}
