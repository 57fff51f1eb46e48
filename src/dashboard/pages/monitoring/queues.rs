//! The processes that are autoscaled by a command, such as workers that follow their queue.

use super::usage;
use crate::pages::Context;
use crate::states::{self, Tone};
use crate::widgets::{self, badge, section, time};
use maud::{Html, html};
use nodectl_model::app::autoscale::thousandths;
use nodectl_proto::v1;

/// Empty for an app without such a process.
pub(in crate::pages) async fn render(context: &Context, status: &v1::AppStatus) -> Html {
    let has_command =
        |process: &v1::ProcessSpec| process.autoscale.as_ref().is_some_and(|policy| policy.command.is_some());
    if !states::spec(status).is_some_and(|spec| spec.processes.values().any(has_command)) {
        return html! {};
    }

    let current = usage::current(context, states::app_name(status)).await;
    let processes = current.apps.iter().flat_map(|app| &app.processes);
    let rows: Vec<Html> = processes.filter_map(|process| row(status, process)).collect();
    let columns = ["Process", "Load", "Target for each", "Instances", "Last change"];
    let table = widgets::table(&columns, "It begins once the deploy is done.", &mut rows.into_iter());
    section("Scaling by a command", html! {}, table)
}

fn row(status: &v1::AppStatus, process: &v1::ProcessUsage) -> Option<Html> {
    let policy = process.autoscale.as_ref()?;
    let command = policy.command.as_ref()?;
    let app = status.app.as_ref()?;
    let is_held = app.scale.contains_key(&process.process);
    let last = if is_held { None } else { app.autoscaled.get(&process.process) };

    Some(html! { tr id={ "scaling-" (process.process) } {
        td { (process.process) }
        td class="wrap" {
            @if let Some(number) = process.command_number {
                (number.to_string())
            } @else if process.command_failure.is_empty() {
                span class="dim" { "not measured" }
            } @else {
                (badge((Tone::Failed, "failing"))) " " (process.command_failure)
            }
            " " span class="dim" { "from " code { (command.words.join(" ")) } }
        }
        td { (thousandths(command.target_milli)) }
        td {
            (process.wanted) " "
            span class="dim" { @if is_held { "(set by hand)" } @else { "(" (policy.min) " to " (policy.max) ")" } }
        }
        td class="wrap" { @if let Some(last) = last { (time(last.at_ms)) ": " (last.reason) } }
    } })
}
