//! Stored operations: upgrades, password changes, project rollouts, moves, reboots and leaves.

use super::{Context, Page};
use crate::actions::remedies;
use crate::states::Tone;
use crate::widgets::{self, badge, time};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context) -> Page {
    let request = v1::ListOperationsRequest { tenant: String::new(), stale: true };
    let body = match context.read(rpc::operations::LIST, request).await {
        Ok(reply) => table(context, &reply),
        Err(error) => widgets::unavailable(&error),
    };
    Page::new(
        "Operations",
        "nodectl operation ls",
        vec![widgets::heading("Operations", html! {}, html! {}), body],
    )
}

pub(super) fn table(context: &Context, reply: &v1::ListOperationsReply) -> Html {
    let mut rows = reply.operations.iter().map(|operation| row(context, &reply.tenant, operation));
    let columns = ["Operation", "Subject", "State", "Progress", "Started", ""];
    html! { div class="stacked" { (widgets::table(&columns, "No operations in the last week.", &mut rows)) } }
}

fn row(context: &Context, tenant: &str, operation: &v1::Operation) -> Html {
    let tone = match operation.state.as_str() {
        "done" => Tone::Ready,
        "blocked" | "failed" => Tone::Failed,
        "running" | "undoing" => Tone::Changing,
        _ => Tone::Degraded,
    };
    let id = [("id", operation.id.as_str())];
    // The notes of a finished restore say what it removed, and how to undo it.
    let is_result = operation.state == "done"
        && (operation.kind.ends_with("-restore") || operation.kind == "data-rollback");
    let warnings = operation.notes.iter().filter(|note| is_result || widgets::is_warning(note));
    let refusals = operation.targets.iter().map(|target| &target.error);
    let details = [&operation.waiting, &operation.error].into_iter().chain(refusals).chain(warnings);

    html! { tr id={ "operation-" (operation.id) } {
        td { (operation.kind) div class="dim" { (operation.id) } }
        td {
            @if !operation.tenant.is_empty() && operation.tenant != tenant { (operation.tenant) "/" }
            (operation.subject)
            @if operation.kind == "volume-move" { div class="dim" { "to " (operation.destination) } }
        }
        td { (badge((tone, operation.state.as_str()))) }
        td class="wrap" {
            (operation.step)
            @for text in details { @if !text.is_empty() { div class="dim" { (remedies::render(context, text)) } } }
        }
        td { (time(operation.started_at_ms)) div class="dim" { (operation.started_by) } }
        td class="end" {
            @if operation.state == "blocked" {
                (context.button("Resume", "operation-resume", &id)) (context.button("Abandon", "operation-abandon", &id))
            } @else if operation.can_cancel {
                (context.button("Undo", "operation-cancel", &id))
            }
        }
    } }
}
