//! An app's processes with their main settings, its databases, and its removal. `actions/apps` changes them.

use super::Context;
use super::storage::databases;
use crate::states;
use crate::widgets::{self, Bytes, section};
use maud::{Html, html};
use nodectl_proto::v1;

pub(super) async fn render(context: &Context, status: &v1::AppStatus) -> Vec<Html> {
    let app = states::app_name(status);
    let of_app = [("app", app)];
    // After a failed first deploy, an edit starts from the release that failed.
    let actions = html! { @if status.deployment.is_some() {
        (context.button("Change any setting", "settings", &of_app))
        (context.button("Reset a setting", "settings-unset", &of_app))
        (context.button("Export", "export", &of_app))
    } };
    let edits = html! {
        @if !status.edits.is_empty() { (widgets::list(&status.edits)) }
        p class="empty" { "A setting that you change here stays through deploys and rollbacks, until the app's own file changes it." }
    };

    let ending = html! {
        @if status.release.is_some() && !states::is_stopped(status) { (context.button("Stop", "stop", &of_app)) }
        (context.button("Remove", "remove", &of_app))
    };
    vec![
        section("Processes", html! {}, processes(context, status)),
        databases::of_app(context, app).await,
        super::reach::render(context, status),
        section("Changed settings", actions, edits),
        super::controls::maintenance(context, status),
        section("Stop or remove", ending, html! {}),
    ]
}

fn processes(context: &Context, status: &v1::AppStatus) -> Html {
    let app = states::app_name(status);
    let Some(spec) = states::spec(status) else {
        return html! { p class="empty" { "No release is running." } };
    };

    let mut rows = spec.processes.iter().map(|(name, it)| {
        let process = status.processes.iter().find(|other| other.process == *name);
        html! { tr id={ "process-" (name) } {
            td { (name) }
            td { @if let Some(process) = process {
                (process.wanted)
                @if it.autoscale.is_some() { @if process.count_from == "scale" { " (set by hand; autoscaling is paused)" } @else { " (autoscaled)" } }
            } }
            td { (Bytes(it.memory_bytes).to_string()) }
            td { (widgets::cores(it.cpu_milli as f64)) }
            td { @if let Some(port) = it.port { (port) } }
            td class="wrap" {
                @match &it.command {
                    Some(command) => { code { (command.items.join(" ")) } }
                    None => { span class="dim" { "the image's" } }
                }
            }
            td class="end" { (context.button("Edit", "settings", &[("app", app), ("process", name.as_str())])) }
        } }
    });
    let columns = ["Process", "Instances", "Memory", "CPU", "Port", "Command", ""];
    widgets::table(&columns, "No processes.", &mut rows)
}
