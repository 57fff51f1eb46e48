//! Backups as the API shows them: in lists, in `cluster show` and in `why`.

use nodectl_controller::backups::operation::{Operation, Replacement, Task};
use nodectl_controller::backups::series::{Series, subjects};
use nodectl_model::ClusterState;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::volume::copies::{Kind, program};
use nodectl_model::app::volume::{VolumeKey, VolumeRecord};
use nodectl_model::backup::{Backup, Store, Subject};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::Engine;
use nodectl_model::ids::AppKey;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject as Question;
use std::collections::BTreeSet;

pub(super) fn store(store: &Store) -> v1::BackupStoreView {
    v1::BackupStoreView {
        url: store.url.clone(),
        endpoint: store.endpoint.clone(),
        region: store.region.clone(),
        has_ca: !store.ca_pem.is_empty(),
        ca_pem: store.ca_pem.clone(),
        path_style: store.path_style,
        uses_machine_role: store.uses_machine_role,
        is_on: store.is_on,
        schedule: store.schedule.clone(),
        retention_ms: store.retention_ms,
        restic_prefix: if store.is_built_in() { String::new() } else { store.restic_prefix() },
        ..Default::default()
    }
}

pub(super) fn series(state: &ClusterState, series: &Series, latest_only: bool) -> v1::BackupSeries {
    let (repository, policy, app) = (&series.repository, &series.policy, series.subject().app());
    let backups = match latest_only {
        true => Vec::from_iter(series.newest_backup(state)),
        false => state.catalogue(repository),
    };
    let view = |it: &Backup| v1::BackupView {
        is_of_earlier_data: series
            .record
            .as_ref()
            .is_some_and(|record| !it.provenance.is_of(record, it.at_ms)),
        ..backup(it)
    };
    let zone = policy.spec.timezone.as_ref().map(|zone| format!(" in {zone}")).unwrap_or_default();

    v1::BackupSeries {
        tenant: app.map(|app| app.tenant.to_string()).unwrap_or_default(),
        app: app.map(ToString::to_string).unwrap_or_default(),
        volume: series.subject().volume().map(ToString::to_string).unwrap_or_default(),
        status: series.status().as_str().into(),
        schedule: format!("{}{zone}", policy.schedule),
        retention_ms: policy.retention.as_secs() * 1000,
        next_at_ms: series.next_at_ms,
        backups: backups.iter().map(view).collect(),
        count: repository.count,
        error: series.problem().unwrap_or_default(),
        is_running: repository.is_running,
        verified_at_ms: repository.verified_at_ms,
        repository: repository.path.clone(),
        is_lost: series.is_lost,
        warning: repository.warning.clone(),
    }
}

fn backup(backup: &Backup) -> v1::BackupView {
    v1::BackupView {
        id: backup.id.clone(),
        at_ms: backup.at_ms,
        consistency: backup.consistency.as_str().into(),
        is_consistent: backup.consistency.is_consistent(),
        size_bytes: backup.size_bytes,
        added_bytes: backup.added_bytes,
        duration_ms: backup.duration_ms,
        expires_at_ms: backup.expires_at_ms,
        is_manual: backup.is_manual,
        release: backup.release,
        is_damaged: backup.is_damaged,
        has_dump: backup.has_dump,
        is_foreign: backup.is_foreign,
        is_of_earlier_data: false,
    }
}

