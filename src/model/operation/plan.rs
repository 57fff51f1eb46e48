//! The kinds of operation: the arguments and the progress of each.

use super::project_rollout::ProjectRollout;
use super::start_order::Dependencies;
use super::{DataRollback, VolumeMove, VolumeSwap};
use crate::backup::project::ProjectBackup;
use crate::database::admin::LogicalDatabase;
use crate::database::{Database, origin};
use crate::finding::code;
use crate::ids::{AppName, NodeId, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Plan {
    #[serde(rename = "database_upgrade")]
    DatabaseReplacement(DatabaseReplacement),
    DatabasePassword(DatabasePassword),
    ProjectRollout(ProjectRollout),
    ProjectData(Box<ProjectData>),
    NodeRestart(NodeRestart),
    NodeLeave(NodeLeave),
    VolumeMove(VolumeMove),
    /// Since level 8.
    DataRollback(Box<DataRollback>),
}

/// An upgrade, a restore or an import: `target` is created with the new data, and takes the place of `source`.
///
/// The ids keep the steps away from another database that has taken one of the names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseReplacement {
    pub source: AppName,
    pub source_id: String,
    pub target: AppName,
    pub target_id: String,
    pub image: String,
    pub has_sent_settings: bool,
    /// The source's databases with their connection limits, stored before it is closed.
    pub databases: Vec<LogicalDatabase>,
    pub copy: CopyProgress,
    /// The apps to move, each with its variable.
    pub attachments: BTreeMap<AppName, String>,
    /// The two databases exchange their data and ids, so that `target` ends with the previous data.
    #[serde(default)]
    pub keeps_name: bool,
    #[serde(default)]
    pub was_stopped: bool,
    /// `None` for an upgrade or an import.
    pub restore: Option<Box<DatabaseRestore>>,
    /// Since level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<DatabaseImport>,
}

/// The progress of the dump that a client loads into the target.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseImport {
    /// The last time that the client was known to be there; `None` until the target takes the dump.
    pub seen_at_ms: Option<u64>,
    pub is_loaded: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseRestore {
    pub backup: origin::Source,
    pub as_of_ms: u64,
    pub warnings: Vec<String>,
    /// The restore is to the latest time, so the database must stop taking commits first.
    pub closes_first: bool,
    /// No upgrade or restore has followed the backup, so the database's present image can read it.
    pub is_of_current_data: bool,
    pub members: Option<u32>,
    pub memory_bytes: Option<u64>,
    pub cpu_milli: Option<u64>,
}

impl DatabaseReplacement {
    pub fn new(source: &Database, target: AppName, target_id: String, image: String) -> Self {
        Self {
            source: source.key.app.clone(),
            source_id: source.id.clone(),
            target,
            target_id,
            image,
            has_sent_settings: false,
            databases: Vec::new(),
            copy: CopyProgress::Pending,
            attachments: BTreeMap::new(),
            keeps_name: false,
            was_stopped: false,
            restore: None,
            import: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyProgress {
    Pending,
    Started,
    Verified,
}

/// The passwords are in the operation's encrypted input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabasePassword {
    pub database: AppName,
    pub database_id: String,
    pub revokes_first: bool,
    /// The time of the change, by the clock of Postgres.
    pub changed_at: Option<String>,
}

/// The backup or the restore of a project. Its releases and secrets are in the operation's encrypted input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectData {
    pub name: String,
    pub is_restore: bool,
    /// It copies a template's project, whose releases have the original's URLs.
    pub needs_urls: bool,
    pub backup: ProjectBackup,
    /// The app of each service in the backup.
    pub services: BTreeMap<String, AppName>,
    /// The running apps that it stops.
    pub stopped: Vec<AppName>,
    /// The apps that a restore does not start.
    #[serde(default)]
    pub kept_stopped: Vec<AppName>,
    /// The apps that a restore creates, and those that it removes because the backup lacks them.
    pub created: Vec<AppName>,
    pub removed: Vec<AppName>,
    /// The app that gets each volume of a restore.
    pub owners: Vec<AppName>,
    pub restored_volumes: usize,
    pub failed_jobs: u32,
    /// The restore of the first volume has failed, so no data was replaced.
    pub has_failed_cleanly: bool,
    #[serde(default)]
    pub dependencies: Dependencies,
    /// Those of `stopped` that were not ready before the operation.
    #[serde(default)]
    pub already_unready: Vec<AppName>,
    /// The names of the secrets that a restore sets.
    #[serde(default)]
    pub secrets: BTreeSet<String>,
    /// Set in a restore from level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swap: Option<VolumeSwap>,
}

impl ProjectData {
    /// Whether it restores the volume backup with this id, or relies on it for an undo.
    pub(super) fn needs_backup(&self, id: &str) -> bool {
        let undo = self.swap.iter().flat_map(|swap| &swap.undo);
        undo.chain([&self.backup]).flat_map(|backup| &backup.volumes).any(|it| it.backup_id == id)
    }
}

/// A reboot or an upgrade. The steps repeat for each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRestart {
    pub nodes: Vec<NodeName>,
    /// The digest of the staged binary; `None` for a reboot.
    pub sha256: Option<String>,
    pub timeout: Duration,
    /// `None` interrupts the jobs.
    pub job_timeout: Option<Duration>,
    /// The disposable workers of an upgrade, which may leave before their turn. A later one may reuse a name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disposable: BTreeMap<NodeName, NodeId>,
    /// The disposable workers that were not upgraded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped: BTreeSet<NodeName>,
    /// The number of nodes that are done. The other fields describe the next one.
    pub done: usize,
    /// A cordon that an operator set stays.
    pub owns_cordon: bool,
    pub boot_id: String,
    /// The cluster's instances that were not ready before the restart.
    pub unready_instances: u32,
    pub is_requested: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLeave {
    pub node: NodeId,
    pub name: NodeName,
    /// `--force`: it consents to every loss of data.
    pub strands_volumes: bool,
    pub was_cordoned: bool,
    pub was_draining: bool,
    /// The ids of the databases whose members move to other nodes.
    #[serde(default)]
    pub databases: Vec<String>,
    /// The ids and codes of the findings that it consents to. Since level 9.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accepted: Vec<String>,
    /// The node that has got a copy of its part of the built-in store. Since level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keeper: Option<NodeId>,
}

impl NodeLeave {
    /// Whether it consents to strand any volume.
    pub fn may_strand(&self) -> bool {
        self.strands_volumes || self.accepted.iter().any(|id| id.starts_with(code::STRANDED_VOLUME))
    }
}

impl NodeRestart {
    /// The node that it has reached.
    pub fn node(&self) -> &str {
        self.nodes.get(self.done).or(self.nodes.last()).map_or("", NodeName::as_str)
    }
}

impl Plan {
    pub fn kind(&self) -> &'static str {
        match self {
            Plan::DatabaseReplacement(plan) if plan.restore.is_some() => "database-restore",
            Plan::DatabaseReplacement(plan) if plan.import.is_some() => "database-import",
            Plan::DatabaseReplacement(_) => "database-upgrade",
            Plan::DatabasePassword(_) => "database-password",
            Plan::ProjectData(plan) if plan.is_restore => "project-restore",
            Plan::ProjectData(_) => "project-backup",
            Plan::ProjectRollout(_) => "project-rollout",
            Plan::NodeRestart(restart) if restart.sha256.is_some() => "cluster-upgrade",
            Plan::NodeRestart(_) => "node-reboot",
            Plan::NodeLeave(_) => "node-leave",
            Plan::VolumeMove(_) => "volume-move",
            Plan::DataRollback(_) => "data-rollback",
        }
    }

