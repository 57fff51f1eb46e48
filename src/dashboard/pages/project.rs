//! One project: its operations, services, values, overrides and backups.

use super::{Context, Page};
use crate::states::{self, Tone};
use crate::widgets::{self, link, section};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) async fn render(context: &Context, name: &str) -> Page {
    let request = v1::GetProjectRequest { tenant: String::new(), project: name.to_owned() };
    let record = context.read(rpc::project_records::GET, request.clone()).await;
    let backups = context.read(rpc::project_backups::LIST, request).await;
    let operations = operations(context, name).await;
    let has_no_operation = operations.as_ref().is_ok_and(|it| it.operations.is_empty());
    let apps = context.apps_of_project(name);
    if apps.is_empty() && has_no_operation && backups.as_ref().is_ok_and(|it| it.backups.is_empty()) {
        return Page::not_found("There is no such project.");
    }

    let project = [("project", name)];
    let actions = html! { @if !apps.is_empty() {
        @if let Ok(record) = &record {
            @if record.has_update { (context.button("Update", "project-update", &project)) }
            @if !record.template.is_empty() { (context.button("Passwords", "project-passwords", &project)) }
            @if record.is_stored { (context.button("Set values", "project-set", &project)) }
        }
        (context.button("Back up", "project-backup", &project))
        (context.button("Remove", "project-rm", &project))
    } };
    let mut rows = apps.into_iter().map(|app| {
        html! { tr id={ "app-" (states::app_name(app)) } {
            td { (link("apps", states::app_name(app))) }
            td { (widgets::app_badge(app)) }
            td { @if let Some(release) = &app.release { code { (release.image_name) } } }
            td { @for url in &app.urls { div { (widgets::external_link(url, url)) } } }
        } }
    });
    let services = widgets::table(&["App", "State", "Image", "URL"], "The project has no apps.", &mut rows);
    let settings = record.as_ref().map_or_else(widgets::unavailable, settings);
    let backups =
        backups.as_ref().map_or_else(widgets::unavailable, |it| backup_table(context, name, &it.backups));
    let operations =
        operations.as_ref().map_or_else(widgets::unavailable, |it| super::operations::table(context, it));

    let parts = vec![
        widgets::heading(name, html! {}, actions),
        html! { @if !has_no_operation { (section("Operations", html! {}, operations)) } },
        section("Services", html! {}, services),
        section("Values and overrides", html! {}, settings),
        section("Backups", html! {}, backups),
    ];
    Page::new(name, &format!("nodectl project show {}", widgets::quote(name)), parts)
}

/// The project's unfinished operations, and the one that finished last.
async fn operations(context: &Context, project: &str) -> Result<v1::ListOperationsReply, Status> {
    let request = v1::ListOperationsRequest { tenant: String::new(), stale: true };
    let mut reply = context.read(rpc::operations::LIST, request).await?;
    let tenant = &context.identity().tenant;
    reply
        .operations
        .retain(|it| it.kind.starts_with("project-") && it.subject == project && it.tenant == *tenant);

    let last_ms = reply.operations.iter().filter_map(|it| it.finished_at_ms).max();
    reply.operations.retain(|it| it.finished_at_ms.is_none() || it.finished_at_ms == last_ms);
    Ok(reply)
}

fn settings(record: &v1::ProjectRecord) -> Html {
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

fn backup_table(context: &Context, project: &str, backups: &[v1::ProjectBackupView]) -> Html {
    let mut rows = backups.iter().map(|backup| {
        let images: Vec<&str> = backup.images.iter().filter_map(|image| image.split('@').next()).collect();
        let fields = [("project", project), ("id", backup.id.as_str())];
        html! { tr id={ "backup-" (backup.id) } {
            td { (widgets::moment(backup.at_ms)) }
            td { code { (backup.id) } }
            td { (backup_reason(&backup.kind)) }
            td { (widgets::badge(backup_state(&backup.status))) }
            td class="wrap" { (images.join(", ")) }
            td class="end" { @if backup.status != "incomplete" { (context.button("Restore", "project-restore", &fields)) } }
        } }
    });
    widgets::table(&["Made", "ID", "Reason", "State", "Images", ""], "No backups yet.", &mut rows)
}

fn backup_reason(kind: &str) -> &str {
    match kind {
        "manual" => "on request",
        "undo" => "before a restore",
        other => other,
    }
}

fn backup_state(status: &str) -> (Tone, &str) {
    match status {
        "ok" => (Tone::Ready, "consistent"),
        "staggered" => (Tone::Ready, "volumes copied in turn"),
        "torn" => (Tone::Degraded, "may be inconsistent"),
        "partial" => (Tone::Degraded, "lacks a volume"),
        "incomplete" => (Tone::Failed, "cannot be restored"),
        other => (Tone::Stopped, other),
    }
}
