//! The dialogs and actions for alert receivers, and for the destinations that tenants' receivers may have.

use super::dialogs::{Content, checkbox};
use super::{Outcome, is_checked, unknown_action};
use crate::pages::Context;
use crate::widgets::quote;
use maud::{Markup, html};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1;
use tonic::Status;

pub(super) const ACTIONS: [&str; 5] =
    ["receiver-add", "receiver-test", "receiver-remove", "destination-add", "destination-remove"];

pub(super) fn open_dialog(action: &str, context: &Context) -> Result<Content, Status> {
    let name = context.field("name");
    let (title, command, body) = match action {
        "receiver-add" => {
            let command = format!("alert receiver add {}NAME --KIND -", tenant_prefix(context));
            ("Add a receiver".to_owned(), command, receiver_fields())
        }
        "receiver-test" => {
            let body = html! { p { "It gets a test notification now." } };
            (format!("Test {name}"), format!("alert test {}", quote(name)), body)
        }
        "receiver-remove" => {
            let body = html! { p { "It gets no more alerts." } };
            (format!("Remove {name}"), format!("alert receiver rm {}", quote(name)), body)
        }
        "destination-add" => {
            let body = html! {
                label {
                    "Host or URL" input name="name" required placeholder="hooks.slack.com" spellcheck="false"
                        autocomplete="off" autocapitalize="off";
                }
                p class="dim" { "The owner of any tenant can then make the servers send requests there." }
            };
            ("Allow a destination".to_owned(), "alert destination add HOST".to_owned(), body)
        }
        "destination-remove" => {
            let body = html! { p { "Tenants' receivers there get no more alerts, unless another destination covers them." } };
            (format!("Remove {name}"), format!("alert destination rm {}", quote(name)), body)
        }
        _ => return Err(unknown_action()),
    };
    Ok((title, command, body))
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let (client, name) = (&context.client, context.field("name").trim());
    let message = match action {
        "receiver-add" => {
            client.write(rpc::alerts::SET_RECEIVER, receiver(context)).await?;
            format!("Saved receiver {name}.")
        }
        "receiver-test" => {
            client.write(rpc::alerts::TEST_RECEIVER, v1::AlertReceiverName { name: name.to_owned() }).await?;
            format!("Delivered to {name}.")
        }
        "receiver-remove" => {
            client
                .write(rpc::alerts::REMOVE_RECEIVER, v1::AlertReceiverName { name: name.to_owned() })
                .await?;
            format!("Removed receiver {name}.")
        }
        "destination-add" => {
            change_destination(context, rpc::self_service::ADD_DESTINATION, "Allowed").await?
        }
        "destination-remove" => {
            change_destination(context, rpc::self_service::REMOVE_DESTINATION, "Removed").await?
        }
        _ => return Err(unknown_action()),
    };

    Ok(Outcome::Done(message))
}

async fn change_destination(
    context: &Context,
    method: Method<v1::AlertDestination, v1::AlertDestinationChange>,
    verb: &str,
) -> Result<String, Status> {
    let request = v1::AlertDestination { destination: context.field("name").to_owned() };
    let change = context.client.write(method, request).await?;

    Ok(match change.blocked_receivers.join(", ").as_str() {
        "" => format!("{verb} {}.", change.destination),
        names => format!("{verb} {}. These receivers are blocked: {names}.", change.destination),
    })
}

/// An administrator who has opened a tenant adds a receiver to that tenant, not to the cluster.
fn tenant_prefix(context: &Context) -> String {
    let identity = context.identity();
    if identity.is_administrator && !identity.sees_whole_cluster() {
        format!("{}/", identity.tenant)
    } else {
        String::new()
    }
}

fn receiver_fields() -> Markup {
    html! {
        div class="columns" {
            label { "Name" input name="name" required spellcheck="false" autocomplete="off" autocapitalize="off"; }
            label { "Kind" select name="kind" {
                @for kind in ["slack", "discord", "telegram", "teams", "ntfy", "webhook", "email", "heartbeat"] { option { (kind) } }
            } }
        }
        label {
            "URL" input class="secret" name="url" required placeholder="https://… or smtp://USER@HOST"
                spellcheck="false" autocomplete="off" autocapitalize="off";
        }
        label {
            "Password or bearer token" input class="secret" name="password" placeholder="none" spellcheck="false"
                autocomplete="off" autocapitalize="off";
        }
        div class="columns" {
            label { "From" input name="from" placeholder="for email" autocapitalize="off" data-flag="--from"; }
            label { "To" input name="to" placeholder="for email" autocapitalize="off" data-flag="--to"; }
        }
        label { "Teams" input name="teams" placeholder="all" autocapitalize="off"; }
        (checkbox("critical_only", "Only critical alerts (--critical-only)", false))
        (checkbox("deploys", "Also finished deploys (--deploys)", false))
        p class="dim" { "The URL and the password are stored encrypted, and are never shown again." }
    }
}

fn receiver(context: &Context) -> v1::SetAlertReceiverRequest {
    let field = |name: &str| context.field(name).trim().to_owned();
    let list = |name: &str| -> Vec<String> {
        context
            .field(name)
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .map(str::to_owned)
            .collect()
    };

    v1::SetAlertReceiverRequest {
        name: format!("{}{}", tenant_prefix(context), field("name")),
        kind: field("kind"),
        url: field("url"),
        password: context.field("password").to_owned(),
        teams: list("teams"),
        critical_only: is_checked(context, "critical_only"),
        deploys: is_checked(context, "deploys"),
        from: field("from"),
        to: list("to"),
        ..Default::default()
    }
}
