//! The maintenance of nodes, and the control of stored operations.

use crate::actions::{Action, Declared, Form, Outcome, Work, announce, call, consents, operate};
use crate::identity::Right::{Administrator, Deployer};
use crate::sign_in::copyable;
use crate::widgets;
use maud::html;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
    Action::new("node-add", Administrator, add_node).without_dry_run(),
    Action::new("cordon", Administrator, cordon).urgent(),
    Action::new("uncordon", Administrator, uncordon),
    Action::new("drain", Administrator, drain).destructive(),
    Action::new("node-reboot", Administrator, reboot).destructive(),
    Action::new("node-leave", Administrator, leave).destructive(),
    Action::new("node-remove", Administrator, remove_dead_node).destructive(),
    Action::new("operation-cancel", Deployer, undo).destructive().urgent(),
    Action::new("operation-abandon", Deployer, abandon).destructive().urgent(),
    Action::new("operation-resume", Deployer, resume),
];

const ROLES: [(&str, &str); 2] =
    [("worker", "Worker: only runs apps"), ("server", "Server: also keeps the cluster's state")];

fn add_node(form: &mut Form) -> Declared {
    form.name("Create a token", "for a new node", "user token add");
    form.title = "Add a node".to_owned();
    let kind = form.input("kind", "Role").choices(&ROLES).option("--kind");
    form.option("--uses", "1");
    form.summary("Gives you the command with which one machine joins the cluster.");

    let kind = if kind == "server" { v1::TokenKind::Server } else { v1::TokenKind::Worker };
    let request = v1::CreateTokenRequest { kind: kind.into(), uses: Some(1), ..Default::default() };
    Ok(call(rpc::tokens::CREATE, request, |reply| {
        let command =
            format!("sudo nodectl join {} --token {} --service", reply.addresses.join(","), reply.token);
        let expires_at_ms = reply.record.and_then(|record| record.expires_at_ms);
        let body = html! {
            p { "Install nodectl on the new machine, and run this there:" }
            (copyable(&command))
            p class="dim" {
                "It is shown only now, and works once"
                @if let Some(at_ms) = expires_at_ms { ", until " (widgets::local_time(at_ms)) } "."
            }
        };
        Outcome::report("Add a node", body)
    }))
}

fn cordon(form: &mut Form) -> Declared {
    let node = form.subject("Stop new instances", "node", "node cordon");
    form.title = format!("Stop new instances on {node}");
    form.undo("uncordon", &[("node", &node)]);
    Ok(set_mode(&node, true, None, format!("{node} gets no new instances.")))
}

fn uncordon(form: &mut Form) -> Declared {
    let node = form.subject("Allow new instances", "node", "node uncordon");
    form.title = format!("Allow new instances on {node}");
    Ok(set_mode(&node, false, Some(false), format!("{node} accepts instances again.")))
}

fn drain(form: &mut Form) -> Declared {
    let node = form.subject("Drain", "node", "node drain");
    form.undo("uncordon", &[("node", &node)]);
    Ok(set_mode(&node, true, Some(true), format!("Draining {node}.")))
}

fn set_mode(node: &str, is_cordoned: bool, draining: Option<bool>, message: String) -> Work {
    let request = v1::SetNodeModeRequest {
        node: node.to_owned(),
        cordoned: Some(is_cordoned),
        draining,
        ..Default::default()
    };
    announce(rpc::nodes::SET_MODE, request, message)
}

fn reboot(form: &mut Form) -> Declared {
    let nodes = vec![form.subject("Reboot", "node", "node reboot")];
    Ok(operate(
        rpc::node_maintenance::REBOOT,
        v1::RestartNodesRequest { nodes, ..Default::default() },
        "Started",
    ))
}

fn leave(form: &mut Form) -> Declared {
    let node = form.parameter("node");
    form.name("Remove", &node, "node leave");
    form.option("--node", &node);
    form.confirm_by_typing(&node);
    let request = v1::LeaveNodeRequest { node, force: false, accepted_findings: consents::accepted(form) };
    Ok(operate(rpc::node_maintenance::LEAVE, request, "Started"))
}

fn remove_dead_node(form: &mut Form) -> Declared {
    let node = form.subject("Remove", "node", "node rm");
    form.confirm_by_typing(&node);
    let outcome = Outcome::Moved(format!("Removed {node}."), "/ui/nodes".to_owned());
    let request =
        v1::RemoveNodeRequest { node, accepted_findings: consents::accepted(form), ..Default::default() };
    Ok(call(rpc::nodes::REMOVE, request, |_| outcome))
}

fn undo(form: &mut Form) -> Declared {
    let id = form.subject("Undo operation", "id", "operation cancel");
    let request = v1::CancelOperationRequest { tenant: String::new(), id, abandon: false };
    Ok(operate(rpc::operations::CANCEL, request, "Undoing"))
}

fn abandon(form: &mut Form) -> Declared {
    let id = form.subject("Abandon operation", "id", "operation cancel");
    let request =
        v1::CancelOperationRequest { tenant: String::new(), id, abandon: form.flag("--abandon", true) };
    Ok(operate(rpc::operations::CANCEL, request, "Abandoned"))
}

fn resume(form: &mut Form) -> Declared {
    let id = form.subject("Resume operation", "id", "operation resume");
    Ok(operate(rpc::operations::RESUME, v1::OperationRequest { tenant: String::new(), id }, "Resumed"))
}
