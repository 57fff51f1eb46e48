//! Describes the roles and states of a database's members for people.

use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::program;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::protocol::{Report, State};
use nodectl_model::database::roles::Roles;
use nodectl_model::database::{Database, Engine};
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject;
use std::collections::BTreeMap;

/// Adds the state and the lag of members with roles. Only a report of the present epoch shows that one is ready:
/// the roles may still name a disk that has been lost.
pub(crate) fn add_reports(
    members: &mut [v1::DatabaseMember],
    roles: &Roles,
    reports: &BTreeMap<u32, Report>,
) {
    let primary = roles.primary.and_then(|primary| reports.get(&primary.slot));
    for member in members {
        let Some(report) = reports.get(&member.slot) else {
            if member.ready {
                member.state = "not answering".to_owned();
            }
            member.ready = false;
            continue;
        };
        let is_current = report.applied.generation == roles.version.generation
            && report.applied.epoch == roles.version.epoch;
        let (state, is_ready) = match report.state {
            State::Empty => ("empty", false),
            State::Copying => ("copying", false),
            State::Starting => ("starting", false),
            State::Fenced => ("fenced", false),
            State::Standby { .. } | State::Primary { .. } if !is_current => ("changing roles", false),
            State::Primary { .. } if roles.primary != Some(report.member) => ("changing roles", false),
            State::Standby { is_streaming: true } if roles.standbys.contains(&report.member) => {
                ("streaming", true)
            }
            State::Standby { is_streaming: true } => ("catching up", false),
            State::Standby { is_streaming: false } => ("disconnected", false),
            State::Primary { is_open: true } => ("running", true),
            State::Primary { is_open: false } => ("closed", false),
            State::Failed => ("failed", false),
        };

        // The replicated state knows best why a member that works is not ready, such as a node that is down.
        if member.ready || !is_ready {
            member.state = match report.problem.as_str() {
                problem if problem.is_empty() || (is_ready && !report.is_disk_full) => state.to_owned(),
                problem => format!("{state}: {problem}"),
            };
        }
        member.ready &= is_ready;
        member.disk_full = report.is_disk_full;
        member.lag_bytes = primary.and_then(|primary| {
            let progress = primary.standbys.iter().find(|standby| standby.member == report.member)?;
            Some(primary.position.0.saturating_sub(progress.flushed.0))
        });
    }
}

/// The lines that `why` adds for a database, or for a node that has members.
pub(crate) fn explain(state: &ClusterState, subject: &Subject) -> Vec<String> {
    let key = match subject {
        Subject::App(key) => key,
        Subject::Process(process) | Subject::Instance { process, .. } => &process.app,
        Subject::Node(name) => {
            let has_primary = |database: &&Database| {
                let node =
                    database.roles.primary.and_then(|primary| state.member_node(database, primary.slot));
                node.is_some_and(|node| node.name == *name)
            };
            let databases = state.databases.values().map(|database| &**database).filter(has_primary);
            return databases
                .map(|it| format!("{name} has the primary of database {}", it.key.qualified()))
                .collect();
        }
    };

    let is_running = state.app(key).is_some_and(|app| !app.stopped && !app.removing);
    match state.database_with_roles(key) {
        Some(database) if is_running => explain_database(state, database),
        _ => Vec::new(),
    }
}

