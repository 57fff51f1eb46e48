//! The status of a database: its members, its overall state and its backups.

use crate::public::failover::show::add_reports;
use crate::public::operations;
use crate::{Api, auth};
use futures_util::future::BoxFuture;
use nodectl_controller::backups::series::Series;
use nodectl_controller::store::holds;
use nodectl_model::ClusterState;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::backup::{Store, Subject};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::archive::Archive;
use nodectl_model::database::manifest::Size;
use nodectl_model::database::parameters::{Effect, Stage};
use nodectl_model::database::protocol::Report;
use nodectl_model::database::usage::{Shortage, Usage};
use nodectl_model::database::users::User;
use nodectl_model::database::{Credential, Database, Engine, VOLUME};
use nodectl_model::ids::AppKey;
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::tenant::rights;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::time::Duration;

/// The image may have to come from another node, which a status does not wait for.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);
/// As long as the leader waits, so that a busy member which it still hears is not shown as unready.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Api {
    pub(crate) fn database_status<'a>(
        &'a self,
        state: &'a ClusterState,
        database: &'a Database,
    ) -> BoxFuture<'a, v1::DatabaseStatus> {
        Box::pin(async move {
            let (key, engine) = (&database.key, database.engine);
            let release = state.app(key).and_then(|app| state.base_release(app));
            let size = release.and_then(|release| Size::of(&release.spec));
            let mut version = database.major.to_string();
            if let Some(release) = release {
                let read = self.engine_version(engine, &release.image_name, &release.image);
                if let Ok(Ok(found)) = tokio::time::timeout(VERSION_TIMEOUT, read).await {
                    version = found.number;
                }
            }

            let mut members = members(state, database);
            let reports = self.member_reports_within(state, database, REPORT_TIMEOUT).await;
            if database.has_roles() {
                add_reports(&mut members, &database.roles, &reports);
            }
            let (mut summary, mut reason) = summarize(state, database, &members);
            let mut warnings: Vec<String> =
                state.database_shortages(database).into_iter().map(Shortage::describe).collect();
            for (name, own) in &database.own.databases {
                warnings.extend(
                    own.problem.iter().map(|problem| format!("{key}/{name} is not set up: {problem}")),
                );
            }
            if let Some(operation) = state.operation_on_app(key) {
                if summary == "ready" && operation.is_advancing() && !holds::actor().is(&operation) {
                    summary = "updating";
                    reason = operation.to_string();
                } else {
                    warnings.push(operations::show::sentence(&operation));
                }
            }
            let primary = database.roles.primary.and_then(|primary| reports.get(&primary.slot));
            let usage = primary.and_then(|report| report.usage.as_ref());
            v1::DatabaseStatus {
                name: key.to_string(),
                may_change: auth::has_role(&key.tenant, Some(&key.app), rights::Role::Deployer),
                set_aside_from: database.set_aside_from.as_ref().map(ToString::to_string).unwrap_or_default(),
                own_databases: database.own.databases.keys().map(ToString::to_string).collect(),
                masks_refreshes: database.masks.refreshes.is_some(),
                masks_previews: database.masks.previews.is_some(),
                engine: engine.to_string(),
                version,
                image: release.map(|release| release.image_name.clone()).unwrap_or_default(),
                state: summary.to_owned(),
                reason,
                last_failure: last_failure(state, key).unwrap_or_default(),
                wanted_members: database.wanted_members(),
                members,
                memory_bytes: size.map_or(0, |size| size.memory_bytes),
                cpu_milli: size.map_or(0, |size| size.cpu_milli),
                host: database.host(),
                replica_host: if engine == Engine::Postgres {
                    database.replica_host()
                } else {
                    String::new()
                },
                port: engine.port().into(),
                attachments: attachments(state, database),
                backups: Some(backups(state, database, self.store.now().unix_ms)),
                created_at_ms: database.created_at.unix_ms,
                url_secret: database.secret(Credential::Url).to_string(),
                settings: settings(state, database, &reports),
                named_by: named_by(state, key),
                usage: usage.map(usage_to_wire),
                warnings,
                users: usage.iter().flat_map(|usage| &usage.users).map(user_to_wire).collect(),
            }
        })
    }
}

