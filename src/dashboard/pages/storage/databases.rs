//! Managed databases: the list, and one database's members, lag and backups.

use super::{backup_store, volumes};
use crate::actions::remedies;
use crate::pages::{Context, Page, monitoring};
use crate::states::{State, Tone};
use crate::widgets::{self, Bytes, badge, link, local_time, prose, section, time};
use maud::{Html, html};
use nodectl_proto::{rpc, v1};

pub(in crate::pages) async fn list(context: &Context) -> Page {
    let has_store = context.identity().deploys_in_whole_tenant()
        && volumes::newest_backups(context, "").await.is_ok_and(|list| list.is_on);
    let actions = html! {
        (widgets::filter("Filter databases", context.field("q")))
        @if has_store { (context.button("Restore a backup", "db-restore", &[])) }
        (context.button("New database", "db-create", &[]))
    };
    let body = match context.databases("").await {
        Ok(databases) if databases.is_empty() => html! { div class="blank" {
            h2 { "No databases yet" }
            p { "The cluster runs Postgres and Valkey for your apps, and gives them the URL." }
        } },
        Ok(databases) => table(context, databases),
        Err(error) => widgets::unavailable(&error),
    };
    Page::new("Databases", "nodectl db ls", vec![widgets::heading("Databases", html! {}, actions), body])
}

fn table(context: &Context, mut databases: Vec<v1::DatabaseStatus>) -> Html {
    databases.retain(|it| {
        context.matches(&|| {
            let apps: Vec<&str> = it.attachments.iter().map(|attachment| attachment.app.as_str()).collect();
            format!("{} {} {} {}", it.name, it.engine, it.state, apps.join(" "))
        })
    });
    let mut rows = databases.iter().map(|it| {
        let ready = it.members.iter().filter(|member| member.ready).count();
        let lag = it.members.iter().filter_map(|member| member.lag_bytes).max();
        html! { tr id={ "database-" (it.name) } {
            td { (link("databases", &it.name)) }
            td { (state_badge(it)) }
            td { (it.engine) " " (it.version) }
            td { (ready) " of " (it.wanted_members) }
            td { @if let Some(lag) = lag { (Bytes(lag).to_string()) } }
            td { @if let Some(usage) = &it.usage { (Bytes(usage.size_bytes).to_string()) } }
            td { @if let Some(usage) = &it.usage { (usage.connections) " of " (usage.connection_limit) } }
            td { (badge(backup_state(it))) }
            td { @for attachment in &it.attachments { (link("apps", &attachment.app)) " " } }
        } }
    });

    let columns = ["Database", "State", "Engine", "Members", "Lag", "Size", "Connections", "Backups", "Apps"];
    widgets::table(&columns, "No database matches the filter.", &mut rows)
}

pub(in crate::pages) async fn render(context: &Context, name: &str) -> Page {
    let command = format!("nodectl db show {}", widgets::quote(name));
    let status = match context.databases(name).await {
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
        @if status.masks_refreshes { span { "refreshes are masked" } }
        @if status.masks_previews { span { "previews get masked copies" } }
    };
    let (path, named) = (format!("apps/{name}"), [("name", name)]);
    let may_change = status.may_change && status.state != "removing";
    let is_serving = matches!(status.state.as_str(), "ready" | "degraded" | "updating");
    let actions = html! {
        a href=(widgets::url(&path, &[])) { "Instances" }
        a href=(widgets::url(&path, &[("tab", "logs")])) { "Logs" }
        a href=(widgets::url(&path, &[("tab", "events")])) { "Events" }
        @if may_change && is_serving && status.engine == "postgres" {
            (context.button("Fork", "db-fork", &named))
            (context.button("Upgrade", "db-upgrade", &named))
            (context.button("Change password", "db-password", &named))
        }
        @if may_change {
            (context.button("Remove", "db-remove", &named))
        }
    };
    let reason = html! { @for text in std::iter::once(&status.reason).chain(&status.warnings) {
        @if !text.is_empty() { div class="banner" { (remedies::render(context, text)) } }
    } };
    let attach = html! { @if may_change { (context.button("Attach", "db-attach", &named)) } };

    let mut parts = vec![
        widgets::heading(name, facts, actions),
        monitoring::usage::tabs(context, "Database"),
        reason,
        html! { @if let Some(it) = &status.usage { (usage(it)) } },
    ];
    if monitoring::usage::is_metrics_tab(context) {
        parts.push(monitoring::usage::charts(context, name).await);
        return Page::new(name, &command, parts);
    }

    parts.extend([
        activity(context, &status).await,
        section("Apps", attach, attachments(context, std::slice::from_ref(&status), "")),
        backups(context, &status),
        section("Members", html! {}, members(context, &status)),
        users(&status),
    ]);
    Page::new(name, &command, parts)
}

