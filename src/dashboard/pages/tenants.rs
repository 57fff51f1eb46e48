//! The viewer's tenants, with their usage and quotas.

use super::{Context, Page};
use crate::widgets::{self, Bytes, button};
use crate::{identity, scope};
use maud::{Markup, html};
use nodectl_proto::v1;

pub(super) async fn render(context: &Context) -> Page {
    let reply = context.read::<v1::ListTenantsReply>("Tenants/List", v1::ListTenantsRequest::default()).await;
    let body = reply.map_or_else(|error| widgets::unavailable(&error), |reply| table(context, reply.tenants));
    let actions = html! {
        (widgets::filter("Filter tenants", context.field("q")))
        @if context.identity().is_administrator { (button("New tenant", "tenant-create", &[])) }
    };
    Page::new("Tenants", "nodectl tenant ls", vec![widgets::heading("Tenants", html! {}, actions), body])
}

fn table(context: &Context, mut tenants: Vec<v1::TenantView>) -> Markup {
    tenants.retain(|it| context.matches(&|| it.name.clone()));
    let mut rows = tenants.iter().map(|it| {
        let (usage, quota) = (it.usage.unwrap_or_default(), it.quota.unwrap_or_default());
        let cores = |milli: u64| (milli as f64 / 1000.0).to_string();
        let of_tenant = [("name", it.name.as_str())];
        html! { tr id={ "tenant-" (it.name) } {
            td { a href=(scope::url(&it.name, "")) { (it.name) } }
            td { (it.grant.as_ref().map_or("administrator", |grant| identity::role_name(grant.role()))) }
            td { (it.apps) }
            td { (share("Reserved CPU", usage.cpu_milli, quota.cpu_milli, cores)) }
            td { (share("Reserved memory", usage.memory_bytes, quota.memory_bytes, |it| Bytes(it).to_string())) }
            td { (share("Instances", usage.instances, quota.instances, |count| count.to_string())) }
            td class="end" { @if context.identity().is_administrator {
                (button("Quota", "tenant-quota", &of_tenant))
                @if it.name != "default" { (button("Remove", "tenant-remove", &of_tenant)) }
            } }
        } }
    });

    let columns = ["Tenant", "Your role", "Apps", "CPU", "Memory", "Instances", ""];
    widgets::table(&columns, "No tenant matches the filter.", &mut rows)
}

fn share(label: &str, used: u64, limit: Option<u64>, format: fn(u64) -> String) -> Markup {
    html! {
        (format(used))
        @if let Some(limit) = limit { " of " (format(limit)) " " (widgets::meter(label, used, limit)) }
    }
}
