//! Volumes with their newest backups, of the tenant or of one app.

use super::{backup_store, backups};
use crate::pages::{Context, Page};
use crate::states::{self, Tone};
use crate::widgets::{self, Bytes, badge, link, prose, section, time};
use maud::{Html, html};
use nodectl_model::app::volume::layer_files::is_trash_name;
use nodectl_proto::{rpc, v1};
use std::collections::BTreeMap;
use tonic::Status;

/// `app` is empty for all apps.
pub(in crate::pages) async fn newest_backups(
    context: &Context,
    app: &str,
) -> Result<v1::ListBackupsReply, Status> {
    let request = v1::ListBackupsRequest {
        volume: app.to_owned(),
        latest_only: true,
        stale: true,
        ..Default::default()
    };
    context.read(rpc::backups::LIST, request).await
}

pub(in crate::pages) async fn render(context: &Context) -> Page {
    let mut parts =
        vec![widgets::heading("Volumes", html! {}, widgets::filter("Filter volumes", context.field("q")))];
    parts.extend(of_app(context, "").await);
    Page::new("Volumes", "nodectl backups ls", parts)
}

/// `app` is empty for all apps.
pub(in crate::pages) async fn of_app(context: &Context, app: &str) -> Vec<Html> {
    let request = v1::ListVolumesRequest { app: app.to_owned(), stale: true, ..Default::default() };
    let mut volumes = match context.read(rpc::volumes::LIST, request.clone()).await {
        Ok(reply) => reply.volumes,
        Err(error) => return vec![widgets::unavailable(&error)],
    };
    let (list, notice) = match newest_backups(context, app).await {
        Ok(list) => {
            let notice =
                html! { @if !list.is_on && !list.volumes.is_empty() { (backup_store::off_notice(context)) } };
            (list, notice)
        }
        Err(_) if volumes.is_empty() => (v1::ListBackupsReply::default(), html! {}),
        Err(error) => (v1::ListBackupsReply::default(), widgets::unavailable(&error)),
    };

    // Postgres has backups of its own, on the database's page.
    volumes.retain(|volume| {
        let name = name_of(volume.record.as_ref());
        !context.is_database(app_of(&name)) || list.volumes.iter().any(|series| series.volume == name)
    });

    let is_wanted =
        |series: &v1::BackupSeries| !matches!(series.status.as_str(), "opted-out" | "standby" | "deleted");
    let actions = html! { @if list.is_on && list.volumes.iter().any(is_wanted) {
        (context.button("Back up all", "backup-run", &[("volume", app)]))
    } };
    let table = section("Volumes and backups", actions, table(context, &volumes, &list));
    let cluster = html! { @if let Some(series) = list.cluster.as_ref().filter(|_| list.is_on) {
        p {
            "The cluster's state and images: " (badge(backups::state(series)))
            @if let Some(newest) = series.backups.last() { ", " (time(newest.at_ms)) }
            " " span class="dim" { (prose(&series.error)) }
        }
    } };

    let mut apps: Vec<String> =
        list.volumes.iter().filter(|series| series.count > 0).map(|series| series.app.clone()).collect();
    apps.dedup();
    let drills = if apps.is_empty() {
        html! {}
    } else {
        backups::drills(context, apps, app).await
    };
    let operations = backups::operations(context, app).await;
    let trash = trash(context, request, &volumes).await;
    vec![notice, table, cluster, operations, drills, trash]
}

fn app_of(volume: &str) -> &str {
    volume.split('/').next().unwrap_or_default()
}

fn name_of(record: Option<&v1::VolumeRecord>) -> String {
    let Some(record) = record else { return String::new() };
    format!("{}/{}.{}", record.app.as_ref().map_or("", |key| key.app.as_str()), record.name, record.slot)
}