pub(super) fn operation(state: &ClusterState, operation: &Operation) -> v1::BackupOperation {
    let subjects = match &operation.task {
        Task::Restore(replacements) => {
            replacements.iter().map(|it| Subject::Volume(it.target.clone())).collect()
        }
        task => task.subjects(),
    };
    let subject = subjects.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let summary = match &operation.task {
        Task::BackUp(_) => format!("back up {subject}"),
        Task::Verify(_) => format!("verify the backups of {subject}"),
        Task::VerifyDatabase(key) => format!("verify the backups of database {}", key.app),
        Task::Remove { ids, .. } => format!("delete {} of the backups of {subject}", ids.len()),
        Task::Restore(replacements) => {
            replacements.iter().map(|it| describe_replacement(state, it)).collect::<Vec<_>>().join("; ")
        }
    };

    v1::BackupOperation {
        id: operation.id.clone(),
        kind: operation.task.kind().into(),
        tenant: subjects.first().and_then(Subject::app).map(|app| app.tenant.to_string()).unwrap_or_default(),
        subject,
        status: operation.status().into(),
        summary,
        error: operation.error.clone(),
        requested_at_ms: operation.requested_at_ms,
        finished_at_ms: operation.finished_at_ms,
        backups: operation.backups.iter().map(backup).collect(),
        warnings: operation.warnings.clone(),
        progress: String::new(),
        undo_command: undo_command(state, operation).unwrap_or_default(),
    }
}

/// `None` unless the operation is a restore whose data is still in place.
fn undo_command(state: &ClusterState, operation: &Operation) -> Option<String> {
    let Task::Restore(replacements) = &operation.task else { return None };
    let period =
        operation.started_at_ms?..=operation.finished_at_ms.filter(|_| operation.error.is_empty())?;
    let records = replacements.iter().filter_map(|it| state.volumes.get(&it.target));
    records.filter(|it| period.contains(&it.created_at.unix_ms)).find_map(|it| state.undo_command(&it.key))
}

fn describe_replacement(state: &ClusterState, replacement: &Replacement) -> String {
    let Replacement { source, backup, target, node, .. } = replacement;
    let node = state.nodes.get(node).map(|node| format!(" on {}", node.name)).unwrap_or_default();
    if replacement.starts_empty() {
        return format!("create {target}{node} empty, since it has backup = false");
    }

    let of = if source == target { String::new() } else { format!(" of {source}") };
    let (time, consistency) = (format_time(backup.at_ms, "UTC"), backup.consistency.as_str());
    format!("restore {target}{node} from backup {}{of} ({time}, {consistency})", backup.short_id())
}

/// For `cluster show`; `None` if there is nothing to say.
pub(crate) fn overview(state: &ClusterState, now_ms: u64) -> Option<v1::BackupOverview> {
    let store = state.backup_store().or_else(|| (!state.volumes.is_empty()).then(Store::default))?;
    let mut overview = v1::BackupOverview { is_on: store.is_on, ..Default::default() };

    for series in Series::all(state, &store, now_ms) {
        let latest = series.repository.latest.as_ref();
        if series.status().is_failing() {
            overview.failing.push(series.subject().qualified());
        }
        if *series.subject() == Subject::Cluster {
            overview.cluster_at_ms = latest.map(|latest| latest.at_ms);
        }
        if series.record.is_none() || series.is_standby {
            continue;
        }

        overview.volumes += 1;
        if series.policy.spec.is_opted_out {
            overview.opted_out += 1;
        } else if series.current_backup().is_none() {
            overview.without_backup.push(series.subject().qualified());
        }
    }

    let databases = state.databases.values().filter(|database| database.is_archived());
    for database in databases {
        let archive = state.database_archive(database).unwrap_or_default();
        if store.is_on && archive.problem(now_ms).is_some() {
            overview.failing.push(database.key.qualified());
        }

        overview.volumes += 1;
        if archive.base.is_none() {
            overview.without_backup.push(database.key.qualified());
        }
    }
    Some(overview)
}

