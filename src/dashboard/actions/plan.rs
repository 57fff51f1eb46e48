//! Shows the server's dry run of the request that a dialog's button sends, and holds the button to it.
//!
//! `assets/plan.js` posts the form to `do/try/ACTION`. The action then runs as usual, but its client sends the first
//! change to `DryRuns/Show` and stops. The button's request carries the fingerprint of the plan that was shown.

use crate::client::{Client, Intent};
use crate::pages::Context;
use crate::widgets;
use maud::{Markup, html};
use nodectl_proto::v1;
use serde_json::{Value, json};
use tonic::Code;

/// The actions that do nothing before their first change, which has a dry run.
const ACTIONS: [&str; 28] = [
    "abort",
    "app-secret",
    "config-set",
    "config-unset",
    "cordon",
    "db-detach",
    "db-remove",
    "domain-add",
    "domain-remove",
    "drain",
    "pause",
    "promote",
    "remove",
    "restart",
    "resume",
    "rollback",
    "scale",
    "secret-set",
    "settings",
    "start",
    "stop",
    "token-revoke",
    "uncordon",
    "undelete",
    "user-remove",
    "user-role",
    "variables",
    "visibility",
];
/// These work even if no plan could be shown.
const URGENT_ACTIONS: [&str; 2] = ["abort", "stop"];
/// Stands for the fingerprint of a plan that could not be made.
const NO_PLAN: &str = "none";

/// The purpose of the action's changes, from the request of `plan.js`.
pub(super) fn intent(context: &Context) -> Intent {
    match context.field("plan") {
        _ if is_dry_run(context) => Intent::DryRun,
        "" => Intent::Change,
        shown => Intent::Confirm(shown.to_owned()),
    }
}

/// It has a path of its own, because a server of the previous release would ignore a field, and make the change.
pub(super) fn is_dry_run(context: &Context) -> bool {
    context.path.starts_with("do/try/")
}

/// The place for the plan in a dialog that posts to `url`.
pub(super) fn region(url: &str) -> Markup {
    let path = url.split('?').next().unwrap_or_default();
    html! { @if ACTIONS.iter().any(|action| path.ends_with(&format!("/do/{action}"))) {
        div class="fields" data-plan aria-live="polite" { p class="dim" { "Asking the server what this changes…" } }
    } }
}

/// Runs the action as far as its first change, and returns the reply for `plan.js`.
pub(super) async fn dry_run(action: &str, context: &Context) -> Value {
    if !ACTIONS.contains(&action) {
        return json!({"error": "this action has no plan"});
    }

    let result = Box::pin(super::run(action, context)).await;
    let (body, fingerprint) = match (context.client.dry_run(), result) {
        (Some(dry_run), _) => (render(&dry_run, &context.client), dry_run.fingerprint),
        (None, Ok(_)) => (html! { p { "Nothing changes." } }, NO_PLAN.to_owned()),
        (None, Err(error)) => {
            // A server of the previous release has no dry runs.
            let is_needed = error.code() != Code::Unimplemented && !URGENT_ACTIONS.contains(&action);
            let body = html! { p class="dim" { "No plan: " (widgets::prose(error.message())) } };
            (body, if is_needed { NO_PLAN } else { "" }.to_owned())
        }
    };
    json!({"plan": context.scope().apply(body).into_string(), "fingerprint": fingerprint})
}

fn render(dry_run: &v1::DryRun, client: &Client) -> Markup {
    html! {
        @if dry_run.effects.is_empty() && dry_run.apps.is_empty() { p { "Nothing changes." } }
        (widgets::list(&dry_run.effects))
        @for app in &dry_run.apps {
            @if dry_run.apps.len() > 1 { h3 { (app.app) } }
            (widgets::differences(&app.differences))
        }
        (widgets::message(&client.remarks().join("\n")))
    }
}
