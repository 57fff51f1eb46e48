//! The viewer's tenants, with their usage and quotas.

use super::{Context, Page};
use crate::states::Tone;
use crate::widgets::{self, Bytes};
use crate::{identity, scope};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context) -> Page {
    let reply = context.read(rpc::tenants::LIST, v1::ListTenantsRequest::default()).await;
    let body = reply.map_or_else(|error| widgets::unavailable(&error), |reply| table(context, reply.tenants));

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
    Page::new(
        "Tenants",
        "nodectl tenant ls",
        vec![widgets::heading("Tenants", facts, actions), body, obstacle],
    )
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
