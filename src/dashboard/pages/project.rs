//! One project: its services, values, overrides and backups.

use super::{Context, Page};
use crate::states;
use crate::widgets::{self, badge, button, link, section};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};

pub(super) async fn render(context: &Context, name: &str) -> Page {
    let request = v1::GetProjectRequest { tenant: String::new(), project: name.to_owned() };
    let record = context.read(rpc::project_records::GET, request.clone()).await;
    let backups = context.read(rpc::project_backups::LIST, request).await;
    let apps: Vec<_> =
        context.apps().iter().filter(|app| app.project.as_ref().is_some_and(|it| it.name == name)).collect();
    if apps.is_empty() && backups.as_ref().is_ok_and(|it| it.backups.is_empty()) {
        return Page::not_found("There is no such project.");
    }

    let may_change = context.identity().deploys_in_whole_tenant();
    let project = [("project", name)];
    let actions = html! { @if may_change && !apps.is_empty() {
        @if let Ok(record) = &record {
            @if record.has_update { (button("Update", "project-update", &project)) }
            @if record.is_stored { (button("Set values", "project-set", &project)) }
        }
        (button("Back up", "project-backup", &project))
    } };
    let mut rows = apps.into_iter().map(|app| {
        html! { tr id={ "app-" (states::app_name(app)) } {
            td { (link("apps", states::app_name(app))) }
            td { (badge(states::app(app))) }
            td { @if let Some(release) = &app.release { code { (release.image_name) } } }
            td { @for url in &app.urls { div { (widgets::external_link(url, url)) } } }
        } }
    });
    let services = widgets::table(&["App", "State", "Image", "URL"], "The project was removed.", &mut rows);
    let settings = record.as_ref().map_or_else(widgets::unavailable, settings);
    let backups =
        backups.as_ref().map_or_else(widgets::unavailable, |it| backup_table(name, &it.backups, may_change));

    let parts = vec![
        widgets::heading(name, html! {}, actions),
        section("Services", html! {}, services),
        section("Values and overrides", html! {}, settings),
        section("Backups", html! {}, backups),
    ];
    Page::new(name, &format!("nodectl project show {}", widgets::quote(name)), parts)
}

fn settings(record: &v1::ProjectRecord) -> Markup {
    html! {
        @if !record.problem.is_empty() { p class="banner" { (record.problem) } }
        @else if !record.is_stored { p class="dim" { "This project takes its values from its own Compose files." } }
        @if !record.template.is_empty() { p { "Template: " code { (record.template) } } }
        @if record.has_update { p class="banner" { "An update is available." } }
        @if !record.host.is_empty() { p { "Host: " (record.host) } }
        @if !record.variables.is_empty() { p { "Values: " (record.variables.join(", ")) } }
        (widgets::list(&record.overrides))
    }
}

fn backup_table(project: &str, backups: &[v1::ProjectBackupView], may_change: bool) -> Markup {
    let mut rows = backups.iter().map(|backup| {
        let images: Vec<&str> = backup.images.iter().filter_map(|image| image.split('@').next()).collect();
        let fields = [("project", project), ("id", backup.id.as_str())];
        html! { tr id={ "backup-" (backup.id) } {
            td { (widgets::time(backup.at_ms)) }
            td { (widgets::word_badge(&backup.status)) }
            td class="wrap" { (images.join(", ")) }
            td class="end" { @if may_change { (button("Restore", "project-restore", &fields)) } }
        } }
    });
    widgets::table(&["Made", "Status", "Images", ""], "No backups yet.", &mut rows)
}
