//! The backups of one volume, and the sections on backup operations and drills.

use crate::pages::app::is_within;
use crate::pages::{Context, Page, tasks};
use crate::states::{State, Tone};
use crate::widgets::{self, Bytes, badge, link, prose, section, time};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

const OPERATIONS_MAX: usize = 5;
/// Each takes a call.
const DRILL_APPS_MAX: usize = 20;

pub(in crate::pages) fn state(series: &v1::BackupSeries) -> State {
    match series.status.as_str() {
        "failed" => (Tone::Failed, "failed"),
        "late" => (Tone::Degraded, "late"),
        "standby" => (Tone::Stopped, "standby"),
        "torn" => (Tone::Failed, "inconsistent"),
        "opted-out" => (Tone::Stopped, "turned off"),
        "deleted" => (Tone::Stopped, "volume deleted"),
        _ if series.is_running => (Tone::Changing, "running"),
        _ if series.count == 0 => (Tone::Degraded, "no backup"),
        "none" => (Tone::Degraded, "only earlier backups"),
        "off" => (Tone::Degraded, "off"),
        _ => (Tone::Ready, "backed up"),
    }
}

pub(in crate::pages) fn consistency(backup: &v1::BackupView) -> Html {
    let state = if backup.is_damaged {
        (Tone::Failed, "damaged")
    } else if backup.is_consistent {
        (Tone::Ready, "consistent")
    } else {
        (Tone::Degraded, "may be inconsistent")
    };
    html! { (badge(state)) " " span class="dim" { (backup.consistency) } }
}

pub(in crate::pages) fn restore_button(context: &Context, volume: &str, backup: &v1::BackupView) -> Html {
    html! { @if !backup.is_damaged { (context.button("Restore", "restore", &[("volume", volume), ("id", backup.id.as_str())])) } }
}

pub(in crate::pages) async fn render(context: &Context, volume: &str) -> Page {
    let request = v1::ListBackupsRequest { volume: volume.to_owned(), stale: true, ..Default::default() };
    let command = format!("nodectl backups ls {}", widgets::quote(volume));
    let list = match context.read(rpc::backups::LIST, request).await {
        Ok(list) => list,
        Err(error) => return Page::new(volume, &command, vec![widgets::unavailable(&error)]),
    };
    let Some(series) = list.volumes.iter().find(|series| series.volume == volume) else {
        return Page::not_found(&format!("There is no volume {volume}."));
    };

    let facts = html! {
        @if context.app(&series.app).is_some() { span { "of " (link("apps", &series.app)) } }
        (badge(state(series)))
        @if let Some(at) = series.next_at_ms { span { "next backup " (time(at)) } }
        @if let Some(at) = series.verified_at_ms { span { "verified " (time(at)) } }
    };
    let actions = html! {
        @if list.is_on && series.status != "deleted" { (context.button("Back up", "backup-run", &[("volume", volume)])) }
        @if series.count > 0 { (context.button("Verify", "backup-verify", &[("volume", volume)])) }
    };
    let problems = html! { @for text in [&series.error, &series.warning] {
        @if !text.is_empty() { p class="banner" { (prose(text)) } }
    } };

    let backups = section("Backups", html! {}, table(context, series));
    let operations = operations(context, volume).await;
    Page::new(volume, &command, vec![widgets::heading(volume, facts, actions), problems, backups, operations])
}

fn table(context: &Context, series: &v1::BackupSeries) -> Html {
    let mut rows = series.backups.iter().rev().map(|it| {
        html! { tr id={ "backup-" (it.id) } {
            td { (widgets::moment(it.at_ms)) }
            td { code { (format!("{:.8}", it.id)) } }
            td { @if it.is_manual { "on request" } @else { "scheduled" } }
            td { (consistency(it)) }
            td { (Bytes(it.size_bytes).to_string()) }
            td { (Bytes(it.added_bytes).to_string()) }
            td { @if let Some(release) = it.release { "v" (release) } }
            td { (time(it.expires_at_ms)) }
            td class="end" { (restore_button(context, &series.volume, it)) }
        } }
    });

    let columns = ["Made", "ID", "Reason", "Consistency", "Size", "Added", "Release", "Expires", ""];
    widgets::table(&columns, "This volume has no backup.", &mut rows)
}

/// The latest operations on an app or a volume, or on anything if `target` is empty. Empty if there are none.
pub(in crate::pages) async fn operations(context: &Context, target: &str) -> Html {
    let request = v1::GetBackupOperationsRequest::default();
    let reply = context.sample(rpc::backups::GET_OPERATIONS, request).await;
    let mut operations = reply.unwrap_or_default().operations;
    operations
        .retain(|it| target.is_empty() || it.subject.split([' ', ',']).any(|name| is_within(name, target)));
    operations.sort_by_key(|it| std::cmp::Reverse(it.requested_at_ms));
    operations.truncate(OPERATIONS_MAX);

    let mut rows = operations.iter().map(|it| {
        html! { tr id={ "operation-" (it.id) } {
            td { (it.kind) " of " (it.subject) }
            td { (widgets::word_badge(&it.status)) }
            td { (time(it.requested_at_ms)) }
            td { (tasks::duration(Some(it.requested_at_ms), it.finished_at_ms)) }
            td class="wrap dim" { (prose(if it.error.is_empty() { &it.summary } else { &it.error })) }
        } }
    });
    let table = widgets::table(&["Operation", "State", "Started", "Took", "Note"], "", &mut rows);
    html! { @if !operations.is_empty() { (section("Recent operations", html! {}, table)) } }
}

/// The latest drills of `apps`. The button is for the page of one app.
pub(in crate::pages) async fn drills(context: &Context, apps: Vec<String>, page_app: &str) -> Html {
    let mut drills = Vec::new();
    for target in apps.into_iter().take(DRILL_APPS_MAX) {
        // An app whose release mounts no volume any more has none.
        let request = v1::DrillRequest { target, ..Default::default() };
        drills.extend(context.read(rpc::drills::GET, request).await.unwrap_or_default().drills);
    }

    let mut rows = drills.iter().map(|it| {
        html! { tr id={ "drill-" (it.instance) } {
            td { (it.instance) }
            td { (widgets::word_badge(&it.result)) }
            td { (time(it.finished_at_ms)) }
            td { (tasks::duration(Some(0), Some(it.duration_ms))) }
            td { (time(it.backup_at_ms)) }
            td class="wrap dim" {
                (prose(&it.message)) (widgets::list(&it.notes))
                @if !it.output.is_empty() { details { summary { "Output" } pre { (it.output) } } }
            }
        } }
    });
    let empty = "No drill has run yet. A drill shows whether an app starts from its backups.";
    let table =
        widgets::table(&["Instance", "Result", "Ran", "Took", "Backup made", "Note"], empty, &mut rows);
    section(
        "Restore drills",
        html! { @if !page_app.is_empty() { (context.button("Run a drill", "drill", &[("volume", page_app)])) } },
        table,
    )
}
