//! The logs tab: live lines, or the form and the results of a search. `crate::logs` sends the lines.

use crate::log_search;
use crate::pages::Context;
use crate::widgets::{self, section};
use maud::{Html, html};

/// Returns the equivalent command, and the parts of the tab.
pub(in crate::pages) fn render(context: &Context, target: &str) -> (String, Vec<Html>) {
    let path = format!("apps/{target}");
    let filter = widgets::filter("Filter these lines", context.field("q"));
    if log_search::is_search(context) {
        let controls = html! { a href=(widgets::url(&path, &[("tab", "logs")])) { "Live lines" } (filter) };
        let body = html! { (form(context, &path)) (widgets::log_view()) };
        return (log_search::command(context, target), vec![section("Log history", controls, body)]);
    }

    let (previous, label) = if context.field("previous").is_empty() {
        ("1", "Include earlier instances")
    } else {
        ("", "Current instances only")
    };

    let toggle = [("tab", "logs"), ("previous", previous), ("q", context.field("q"))];
    let controls = html! {
        a href=(widgets::url(&path, &[("tab", "logs"), ("search", "1")])) { "Search the history" }
        a href=(widgets::url(&path, &toggle)) { (label) }
        (filter)
    };
    (
        format!("nodectl logs -f {}", widgets::quote(target)),
        vec![section("Logs", controls, widgets::log_view())],
    )
}

fn form(context: &Context, path: &str) -> Html {
    let field = |name: &str| context.field(name).to_owned();
    html! { form class="search" method="get" action=(widgets::url(path, &[])) data-keep {
        input type="hidden" name="tab" value="logs";
        input type="hidden" name="search" value="1";
        label class="text" { "Text" input name="text" value=(field("text")) spellcheck="false" autocapitalize="off"; }
        label { "From" input type="datetime-local" name="from" value=(field("from")); }
        label { "Until" input type="datetime-local" name="until" value=(field("until")); }
        label class="short" { "Release" input name="release" value=(field("release")) placeholder="any"; }
        label class="short" { "Node" input name="node" value=(field("node")) placeholder="any" autocapitalize="off"; }
        label class="check" { input type="checkbox" name="regex" checked[!field("regex").is_empty()]; "Regex" }
        button class="primary" { "Search" }
    } }
}