/// For each volume whose data is out of reach: its best copies, and the commands that restore them.
pub(crate) fn explain(state: &ClusterState, question: &Question, now: Timestamp) -> Vec<String> {
    let is_asked = |record: &&VolumeRecord| match question {
        Question::App(app) => record.key.app == *app,
        Question::Process(process) => record.key.app == process.app,
        Question::Instance { process, slot } => record.key.app == process.app && record.key.slot == *slot,
        Question::Node(name) => state.nodes.get(&record.node).is_some_and(|node| node.name == *name),
    };

    let records = state.volumes.values().map(|record| &**record).filter(is_asked);
    let mut lines: Vec<String> = records.filter_map(|record| explain_volume(state, record, now)).collect();
    if let Question::Node(name) = question
        && state.nodes.values().any(|node| node.name == *name && node.status != NodeStatus::Up)
        && !lines.is_empty()
    {
        lines
            .push(format!("`nodectl backups restore --lost {name}` restores all its volumes on other nodes"));
    }
    lines
}

/// The way back to the data of an app that was removed; `None` if it has left none.
pub(crate) fn explain_removed(state: &ClusterState, app: &AppKey, now: Timestamp) -> Option<String> {
    let trash = state.deleted_volumes(now).map(|deleted| &deleted.record);
    let mut records = state.volumes_of(app).map(|record| &**record).chain(trash);
    // `db rm` prints the way back to a database.
    if records.any(|record| record.key.app == *app && record.process == Engine::Postgres.process()) {
        return None;
    }

    let mut keys: BTreeSet<VolumeKey> = subjects(state).iter().filter_map(Subject::volume).cloned().collect();
    keys.extend(state.deleted_volumes(now).map(|deleted| deleted.record.key.clone()));

    let mut commands = BTreeSet::new();
    let mut lines = Vec::new();
    for key in keys.iter().filter(|key| key.app == *app) {
        if state.volumes.contains_key(key) {
            lines.push(format!("its volume {key} is kept"));
        } else if let Some(copy) = state.best_fallback(key, now)
            && commands.insert(copy.restore_command(state))
        {
            lines.push(copy.advice(state));
        }
    }
    (!lines.is_empty()).then(|| format!("{}; the next deploy of {app} finds that data", lines.join("; ")))
}

fn explain_volume(state: &ClusterState, record: &VolumeRecord, now: Timestamp) -> Option<String> {
    let key = &record.key;
    if state.database_with_roles(&key.app).is_some() {
        return None;
    }

    let (place, remedy) = match state.nodes.get(&record.node) {
        None => ("is on a node that left the cluster".to_owned(), "restores it on another node"),
        Some(node) if node.status != NodeStatus::Up => {
            (format!("is on {}, which is down", node.name), "restores it on another node")
        }
        Some(_) if state.user_of(record).is_some_and(|user| record.is_reported_missing(user)) => {
            ("is missing".to_owned(), "restores it")
        }
        Some(_) => return None,
    };

    // Down to the first copy that is certain: disk pressure may have emptied the trash.
    let mut parts = vec![format!("volume {key} {place}")];
    let mut restore = format!("{} backups restore {key}", program(&key.app));
    let mut has_named_trash = false;
    for copy in state.fallbacks_of(key, now) {
        match &copy.kind {
            Kind::Backup(backup) => {
                parts.push(format!("{}, and `{restore}` {remedy}", describe_age(backup, now)));
                break;
            }
            Kind::Standby(_) if copy.is_available && copy.restore_command(state).is_some() => {
                parts.push(copy.advice(state));
                break;
            }
            Kind::Standby(_) => {
                parts.push(copy.advice(state));
                restore = format!("{} backups restore {key} --at now", program(&key.app));
            }
            Kind::Trash(_) if !has_named_trash => {
                parts.push(copy.advice(state));
                has_named_trash = copy.is_available;
            }
            Kind::Trash(_) | Kind::Live => {}
        }
    }
    if parts.len() == 1 {
        return state.backup_store().map(|_| format!("volume {key} {place}, and has no backup"));
    }
    Some(parts.join("; "))
}

fn describe_age(backup: &Backup, now: Timestamp) -> String {
    let age = match now.unix_ms.saturating_sub(backup.at_ms) / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };
    format!("its last backup is {age} old ({})", backup.consistency.as_str())
}
