//! Stored operations: changes of several steps, which the leader advances and a client only starts and watches.
//!
//! ```text
//! running ──last step──────────────────────────► done
//!    │ failure or cancel ──► undoing ──────────► undone
//!    │ failure, too late to undo │ failure
//!    └──────────► blocked ◄──────┘ ──abandon───► abandoned      (resume repeats the step)
//! ```
//!
//! This file has the record and its transitions. The crate `operations` has the steps of each kind, and decides
//! which transition is due.

mod data_rollback;
mod holds;
mod parts;
mod plan;
pub mod project_rollout;
mod records;
pub mod start_order;
mod step;
mod subjects;
mod suspension;
#[cfg(test)]
mod tests;
mod volume_move;
mod volume_swap;

pub use data_rollback::DataRollback;
pub use holds::Actor;
pub use parts::{PARTS, Stored};
pub use plan::{
    CopyProgress, DatabaseImport, DatabasePassword, DatabaseReplacement, DatabaseRestore, NodeLeave,
    NodeRestart, Plan, ProjectData,
};
pub use records::{ACTIVE, CANCELLATION, Cancellation, DATA, FINISHED, START_KEY};
pub use step::Step;
pub use subjects::{Aspect, NodeMode, Subject};
pub use suspension::Place;
pub use volume_move::{MovingVolume, VolumeMove};
pub use volume_swap::{SwapTarget, VolumeSwap};

use crate::ClusterState;
use crate::ids::{AppKey, AppName, TenantName};
use crate::tenant::credential::Credential;
use crate::tenant::rights::{Rights, Role};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Twice the limit of other settings, because a record lists all services of a project.
pub const RECORD_BYTES_MAX: usize = 128 << 10;
/// The limit of a record in several parts, which are written with one log entry. Since level 8.
pub const SPLIT_RECORD_BYTES_MAX: usize = 1 << 20;

// These keep a record within that limit.
const NOTES_MAX: usize = 40;
const NOTE_BYTES_MAX: usize = 300;
const ERROR_BYTES_MAX: usize = 2000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    pub id: String,
    /// The version of its setting; 0 if it is not stored.
    #[serde(skip)]
    pub version: u64,
    /// `None` for an operation on nodes.
    pub tenant: Option<TenantName>,
    pub plan: Plan,
    pub author: Author,
    /// The cluster's incarnation, which a restore raises.
    pub incarnation: u64,
    pub status: Status,
    /// The plan's steps, or their undo. They are stored, so that a newer leader continues the same list.
    pub steps: Vec<Step>,
    pub position: usize,
    /// The reason that the step has not finished yet.
    pub waiting: String,
    /// The reason for the undo, or for [`Status::Failed`].
    pub failure: String,
    /// Set when the undo begins, or by a cancellation. Version 0.5 does not store it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    /// The reason that it waits for a person.
    pub blocked: Option<String>,
    pub notes: Vec<String>,
    pub omitted_notes: u32,
    pub rollouts: Vec<Rollout>,
    /// The number of `rollouts` that earlier steps or attempts started.
    pub earlier_rollouts: usize,
    pub started_at: Timestamp,
    pub finished_at: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    Running,
    Undoing,
    Done,
    Undone,
    Abandoned,
    /// Every step has run and nothing is undone, but the result needs a repair.
    Failed,
}

/// The kind of event that has stopped an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    Failure,
    Cancellation,
}

/// The caller that started an operation. The steps act with its rights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    pub name: String,
    pub credential: Credential,
    pub rights: Rights,
}

/// A rollout that an operation waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rollout {
    pub app: AppName,
    pub release: u64,
    pub deployment: u64,
    pub reused: bool,
    /// See [`project_rollout::may_need_others`].
    pub may_retry: bool,
}

impl Operation {
    pub fn new(
        id: String,
        tenant: Option<TenantName>,
        plan: Plan,
        steps: Vec<Step>,
        author: Author,
        incarnation: u64,
        now: Timestamp,
    ) -> Self {
        Self {
            id,
            version: 0,
            tenant,
            steps,
            plan,
            author,
            incarnation,
            status: Status::Running,
            position: 0,
            waiting: String::new(),
            failure: String::new(),
            cause: None,
            blocked: None,
            notes: Vec::new(),
            omitted_notes: 0,
            rollouts: Vec::new(),
            earlier_rollouts: 0,
            started_at: now,
            finished_at: None,
        }
    }

