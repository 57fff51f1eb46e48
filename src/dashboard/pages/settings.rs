//! An app's processes with their main settings. `actions/edits.rs` changes them.

use crate::states;
use crate::widgets::{self, Bytes, button, section};
use maud::{Markup, html};
use nodectl_model::resources::Cpu;
use nodectl_proto::v1;

pub(super) fn render(status: &v1::AppStatus) -> Vec<Markup> {
    let app = states::app_name(status);
    let Some(spec) = states::spec(status) else {
        return vec![html! { p class="empty" { "The app has no release yet." } }];
    };

    let mut rows = spec.processes.iter().map(|(name, it)| {
        let wanted = status.processes.iter().find(|other| other.process == *name).map(|other| other.wanted);
        html! { tr id={ "process-" (name) } {
            td { (name) }
            td { @if let Some(wanted) = wanted { (wanted) } @if it.autoscale.is_some() { " (autoscaled)" } }
            td { (Bytes(it.memory_bytes).to_string()) }
            td { (Cpu(it.cpu_milli).to_string()) }
            td { @if let Some(port) = it.port { (port) } }
            td class="wrap" {
                @match &it.command {
                    Some(command) => { code { (command.items.join(" ")) } }
                    None => { span class="dim" { "the image's" } }
                }
            }
            td class="end" { (button("Edit", "settings", &[("app", app), ("process", name.as_str())])) }
        } }
    });
    let columns = ["Process", "Instances", "Memory", "CPU", "Port", "Command", ""];
    let table = widgets::table(&columns, "No processes.", &mut rows);

    let actions = html! {
        (button("Change any key", "settings", &[("app", app)]))
        (button("Export", "export", &[("app", app)]))
    };
    let edits = html! {
        @if !status.edits.is_empty() { (widgets::list(&status.edits)) }
        p class="empty" { "An edit outlasts deploys and rollbacks, until the manifest changes that key." }
    };
    vec![section("Processes", html! {}, table), section("Edits", actions, edits)]
}