/// The databases of an app.
pub(in crate::pages) async fn of_app(context: &Context, app: &str) -> Html {
    let databases = match context.databases("").await {
        Ok(databases) => databases,
        Err(error) => return section("Databases", html! {}, widgets::unavailable(&error)),
    };
    let action = html! {
        @if databases.is_empty() {
            (context.button("New database", "db-create", &[]))
        } @else {
            (context.button("Attach a database", "db-attach", &[("app", app)]))
        }
    };
    section("Databases", action, attachments(context, &databases, app))
}

fn usage(usage: &v1::DatabaseUsage) -> Html {
    let disk_used = usage.disk_bytes.saturating_sub(usage.disk_free_bytes);
    html! { dl class="metrics" {
        div { dt { "Connections" } dd {
            (usage.connections) " of " (usage.connection_limit) " "
            (widgets::meter("Connections in use", usage.connections.into(), usage.connection_limit.into()))
        } }
        div { dt { "Size" } dd { (Bytes(usage.size_bytes).to_string()) } }
        div { dt { "Free disk" } dd {
            (Bytes(usage.disk_free_bytes).to_string()) " " (widgets::meter("Disk in use", disk_used, usage.disk_bytes)) " used"
        } }
        div { dt { "Longest transaction" } dd { (usage.longest_transaction_seconds) " s" } }
    } }
}

/// Postgres's blocking sessions and slowest statements, or Valkey's memory.
async fn activity(context: &Context, status: &v1::DatabaseStatus) -> Html {
    if !status.members.iter().any(|member| member.role == "primary" && member.ready) {
        return html! {};
    }
    let request = v1::GetDatabaseActivityRequest { tenant: String::new(), name: status.name.clone() };
    let activity = match context.sample(rpc::databases::GET_ACTIVITY, request).await {
        Ok(activity) => activity,
        Err(error) => return section("Activity", html! {}, widgets::unavailable(&error)),
    };

    let body = html! {
        @for it in &activity.blockers { p class="banner" id={ "session-" (it.pid) } {
            (prose(&it.summary)) " "
            @if status.may_change {
                (context.button("End session", "db-kill", &[("name", status.name.as_str()), ("pid", it.pid.to_string().as_str())]))
            }
        } }
        ul class="lines" { @for it in &activity.statements {
            li { (it.duration_ms) " ms, " (it.client) ": " code { (it.statement) } }
        } }
        @if let Some(memory) = &activity.memory {
            p { "Memory: " (memory.summary) }
        } @else if activity.blockers.is_empty() {
            p class="dim" { "No session blocks another." }
        }
    };
    section("Activity", html! {}, body)
}

/// Empty without any.
fn users(status: &v1::DatabaseStatus) -> Html {
    let mut rows = status.users.iter().map(|it| {
        html! { tr {
            td { (it.name) }
            td { @if it.read_only { "read-only" } @else { "read and write" } }
            td class="dim" { @if !it.can_log_in { "It has no password in this copy." } }
        } }
    });
    let table = widgets::table(&["User", "Access", "Note"], "", &mut rows);
    let hint = widgets::hint(&format!("nodectl db user add {} NAME --read-only", status.name));
    html! { @if !status.users.is_empty() { (section("Users", hint, table)) } }
}

