//! The maintenance of nodes, and the control of stored operations.

use crate::actions::{Action, Declared, Form, Outcome, Work, announce, call, operate};
use crate::identity::Right::{Administrator, Deployer};
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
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

fn cordon(form: &mut Form) -> Declared {
    Ok(set_mode(form.subject("Cordon", "node", "node cordon"), true, None, "Cordoned"))
}

fn uncordon(form: &mut Form) -> Declared {
    Ok(set_mode(form.subject("Uncordon", "node", "node uncordon"), false, Some(false), "Uncordoned"))
}

fn drain(form: &mut Form) -> Declared {
    Ok(set_mode(form.subject("Drain", "node", "node drain"), true, Some(true), "Draining"))
}

fn set_mode(node: String, is_cordoned: bool, draining: Option<bool>, done: &str) -> Work {
    let message = format!("{done} {node}.");
    let request =
        v1::SetNodeModeRequest { node, cordoned: Some(is_cordoned), draining, ..Default::default() };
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
    let force = form.consent("--force", "Give up the volumes, backups and trash that cannot move");
    let request = v1::LeaveNodeRequest { node, force, accepted_findings: Vec::new() };
    Ok(operate(rpc::node_maintenance::LEAVE, request, "Started"))
}

fn remove_dead_node(form: &mut Form) -> Declared {
    let node = form.subject("Remove", "node", "node rm");
    form.confirm_by_typing(&node);
    let outcome = Outcome::Moved(format!("Removed {node}."), "/ui/nodes".to_owned());
    Ok(call(rpc::nodes::REMOVE, v1::RemoveNodeRequest { node, ..Default::default() }, |_| outcome))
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