/// Includes deleted volumes that still have backups, and puts problems first.
fn table(context: &Context, volumes: &[v1::VolumeView], list: &v1::ListBackupsReply) -> Html {
    type Row<'a> = (Option<&'a v1::VolumeView>, Option<&'a v1::BackupSeries>);
    let mut by_name: BTreeMap<String, Row<'_>> = BTreeMap::new();
    for volume in volumes {
        by_name.entry(name_of(volume.record.as_ref())).or_default().0 = Some(volume);
    }
    for series in &list.volumes {
        by_name.entry(series.volume.clone()).or_default().1 = Some(series);
    }

    let mut shown: Vec<(String, Row<'_>)> = by_name.into_iter().collect();
    shown.retain(|(name, _)| context.matches(&|| name.clone()));
    shown.sort_by_key(|(_, (_, series))| series.map(|series| backups::state(series).0));
    let mut rows =
        shown.iter().map(|(name, (volume, series))| row(context, name, *volume, *series, list.is_on));

    let columns = ["Volume", "Backup", "Newest", "Consistency", "Size", "Node", "Note", ""];
    widgets::table(&columns, "No volumes. Files that an instance writes disappear with it.", &mut rows)
}

fn row(
    context: &Context,
    name: &str,
    volume: Option<&v1::VolumeView>,
    series: Option<&v1::BackupSeries>,
    is_on: bool,
) -> Html {
    let newest = series.and_then(|series| series.backups.last());
    // Only the server knows whether missing data is the cause. It refuses a reset otherwise.
    let is_down = context.app(app_of(name)).map(states::counts).is_some_and(|(ready, wanted)| ready < wanted);
    html! { tr id={ "volume-" (name) } {
        td { (link("volumes", name)) }
        td { @if let Some(series) = series { (badge(backups::state(series))) } }
        td { @if let Some(newest) = newest { (time(newest.at_ms)) } }
        td { @if let Some(newest) = newest { (backups::consistency(newest)) } }
        td { @if let Some(newest) = newest { (Bytes(newest.size_bytes).to_string()) } }
        td { @if let Some(volume) = volume {
            @if volume.node.is_empty() { (badge((Tone::Failed, "left the cluster"))) } @else {
                (context.node_link(&volume.node)) @if !volume.node_is_up { " " (badge((Tone::Failed, "down"))) }
            }
        } }
        td class="wrap dim" {
            @match series.filter(|series| !series.error.is_empty()) {
                Some(series) => { (prose(&series.error)) }
                None => { @if let Some(volume) = volume { @if volume.path.is_empty() { "not mounted" } @else { (volume.path) } } }
            }
        }
        td class="end" {
            @if is_on && volume.is_some() { (context.button("Back up", "backup-run", &[("volume", name)])) }
            @if let Some(newest) = newest { (backups::restore_button(context, name, newest)) }
            @if volume.is_some_and(|it| it.used_by.is_empty() || it.node.is_empty()) {
                (context.button("Delete", "volume-remove", &[("volume", name)]))
            } @else if volume.is_some_and(|it| it.node_is_up) && is_down {
                (context.button("Start empty", "volume-reset", &[("volume", name)]))
            }
        }
    } }
}

/// Empty if there is nothing in it.
async fn trash(context: &Context, request: v1::ListVolumesRequest, volumes: &[v1::VolumeView]) -> Html {
    let reply = context.sample(rpc::volume_lifecycle::LIST_DELETED, request).await;
    let deleted = reply.unwrap_or_default().volumes;
    let is_of_postgres = |volume: &str| context.app(app_of(volume)).is_some_and(states::is_postgres);
    let mut rows = deleted.iter().map(|it| {
        let (name, id) = (name_of(it.record.as_ref()), it.id.to_string());
        html! { tr id={ "deleted-" (name) "-" (id) } {
            td { (name) }
            td { (id) }
            td { (widgets::moment(it.deleted_at_ms)) }
            td class="wrap" { (reason(it, volumes)) }
            td { @if it.is_protected { "never" } @else { (time(it.expires_at_ms)) } }
            td { @if let Some(usage) = &it.usage { (Bytes(usage.bytes).to_string()) } }
            td { (it.node) }
            td class="end" { @if it.record.as_ref().is_some_and(|record| is_trash_name(&record.name)) { (widgets::hint(&format!("nodectl volume export {name} files.tar --id {id}"))) } @else if !is_of_postgres(&name) {
                (context.button("Undelete", "undelete", &[("volume", name.as_str()), ("id", id.as_str())]))
            } }
        } }
    });

    let table =
        widgets::table(&["Volume", "ID", "Deleted", "Reason", "Expires", "Size", "Node", ""], "", &mut rows);
    html! { @if !deleted.is_empty() { (section("Trash", html! {}, table)) } }
}

/// The reason that an entry is in the trash. `volumes` are the live ones.
fn reason(deleted: &v1::DeletedVolumeView, volumes: &[v1::VolumeView]) -> String {
    let name = name_of(deleted.record.as_ref());
    // A move creates its copy before it deletes the original.
    let is_copy = |live: &&v1::VolumeView| {
        name_of(live.record.as_ref()) == name
            && live.node != deleted.node
            && live.record.as_ref().is_some_and(|record| record.created_at_ms <= deleted.deleted_at_ms)
    };

    if deleted.record.as_ref().is_some_and(|record| is_trash_name(&record.name)) {
        format!("Files that an instance had outside its volumes: {}", deleted.paths.join(", "))
    } else if deleted.is_protected {
        "Replaced while it was out of reach, so it may have newer data".to_owned()
    } else if deleted.is_replaced {
        "Replaced by a restore, an import or an undelete".to_owned()
    } else if let Some(copy) = volumes.iter().find(is_copy) {
        format!("Moved to {}", copy.node)
    } else {
        "Deleted".to_owned()
    }
}