fn explain_database(state: &ClusterState, database: &Database) -> Vec<String> {
    let Database { key, roles, .. } = database;
    let member = |slot: u32| match state.member_node(database, slot) {
        Some(node) => format!("member {slot} on {}", node.name),
        None => format!("member {slot}"),
    };

    let is_full = roles.serving_slot().is_some_and(|slot| state.full_members(database).contains(&slot));
    let summary =
        if is_full && roles.blocked.is_none() { "out of disk space".to_owned() } else { roles.summary() };
    let mut lines = vec![format!("database {key} is {summary}")];
    for slot in state.full_members(database) {
        let is_primary = roles.primary.is_some_and(|primary| primary.slot == slot);
        let effect = match is_primary {
            true if database.engine == Engine::Valkey => {
                "writes fail, or are about to: free space there".to_owned()
            }
            true => format!(
                "writes fail, or are about to: free space there, or drop tables with `nodectl db connect {key}`"
            ),
            false => "it cannot take over: free space there".to_owned(),
        };
        lines.push(format!("the disk of {} is full, so {effect}", member(slot)));
    }
    if roles.blocked.is_some() {
        lines.push(format!(
            "it recovers by itself when the missing members return; if they never will, {}",
            recovery_advice(state, database)
        ));
        return lines;
    }
    let Some(primary) = roles.serving_slot() else { return lines };

    lines.push(format!("its primary is {}, on timeline {}", member(primary), roles.last_timeline));
    let standbys: Vec<String> = roles.standbys.iter().map(|standby| member(standby.slot)).collect();
    lines.push(match standbys.is_empty() {
        true => "it has no standby, so its commits are on one disk and it cannot fail over".to_owned(),
        false if database.is_asynchronous() => {
            format!("each write reaches {} just after it is acknowledged", standbys.join(" and "))
        }
        false => format!("each commit is also on {}", standbys.join(" or ")),
    });

    let is_absent =
        |slot: &u32| *slot != primary && roles.standbys.iter().all(|standby| standby.slot != *slot);
    for slot in database.slots().filter(is_absent) {
        lines.push(format!(
            "{} is not a standby now, and restarts of the others wait for it: see `nodectl logs {key}/{}.{slot}`",
            member(slot),
            database.engine
        ));
    }
    lines
}

/// A surviving member comes first, since the backups trail the members.
fn recovery_advice(state: &ClusterState, database: &Database) -> String {
    let is_up = |slot| state.member_node(database, slot).is_some_and(|node| node.status == NodeStatus::Up);
    let restore = restore_advice(state, database);
    if database.members == 1 || !database.slots().any(is_up) {
        return restore;
    }
    format!("run `{}`; if no member has data, {restore}", command(database, "failover", "--accept-data-loss"))
}

/// The remedy for a database of which no member has data.
pub(super) fn restore_advice(state: &ClusterState, database: &Database) -> String {
    if database.engine == Engine::Valkey {
        let key = &database.key;
        return format!("restore its last backup with `{} backups restore {key}`", program(key));
    }
    let archive = state.database_archive(database).filter(|archive| archive.earliest_ms.is_some());
    match archive.and_then(|archive| archive.latest_ms) {
        Some(latest_ms) => format!(
            "run `{}`, which restores at least the commits up to {}",
            command(database, "restore", "--keep-name"),
            format_time(latest_ms, "UTC")
        ),
        None => format!("look for a backup with `{}`", command(database, "backups", "").trim_end()),
    }
}

fn command(database: &Database, verb: &str, flags: &str) -> String {
    let key = &database.key;
    format!("{} db {verb} {key} {flags}", program(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::database::protocol::{Member, Version};

    #[test]
    fn member_is_ready_only_by_a_report_of_its_role_in_the_present_epoch() {
        let member = Member { slot: 1, disk: 7 };
        let version = Version { generation: 1, epoch: 2, revision: 9 };
        let as_primary = Roles { version, primary: Some(member), ..Roles::default() };
        let as_standby = Roles { version, standbys: vec![member], ..Roles::default() };

        for (roles, state) in [
            (as_primary, State::Primary { is_open: true }),
            (as_standby, State::Standby { is_streaming: true }),
        ] {
            let is_ready = |report: Option<Report>| {
                let mut members = [v1::DatabaseMember { slot: 1, ready: true, ..Default::default() }];
                add_reports(&mut members, &roles, &report.into_iter().map(|report| (1, report)).collect());
                members[0].ready
            };
            let report = |epoch, disk| Report {
                member: Member { slot: 1, disk },
                applied: Version { generation: 1, epoch, revision: 8 },
                state,
                ..Report::default()
            };

            assert!(is_ready(Some(report(2, 7))));
            assert!(!is_ready(None));
            assert!(!is_ready(Some(report(1, 7))));
            assert!(!is_ready(Some(report(3, 7))));
            assert!(!is_ready(Some(report(2, 8))));
        }
    }
}
