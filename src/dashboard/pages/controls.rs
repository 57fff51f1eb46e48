//! An app's maintenance mode and blocked clients, which belong to no release.

use super::Context;
use crate::states;
use crate::widgets::{self, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(super) fn maintenance(context: &Context, status: &v1::AppStatus) -> Html {
    let of_app = [("app", states::app_name(status))];
    let findings = status.findings.iter().filter(|it| it.is_maintenance);
    let lines: Vec<String> = findings.map(|it| it.message.clone()).collect();

    // A route's own maintenance is a finding too, so both actions may apply.
    let actions = html! {
        (context.button("Start maintenance", "maintenance-on", &of_app))
        @if !lines.is_empty() { (context.button("End maintenance", "maintenance-off", &of_app)) }
    };
    let body = html! {
        @if lines.is_empty() { p class="empty" { "Off." } } @else { (widgets::list(&lines)) }
    };
    section("Maintenance", actions, body)
}

pub(super) async fn blocked_clients(context: &Context, app: &str) -> Html {
    let request = v1::ListBlocksRequest { app: app.to_owned(), ..Default::default() };
    let blocks = match context.read(rpc::controls::LIST_BLOCKS, request).await {
        Ok(reply) => reply.blocks,
        Err(error) => return section("Blocked clients", html! {}, widgets::unavailable(&error)),
    };

    let mut rows = blocks.iter().map(|it| {
        let entry = [("app", it.app.as_str()), ("network", it.network.as_str())];
        html! { tr {
            td { code { (it.network) } }
            td { @if it.app.is_empty() { "all apps" } @else { "this app" } }
            td { @if let Some(at) = it.expires_at_ms { (widgets::time(at)) } @else { "no end" } }
            td class="end" { (context.button("Unblock", "block-remove", &entry)) }
        } }
    });
    let table = widgets::table(&["Network", "For", "Expires", ""], "No client is blocked.", &mut rows);
    section("Blocked clients", context.button("Block clients", "block-add", &[("app", app)]), table)
}
