//! Silences, alert receivers, and the destinations that tenants' receivers may have.

use crate::actions::{Action, Declared, Form, Outcome, Work, announce, call, number};
use crate::identity::Right::{Administrator, AppDeployer, Owner};
use crate::widgets::plural;
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1;

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("silence", AppDeployer, |form| Box::pin(silence(form))).without_dry_run(),
    Action::new("unsilence", AppDeployer, unsilence).without_dry_run(),
    Action::reading("receiver-add", Owner, |form| Box::pin(add_receiver(form))).without_dry_run(),
    Action::new("receiver-test", Owner, test_receiver).without_dry_run(),
    Action::new("receiver-remove", Owner, remove_receiver).destructive(),
    Action::new("destination-add", Administrator, add_destination).without_dry_run(),
    Action::new("destination-remove", Administrator, remove_destination).destructive(),
];

/// Each kind of receiver with its label.
const KINDS: [(&str, &str); 8] = [
    ("slack", "Slack"),
    ("discord", "Discord"),
    ("telegram", "Telegram"),
    ("teams", "Microsoft Teams"),
    ("ntfy", "ntfy"),
    ("webhook", "Webhook, in Alertmanager's format"),
    ("email", "Email"),
    ("heartbeat", "Heartbeat, which notices the loss of the cluster"),
];
const TLS_MODES: [(&str, &str); 4] =
    [("", "As the URL implies"), ("starttls", "STARTTLS"), ("tls", "TLS"), ("none", "None")];

async fn silence(form: &mut Form) -> Declared {
    let context = form.context();
    let alert_id = form.subject("Silence", "id", "alert silence");
    let request = v1::ListAlertsRequest { all: true, stale: true, ..Default::default() };
    // The silence itself says so if there is no such alert.
    let alerts = context.read(rpc::alerts::LIST, request).await.unwrap_or_default().alerts;
    let alert = alerts.iter().find(|alert| alert.id == alert_id);
    let name = alert.map_or_else(|| "the alert".to_owned(), |it| format!("{} of {}", it.rule, it.subject));
    form.title = format!("Silence {name}");

    let hours = form.input("hours", "Hours").initial("1").required().value();
    let reason = form.input("reason", "Reason").option("--reason");
    let hours: u32 = number("the hours", &hours)?;
    if hours == 0 {
        form.object("The hours must be at least 1.".to_owned());
    }
    form.option("--for", &format!("{hours}h"));
    form.summary(format!("No receiver hears of {name} for {}.", plural(hours as usize, "hour")));

    let duration_ms = u64::from(hours) * 3_600_000;
    let request = v1::SilenceAlertsRequest { alert_id, duration_ms, reason, ..Default::default() };
    Ok(announce(rpc::alerts::SILENCE, request, format!("Silenced {name}.")))
}

fn unsilence(form: &mut Form) -> Declared {
    let id = form.subject("End silence", "id", "alert unsilence");
    form.title = "End the silence".to_owned();
    form.summary("Receivers hear of these alerts again.");
    Ok(announce(rpc::alerts::UNSILENCE, v1::UnsilenceAlertsRequest { id }, "Ended the silence.".to_owned()))
}

async fn add_receiver(form: &mut Form) -> Declared {
    let context = form.context();
    form.name("Add", "a receiver", "alert receiver add");
    let mut name = form.input("name", "Name").required().value();
    // An administrator who has opened a tenant adds a receiver to that tenant, not to the cluster.
    let identity = context.identity();
    if identity.is_administrator && !identity.sees_whole_cluster() {
        name = format!("{}/{name}", identity.tenant);
    }
    form.argument_or(&name, "NAME");

    let kind = form.input("kind", "Kind").choices(&KINDS).value();
    form.option(&format!("--{}", if kind == "email" { "smtp" } else { &kind }), "-");
    let request = declare_receiver(form, name.clone(), kind);
    let messages = if request.kind == "heartbeat" { "a request every minute" } else { "alerts" };
    form.summary(format!("Sends {messages} to this URL, which is stored encrypted and never shown again."));

    // The CLI's command exists to change a receiver too, so the server does not refuse this.
    if !form.consent_named("replace", "", "Replace the receiver of this name") && form.is_posted {
        let list =
            context.read(rpc::alerts::LIST_RECEIVERS, v1::ListAlertReceiversRequest::default()).await?;
        if list.receivers.iter().any(|it| it.name == name) {
            form.object(format!("Receiver {name} exists: choose another name, or replace it."));
            form.offer("replace");
        }
    }
    Ok(announce(rpc::alerts::SET_RECEIVER, request, format!("Saved receiver {name}.")))
}

