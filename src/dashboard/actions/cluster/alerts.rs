//! Silences, alert receivers, and the destinations that tenants' receivers may have.

use crate::actions::{Action, Declared, Form, Outcome, Work, announce, call, number};
use crate::identity::Right::{Administrator, AppDeployer, Owner};
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("silence", AppDeployer, silence).without_dry_run(),
    Action::new("unsilence", AppDeployer, unsilence).without_dry_run(),
    Action::reading("receiver-add", Owner, |form| Box::pin(add_receiver(form))).without_dry_run(),
    Action::new("receiver-test", Owner, test_receiver).without_dry_run(),
    Action::new("receiver-remove", Owner, remove_receiver).destructive(),
    Action::new("destination-add", Administrator, add_destination).without_dry_run(),
    Action::new("destination-remove", Administrator, remove_destination).destructive(),
];

const KINDS: [&str; 8] = ["slack", "discord", "telegram", "teams", "ntfy", "webhook", "email", "heartbeat"];
const TLS_MODES: [&str; 4] = ["", "starttls", "tls", "none"];

fn silence(form: &mut Form) -> Declared {
    let alert_id = form.subject("Silence alert", "id", "alert silence");
    let hours: u32 = number("the hours", &form.input("hours", "Hours").initial("1").required().value())?;
    form.option("--for", &format!("{hours}h"));
    let request = v1::SilenceAlertsRequest {
        alert_id,
        duration_ms: u64::from(hours) * 3_600_000,
        reason: form.input("reason", "Reason").option("--reason"),
        ..Default::default()
    };
    Ok(announce(rpc::alerts::SILENCE, request, "Silenced the alert.".to_owned()))
}

fn unsilence(form: &mut Form) -> Declared {
    let id = form.subject("End silence", "id", "alert unsilence");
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

    let kind = form.input("kind", "Kind").among(&KINDS).value();
    form.option(&format!("--{}", if kind == "email" { "smtp" } else { &kind }), "-");
    let request = v1::SetAlertReceiverRequest {
        name: name.clone(),
        kind,
        url: form.input("url", "URL").hint("https://… or smtp://USER@HOST").secret().required().value(),
        password: form.input("password", "Password or bearer token").hint("none").secret().verbatim(),
        from: form.input("from", "From").hint("for email").option("--from"),
        to: form.input("to", "To").hint("for email").options("--to"),
        tls: form
            .input("tls", "Encryption")
            .hint("for email; as the URL implies")
            .among(&TLS_MODES)
            .option("--tls"),
        teams: form.input("teams", "Teams").hint("all").options("--team"),
        critical_only: form.switch("--critical-only", "Only critical alerts"),
        deploys: form.switch("--deploys", "Also finished deploys"),
        ..Default::default()
    };
    form.flag("--password-stdin", !request.password.is_empty());
    form.note("The URL and the password are stored encrypted, and are never shown again.");

    // The CLI's command exists to change a receiver too, so the server does not refuse this.
    if !form.consent_named("replace", "", "Replace the receiver of this name") && form.is_posted {
        let list =
            context.read(rpc::alerts::LIST_RECEIVERS, v1::ListAlertReceiversRequest::default()).await?;
        if list.receivers.iter().any(|it| it.name == name) {
            form.object(format!(
                "receiver {name} exists: choose another name, or tick the box that replaces it"
            ));
        }
    }
    Ok(announce(rpc::alerts::SET_RECEIVER, request, format!("Saved receiver {name}.")))
}

fn test_receiver(form: &mut Form) -> Declared {
    let name = form.subject("Test", "name", "alert test");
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
    form.note("The owner of any tenant can then make the servers send requests there.");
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
