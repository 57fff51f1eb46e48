//! Requests for another tenant's app, the answers to them, and their values.

use super::variables;
use crate::actions::{Action, Declared, Form, Outcome, call};
use crate::identity::Right::{AppDeployer, Owner};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("dependency-request", AppDeployer, request).without_dry_run(),
    Action::new("dependency-withdraw", AppDeployer, withdraw).destructive(),
    Action::new("dependency-approve", Owner, approve),
    Action::new("dependency-set", Owner, set_values),
    Action::new("dependency-unset", Owner, unset_values).destructive(),
    Action::new("dependency-refuse", Owner, refuse),
    Action::new("dependency-revoke", Owner, revoke).destructive().urgent(),
];

fn request(form: &mut Form) -> Declared {
    form.name("Request", "a dependency", "network dependency request");
    let request = v1::DependencyChangeRequest {
        tenant: String::new(),
        app: form.input("app", "Your app").hint("shop").required().option("-a"),
        peer: form.input("peer", "The other tenant's app").hint("TENANT/APP").required().argument(),
        environment: form.input("environment", "Environment").hint("all").option("--environment"),
        reason: reason(form),
    };
    form.summary(format!("Asks the owners of {} to let {} call it.", request.peer, request.app));
    let done = format!("Requested {}.", request.peer);
    Ok(call(rpc::dependencies::REQUEST, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn withdraw(form: &mut Form) -> Declared {
    let request = dependency(form, "Withdraw", "withdraw");
    let done = format!("Withdrew the request for {}.", request.peer);
    Ok(call(rpc::dependencies::WITHDRAW, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn refuse(form: &mut Form) -> Declared {
    let request =
        v1::DependencyChangeRequest { reason: reason(form), ..dependency(form, "Refuse", "refuse") };
    let done = format!("Refused {}.", request.peer);
    Ok(call(rpc::dependencies::REFUSE, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn revoke(form: &mut Form) -> Declared {
    let request =
        v1::DependencyChangeRequest { reason: reason(form), ..dependency(form, "Revoke", "revoke") };
    let done = format!("Revoked the approval of {}.", request.peer);
    Ok(call(rpc::dependencies::REVOKE, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn approve(form: &mut Form) -> Declared {
    let request = with_values(approval(form, "Approve", "approve"), form)?;
    let done = format!("Approved {}.", request.peer);
    Ok(call(rpc::dependencies::APPROVE, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn set_values(form: &mut Form) -> Declared {
    let request = with_values(approval(form, "Set values for", "set"), form)?;
    "Set".clone_into(&mut form.verb);
    let done = format!("Changed the values for {}.", request.peer);
    Ok(call(rpc::dependencies::SET_VALUES, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

fn unset_values(form: &mut Form) -> Declared {
    let mut request = approval(form, "Unset a value for", "unset");
    "Unset".clone_into(&mut form.verb);
    request.unset = vec![form.input("unset", "Name").required().argument()];
    let done = format!("Changed the values for {}.", request.peer);
    Ok(call(rpc::dependencies::SET_VALUES, request, |reply| Outcome::changed(reply.changed, done, &[])))
}

/// The dependency of the button's row.
fn dependency(form: &mut Form, verb: &str, subcommand: &str) -> v1::DependencyChangeRequest {
    let peer = form.subject(verb, "peer", &format!("network dependency {subcommand}"));
    let environment = form.parameter("scope");
    form.option("--environment", &environment);
    if !environment.is_empty() {
        form.title = format!("{verb} {peer} in {environment}");
    }
    v1::DependencyChangeRequest { app: form.app(), peer, environment, ..Default::default() }
}

/// As [`dependency`], but a request for all environments can be answered for one.
fn approval(form: &mut Form, verb: &str, subcommand: &str) -> v1::DependencyValuesRequest {
    let v1::DependencyChangeRequest { app, peer, mut environment, .. } = dependency(form, verb, subcommand);
    if environment.is_empty() {
        environment =
            form.input("environment", "Only in this environment").hint("all").option("--environment");
    }
    v1::DependencyValuesRequest { app, peer, environment, ..Default::default() }
}

fn with_values(
    request: v1::DependencyValuesRequest,
    form: &mut Form,
) -> Result<v1::DependencyValuesRequest, Status> {
    let field =
        form.input("values", "Values, as NAME=VALUE lines").hint("stored encrypted, and never shown again");
    let values = variables::parse(&field.lines(4).secret().verbatim())?;
    form.option("--from-file", if values.is_empty() { "" } else { ".env" });
    let values = values.into_iter().map(|(name, value)| (name, value.into_bytes())).collect();
    Ok(v1::DependencyValuesRequest { values, ..request })
}

fn reason(form: &mut Form) -> String {
    form.input("reason", "Reason").hint("optional").option("--reason")
}
