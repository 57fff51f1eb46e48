//! Maintenance mode and blocked clients.

use crate::actions::{Action, Declared, Form, Outcome, Work, call, optional_number, words};
use crate::identity::Right::AppDeployer;
use nodectl_proto::rpc::{self, Method};
use nodectl_proto::v1;
use prost::Message;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("maintenance-on", AppDeployer, start_maintenance).destructive().urgent(),
    Action::new("maintenance-off", AppDeployer, end_maintenance).urgent(),
    Action::new("block-add", AppDeployer, block).urgent(),
    Action::new("block-remove", AppDeployer, unblock).urgent(),
];

fn start_maintenance(form: &mut Form) -> Declared {
    let app = form.app();
    let present = form.context().app(&app).and_then(|status| status.maintenance.clone());
    let verb = if present.is_some() { "Change maintenance" } else { "Start maintenance" };
    form.name(verb, &format!("of {app}"), "app maintenance on");
    if present.is_none() {
        form.undo("maintenance-off", &[("app", app.as_str())]);
    }

    let present = present.unwrap_or_default();
    let field = form.input("message", "Message for visitors").hint("Back at noon");
    let message = field.initial(&present.message).option("--message");
    let field = form.input("allow", "Addresses that still get through").hint("none");
    let allow = field.initial(&present.allow.join(" ")).options("--allow");
    let request = v1::SetMaintenanceRequest { app, on: true, message, allow, ..Default::default() };
    Ok(control(rpc::controls::SET_MAINTENANCE, request))
}

fn end_maintenance(form: &mut Form) -> Declared {
    let app = form.app();
    form.name("End maintenance", &format!("of {app}"), "app maintenance off");
    if let Some(present) = form.context().app(&app).and_then(|status| status.maintenance.clone()) {
        let allow = present.allow.join(" ");
        form.undo(
            "maintenance-on",
            &[("app", app.as_str()), ("message", present.message.as_str()), ("allow", allow.as_str())],
        );
    }
    Ok(control(rpc::controls::SET_MAINTENANCE, v1::SetMaintenanceRequest { app, ..Default::default() }))
}

fn block(form: &mut Form) -> Declared {
    let app = form.app();
    form.name("Block", "clients", "ingress block add");
    let networks =
        words(&form.input("networks", "Addresses or networks").hint("203.0.113.0/24").required().value());
    form.argument_or(&networks.join(","), "CIDR");
    if let [network] = networks.as_slice() {
        form.undo("block-remove", &[("app", app.as_str()), ("network", network.as_str())]);
    }

    let hours = form.input("hours", "Hours").initial("1").hint("until it is removed").value();
    let hours: Option<u32> = optional_number("the hours", &hours)?;
    if hours == Some(0) {
        form.object("the hours must be at least 1, or empty for a block without an end".to_owned());
    }
    form.option("--for", &hours.map(|hours| format!("{hours}h")).unwrap_or_default());

    let duration_ms = u64::from(hours.unwrap_or(0)) * 3_600_000;
    Ok(control(
        rpc::controls::ADD_BLOCKS,
        v1::AddBlocksRequest { app, networks, duration_ms, ..Default::default() },
    ))
}

/// Without the parameter `app`, the entry is the cluster's.
fn unblock(form: &mut Form) -> Declared {
    let app = form.app();
    let networks = vec![form.subject("Unblock", "network", "ingress block rm")];
    Ok(control(rpc::controls::REMOVE_BLOCKS, v1::RemoveBlocksRequest { app, networks, ..Default::default() }))
}

fn control<Q: Message>(method: Method<Q, v1::ControlReply>, request: Q) -> Work {
    call(method, request, |reply| Outcome::changed(reply.changed, format!("Done: {}.", reply.summary), &[]))
}