/// The fields that a receiver of this `kind` has.
fn declare_receiver(form: &mut Form, name: String, kind: String) -> v1::SetAlertReceiverRequest {
    let url = form.input("url", "URL").secret().required().value();
    let mut request = v1::SetAlertReceiverRequest { name, url, ..Default::default() };
    match kind.as_str() {
        "email" => form.note("The URL is that of your mail server, such as smtp://USER@HOST:587."),
        "telegram" => form.note("The URL is https://api.telegram.org/botTOKEN/sendMessage?chat_id=CHAT."),
        "ntfy" => form.note("The URL is that of a topic, such as https://ntfy.sh/TOPIC."),
        _ => {}
    }

    if matches!(kind.as_str(), "email" | "ntfy" | "webhook" | "heartbeat") {
        request.password = form.input("password", "Password or token").hint("none").secret().verbatim();
        form.flag("--password-stdin", !request.password.is_empty());
    }
    if kind == "email" {
        request.from = form.input("from", "From").required().option("--from");
        request.to = form.input("to", "To").required().options("--to");
        request.tls = form.input("tls", "Encryption").choices(&TLS_MODES).option("--tls");
    }
    if kind != "heartbeat" {
        request.teams = form.input("teams", "Only the alerts of these teams").hint("all").options("--team");
        request.critical_only = form.switch("--critical-only", "Only critical alerts");
        request.deploys = form.switch("--deploys", "Also finished deploys");
    }
    v1::SetAlertReceiverRequest { kind, ..request }
}

fn test_receiver(form: &mut Form) -> Declared {
    let name = form.subject("Test", "name", "alert test");
    form.summary(format!("Sends a test notification to {name}."));
    let message = format!("Delivered to {name}.");
    Ok(announce(rpc::alerts::TEST_RECEIVER, v1::AlertReceiverName { name }, message))
}

fn remove_receiver(form: &mut Form) -> Declared {
    let name = form.subject("Remove", "name", "alert receiver rm");
    let message = format!("Removed receiver {name}.");
    Ok(announce(rpc::alerts::REMOVE_RECEIVER, v1::AlertReceiverName { name }, message))
}

fn add_destination(form: &mut Form) -> Declared {
    form.name("Allow", "a destination", "alert destination add");
    let destination = form.input("name", "Host or URL").hint("hooks.slack.com").required().argument();
    form.summary("The owner of any tenant can then make the servers send requests there.");
    Ok(change_destination(rpc::self_service::ADD_DESTINATION, destination, "Allowed"))
}

fn remove_destination(form: &mut Form) -> Declared {
    let destination = form.subject("Remove", "name", "alert destination rm");
    Ok(change_destination(rpc::self_service::REMOVE_DESTINATION, destination, "Removed"))
}

fn change_destination(
    method: Method<v1::AlertDestination, v1::AlertDestinationChange>,
    destination: String,
    verb: &'static str,
) -> Work {
    call(method, v1::AlertDestination { destination }, move |change| {
        Outcome::Done(match change.blocked_receivers.join(", ").as_str() {
            "" => format!("{verb} {}.", change.destination),
            names => format!("{verb} {}. These receivers are blocked: {names}.", change.destination),
        })
    })
}
