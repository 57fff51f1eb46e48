//! Work that a user has asked for. It is stored, so that it outlasts the client and the leader.

use crate::ClusterState;
use crate::app::volume::VolumeKey;
use crate::backup::{Backup, Subject};
use crate::cluster::records::{Owner, Record};
use crate::cluster::settings::SettingChange;
use crate::command::Rejection;
use crate::ids::{NodeId, ProcessName};
use crate::operation::{self, Actor, Aspect};
use serde::{Deserialize, Serialize};

const OPERATIONS: &str = "backup/operation/";
/// Written with every new operation, so that concurrent requests cannot pass the checks together.
const QUEUE_KEY: &str = "backup/queue";
/// For each tenant, and for the cluster. Finished operations count while they are kept.
const OPERATIONS_MAX: usize = 2000;

static OPERATION: Record<Operation> = Record::owned(OPERATIONS, &[Owner::Cluster]);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// The cluster, or volumes of one instance.
    BackUp(Vec<Subject>),
    Verify(Subject),
    /// The archives of the Postgres database that has this volume, which `archive` verifies. Since level 4.
    VerifyDatabase(VolumeKey),
    Remove {
        subject: Subject,
        ids: Vec<String>,
    },
    /// Volumes of one instance, which are replaced together.
    Restore(Vec<Replacement>),
}

/// One volume of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    pub source: VolumeKey,
    /// Without an id, the target starts empty.
    pub backup: Backup,
    pub target: VolumeKey,
    pub process: ProcessName,
    pub node: NodeId,
    /// The `modified` of the target's record; 0 if it has none.
    pub replaces: u64,
    /// The target's node was lost. If it returns first, its newer data stays.
    pub is_lost: bool,
    /// The id of the source that has the backup; empty for the cluster's store. Since level 5.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub store: String,
}

impl Replacement {
    pub fn starts_empty(&self) -> bool {
        self.backup.id.is_empty()
    }
}

impl Task {
    pub fn kind(&self) -> &'static str {
        match self {
            Task::BackUp(_) => "backup",
            Task::Verify(_) | Task::VerifyDatabase(_) => "verify",
            Task::Remove { .. } => "remove",
            Task::Restore(_) => "restore",
        }
    }

    /// Everything that it reads or changes.
    pub fn subjects(&self) -> Vec<Subject> {
        let mut subjects = match self {
            Task::BackUp(subjects) => return subjects.clone(),
            Task::Verify(subject) | Task::Remove { subject, .. } => return vec![subject.clone()],
            Task::VerifyDatabase(key) => return vec![Subject::Volume(key.clone())],
            Task::Restore(replacements) => {
                let keys = replacements.iter().flat_map(|each| [&each.source, &each.target]);
                keys.cloned().map(Subject::Volume).collect::<Vec<_>>()
            }
        };
        subjects.sort();
        subjects.dedup();
        subjects
    }

    fn targets(&self) -> Vec<&VolumeKey> {
        match self {
            Task::Restore(replacements) => replacements.iter().map(|each| &each.target).collect(),
            _ => Vec::new(),
        }
    }

    /// The subjects that it changes, which a stored operation may hold.
    fn changed_subjects(&self) -> Vec<operation::Subject> {
        match self {
            Task::BackUp(_) | Task::Verify(_) | Task::VerifyDatabase(_) => Vec::new(),
            Task::Remove { ids, .. } => ids.iter().cloned().map(operation::Subject::Backup).collect(),
            Task::Restore(replacements) => {
                let apps = replacements.iter().map(|each| each.target.app.clone());
                apps.map(|app| operation::Subject::App(app, Aspect::Volumes)).collect()
            }
        }
    }

    fn tenant(&self) -> Option<String> {
        self.subjects().first()?.app().map(|app| app.tenant.to_string())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    #[serde(skip)]
    pub id: String,
    /// The version of its setting; 0 if it is not stored.
    #[serde(skip)]
    pub version: u64,
    pub task: Task,
    /// A cluster that is restored from a backup must not repeat it.
    pub incarnation: u64,
    pub requested_at_ms: u64,
    /// Of the first attempt.
    pub started_at_ms: Option<u64>,
    pub attempts: u32,
    pub finished_at_ms: Option<u64>,
    /// Empty unless it failed.
    pub error: String,
    pub warnings: Vec<String>,
    /// The backups that it made.
    pub backups: Vec<Backup>,
}

