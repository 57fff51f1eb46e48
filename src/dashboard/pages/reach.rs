//! The environment of an app, and the apps and networks that it may connect to.

use super::Context;
use crate::states;
use crate::widgets::{link, section};
use maud::{Html, html};
use nodectl_proto::v1;
use std::collections::BTreeSet;

/// Empty for an app without an environment whose connections are not limited.
pub(super) fn render(context: &Context, status: &v1::AppStatus) -> Html {
    let network = states::spec(status).and_then(|spec| spec.network.clone()).unwrap_or_default();
    let environment = states::environment(status);
    if environment.is_empty() && !network.is_isolated && network.egress.is_none() {
        return html! {};
    }

    let named = named_apps(&network, &context.identity().tenant);
    let body = html! {
        @if !environment.is_empty() { p { "This app runs the environment " strong { (environment) } "." } }
        p { (describe_apps(&network)) }
        @if !named.is_empty() { p { "It names: " @for (index, name) in named.iter().enumerate() {
            @if index > 0 { ", " }
            @if context.is_database(name) { (link("databases", name)) }
            @else if context.app(name).is_some() { (link("apps", name)) }
            @else { (name) }
        } "." } }
        @if let Some(egress) = &network.egress { p {
            @if egress.groups.is_empty() { "It reaches no network outside the cluster." }
            @else { "Outside the cluster, it reaches only: " (egress.groups.join(", ")) "." }
        } }
    };
    html! { div id="reach" { (section("What it may reach", html! {}, body)) } }
}

/// Its dependencies and databases. Those of another tenant have that in their name.
fn named_apps(network: &v1::NetworkSpec, tenant: &str) -> BTreeSet<String> {
    let dependencies = network.depends_on.iter().map(|it| match it.tenant.as_deref() {
        Some(other) if other != tenant => format!("{other}/{}", it.app),
        _ => it.app.clone(),
    });
    dependencies.chain(network.attached.values().cloned()).collect()
}

fn describe_apps(network: &v1::NetworkSpec) -> String {
    match &network.confinement {
        _ if network.is_isolated => "It reaches only the apps and databases that it names.".to_owned(),
        None => "It reaches every app of the tenant that accepts it, in any environment.".to_owned(),
        Some(confinement) if confinement.is_limited => {
            let names = confinement.production.iter().map(|name| format!(", and {name}"));
            let closed = format!("apps that are deployed as production{}", String::from_iter(names));
            format!("It reaches the tenant's other apps, except for these, unless it names them: {closed}.")
        }
        Some(_) => {
            "It reaches its own and other test environments. Of production's apps and databases, it reaches \
                    only those that it names."
                .to_owned()
        }
    }
}
