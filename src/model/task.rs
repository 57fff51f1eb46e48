//! Tasks: work that runs to completion on one node, such as a one-off command or a build.
//!
//! The server that supervises a task writes its record twice, before the start and after the end. No
//! leader holds any state for it, so elections do not affect it. Records are settings under `task/`.
//! The tasks of a job are recorded in its runs instead; see `job.rs`.

pub mod access;
pub mod job;
mod volumes;

use super::ClusterState;
use super::cluster::node::NodeStatus;
use super::cluster::settings::SettingChange;
use super::ids::NodeId;
use crate::cluster::records::TASK;
use serde::{Deserialize, Serialize};

pub(crate) const KEY_PREFIX: &str = "task/";
/// Finished tasks kept of each kind, for each tenant.
const HISTORY_LENGTH: usize = 100;
/// The same for all tenants together, since every new task reads all records.
const CLUSTER_HISTORY_LENGTH: usize = 2_000;
pub const DEFAULT_DISK_BYTES: u64 = 20_000_000_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Task {
    pub id: String,
    pub tenant: String,
    pub kind: Kind,
    /// The app, or the repository name of the built image.
    pub owner: String,
    pub node: u128,
    /// The node's executor runs it for a server, since a worker cannot write records.
    pub is_delegated: bool,
    /// Digest of the image that is run, or that was built.
    pub image: String,
    pub command: Vec<String>,
    pub revision: String,
    /// The hash of a build's inputs, if its client gave one for the source.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub inputs: String,
    pub limits: Limits,
    /// The part of the memory limit that placement counts; `None` is all of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_reservation_bytes: Option<u64>,
    /// The memory limits of its sidecars together; `None` if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sidecar_memory_bytes: Option<u64>,
    pub retries: u32,
    /// The volumes of the app that it mounts, such as `data.1`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// It mounts them beside their instance, and not in its place as `run --volumes` does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_guest: bool,
    pub created_by: String,
    pub created_at_ms: u64,
    pub state: State,
    pub attempts: u32,
    pub exit_status: Option<i32>,
    pub message: String,
    pub finished_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    #[default]
    Run,
    Build,
    /// Recorded in a job run.
    Job,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    #[default]
    Running,
    Succeeded,
    Failed,
    Cancelled,
    TimedOut,
    /// The node went away before it reported a result.
    Lost,
    /// A job run that has not started.
    Queued,
    /// A job run that will never start.
    Skipped,
}

/// The result of a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcome {
    pub state: State,
    pub exit_status: Option<i32>,
    pub message: String,
    pub attempts: u32,
}

impl Outcome {
    /// A result without an exit status.
    pub fn new(state: State, message: impl Into<String>) -> Self {
        Self { state, exit_status: None, message: message.into(), attempts: 1 }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    pub cpu_max_milli: Option<u64>,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    /// Covers all attempts.
    pub timeout: std::time::Duration,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Run => "run",
            Kind::Build => "build",
            Kind::Job => "job",
        }
    }
}

impl State {
    pub fn name(self) -> &'static str {
        match self {
            State::Running => "running",
            State::Succeeded => "succeeded",
            State::Failed => "failed",
            State::Cancelled => "cancelled",
            State::TimedOut => "timed_out",
            State::Lost => "lost",
            State::Queued => "queued",
            State::Skipped => "skipped",
        }
    }

    /// Reads the name of a task's final state.
    pub fn parse_final(name: &str) -> Option<Self> {
        let states = [State::Succeeded, State::Failed, State::Cancelled, State::TimedOut, State::Lost];
        states.into_iter().find(|state| state.name() == name)
    }
}

impl Task {
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    /// The memory that counts against a quota. The limit of a build is a ceiling that few builds reach.
    pub fn reserved_bytes(&self) -> u64 {
        if self.kind == Kind::Build { 0 } else { self.with_sidecars(self.limits.memory_bytes) }
    }

    /// The memory held back from other tasks on its node.
    pub fn placed_bytes(&self) -> u64 {
        self.memory_reservation_bytes.map_or(self.reserved_bytes(), |bytes| self.with_sidecars(bytes))
    }

    fn with_sidecars(&self, memory_bytes: u64) -> u64 {
        memory_bytes.saturating_add(self.sidecar_memory_bytes.unwrap_or(0))
    }

    pub fn end(&mut self, outcome: Outcome, now_ms: u64) {
        (self.state, self.exit_status) = (outcome.state, outcome.exit_status);
        (self.message, self.attempts) = (outcome.message, outcome.attempts);
        self.finished_at_ms = Some(now_ms);
    }

    /// The change that stores this record.
    pub fn write(&self) -> SettingChange {
        TASK.set(key(&self.id), self)
    }

    /// A task on a node that is down counts as lost, until that node returns and reports a result.
    pub fn observed_state(&self, cluster: &ClusterState) -> State {
        let is_up = cluster.nodes.get(&self.node()).is_some_and(|node| node.status == NodeStatus::Up);
        if self.state == State::Running && !is_up { State::Lost } else { self.state }
    }
}

impl ClusterState {
    pub fn task(&self, id: &str) -> Option<Task> {
        self.readable(&TASK, &key(id))
    }

    /// All recorded tasks, newest first.
    pub fn tasks(&self) -> Vec<Task> {
        let mut tasks: Vec<Task> =
            self.settings_under(KEY_PREFIX).filter_map(|(_, record)| record.readable(&TASK)).collect();
        tasks.sort_by_key(|task| std::cmp::Reverse(task.created_at_ms));
        tasks
    }

    /// The changes that add a task and drop the oldest finished ones of its kind.
    pub fn plan_new_task(&self, task: &Task) -> Vec<SettingChange> {
        let is_history = |old: &Task| old.kind == task.kind && old.observed_state(self) != State::Running;
        let mut history: Vec<Task> = self.tasks().into_iter().filter(is_history).collect();
        let mut own = 0;
        let is_surplus = |old: &mut Task| {
            own += usize::from(old.tenant == task.tenant);
            old.tenant == task.tenant && own >= HISTORY_LENGTH
        };
        let surplus: Vec<Task> = history.extract_if(.., is_surplus).collect();
        let expired = surplus.into_iter().chain(history.into_iter().skip(CLUSTER_HISTORY_LENGTH - 1));
        expired.map(|old| SettingChange::remove(key(&old.id))).chain([task.write().if_version(0)]).collect()
    }
}

fn key(id: &str) -> String {
    format!("{KEY_PREFIX}{id}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_history_is_evicted_per_tenant() {
        let mut state = ClusterState::default();
        for number in 0..=HISTORY_LENGTH as u64 + 1 {
            let task = Task {
                id: number.to_string(),
                tenant: if number == 0 { "quiet" } else { "busy" }.into(),
                created_at_ms: number,
                state: State::Succeeded,
                ..Task::default()
            };
            state.change_settings(&state.plan_new_task(&task)).unwrap();
        }
        assert_eq!(["0", "1", "2"].map(|id| state.task(id).is_some()), [true, false, true]);
    }
}