impl Operation {
    pub fn new(id: String, task: Task, incarnation: u64, now_ms: u64) -> Self {
        Self {
            id,
            version: 0,
            task,
            incarnation,
            requested_at_ms: now_ms,
            started_at_ms: None,
            attempts: 0,
            finished_at_ms: None,
            error: String::new(),
            warnings: Vec::new(),
            backups: Vec::new(),
        }
    }

    pub fn get(state: &ClusterState, id: &str) -> Option<Self> {
        let setting = state.setting(&format!("{OPERATIONS}{id}"))?;
        Some(Self { id: id.to_owned(), version: setting.version, ..setting.readable(&OPERATION)? })
    }

    /// Oldest first.
    pub fn all(state: &ClusterState) -> Vec<Self> {
        let mut all: Vec<Self> =
            state.settings_under(OPERATIONS).filter_map(|(id, _)| Self::get(state, id)).collect();
        all.sort_by_key(|operation| operation.requested_at_ms);
        all
    }

    pub fn status(&self) -> &'static str {
        match (self.started_at_ms, self.finished_at_ms) {
            (_, Some(_)) if self.error.is_empty() => "done",
            (_, Some(_)) => "failed",
            (Some(_), None) => "running",
            (None, None) => "queued",
        }
    }

    pub fn write(&self) -> SettingChange {
        OPERATION.set(format!("{OPERATIONS}{}", self.id), self).if_version(self.version)
    }

    pub fn removal(&self) -> SettingChange {
        SettingChange::remove(format!("{OPERATIONS}{}", self.id))
    }
}

impl ClusterState {
    /// Whether a restore of the volume has started, and has not ended.
    pub(crate) fn is_volume_being_restored(&self, key: &VolumeKey) -> bool {
        // A search is much cheaper than parsing every record.
        let restores = self.settings_under(OPERATIONS).filter(|(_, it)| it.value.contains("\"restore\":"));
        restores.filter_map(|(_, setting)| setting.readable(&OPERATION)).any(|operation| {
            operation.incarnation == self.incarnation
                && operation.started_at_ms.is_some()
                && operation.finished_at_ms.is_none()
                && operation.task.targets().contains(&key)
        })
    }
}

/// Returns an operation for each task, and the changes that store the new ones. A task that is already queued
/// is not queued again.
///
/// # Errors
/// A volume is held or already being restored, or the queue is full.
pub fn enqueue(
    state: &ClusterState,
    actor: &Actor,
    tasks: Vec<Task>,
    mut new_id: impl FnMut() -> String,
    now_ms: u64,
) -> Result<(Vec<Operation>, Vec<SettingChange>), Rejection> {
    let mut known = Operation::all(state);
    known.retain(|operation| operation.incarnation == state.incarnation);
    let tenants: Vec<Option<String>> = known.iter().map(|operation| operation.task.tenant()).collect();
    known.retain(|operation| operation.finished_at_ms.is_none());

    let guard = SettingChange::set(QUEUE_KEY, "").if_version(state.setting_version(QUEUE_KEY));
    let mut operations = Vec::new();
    let mut changes = vec![guard];
    for task in tasks {
        state.check_subjects(&task.changed_subjects(), actor)?;
        if let Some(same) = known.iter().find(|known| known.started_at_ms.is_none() && known.task == task) {
            operations.push(same.clone());
            continue;
        }

        let is_restored = |key: &&VolumeKey| known.iter().any(|known| known.task.targets().contains(key));
        if let Some(key) = task.targets().into_iter().find(is_restored) {
            return Err(Rejection::Conflict(format!(
                "volume {key} is already being restored: see `nodectl backups show`"
            )));
        }
        let tenant = task.tenant();
        if tenants.iter().filter(|other| **other == tenant).count() >= OPERATIONS_MAX {
            return Err(Rejection::Conflict(format!(
                "{OPERATIONS_MAX} backup operations are queued or have just ended: try again later"
            )));
        }

        let operation = Operation::new(new_id(), task, state.incarnation, now_ms);
        changes.push(operation.write());
        operations.push(operation);
    }

    Ok((operations, changes))
}

/// Describes the job's run or the release command that a restore waits for.
pub fn awaited_run(state: &ClusterState, replacements: &[Replacement]) -> Option<String> {
    let rejection = replacements.iter().find_map(|it| state.check_no_run_writes(&it.target).err())?;
    Some(rejection.to_string())
}
