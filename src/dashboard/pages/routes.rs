//! An app's addresses, routing rules and certificates.

use super::Context;
use crate::states;
use crate::widgets::{self, section};
use maud::{Markup, html};
use nodectl_proto::v1;

pub(super) async fn render(context: &Context, status: &v1::AppStatus) -> Vec<Markup> {
    let addresses = html! { ul class="lines" {
        @for url in &status.urls { li { (widgets::external_link(url, url)) } }
        @if let Some(internal) = &status.internal {
            li { code { (internal.name) } span class="dim" { " inside the cluster" } }
        }
        @if status.urls.is_empty() && status.internal.is_none() {
            li class="dim" { "No process listens on a port." }
        }
    } };

    let request = v1::ListRoutesRequest { app: states::app_name(status).to_owned(), ..Default::default() };
    let (rules, certificates) = match context.read::<v1::ListRoutesReply>("Routing/List", request).await {
        Ok(reply) => (rules(&reply.routes), certificates(context, &reply.routes).await),
        Err(error) => (widgets::unavailable(&error), widgets::unavailable(&error)),
    };
    vec![
        section("Addresses", html! {}, addresses),
        section("Routes", html! {}, rules),
        section("Certificates", html! {}, certificates),
    ]
}

fn rules(routes: &[v1::RouteView]) -> Markup {
    let mut rows = routes.iter().map(|it| {
        html! { tr {
            td { (it.host.as_deref().unwrap_or("any")) }
            td { code { (it.path) } }
            td { (it.process) }
            td { (it.ready_backends) }
            td class="wrap" { code { (it.options.join(" ")) } }
        } }
    });

    widgets::table(&["Host", "Path", "Process", "Ready", "Options"], "No routes.", &mut rows)
}

async fn certificates(context: &Context, routes: &[v1::RouteView]) -> Markup {
    if !context.identity().has_in_whole_tenant(v1::TenantRole::Viewer) {
        return html! { p class="empty" { "Certificates need a role in the whole tenant." } };
    }

    let reply = context.read::<v1::CertificateList>("Ingress/ListCertificates", ()).await;
    let mut certificates = match reply {
        Ok(reply) => reply.certificates,
        Err(error) => return widgets::unavailable(&error),
    };
    let hosts: Vec<&str> = routes.iter().filter_map(|route| route.host.as_deref()).collect();
    certificates.retain(|it| it.hosts.iter().any(|name| hosts.iter().any(|host| covers(name, host))));

    let mut rows = certificates.iter().map(|it| {
        html! { tr {
            td class="wrap" { (it.hosts.join(", ")) }
            td { (widgets::word_badge(&it.status)) }
            td { (it.source) }
            td { (it.issuer) }
            td { @if let Some(at) = it.not_after_ms { (widgets::time(at)) } }
            td class="wrap dim" { (widgets::prose(&it.detail)) }
        } }
    });

    let columns = ["Hosts", "State", "Source", "Issuer", "Expires", "Note"];
    widgets::table(&columns, "No stored certificate covers these hosts.", &mut rows)
}

fn covers(name: &str, host: &str) -> bool {
    name == host
        || name.strip_prefix("*.").is_some_and(|parent| host.split_once('.').is_some_and(|it| it.1 == parent))
}