fn members(context: &Context, status: &v1::DatabaseStatus) -> Html {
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

fn backups(context: &Context, status: &v1::DatabaseStatus) -> Html {
    let (backups, is_postgres) = (status.backups.clone().unwrap_or_default(), status.engine == "postgres");
    let primary = status.members.iter().find(|member| member.role == "primary");
    let volume = format!("{}/data.{}", status.name, primary.map_or(1, |member| member.slot));
    let actions = html! {
        @if is_postgres {
            @if (backups.latest_restore_ms > 0 || backups.is_in_earlier_store) && status.may_change {
                @if backups.enabled && !backups.is_in_earlier_store { (context.button("Back up", "db-backup", &[("name", status.name.as_str())])) }
                (context.button("Restore", "db-restore", &[("name", status.name.as_str())]))
            }
        } @else {
            @if backups.last_backup_ms > 0 { a href={ "/ui/volumes/" (volume) } { "Restore a backup" } }
            @if backups.enabled && status.may_change { (context.button("Back up", "backup-run", &[("volume", volume.as_str())])) }
        }
    };

    let body = html! {
        @if !backups.enabled { (backup_store::off_notice(context)) }
        p { (badge(backup_state(status))) " " span class="dim" {
            @if !backups.problem.is_empty() { (prose(&backups.problem)) } @else if backups.enabled && backups.latest_restore_ms > 0 { "continuously" }
        } }
        @if backups.is_in_earlier_store {
            p { "The store has changed, and the first full backup there has not finished. The earlier backups can be restored." }
        }
        @if backups.last_backup_ms > 0 { p { "The last full backup was " (time(backups.last_backup_ms)) "." } }
        @if backups.latest_restore_ms > 0 { p {
            // A restore first uploads the newest commits.
            @let is_open = backups.enabled && backups.problem.is_empty();
            (restorable(backups.earliest_restore_ms, (!is_open).then_some(backups.latest_restore_ms)))
            " Restore lists earlier ranges too."
        } }
    };
    section("Backups", actions, body)
}

/// The sentence for a range that can be restored. Without `until_ms`, it ends now.
pub(crate) fn restorable(from_ms: u64, until_ms: Option<u64>) -> Html {
    // The restore's field has whole seconds, and the first one must be within the range.
    let first_ms = from_ms.next_multiple_of(1000);
    html! { @match until_ms {
        None => { "Restorable to any time from " (local_time(first_ms)) " to now." }
        Some(until_ms) if until_ms < first_ms + 1000 => { "Restorable to " (local_time(until_ms)) "." }
        Some(until_ms) => { "Restorable to any time from " (local_time(first_ms)) " to " (local_time(until_ms)) "." }
    } }
}

/// Those of `app`, or all if it is empty.
fn attachments(context: &Context, databases: &[v1::DatabaseStatus], app: &str) -> Html {
    let all = databases.iter().flat_map(|database| database.attachments.iter().map(move |it| (database, it)));
    let shown: Vec<_> = all.filter(|(_, it)| app.is_empty() || it.app == app).collect();
    let mut rows = shown.into_iter().map(|(database, it)| html! { tr id={ "attachment-" (database.name) "-" (it.app) } {
        td {
            @if !app.is_empty() { (link("databases", &database.name)) }
            @else if context.app(&it.app).is_some() { (link("apps", &it.app)) }
            @else { (it.app) span class="dim" { " (not deployed yet)" } }
        }
        td { code { (it.variable) } @if !it.own_database.is_empty() { span class="dim" { " its own database " (it.own_database) } } }
        td class="end" {
            @if database.named_by.contains(&it.app) {
                span class="dim" { "in its manifest" }
            } @else {
                (context.button("Detach", "db-detach", &[("name", database.name.as_str()), ("app", it.app.as_str())]))
            }
        }
    } });

    let (first, empty) =
        if app.is_empty() { ("App", "No app is attached.") } else { ("Database", "None is attached.") };
    widgets::table(&[first, "Variable", ""], empty, &mut rows)
}

fn state_badge(status: &v1::DatabaseStatus) -> Html {
    let tone = match status.state.as_str() {
        "ready" => Tone::Ready,
        "failed" | "unavailable" => Tone::Failed,
        "degraded" => Tone::Degraded,
        "stopped" => Tone::Stopped,
        _ => Tone::Changing,
    };
    badge((tone, status.state.as_str()))
}

pub(in crate::pages) fn backup_state(status: &v1::DatabaseStatus) -> State {
    let backups = status.backups.clone().unwrap_or_default();
    match backups.last_backup_ms {
        _ if !backups.problem.is_empty() => (Tone::Failed, "failing"),
        0 if backups.is_in_earlier_store => (Tone::Changing, "only earlier backups"),
        0 => (Tone::Degraded, "no backup"),
        _ if !backups.enabled => (Tone::Degraded, "off"),
        _ => (Tone::Ready, "backed up"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_within_one_second_is_one_moment() {
        assert_eq!(
            restorable(28_100, Some(28_900)).into_string(),
            "Restorable to <time datetime=\"1970-01-01T00:00:28Z\" data-local>1970-01-01T00:00:28Z</time>."
        );
    }
}
