//! The kinds of operation: the arguments and the progress of each, its steps, and their deadlines.

use super::Step;
use super::project_rollout::ProjectRollout;
use crate::database::admin::LogicalDatabase;
use crate::ids::{AppName, NodeId, NodeName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// Outlasts a failover, a reboot or the pull of an image.
const STEP_TIMEOUT: Duration = Duration::from_mins(15);
const IMAGES_TIMEOUT: Duration = Duration::from_hours(2);
/// For steps that grow with the data, or that wait for rollouts, which have deadlines of their own.
const LONG_TIMEOUT: Duration = Duration::from_hours(48);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Plan {
    DatabaseUpgrade(DatabaseUpgrade),
    DatabasePassword(DatabasePassword),
    ProjectRollout(ProjectRollout),
    NodeRestart(NodeRestart),
    NodeLeave(NodeLeave),
}

/// The ids keep the steps away from another database that has taken one of the names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseUpgrade {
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

/// A reboot or an upgrade. The steps repeat for each node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRestart {
    pub nodes: Vec<NodeName>,
    /// The digest of the staged binary; `None` for a reboot.
    pub sha256: Option<String>,
    pub timeout: Duration,
    /// `None` interrupts the jobs.
    pub job_timeout: Option<Duration>,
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
    pub strands_volumes: bool,
    pub was_cordoned: bool,
    pub was_draining: bool,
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
            Plan::DatabaseUpgrade(_) => "database-upgrade",
            Plan::DatabasePassword(_) => "database-password",
            Plan::ProjectRollout(_) => "project-rollout",
            Plan::NodeRestart(restart) if restart.sha256.is_some() => "cluster-upgrade",
            Plan::NodeRestart(_) => "node-reboot",
            Plan::NodeLeave(_) => "node-leave",
        }
    }

    pub fn subject(&self) -> &str {
        match self {
            Plan::DatabaseUpgrade(upgrade) => upgrade.source.as_str(),
            Plan::DatabasePassword(password) => password.database.as_str(),
            Plan::ProjectRollout(project) => &project.name,
            Plan::NodeRestart(restart) => restart.node(),
            Plan::NodeLeave(leave) => leave.name.as_str(),
        }
    }

    pub(super) fn steps(&self) -> Vec<Step> {
        use Step::*;
        match self {
            Plan::DatabaseUpgrade(_) => {
                vec![CreateDatabase, CopySettings, CloseDatabase, CopyData, MoveAttachments, RollOutApps]
            }
            Plan::DatabasePassword(password) if password.revokes_first => {
                vec![ChangePassword, RollOutApps, DropTemporaryLogin]
            }
            Plan::DatabasePassword(_) => {
                vec![AddTemporaryLogin, RollOutApps, ChangePassword, RollOutApps, DropTemporaryLogin]
            }
            Plan::ProjectRollout(_) => vec![DeployServices],
            // Instances keep running while a node replaces its binary.
            Plan::NodeRestart(restart) if restart.sha256.is_some() => vec![AwaitJobs, Restart, Uncordon],
            Plan::NodeRestart(_) => vec![AwaitJobs, SwitchOver, Restart, Uncordon, AwaitRecovery],
            Plan::NodeLeave(_) => vec![Drain, MoveImages, AwaitClients, MoveVote, RemoveNode],
        }
    }

    /// The time after which a step that still waits has failed.
    pub fn timeout(&self, step: Step) -> Duration {
        match (self, step) {
            (Plan::NodeRestart(restart), Step::AwaitJobs) => restart.job_timeout.unwrap_or(STEP_TIMEOUT),
            (Plan::NodeRestart(restart), Step::SwitchOver | Step::Restart | Step::AwaitRecovery) => {
                restart.timeout
            }
            (_, Step::CopyData | Step::RollOutApps | Step::DeployServices | Step::Drain) => LONG_TIMEOUT,
            (_, Step::MoveImages) => IMAGES_TIMEOUT,
            _ => STEP_TIMEOUT,
        }
    }

    /// Whether a request for `other` asks for this change again.
    pub fn is_repeated_by(&self, other: &Plan) -> bool {
        match (self, other) {
            (Plan::DatabaseUpgrade(old), Plan::DatabaseUpgrade(new)) => {
                old.source_id == new.source_id && old.target == new.target && old.image == new.image
            }
            (Plan::DatabasePassword(old), Plan::DatabasePassword(new)) => {
                old.database_id == new.database_id && old.revokes_first == new.revokes_first
            }
            (Plan::NodeRestart(old), Plan::NodeRestart(new)) => {
                old.sha256 == new.sha256 && new.nodes.iter().all(|node| old.nodes.contains(node))
            }
            (Plan::NodeLeave(old), Plan::NodeLeave(new)) => old.node == new.node,
            _ => false,
        }
    }

    pub(super) fn apps(&self) -> Vec<&AppName> {
        match self {
            Plan::DatabaseUpgrade(upgrade) => vec![&upgrade.source, &upgrade.target],
            Plan::DatabasePassword(password) => vec![&password.database],
            Plan::ProjectRollout(project) => project.services.iter().map(|service| &service.app).collect(),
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
