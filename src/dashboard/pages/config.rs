//! An app's variables with their origins, and the names of the tenant's secrets.

use super::Context;
use crate::states::Tone;
use crate::widgets::{self, badge, button, section};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, app: &str) -> Vec<Markup> {
    let key =
        v1::ConfigKey { tenant: String::new(), owner: Some(v1::config_key::Owner::App(app.to_owned())) };
    let body = match context.read(rpc::config::SHOW, v1::ShowConfigRequest { key: Some(key) }).await {
        Ok(reply) => variables(context, app, &reply),
        Err(error) => widgets::unavailable(&error),
    };

    let actions = html! {
        (widgets::filter("Filter variables", context.field("q")))
        (button("Set variable", "config-set", &[("app", app)]))
        (button("Set secret variable", "app-secret", &[("app", app)]))
    };
    vec![section("Variables", actions, body), secrets(context).await]
}

fn variables(context: &Context, app: &str, reply: &v1::ShowConfigReply) -> Markup {
    let values: Vec<_> = reply.values.iter().filter(|it| context.matches(&|| it.variable.clone())).collect();
    let mut rows = values.into_iter().map(|it| {
        let parameters = [("app", app), ("name", it.variable.as_str())];
        html! { tr id={ "variable-" (it.variable) } {
            td { code { (it.variable) } }
            // For a secret, the API sends only its name and version.
            td class="wrap" { @if it.is_secret { span class="dim" { (it.value) } } @else { code { (it.value) } } }
            td { (it.origin) @if it.pending { " " (badge((Tone::Changing, "not deployed"))) } }
            td class="end" {
                (button("Edit", if it.is_secret { "app-secret" } else { "config-set" }, &parameters))
                @if matches!(it.origin.as_str(), "config set" | "[env]") { (button("Unset", "config-unset", &parameters)) }
            }
        } }
    });

    html! {
        (widgets::table(&["Variable", "Value", "Origin", ""], "No variables.", &mut rows))
            (widgets::list(&reply.notes))
    }
}

pub(super) async fn secrets(context: &Context) -> Markup {
    let body =
        match context.read(rpc::secrets::LIST, v1::ListSecretsRequest::default()).await {
            Ok(reply) => {
                let mut rows = reply.secrets.iter().map(|it| html! { tr id={ "secret-" (it.name) } {
                td { code { (it.name) } }
                td { (it.version) }
                td { (widgets::time(it.set_at_ms)) " by " (it.set_by) }
                td class="wrap" { @for user in &it.used_by { (widgets::link("apps", &user.app)) " " } }
                td class="end" { (button("Replace", "secret-set", &[("name", it.name.as_str())])) }
            } });
                widgets::table(&["Secret", "Version", "Set", "Used by", ""], "No secrets.", &mut rows)
            }
            Err(error) => widgets::unavailable(&error),
        };

    let is_allowed = context.identity().has_in_whole_tenant(v1::TenantRole::Deployer);
    section("Secrets", html! { @if is_allowed { (button("Set secret", "secret-set", &[])) } }, body)
}
