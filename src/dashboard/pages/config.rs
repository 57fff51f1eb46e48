//! An app's variables, plain and secret, with their origins.

use super::Context;
use crate::states::Tone;
use crate::widgets::{self, badge, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, app: &str) -> Vec<Html> {
    let key =
        v1::ConfigKey { tenant: String::new(), owner: Some(v1::config_key::Owner::App(app.to_owned())) };
    let body = match context.read(rpc::config::SHOW, v1::ShowConfigRequest { key: Some(key) }).await {
        Ok(reply) => variables(context, app, &reply),
        Err(error) => widgets::unavailable(&error),
    };

    let actions = html! {
        (widgets::filter("Filter variables", context.field("q")))
        (context.button("Add variables", "variables", &[("app", app)]))
    };
    vec![section("Variables", actions, body)]
}

fn variables(context: &Context, app: &str, reply: &v1::ShowConfigReply) -> Html {
    let values: Vec<_> = reply.values.iter().filter(|it| context.matches(&|| it.variable.clone())).collect();
    let mut rows = values.into_iter().map(|it| {
        let parameters = [("app", app), ("name", it.variable.as_str())];
        html! { tr id={ "variable-" (it.variable) } {
            td { code { (it.variable) } }
            // For a secret, the API sends only its name and version.
            td class="wrap" { @if it.is_secret { span class="dim" title=(it.value) { "secret" } } @else { code { (it.value) } } }
            td { (describe_origin(&it.origin)) @if it.pending { " " (badge((Tone::Changing, "not deployed"))) } }
            td class="end" {
                // The app that publishes a variable, or the database, decides its value.
                @if !it.origin.starts_with("dependency ") {
                    (context.button("Edit", if it.is_secret && it.password.is_none() { "app-secret" } else { "config-set" }, &parameters))
                }
                @if matches!(it.origin.as_str(), "config set" | "[env]") { (context.button("Unset", "config-unset", &parameters)) }
            }
        } }
    });

    let (warnings, notes): (Vec<String>, Vec<String>) =
        reply.notes.iter().cloned().partition(|note| widgets::is_warning(note));
    html! {
        (widgets::message(&warnings.join("\n")))
        (widgets::table(&["Variable", "Value", "Origin", ""], "No variables.", &mut rows))
        (widgets::list(&notes))
    }
}

/// The API's names are those of the CLI and the manifest, which a user of the dashboard may never have seen.
fn describe_origin(origin: &str) -> String {
    match (origin, origin.split_once(' ')) {
        ("config set", _) => "set on the app".to_owned(),
        ("[env]", _) => "deployed with the app".to_owned(),
        (_, Some(("set", name))) => format!("shared set {name}"),
        (_, Some(("dependency", name))) => format!("from {name}"),
        _ => origin.to_owned(),
    }
}
