//! Recent events.

use crate::pages::{Context, Page, app};
use crate::widgets;
use maud::{Html, html};
use nodectl_proto::v1;
use std::sync::Arc;

pub(in crate::pages) fn render(context: &Context) -> Page {
    let heading =
        widgets::heading("Activity", html! {}, widgets::filter("Filter events", context.field("q")));
    Page::new("Activity", "nodectl events --all -f", vec![heading, table(&matching(context, None))])
}

pub(in crate::pages) fn of_target(context: &Context, target: &str) -> Vec<Html> {
    let filter = widgets::filter("Filter events", context.field("q"));
    vec![widgets::section("Events", filter, table(&matching(context, Some(target))))]
}

/// The last few, for the status of an app.
pub(in crate::pages) fn recent(context: &Context, target: &str) -> Html {
    let mut events = matching(context, Some(target));
    events.truncate(5);
    let all =
        html! { a href=(widgets::url(&format!("apps/{target}"), &[("tab", "events")])) { "All events" } };
    widgets::section("Recent events", all, table(&events))
}

fn matching<'a>(context: &'a Context, target: Option<&str>) -> Vec<&'a Arc<v1::Event>> {
    let events = context.snapshot.events.iter().rev();
    events
        .filter(|it| target.is_none_or(|target| it.app.is_some() && app::is_within(&it.target, target)))
        .filter(|it| context.matches(&|| format!("{} {} {}", it.target, it.kind, it.message)))
        .collect()
}

pub(in crate::pages) fn table(events: &[&Arc<v1::Event>]) -> Html {
    let mut rows = events.iter().map(|it| html! { tr id={ "event-" (it.index) "-" (it.sub) } {
        td class="dim" { (widgets::time(it.at_ms)) }
        td {
            @if let Some(key) = &it.app { a href={ "/ui/apps/" (key.app) } { (it.target) } } @else { (it.target) }
        }
        td class="wrap wide" { (widgets::prose(&it.message)) }
        td class="dim" { (it.kind) }
    } });
    widgets::table(&["Time", "Subject", "Event", "Kind"], "No events.", &mut rows)
}