    pub fn step(&self) -> Option<Step> {
        self.steps.get(self.position).copied()
    }

    /// Whether the leader has work to do for it.
    pub fn is_advancing(&self) -> bool {
        self.finished_at.is_none() && self.blocked.is_none()
    }

    pub fn can_undo(&self) -> bool {
        let has_changed_data = match &self.plan {
            Plan::VolumeMove(plan) => plan.has_moved,
            Plan::DataRollback(plan) => plan.swap.has_swapped,
            Plan::ProjectData(plan) => plan.swap.as_ref().is_some_and(VolumeSwap::has_changed_data),
            _ => false,
        };
        self.status == Status::Running
            && !has_changed_data
            && !self.begun_steps().iter().any(|step| step.is_point_of_no_return())
    }

    /// The steps that may have taken effect, including the current one.
    pub fn begun_steps(&self) -> &[Step] {
        let had_no_effect = matches!(&self.plan, Plan::ProjectData(plan) if plan.has_failed_cleanly);
        let count = self.position + usize::from(!had_no_effect);
        &self.steps[..count.min(self.steps.len())]
    }

    pub fn was_cancelled(&self) -> bool {
        match self.cause {
            Some(cause) => cause == Cause::Cancellation,
            // A record of version 0.5 has only the message.
            None => self.failure.starts_with("cancelled by "),
        }
    }

