//! Starts, cancels and resumes stored operations, each with one call. Their page follows them.

use super::dialogs::{checkbox, dialog, dialog_url};
use super::{Outcome, is_checked, unknown_action};
use crate::pages::Context;
use crate::widgets::{self, input, quote};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 7] = [
    "db-upgrade",
    "db-password",
    "node-reboot",
    "node-leave",
    "operation-cancel",
    "operation-resume",
    "operation-abandon",
];

pub(super) fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let name = context.field("name");
    let node = context.field("node");
    let id = context.field("id");

    let (verb, title, command, body) = match action {
        "db-upgrade" => {
            let body = html! {
                p { "The data of " (name) " is copied to a new server. Its apps cannot connect meanwhile. The previous data stays as a second database." }
                (input("Image", "image", "", "such as postgres:19", true))
                (input("New name", "new", "", "empty keeps the name", false))
            };
            (
                "Upgrade",
                format!("Upgrade {name}"),
                format!("db upgrade {} --image REF --keep-name", quote(name)),
                body,
            )
        }
        "db-password" => {
            let body = html! {
                p { "Its apps are rolled out twice, and can connect throughout." }
                (checkbox("now", "Revoke the old password first; apps cannot connect until they are rolled out (--now)", false))
            };
            ("Change", format!("Change the password of {name}"), format!("db password {}", quote(name)), body)
        }
        "node-reboot" => {
            let body = html! { p { "The machine reboots once its jobs have ended. Its instances are down until it is back." } };
            ("Reboot", format!("Reboot {node}"), format!("node reboot {}", quote(node)), body)
        }
        "node-leave" => {
            let body = html! {
                p { "Its instances, images and vote move to other nodes. It is then removed from the cluster." }
                (input("Type its name to confirm", "confirm", "", "", true))
            };
            ("Remove", format!("Remove {node}"), format!("node leave --node {}", quote(node)), body)
        }
        "operation-cancel" => {
            let body =
                html! { p { "Its steps are undone. Rollouts and restarts that have started still finish." } };
            ("Undo", format!("Cancel operation {id}"), format!("operation cancel {}", quote(id)), body)
        }
        "operation-resume" => {
            let body = html! { p { "The step that failed is tried again." } };
            ("Resume", format!("Resume operation {id}"), format!("operation resume {}", quote(id)), body)
        }
        "operation-abandon" => {
            let body = html! { p { "Nothing is undone, so a database may stay closed or a node cordoned." } };
            (
                "Abandon",
                format!("Abandon operation {id}"),
                format!("operation cancel {} --abandon", quote(id)),
                body,
            )
        }
        _ => return Err(unknown_action()),
    };
    Ok(dialog(&title, &dialog_url(context), body, &command, verb, !matches!(verb, "Change" | "Resume")))
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let client = &context.client;
    let field = |name: &str| context.field(name).trim().to_owned();
    let tenant = String::new();

    let (verb, operation) = match action {
        "db-upgrade" => {
            let request = v1::UpgradeDatabaseRequest {
                tenant,
                name: field("name"),
                image: field("image"),
                new_name: field("new"),
                keep_name: field("new").is_empty(),
            };
            ("Started", client.write(rpc::database_admin::UPGRADE, request).await?)
        }
        "db-password" => {
            let request = v1::ChangeDatabasePasswordRequest {
                tenant,
                name: field("name"),
                now: is_checked(context, "now"),
            };
            ("Started", client.write(rpc::database_admin::CHANGE_PASSWORD, request).await?)
        }
        "node-reboot" => {
            let request = v1::RestartNodesRequest { nodes: vec![field("node")], ..Default::default() };
            ("Started", client.write(rpc::node_maintenance::REBOOT, request).await?)
        }
        "node-leave" if field("confirm") != field("node") => {
            return Err(Status::invalid_argument(format!("type {} to confirm", field("node"))));
        }
        "node-leave" => {
            let request = v1::LeaveNodeRequest { node: field("node"), force: false };
            ("Started", client.write(rpc::node_maintenance::LEAVE, request).await?)
        }
        "operation-cancel" | "operation-abandon" => {
            let abandon = action == "operation-abandon";
            let request = v1::CancelOperationRequest { tenant, id: field("id"), abandon };
            (
                if abandon { "Abandoned" } else { "Cancelling" },
                client.write(rpc::operations::CANCEL, request).await?,
            )
        }
        "operation-resume" => {
            let request = v1::OperationRequest { tenant, id: field("id") };
            ("Resumed", client.write(rpc::operations::RESUME, request).await?)
        }
        _ => return Err(unknown_action()),
    };
    Ok(Outcome::Moved(format!("{verb} operation {}.", operation.id), widgets::url("operations", &[])))
}
