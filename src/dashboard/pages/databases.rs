//! Managed databases: the list, and one database's members, lag and backups.

use super::{Context, Page};
use crate::states::Tone;
use crate::widgets::{self, Bytes, badge, link, prose, section, time};
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;

/// `name` is empty for all databases.
async fn read(context: &Context, name: &str) -> Result<Vec<v1::DatabaseStatus>, Status> {
    let request = v1::ListDatabasesRequest { name: name.to_owned(), stale: true, ..Default::default() };
    Ok(context.read(rpc::databases::LIST, request).await?.databases)
}

pub(super) async fn list(context: &Context) -> Page {
    let heading =
        widgets::heading("Databases", html! {}, widgets::filter("Filter databases", context.field("q")));
    let body = match read(context, "").await {
        Ok(databases) if databases.is_empty() => html! { div class="blank" {
            h2 { "No databases yet" }
            p { "Create one with " code data-command { "nodectl db create postgres NAME" } "." }
        } },
        Ok(databases) => table(context, databases),
        Err(error) => widgets::unavailable(&error),
    };
    Page::new("Databases", "nodectl db ls", vec![heading, body])
}

fn table(context: &Context, mut databases: Vec<v1::DatabaseStatus>) -> Markup {
    databases.retain(|it| context.matches(&|| format!("{} {} {}", it.name, it.engine, it.state)));
    let mut rows = databases.iter().map(|it| {
        let ready = it.members.iter().filter(|member| member.ready).count();
        let lag = it.members.iter().filter_map(|member| member.lag_bytes).max();
        html! { tr id={ "database-" (it.name) } {
            td { (link("databases", &it.name)) }
            td { (state_badge(it)) }
            td { (it.engine) " " (it.version) }
            td { (ready) " of " (it.wanted_members) }
            td { @if let Some(lag) = lag { (Bytes(lag).to_string()) } }
            td { (backup_state(it)) }
            td { @for attachment in &it.attachments { (link("apps", &attachment.app)) " " } }
        } }
    });

    let columns = ["Database", "State", "Engine", "Members", "Lag", "Backups", "Apps"];
    widgets::table(&columns, "No database matches the filter.", &mut rows)
}

pub(super) async fn render(context: &Context, name: &str) -> Page {
    let command = format!("nodectl db status {}", widgets::quote(name));
    let status = match read(context, name).await {
        Ok(mut databases) => databases.pop().unwrap_or_default(),
        Err(error) if matches!(error.code(), tonic::Code::NotFound | tonic::Code::InvalidArgument) => {
            return Page::not_found(&format!("There is no database {name}."));
        }
        Err(error) => return Page::new(name, &command, vec![widgets::unavailable(&error)]),
    };

    let facts = html! {
        (state_badge(&status))
        span { (status.engine) " " (status.version) }
        span { (Bytes(status.memory_bytes).to_string()) }
        code { (status.host) ":" (status.port) }
    };
    let path = format!("apps/{name}");
    let actions = html! {
        a class="button" href=(widgets::url(&path, &[])) { "Usage" }
        a class="button" href=(widgets::url(&path, &[("tab", "logs")])) { "Logs" }
        a class="button" href=(widgets::url(&path, &[("tab", "events")])) { "Events" }
    };
    let reason = html! { @if !status.reason.is_empty() { p class="banner" { (prose(&status.reason)) } } };

    let parts = vec![
        widgets::heading(name, facts, actions),
        reason,
        section("Members", html! {}, members(context, &status)),
        section("Backups", html! {}, backups(&status)),
        section("Apps", widgets::hint(&format!("nodectl db attach {name} -a APP")), attachments(&status)),
    ];
    Page::new(name, &command, parts)
}

/// For the page of an app. Empty unless the app is a database.
pub(super) async fn notice(context: &Context, app: &str) -> Markup {
    // Asking for the name would add a failed call for every ordinary app.
    let request = v1::ListDatabasesRequest { stale: true, ..Default::default() };
    let reply = context.sample(rpc::databases::LIST, request).await.unwrap_or_default();
    html! { @if let Some(status) = reply.databases.iter().find(|status| status.name == app) {
        p { "This app runs the managed database " (link("databases", app)) " " (state_badge(status)) }
    } }
}

fn members(context: &Context, status: &v1::DatabaseStatus) -> Markup {
    let mut rows = status.members.iter().map(|it| {
        let tone = if it.ready { Tone::Ready } else { Tone::Degraded };
        html! { tr id={ "member-" (it.slot) } {
            td { (link("apps", &it.name)) }
            td { (it.role) }
            td class="wrap" { (badge((tone, it.state.as_str()))) }
            td { @if let Some(lag) = it.lag_bytes { (Bytes(lag).to_string()) } }
            td { @if !it.node.is_empty() { (context.node_link(&it.node)) } }
            td { (it.zone) }
        } }
    });
    widgets::table(&["Member", "Role", "State", "Lag", "Node", "Zone"], "No members.", &mut rows)
}

fn backups(status: &v1::DatabaseStatus) -> Markup {
    let backups = status.backups.clone().unwrap_or_default();
    html! {
        p { (backup_state(status)) " " span class="dim" { (prose(&backups.problem)) } }
        @if !backups.enabled {
            p { "An administrator turns them on with " code { "nodectl backups set --store s3://BUCKET/PREFIX" } "." }
        }
        @if backups.last_backup_ms > 0 { p { "Last full backup: " (time(backups.last_backup_ms)) } }
        @if backups.latest_restore_ms > 0 {
            p { "Restorable to any time from " (time(backups.earliest_restore_ms)) " to " (time(backups.latest_restore_ms)) }
        }
        @if status.engine == "valkey" { p { "All backups: " (link("volumes", &format!("{}/data.1", status.name))) } }
    }
}

fn attachments(status: &v1::DatabaseStatus) -> Markup {
    let mut rows = status.attachments.iter().map(|it| {
        html! { tr id={ "attachment-" (it.app) } { td { (link("apps", &it.app)) } td { code { (it.variable) } } } }
    });
    widgets::table(&["App", "Variable"], "No app is attached.", &mut rows)
}

fn state_badge(status: &v1::DatabaseStatus) -> Markup {
    let tone = match status.state.as_str() {
        "ready" => Tone::Ready,
        "failed" | "unavailable" => Tone::Failed,
        "degraded" => Tone::Degraded,
        "stopped" => Tone::Stopped,
        _ => Tone::Changing,
    };
    badge((tone, status.state.as_str()))
}

fn backup_state(status: &v1::DatabaseStatus) -> Markup {
    let backups = status.backups.clone().unwrap_or_default();
    match backups.last_backup_ms.max(backups.latest_restore_ms) {
        _ if !backups.enabled => badge((Tone::Degraded, "off")),
        _ if !backups.problem.is_empty() => badge((Tone::Failed, "failing")),
        0 => badge((Tone::Degraded, "no backup")),
        at_ms => html! { (badge((Tone::Ready, "backed up"))) " " (time(at_ms)) },
    }
}
