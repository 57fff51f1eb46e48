//! An app's addresses, domains, routing rules and certificates.

use super::Context;
use crate::states::{self, Tone};
use crate::widgets::{self, badge, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, status: &v1::AppStatus) -> Vec<Html> {
    let addresses = html! { ul class="lines" {
        @for url in &status.urls { li { (widgets::external_link(url, url)) } }
        @if let Some(internal) = &status.internal {
            li { code { (internal.name) } span class="dim" { " inside the cluster" } }
        }
        @if status.urls.is_empty() && status.internal.is_none() {
            li class="dim" { "No process listens on a port." }
        }
    } };

    // Each of the two makes the server go through all routes of the cluster.
    let app = states::app_name(status);
    let request = v1::ListRoutesRequest { app: app.to_owned(), ..Default::default() };
    let (routes, (domains, has_domains)) =
        tokio::join!(context.read(rpc::routing::LIST, request), domains(context, app));
    let (rules, certificates) = match routes {
        Ok(reply) => (rules(&reply.routes), certificates(context, &reply.routes).await),
        Err(error) => (widgets::unavailable(&error), widgets::unavailable(&error)),
    };

    let (has_release, is_private) = (status.release.is_some(), states::is_private(status));
    let visibility = html! {
        @if is_private {
            span class="dim" { "Private" } (context.button("Make public", "visibility", &[("app", app), ("public", "1")]))
        } @else if has_release && !has_domains {
            (context.button("Make private", "visibility", &[("app", app)]))
        }
    };
    let add = html! { @if has_release && !is_private { (context.button("Add domain", "domain-add", &[("app", app)])) } };
    vec![
        section("Addresses", visibility, addresses),
        section("Domains", add, domains),
        section("Routes", html! {}, rules),
        section("Certificates", html! {}, certificates),
    ]
}

/// The table, and whether it has a row.
async fn domains(context: &Context, app: &str) -> (Html, bool) {
    let request = v1::ListDomainsRequest { app: app.to_owned(), ..Default::default() };
    let domains = match context.read(rpc::edits::LIST_DOMAINS, request.clone()).await {
        Ok(reply) => reply.domains,
        Err(error) => return (widgets::unavailable(&error), false),
    };

    if domains.is_empty() {
        return (html! { p class="empty" { "No domains of its own." } }, false);
    }

    // DNS may be slow, so its answers follow when they are in.
    let request = v1::ListDomainsRequest { check_dns: true, ..request };
    let checked = context.sample(rpc::edits::LIST_DOMAINS, request).await.unwrap_or_default();
    let mut rows = domains.iter().map(|it| {
        let check = checked.domains.iter().find(|other| other.host == it.host);
        let dns: (Tone, &str) = match check.map(|check| check.dns.as_str()) {
            None => (Tone::Changing, "checking"),
            Some("ok") => (Tone::Ready, "points here"),
            Some("elsewhere") => (Tone::Degraded, "points elsewhere"),
            Some("missing") => (Tone::Failed, "no record"),
            Some(_) => (Tone::Stopped, "unknown"),
        };
        html! { tr id={ "domain-" (it.host) } {
            td { (widgets::external_link(&it.url, &it.host)) }
            td { (badge(dns)) }
            td { @if it.certificate.is_empty() { "none" } @else { (widgets::word_badge(&it.certificate)) } }
            td { (it.processes.join(", ")) }
            td class="wrap dim" { @if let Some(check) = check { (widgets::prose(&check.advice)) } }
            td class="end" { (context.button("Remove", "domain-remove", &[("app", app), ("host", it.host.as_str())])) }
        } }
    });

    let columns = ["Host", "DNS", "Certificate", "Process", "Note", ""];
    (widgets::table(&columns, "", &mut rows), true)
}

fn rules(routes: &[v1::RouteView]) -> Html {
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

async fn certificates(context: &Context, routes: &[v1::RouteView]) -> Html {
    if !context.identity().has_in_whole_tenant(v1::TenantRole::Viewer) {
        return html! { p class="empty" { "Certificates need a role in the whole tenant." } };
    }

    let reply = context.read(rpc::ingress::LIST_CERTIFICATES, v1::ListCertificatesRequest::default()).await;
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
