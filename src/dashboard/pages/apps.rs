//! The list of apps.

use super::{Context, Page};
use crate::states;
use crate::widgets::{self, link};
use maud::{Html, html};
use nodectl_proto::verdict::Health;

pub(super) async fn render(context: &Context) -> Page {
    let actions = html! {
        (widgets::filter("Filter apps", context.field("q")))
        a class="button primary" href="/ui/new" { "New app" }
    };
    let body = if context.apps().is_empty() { first_app() } else { table(context, widgets::ROWS_MAX).await };
    let (builds, connections) =
        (super::source::builds::notices(context, ""), super::source::connections::without_app(context).await);
    let parts = vec![widgets::heading("Apps", html! {}, actions), builds, connections, body];
    Page::new("Apps", "nodectl app ls", parts)
}

/// At most `limit` apps. Those in trouble come first.
pub(super) async fn table(context: &Context, limit: usize) -> Html {
    let usage = super::monitoring::usage::current(context, "").await;
    let mut apps: Vec<_> = context.apps().iter().collect();
    apps.retain(|app| {
        let project = app.project.as_ref().map_or("", |project| project.name.as_str());
        context.matches(&|| format!("{} {} {project}", states::app_name(app), states::app(app).1))
    });
    let is_long = apps.len() > limit;
    // In a short list, a deploy or a stop does not move the app's row.
    apps.sort_by_cached_key(|app| match app.verdict().health {
        health if is_long || health.needs_attention() => health,
        _ => Health::Healthy,
    });
    let total = apps.len();

    let mut rows = apps.into_iter().take(limit).map(|status| {
        let (name, (ready, wanted)) = (states::app_name(status), states::counts(status));
        let metrics = usage.apps.iter().find(|it| it.app == name).and_then(|it| it.figures);
        html! { tr id={ "app-" (name) } {
            td {
                (link("apps", name))
                @if let Some(project) = &status.project { span class="dim" { " in " (link("projects", &project.name)) } }
            }
            td { (widgets::app_badge(status)) }
            td { (ready) " of " (wanted) }
            td { @if let Some(release) = &status.release { "v" (release.number) } }
            (super::monitoring::usage::cells(metrics))
            td { @if let Some(deployment) = &status.deployment { (widgets::time(deployment.started_at_ms)) } }
            td { @if let Some(url) = status.urls.first() { (widgets::external_link(url, url)) } }
        } }
    });

    let columns =
        ["App", "State", "Ready", "Release", "Requests", "Errors", "p95", "CPU", "Memory", "Deployed", "URL"];
    html! { (widgets::table(&columns, "No app matches the filter.", &mut rows)) (widgets::omitted(total, limit)) }
}

pub(super) fn first_app() -> Html {
    html! { div class="blank" {
        h2 { "No apps yet" }
        p { "Deploy one from " a href="/ui/new" { "an image" } ", " a href="/ui/new?from=repository" { "a repository" }
            ", " a href="/ui/new?from=template" { "a template" } ", " a href="/ui/new?from=compose" { "a Compose file" }
            ", " a href="/ui/new?from=git" { "a git push" }
            " or " a href="/ui/new?from=manifest" { "a manifest" } ", or run " code data-command { "nodectl deploy" } " in its directory." }
    } }
}
