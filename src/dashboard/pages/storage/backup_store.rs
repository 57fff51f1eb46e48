//! The backup store, and everything that has no backup in it.

use super::{backups, databases, volumes};
use crate::pages::{Context, Page};
use crate::states::{self, State, Tone};
use crate::widgets::{self, badge, link, prose, section, time};
use futures_util::future::join_all;
use maud::{Html, html};
use nodectl_model::app::backup::format_period;
use nodectl_proto::{rpc, v1};
use std::time::Duration;

/// Each takes a call to its nodes.
const CHECKED_APPS_MAX: usize = 20;

pub(in crate::pages) async fn render(context: &Context) -> Page {
    let is_administrator = context.identity().is_administrator;
    let store = if is_administrator {
        context.read(rpc::backups::GET_STORE, v1::GetBackupStoreRequest {}).await
    } else {
        Ok(v1::BackupStoreView::default())
    };

    let description = html! { @match &store {
        Ok(store) if store.is_on => { p {
            "Backups go to " code { (store.url) } @if !store.endpoint.is_empty() { " at " code { (store.endpoint) } }
            ", on the schedule " code { (store.schedule) } ". They are kept for "
            (format_period(Duration::from_millis(store.retention_ms))) "."
            @if store.url == nodectl_model::backup::built_in::URL {
                " That store is on the cluster's own disks. Only a bucket or a directory elsewhere survives their loss."
            }
        } }
        Ok(_) => {}
        Err(error) => { (widgets::unavailable(error)) }
    } };
    let is_on = store.is_ok_and(|store| store.is_on);
    let actions = html! { @if is_on { (context.button("Change the store", "backup-store", &[])) } };

    let parts = vec![
        widgets::heading("Backups", html! {}, actions),
        description,
        report(context, true).await,
        app_warnings(context).await,
        removed_projects(context).await,
    ];
    Page::new("Backups", "nodectl backups show", parts)
}

/// They name the data outside volumes, which no backup has.
async fn app_warnings(context: &Context) -> Html {
    let apps: Vec<&str> = context.apps().iter().filter(|it| !it.is_database).map(states::app_name).collect();
    let warnings = join_all(apps.iter().take(CHECKED_APPS_MAX).map(|app| context.warnings(app))).await;
    let mut lines = Vec::new();
    for (app, warnings) in apps.iter().zip(warnings) {
        lines.extend(warnings.iter().map(|warning| format!("{app}: {warning}")));
    }
    let body = html! {
        @if apps.len() > CHECKED_APPS_MAX { p class="dim" { "This covers " (CHECKED_APPS_MAX) " apps. The others' pages have theirs." } }
        (widgets::list(&lines))
    };
    html! { @if !lines.is_empty() { (section("Warnings of apps", html! {}, body)) } }
}

/// Empty without any, or for a viewer of single apps.
async fn removed_projects(context: &Context) -> Html {
    if !context.identity().has_in_whole_tenant(v1::TenantRole::Viewer) {
        return html! {};
    }
    let reply = context.sample(rpc::project_backups::LIST, v1::GetProjectRequest::default()).await;
    let mut projects = reply.unwrap_or_default().projects;
    projects.retain(|name| context.apps_of_project(name).is_empty());

    let links = html! { p { @for name in &projects { (link("projects", name)) " " } } };
    html! { @if !projects.is_empty() { (section("Removed projects with backups", html! {}, links)) } }
}

/// Says that backups are off, and who can turn them on.
pub(in crate::pages) fn off_notice(context: &Context) -> Html {
    html! { p class="banner" {
        "Backups are off, so data is lost with its disk. "
        @if context.identity().is_administrator {
            (context.button("Set the backup store", "backup-store", &[]))
        } @else {
            "An administrator turns them on under Settings, Backups."
        }
    } }
}

/// Names each database and volume whose backup is missing or failing. On the overview, it is empty without any data.
pub(in crate::pages) async fn report(context: &Context, is_own_page: bool) -> Html {
    let (list, databases) = match tokio::join!(volumes::newest_backups(context, ""), context.databases("")) {
        (Ok(list), Ok(databases)) => (list, databases),
        (Err(error), _) | (_, Err(error)) => {
            return section("Backups", html! {}, widgets::unavailable(&error));
        }
    };

    let mut items: Vec<(State, Html, String)> = Vec::new();
    for it in &databases {
        let problem = it.backups.clone().unwrap_or_default().problem;
        items.push((
            databases::backup_state(it),
            html! { "Database " (link("databases", &it.name)) },
            problem,
        ));
    }
    for it in list.volumes.iter().filter(|it| it.status != "deleted" && !context.is_database(&it.app)) {
        items.push((backups::state(it), html! { "Volume " (link("volumes", &it.volume)) }, it.error.clone()));
    }
    if items.is_empty() && !is_own_page {
        return html! {};
    }
    if let Some(it) = &list.cluster {
        items.push((
            backups::state(it),
            html! { "The cluster's apps, secrets and images" },
            it.error.clone(),
        ));
    }

    let total = items.len();
    items.retain(|((tone, _), ..)| *tone != Tone::Ready);
    items.sort_by_key(|((tone, _), ..)| *tone);
    let oldest_ms = list.volumes.iter().filter(|it| it.status == "ok").filter_map(|it| it.backups.last());
    let oldest_ms = oldest_ms.map(|backup| backup.at_ms).min();
    let body = html! {
        @if !list.is_on { (off_notice(context)) }
        p {
            (total - items.len()) " of " (total) " backed up. Files outside volumes are not."
            @if let Some(at_ms) = oldest_ms { " The least recent volume backup was " (time(at_ms)) "." }
        }
        ul class="attention" { @for (state, subject, problem) in items.iter().take(widgets::ROWS_MAX) {
            li { (badge(*state)) div { (subject) " " span class="dim" { (prose(problem)) } } }
        } }
        (widgets::omitted(items.len(), widgets::ROWS_MAX))
    };
    section(
        if is_own_page { "State" } else { "Backups" },
        html! { a href="/ui/volumes" { "All volumes" } },
        body,
    )
}