/// The members as far as the replicated state knows them.
fn members(state: &ClusterState, database: &Database) -> Vec<v1::DatabaseMember> {
    let (key, roles) = (&database.key, &database.roles);
    let member = |slot: u32| {
        let instance = state.instances_of(key).filter(|instance| instance.slot == slot).last();
        let volume_node = state.volume(key, VOLUME, slot).map(|record| record.node);
        let node = instance.map(|instance| instance.node).or(volume_node).and_then(|id| state.nodes.get(&id));

        let (role, has_role) = match roles.primary {
            _ if !database.has_roles() => ("primary", true),
            Some(primary) if primary.slot == slot => ("primary", roles.serving_slot().is_some()),
            Some(_) => ("standby", roles.standbys.iter().any(|standby| standby.slot == slot)),
            None => ("", false),
        };
        let problem = match instance {
            _ if node.is_some_and(|node| node.status != NodeStatus::Up) => Some("node down".to_owned()),
            Some(instance) => instance_problem(instance),
            None => Some("not running".to_owned()),
        };

        v1::DatabaseMember {
            name: format!("{key}/{}.{slot}", database.engine),
            slot,
            node: node.map(|node| node.name.to_string()).unwrap_or_default(),
            zone: node.map(|node| node.zone.to_string()).unwrap_or_default(),
            role: role.to_owned(),
            ready: has_role && problem.is_none(),
            state: problem.unwrap_or_else(|| String::from(if has_role { "running" } else { "joining" })),
            lag_bytes: None,
            disk_full: false,
        }
    };
    database.slots().map(member).collect()
}

fn instance_problem(instance: &Instance) -> Option<String> {
    let observed = &instance.observed;
    Some(match (observed.phase, &observed.last_exit) {
        _ if instance.desired == Desired::Stop => "stopping".to_owned(),
        _ if instance.is_ready() => return None,
        (Phase::Backoff, Some(exit)) => exit.to_string(),
        _ => "starting".to_owned(),
    })
}

/// One word for the database's state, and the cause unless it is `ready`.
fn summarize(
    state: &ClusterState,
    database: &Database,
    members: &[v1::DatabaseMember],
) -> (&'static str, String) {
    let key = &database.key;
    let Some(app) = state.app(key).filter(|app| !app.removing) else { return ("removing", String::new()) };

    let unready = members.iter().filter(|member| !member.ready || member.disk_full);
    let problems: Vec<String> = unready.map(|member| format!("{}: {}", member.name, member.state)).collect();
    let problems = problems.join("; ");
    let serves = members.iter().any(|member| member.role == "primary" && member.ready);
    let has_no_data = database.has_roles() && database.roles.system_id.is_none();

    if app.stopped {
        ("stopped", format!("`nodectl app start {key}` starts it"))
    } else if let Some(status) = database.copy_status() {
        match database.pending_source().filter(|source| source.problem.is_some()) {
            Some(source) if source.mask.is_some() => {
                ("failed", format!("{status}; it has no data, so remove it with `nodectl db rm {key}`"))
            }
            Some(_) => ("failed", format!("{status}; it is tried again until `nodectl db rm {key}`")),
            None => ("creating", status),
        }
    } else if app.target.is_none() {
        let cause = last_failure(state, key).unwrap_or_default();
        ("failed", format!("{cause}; `nodectl db resize` or `nodectl db upgrade` tries again"))
    } else if let Some(blocked) = &database.roles.blocked {
        ("unavailable", blocked.clone())
    } else if app.serving.is_none() || has_no_data {
        ("creating", problems)
    } else if database.is_moving() {
        ("updating", "its member is moving to another node".to_owned())
    } else if app.deployment.is_some() {
        ("updating", problems)
    } else if state.database_parameters(database).is_some_and(|parameters| parameters.is_changing()) {
        ("updating", if problems.is_empty() { "its settings are changing".to_owned() } else { problems })
    } else if !serves {
        ("unavailable", problems)
    } else if database.own.is_pending() {
        ("updating", "its apps' own databases are being set up".to_owned())
    } else if !problems.is_empty() {
        ("degraded", problems)
    } else {
        ("ready", problems)
    }
}

/// The message of the last rollout, if it ended without success.
fn last_failure(state: &ClusterState, key: &AppKey) -> Option<String> {
    let last = state.deployments_of(key).last()?;
    (last.status.is_over() && last.status != DeploymentStatus::Done).then(|| last.message.to_string())
}

