//! The viewer's tenants, with their reservations and quotas, or their use in a period.

use super::{Context, Page};
use crate::states::Tone;
use crate::widgets::{self, Bytes};
use crate::{identity, scope};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

/// The value of the parameter `period`, the label, and the days. Live updates take the name `since` for themselves.
const PERIODS: [(&str, &str, u64); 4] =
    [("", "Reserved now", 0), ("24h", "Used in 24 hours", 1), ("7d", "7 days", 7), ("30d", "30 days", 30)];
const HOUR_MS: u64 = 3_600_000;

pub(super) async fn render(context: &Context) -> Page {
    let (since, _, days) =
        PERIODS.into_iter().find(|it| it.0 == context.field("period")).unwrap_or(PERIODS[0]);
    let tabs = period_tabs(since);

    let (command, body) = if since.is_empty() {
        let reply = context.read(rpc::tenants::LIST, v1::ListTenantsRequest::default()).await;
        ("nodectl tenant ls".to_owned(), reply.map(|reply| table(context, reply.tenants)))
    } else {
        let request = v1::TenantTotalsRequest { window_ms: days * 24 * HOUR_MS };
        let reply = context.sample(rpc::history::TENANT_TOTALS, request).await;
        (format!("nodectl tenant ls --since {since}"), reply.map(|reply| totals(context, reply)))
    };
    let body = body.unwrap_or_else(|error| widgets::unavailable(&error));

    let status =
        context.read(rpc::self_service::GET, v1::GetSelfServiceRequest::default()).await.unwrap_or_default();
    let is_on = status.policy.as_ref().is_some_and(|policy| policy.is_on);
    let facts = html! { @if is_on { span { "Users may create their own" } } };
    let obstacle = html! { @if is_on && !status.obstacle.is_empty() {
        p class="dim" { "You cannot create a tenant now: " (widgets::prose(&status.obstacle)) "." }
    } };

    let actions = html! {
        (widgets::filter("Filter tenants", context.field("q")))
        @if context.identity().is_administrator {
            (context.button("Self-service", "self-service", &[]))
            (context.button("New tenant", "tenant-create", &[]))
        } @else if is_on && status.obstacle.is_empty() {
            (context.button("New tenant", "tenant-create", &[]))
        }
    };
    Page::new("Tenants", &command, vec![widgets::heading("Tenants", facts, actions), tabs, body, obstacle])
}

fn period_tabs(since: &str) -> Html {
    let mut tabs = PERIODS
        .into_iter()
        .map(|(value, label, _)| (label, widgets::url("tenants", &[("period", value)]), value == since));
    widgets::tabs("Period", &mut tabs)
}

fn totals(context: &Context, mut reply: v1::TenantTotalsReply) -> Html {
    let hours = reply.measured_ms.max(1) as f64 / HOUR_MS as f64;
    let size = |gb_hours: f64| {
        html! {
            (widgets::number(gb_hours)) " GB-hours"
            div class="dim" { (widgets::number(gb_hours / hours)) " GB on average" }
        }
    };

    reply.tenants.retain(|it| context.matches(&|| it.tenant.clone()));
    let mut rows = reply.tenants.iter().map(|it| {
        html! { tr id={ "tenant-" (it.tenant) } {
            td { a href=(scope::url(&it.tenant, "")) { (it.tenant) } }
            td {
                (widgets::number(it.cpu_hours)) " hours"
                div class="dim" { (widgets::number(it.cpu_hours / hours)) " cores on average" }
            }
            td { (size(it.memory_gb_hours)) }
            td { (size(it.disk_gb_hours)) }
            td { (it.requests) }
        } }
    });

    html! {
        (widgets::table(&["Tenant", "CPU", "Memory", "Volumes", "Requests"], "No tenant matches the filter.", &mut rows))
        p class="dim" {
            "The history covers " (widgets::number(hours)) " hours of this period. Removed apps and volumes do not count."
        }
    }
}

fn table(context: &Context, mut tenants: Vec<v1::TenantView>) -> Html {
    tenants.retain(|it| context.matches(&|| it.name.clone()));
    let mut rows = tenants.iter().map(|it| {
        let (usage, quota) = (it.usage.unwrap_or_default(), it.quota.unwrap_or_default());
        let cores = |milli: u64| (milli as f64 / 1000.0).to_string();
        let (bytes, count) = (|bytes: u64| Bytes(bytes).to_string(), |count: u64| count.to_string());
        let is_owner = it.grant.as_ref().is_some_and(|grant| grant.role() == v1::TenantRole::Owner);
        let of_tenant = [("name", it.name.as_str())];
        html! { tr id={ "tenant-" (it.name) } {
            td { a href=(scope::url(&it.name, "")) { (it.name) } }
            td { (it.grant.as_ref().map_or("administrator", |grant| identity::role_name(grant.role()))) }
            td { (it.apps) }
            td { (share("Reserved CPU", usage.cpu_milli, quota.cpu_milli, cores)) }
            td { (share("Reserved memory", usage.memory_bytes, quota.memory_bytes, bytes)) }
            td { (share("Instances", usage.instances, quota.instances, count)) }
            td { (share("Running builds", usage.builds, quota.builds, count)) }
            td { (share("Images", usage.image_bytes, quota.image_bytes, bytes)) }
            td { (share("Volumes", usage.volumes, quota.volumes, count)) }
            td { (share("Volume size", usage.volume_bytes, quota.volume_bytes, bytes)) }
            td class="end" { @if context.identity().is_administrator {
                (context.button("Quota", "tenant-quota", &of_tenant))
                @if it.name != "default" && it.apps == 0 { (context.button("Remove", "tenant-remove", &of_tenant)) }
            } @else if is_owner && it.is_self_service && it.apps == 0 {
                (context.button("Remove", "tenant-remove", &of_tenant))
            } }
        } }
    });

    let columns = [
        "Tenant",
        "Your role",
        "Apps",
        "CPU",
        "Memory",
        "Instances",
        "Builds",
        "Images",
        "Volumes",
        "Volume size",
        "",
    ];
    widgets::table(&columns, "No tenant matches the filter.", &mut rows)
}

fn share(label: &str, used: u64, limit: Option<u64>, format: fn(u64) -> String) -> Html {
    html! {
        (format(used))
        @if let Some(limit) = limit {
            " of " (format(limit))
            div { @if used > limit { (widgets::badge((Tone::Degraded, "over quota"))) } @else { (widgets::meter(label, used, limit)) } }
        }
    }
}