    pub fn state_name(&self) -> &'static str {
        match self.status {
            Status::Running | Status::Undoing if self.blocked.is_some() => "blocked",
            Status::Running => "running",
            Status::Undoing => "undoing",
            Status::Done => "done",
            Status::Undone => "undone",
            Status::Abandoned => "abandoned",
            Status::Failed => "failed",
        }
    }

    pub fn error(&self) -> String {
        match &self.blocked {
            None => self.failure.clone(),
            Some(cause) if self.failure.is_empty() => cause.clone(),
            Some(cause) if self.status == Status::Running => format!("{}; {cause}", self.failure),
            Some(cause) => format!("{}; the undo has stopped: {cause}", self.failure),
        }
    }

    /// The key of an app or database of its tenant.
    pub fn app_key(&self, app: &AppName) -> AppKey {
        AppKey { tenant: self.tenant.clone().unwrap_or_else(TenantName::default_tenant), app: app.clone() }
    }

    /// The apps or databases that no other operation may change meanwhile.
    pub fn apps(&self) -> Vec<AppKey> {
        self.plan.apps().into_iter().map(|app| self.app_key(app)).collect()
    }

    pub fn conflicts_with(&self, other: &Operation) -> bool {
        // The last step of a project's copy starts a rollout, and the first step of a deploy a backup.
        let is_own_rollout = matches!(
            (&self.plan, self.step(), &other.plan),
            (Plan::ProjectData(_), Some(Step::DeployServices), Plan::ProjectRollout(_))
        );
        let is_own_backup = self.step() == Some(Step::BackUpProject)
            && matches!(&other.plan, Plan::ProjectData(plan) if !plan.is_restore);
        self.tenant == other.tenant
            && !is_own_rollout
            && !is_own_backup
            && self.plan.conflicts_with(&other.plan)
    }

    /// The database, if the operation changes only that one and keeps its name.
    pub fn changed_database(&self) -> Option<AppKey> {
        match &self.plan {
            Plan::DatabasePassword(plan) => Some(self.app_key(&plan.database)),
            Plan::DatabaseReplacement(plan) if plan.keeps_name => Some(self.app_key(&plan.source)),
            _ => None,
        }
    }

    /// Whether `rights` suffice to start it.
    pub fn is_allowed_for(&self, state: &ClusterState, rights: &Rights) -> bool {
        if let Some(database) = self.changed_database() {
            return rights.allows_app(state, &database, Role::Deployer);
        }
        match (&self.tenant, &self.plan) {
            (None, _) | (_, Plan::VolumeMove(_)) => *rights == Rights::Administrator,
            (Some(tenant), Plan::ProjectRollout(_)) => {
                self.plan.apps().into_iter().all(|app| rights.allows(tenant, Some(app), Role::Deployer))
            }
            (Some(tenant), _) => rights.allows(tenant, None, Role::Deployer),
        }
    }

    /// Adds a progress message, unless a repeated step has added it already.
    pub fn note(&mut self, text: impl AsRef<str>) {
        let text = shorten(text.as_ref(), NOTE_BYTES_MAX);
        if self.notes.contains(&text) {
            return;
        }
        if self.notes.len() == NOTES_MAX {
            self.notes.remove(0);
            self.omitted_notes += 1;
        }
        self.notes.push(text);
    }

    pub fn wait(&mut self, reason: &str) {
        self.waiting = shorten(reason, ERROR_BYTES_MAX);
    }

    /// The latest rollout of `app` that this attempt at the step has started.
    pub fn rollout_of(&self, app: &AppName) -> Option<&Rollout> {
        self.rollouts.iter().skip(self.earlier_rollouts).rfind(|rollout| rollout.app == *app)
    }

    /// The step has finished.
    pub fn advance(&mut self, now: Timestamp) {
        let is_last = self.position + 1 == self.steps.len();
        let repeats = is_last && self.status == Status::Running && self.plan.next_round();
        self.go_to(if repeats { 0 } else { self.position + 1 }, now);
    }

    /// The step has failed, and the operation waits for a person.
    pub fn block(&mut self, message: &str) {
        self.waiting.clear();
        self.blocked = Some(shorten(message, ERROR_BYTES_MAX));
    }

    pub fn begin_undo(&mut self, undo: Vec<Step>, cause: Cause, message: &str, now: Timestamp) {
        self.status = Status::Undoing;
        self.failure = shorten(message, ERROR_BYTES_MAX);
        self.cause = Some(cause);
        self.blocked = None;
        self.steps = undo;
        self.go_to(0, now);
    }

    /// The remaining steps run, and the operation then ends as failed. Unlike a blocked operation, it does not
    /// conflict with the deploy or the restore that repairs its subject.
    pub fn fail_at_end(&mut self, cause: &str) {
        self.failure = shorten(cause, ERROR_BYTES_MAX);
    }

    pub fn resume(&mut self) {
        self.blocked = None;
        self.rollouts.clear();
        self.earlier_rollouts = 0;
    }

    pub fn abandon(&mut self, cause: &str, now: Timestamp) {
        if self.blocked.is_none() {
            cause.clone_into(&mut self.failure);
        }
        self.finish(Status::Abandoned, now);
    }

    /// Begins the step at `position`, or ends the operation if there is none.
    pub fn go_to(&mut self, position: usize, now: Timestamp) {
        self.position = position;
        self.waiting.clear();
        self.earlier_rollouts = self.rollouts.len();
        if self.step().is_none() {
            let status = match self.status {
                Status::Running if self.failure.is_empty() => Status::Done,
                Status::Running => Status::Failed,
                _ => Status::Undone,
            };
            self.finish(status, now);
        }
    }

    fn finish(&mut self, status: Status, now: Timestamp) {
        self.status = status;
        self.finished_at = Some(now);
        self.waiting.clear();
        if let Plan::ProjectRollout(project) = &mut self.plan {
            project.skip_pending();
        }
    }
}

/// `operation 3fa9c1d2 (database-upgrade of main) is running at step copy-data`. Viewers may read it.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, plan, .. } = self;
        write!(f, "operation {id} ({} of {}) is {}", plan.kind(), plan.subject(), self.state_name())?;
        self.step().map_or(Ok(()), |step| write!(f, " at step {step}"))
    }
}

fn shorten(text: &str, bytes_max: usize) -> String {
    match text.char_indices().find(|(at, _)| *at >= bytes_max) {
        Some((at, _)) => format!("{}…", &text[..at]),
        None => text.to_owned(),
    }
}