fn settings(
    state: &ClusterState,
    database: &Database,
    reports: &BTreeMap<u32, Report>,
) -> Option<v1::DatabaseSettings> {
    let parameters = state.database_parameters(database).filter(|_| database.engine == Engine::Postgres)?;
    let problem =
        reports.values().flat_map(|report| &report.parameters).find_map(|progress| match &progress.effect {
            Effect::Refused(reason) if !parameters.current.values.is_empty() => Some(reason.clone()),
            _ => progress.undone.clone(),
        });

    Some(v1::DatabaseSettings {
        changing: parameters.is_changing(),
        needs_restart: parameters.stage == Stage::AwaitingRestart,
        values: parameters.current.values,
        failure: parameters.failure.unwrap_or_default(),
        problem: problem.unwrap_or_default(),
    })
}

fn usage_to_wire(usage: &Usage) -> v1::DatabaseUsage {
    v1::DatabaseUsage {
        connections: usage.connections,
        connection_limit: usage.connection_limit,
        size_bytes: usage.size_bytes,
        disk_free_bytes: usage.disk_free_bytes,
        disk_bytes: usage.disk_bytes,
        longest_transaction_seconds: usage.longest_transaction_seconds,
        transaction_id_age: usage.transaction_id_age,
    }
}

pub(super) fn user_to_wire(user: &User) -> v1::DatabaseUser {
    v1::DatabaseUser { name: user.name.clone(), read_only: user.read_only, can_log_in: user.can_log_in }
}

fn named_by(state: &ClusterState, key: &AppKey) -> Vec<String> {
    let apps = nodectl_operations::database::replacement::named_by(state, key);
    apps.into_iter().filter(auth::sees_app).map(|key| key.app.to_string()).collect()
}

fn attachments(state: &ClusterState, database: &Database) -> Vec<v1::DatabaseAttachment> {
    let mut attachments = Vec::new();
    for (name, variable) in state.users_of_database(database) {
        let key = AppKey { tenant: database.key.tenant.clone(), app: name };
        if !auth::sees_app(&key) {
            continue;
        }

        let is_explicit = database.attachments.contains_key(&key.app);
        let own = if is_explicit {
            database.own.attached.get(&key.app)
        } else {
            let release = state.app(&key).and_then(|app| state.base_release(app));
            release.and_then(|release| database.own_database_in(&release.spec, &variable))
        };
        let own_database = own.map(ToString::to_string).unwrap_or_default();
        attachments.push(v1::DatabaseAttachment {
            app: key.app.to_string(),
            variable,
            is_explicit,
            own_database,
        });
    }
    attachments
}

fn backups(state: &ClusterState, database: &Database, now_ms: u64) -> v1::DatabaseBackupSummary {
    let Some(store) = state.backup_store() else { return v1::DatabaseBackupSummary::default() };
    let mut summary = v1::DatabaseBackupSummary { enabled: store.is_on, ..Default::default() };

    if database.engine == Engine::Valkey {
        let series_of = |slot: u32| {
            let volume = VolumeKey { app: database.key.clone(), name: VOLUME.to_owned(), slot };
            Series::of(state, &store, &Subject::Volume(volume), now_ms)
        };
        let latest = |slot: u32| series_of(slot).newest_backup(state);
        let times = database.slots().filter_map(latest).map(|it| it.at_ms);
        summary.last_backup_ms =
            times.filter(|at_ms| *at_ms >= database.created_at.unix_ms).max().unwrap_or(0);
        let series = series_of(database.roles.primary.map_or(*database.slots().start(), |it| it.slot));
        summary.problem = series.problem().unwrap_or_default();
    }
    summary.enabled &= !database.is_temporary();
    if let Some(archive) = state.database_archive(database) {
        summary.problem = archive.problem(now_ms).filter(|_| store.is_on).unwrap_or_default();
        summary.last_backup_ms = archive.base.map_or(0, |base| base.finished_ms);
        (summary.earliest_restore_ms, summary.latest_restore_ms) =
            archive.earliest_ms.zip(archive.latest_ms).unwrap_or_default();
    }
    summary.is_in_earlier_store =
        database.is_archived() && summary.last_backup_ms == 0 && has_earlier_archive(state, database, &store);
    summary
}

/// Whether the database was backed up before the cluster got its present `store`.
fn has_earlier_archive(state: &ClusterState, database: &Database, store: &Store) -> bool {
    let is_own = |archive: &Archive| state.archive_owner(&archive.path).as_ref() == Some(&database.key);
    // The record of an archive in a bucket or a directory ends when the next one begins.
    database.created_at.unix_ms < store.set_at_ms
        && (!state.earlier_stores().is_empty()
            || state
                .recorded_archives()
                .any(|(_, archive)| archive.earliest_ms.is_some() && is_own(&archive)))
}
