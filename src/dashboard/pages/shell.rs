//! The tab with a terminal. `shell.js` fills it, and `../shell.rs` serves its connection.

use super::Context;
use crate::states;
use crate::widgets::{self, section};
use maud::{Html, html};
use nodectl_proto::v1;

pub(super) fn render(context: &Context, status: &v1::AppStatus, target: &str) -> Vec<Html> {
    let app = states::app_name(status);
    if !context.may_deploy(app) {
        return vec![html! { p class="empty" { "A shell needs the role deployer for " (app) "." } }];
    }

    let mut instances: Vec<String> = status.instances.iter().map(states::target).collect();
    instances.retain(|name| super::app::is_within(name, target));
    instances.sort();
    instances.dedup();

    let option = |label: String, target: &str, place: &str| {
        let url = widgets::url("shell", &[("target", target), ("in", place)]);
        html! { option id=(url) value=(url) { (label) } }
    };
    let controls = html! {
        select id="shell-target" aria-label="Container" {
            @for name in instances.iter().take(widgets::ROWS_MAX) { (option(name.clone(), name, "")) }
            @for it in &status.processes {
                @let process = format!("{app}/{}", it.process);
                (option(format!("A new container of {}", it.process), &process, "new"))
                @if it.wanted == 0 {
                    (option(format!("A new container of {}, with its volumes", it.process), &process, "volumes"))
                }
            }
        }
        button type="button" class="primary" id="shell-open" { "Open shell" }
    };

    let body = html! { div id="shell" data-keep {
        link rel="stylesheet" href="/ui/assets/xterm/xterm.css";
        div id="terminal" {}
        div id="shell-keys" {
            @for key in ["Esc", "Tab", "Ctrl-C", "Ctrl-D", "↑", "↓"] { button type="button" data-key { (key) } }
        }
        p id="shell-notice" class="dim" role="status" {
            "The audit log records that you opened a shell, but not what you type. Leaving this page ends it."
        }
    } };
    vec![section("Shell", controls, body)]
}
