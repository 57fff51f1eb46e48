//! Requests for another tenant's app, the answers to them, and their values.

use super::dialogs::{dialog, dialog_url};
use super::{Outcome, unknown_action};
use crate::pages::Context;
use crate::widgets::{input, quote};
use maud::{Markup, html};
use nodectl_project::dotenv;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 6] = [
    "dependency-request",
    "dependency-withdraw",
    "dependency-approve",
    "dependency-set",
    "dependency-refuse",
    "dependency-revoke",
];

pub(super) fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let (app, peer, scope) = (context.field("app"), context.field("peer"), context.field("scope"));
    let reason =
        html! { label { "Reason (optional)" input name="reason" maxlength="200" autocomplete="off"; } };
    let affected =
        if scope.is_empty() { "every environment".to_owned() } else { format!("environment {scope}") };

    let (verb, title, body) = match action {
        "dependency-request" => {
            let body = html! {
                (input("Your app", "app", "", "shop", true))
                (input("The other tenant's app", "peer", "", "TENANT/APP", true))
                (input("Environment (optional)", "environment", "", "all", false))
                (reason)
            };
            let command = "network dependency request TENANT/APP -a APP";
            return Ok(dialog("Request a dependency", &dialog_url(context), body, command, "Request", false));
        }
        "dependency-withdraw" => (
            "Withdraw",
            format!("Withdraw the request for {peer}"),
            html! { p { (app) " loses its request or approval in " (affected) ", and the values that came with it." } },
        ),
        "dependency-approve" => (
            "Approve",
            format!("Approve {peer}"),
            html! { p { (peer) " can then connect to every port of " (app) "." } (value_fields(scope)) },
        ),
        "dependency-set" => (
            "Save",
            format!("Values for {peer}"),
            html! {
                p { (peer) " is deployed again with the new values. Others keep theirs." }
                (value_fields(scope))
                (input("Remove these values", "unset", "", "NAME NAME", false))
            },
        ),
        "dependency-refuse" => (
            "Refuse",
            format!("Refuse {peer}"),
            html! { p { "This answers its pending request in " (affected) ". It can ask again." } (reason) },
        ),
        "dependency-revoke" => (
            "Revoke",
            format!("Revoke the approval of {peer}"),
            html! { p { "This ends its approval in " (affected) ". Without one, its connections to " (app) " are closed." } (reason) },
        ),
        _ => return Err(unknown_action()),
    };

    let flag = if scope.is_empty() { String::new() } else { format!(" --environment {}", quote(scope)) };
    let file = if action == "dependency-set" { " --from-file FILE" } else { "" };
    let command =
        format!("network {} {} -a {}{flag}{file}", action.replace('-', " "), quote(peer), quote(app));
    let is_destructive = matches!(verb, "Withdraw" | "Revoke");
    Ok(dialog(&title, &dialog_url(context), body, &command, verb, is_destructive))
}

fn value_fields(scope: &str) -> Markup {
    html! {
        @if scope.is_empty() { (input("Only in this environment (optional)", "environment", "", "all", false)) }
        label {
            "Values, as NAME=VALUE lines (optional)"
            textarea class="secret" name="values" rows="4" spellcheck="false" autocomplete="off" {}
        }
        p class="dim" { "Values are stored encrypted, reach only that app, and are never shown again." }
    }
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let (app, peer) = (field("app"), field("peer"));
    let environment =
        Some(field("scope")).filter(|scope| !scope.is_empty()).unwrap_or_else(|| field("environment"));

    let change = v1::DependencyChangeRequest {
        tenant: String::new(),
        app: app.clone(),
        peer: peer.clone(),
        environment: environment.clone(),
        reason: field("reason"),
    };
    let values = || {
        let values =
            dotenv::parse(&context.field("values").replace("\r\n", "\n")).map_err(|(line, problem)| {
                Status::invalid_argument(format!("line {line} of the values: {problem}"))
            })?;
        let values = values.into_iter().map(|(name, value)| (name, value.into_bytes())).collect();
        let unset = field("unset").replace(',', " ").split_whitespace().map(str::to_owned).collect();
        let (tenant, peer) = (String::new(), peer.clone());
        Ok::<_, Status>(v1::DependencyValuesRequest { tenant, app, peer, environment, values, unset })
    };

    let client = &context.client;
    let (reply, done) = match action {
        "dependency-request" => (client.write(rpc::dependencies::REQUEST, change).await?, "Requested"),
        "dependency-withdraw" => {
            (client.write(rpc::dependencies::WITHDRAW, change).await?, "Withdrew the request for")
        }
        "dependency-approve" => (client.write(rpc::dependencies::APPROVE, values()?).await?, "Approved"),
        "dependency-set" => {
            (client.write(rpc::dependencies::SET_VALUES, values()?).await?, "Changed the values for")
        }
        "dependency-refuse" => (client.write(rpc::dependencies::REFUSE, change).await?, "Refused"),
        "dependency-revoke" => {
            (client.write(rpc::dependencies::REVOKE, change).await?, "Revoked the approval of")
        }
        _ => return Err(unknown_action()),
    };
    let done = format!("{done} {peer}.");

    let headline = if reply.changed { done } else { "Nothing changed.".to_owned() };
    Ok(Outcome::Done([vec![headline], reply.notes].concat().join("\n")))
}