    pub fn subject(&self) -> &str {
        match self {
            Plan::DatabaseReplacement(upgrade) => upgrade.source.as_str(),
            Plan::DatabasePassword(password) => password.database.as_str(),
            Plan::ProjectData(plan) => &plan.name,
            Plan::ProjectRollout(project) => &project.name,
            Plan::NodeRestart(restart) => restart.node(),
            Plan::NodeLeave(leave) => leave.name.as_str(),
            Plan::VolumeMove(plan) => &plan.name,
            Plan::DataRollback(plan) => plan.app.as_str(),
        }
    }

    /// Whether a request for `other` asks for this change again.
    pub fn is_repeated_by(&self, other: &Plan) -> bool {
        match (self, other) {
            (Plan::DatabaseReplacement(old), Plan::DatabaseReplacement(new)) => {
                let has_same_names = if new.keeps_name {
                    old.source == new.source
                } else {
                    old.source_id == new.source_id && old.target == new.target
                };
                has_same_names
                    && old.keeps_name == new.keeps_name
                    && old.image == new.image
                    && old.restore == new.restore
                    && old.import.or(new.import).is_none()
            }
            (Plan::DatabasePassword(old), Plan::DatabasePassword(new)) => {
                old.database_id == new.database_id && old.revokes_first == new.revokes_first
            }
            (Plan::NodeRestart(old), Plan::NodeRestart(new)) => {
                old.sha256 == new.sha256 && new.nodes.iter().all(|node| old.nodes.contains(node))
            }
            (Plan::ProjectData(old), Plan::ProjectData(new)) => {
                old.name == new.name && old.is_restore == new.is_restore && old.backup.id == new.backup.id
            }
            (Plan::DataRollback(old), Plan::DataRollback(new)) => {
                old.app == new.app && old.release == new.release && old.point == new.point
            }
            (Plan::NodeLeave(old), Plan::NodeLeave(new)) => old.node == new.node,
            (Plan::VolumeMove(old), Plan::VolumeMove(new)) => {
                old.destination == new.destination && new.keys().all(|key| old.contains(key))
            }
            _ => false,
        }
    }

    pub(super) fn apps(&self) -> Vec<&AppName> {
        match self {
            Plan::DatabaseReplacement(upgrade) => vec![&upgrade.source, &upgrade.target],
            Plan::DatabasePassword(password) => vec![&password.database],
            Plan::ProjectData(plan) => plan.services.values().chain(&plan.removed).collect(),
            Plan::ProjectRollout(project) => project.apps(),
            Plan::VolumeMove(plan) => plan.apps.iter().collect(),
            Plan::DataRollback(plan) => plan.apps(),
            Plan::NodeRestart(_) | Plan::NodeLeave(_) => Vec::new(),
        }
    }

    pub(super) fn conflicts_with(&self, other: &Plan) -> bool {
        match (self, other) {
            (Plan::NodeLeave(one), Plan::NodeLeave(other)) => one.node == other.node,
            // A restart counts on all other nodes.
            (Plan::NodeRestart(_) | Plan::NodeLeave(_), Plan::NodeRestart(_) | Plan::NodeLeave(_)) => true,
            _ => self.apps().iter().any(|app| other.apps().contains(app)),
        }
    }

    /// Moves on after the last step. Returns whether the steps repeat.
    pub(super) fn next_round(&mut self) -> bool {
        let Plan::NodeRestart(restart) = self else { return false };
        restart.done += 1;
        restart.is_requested = false;
        restart.done < restart.nodes.len()
    }
}
