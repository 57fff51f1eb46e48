//! Runs the real drivers of operations and standbys against disks and databases in memory.
//!
//! ```text
//! commands.rs, plans.rs ─► Cluster ◄─► Driver ─► effects/ ─► disks.rs
//!                             └─ every commit ─► checks.rs
//! ```
//! There are two [`Cluster`]s: the simulated world (`scenarios/operations.rs`), and the faultless one of `table.rs`.

pub mod apps;
mod checks;
pub mod commands;
mod disks;
mod effects;
mod inventory;
pub mod plans;
mod promises;
mod table;

pub use checks::{Proposer, Violation};

use nodectl_model::ClusterState;
use nodectl_model::command::{Action, Rejection, Reply};
use nodectl_model::ids::NodeId;
use nodectl_model::instance::Instance;
use nodectl_model::operation::Actor;
use nodectl_model::time::Timestamp;
use nodectl_operations::standby::{self, Due};
use nodectl_operations::{Driver, Effect, Error, Leader, Next, Outcome, volume_move};
use std::collections::BTreeMap;

/// The log and the machines, as the leader sees them.
pub trait Cluster {
    fn state(&self) -> &ClusterState;
    fn time(&self) -> Timestamp;
    fn leader(&self) -> Leader;
    fn apply(&mut self, actor: Actor, action: Action) -> Result<Reply, Rejection>;
    fn is_reachable(&self, node: NodeId) -> bool;
    fn is_running(&self, instance: &Instance) -> bool;
    fn boot_id(&self, node: NodeId) -> u64;
    fn reboot(&mut self, node: NodeId);
}

/// A fault that strikes the next effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    LostRequest,
    LostReply,
    /// The effect happens, and the leader dies before it can record that.
    Crash,
}

#[derive(Clone, Default)]
pub struct Operations {
    pub disks: disks::Disks,
    pub checks: checks::Checks,
    databases: effects::Databases,
    projects: effects::Projects,
    /// The digest of each upgraded node's binary.
    binaries: BTreeMap<NodeId, String>,
    tasks: BTreeMap<TaskId, Task>,
    last_id: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum TaskId {
    Operation(String),
    Standby(u64),
}

#[derive(Clone)]
struct Task {
    driver: Driver,
    created_at: Timestamp,
    /// The end of its sleep.
    wakes_at: Option<Timestamp>,
    is_round: bool,
}

impl Operations {
    /// The leader's loops: starts the drivers that are due, and does the work that they wait for.
    pub fn poll(&mut self, cluster: &mut dyn Cluster) {
        self.run_backup_jobs(cluster);
        self.supervise_databases(cluster);

        let id = self.new_id();
        let now = cluster.time();
        if cluster.state().nodes.values().any(|node| node.draining)
            && let Some(action) = volume_move::start_for_drain(cluster.state(), format!("drain{id}"), now)
        {
            self.commit(cluster, &Proposer::Cluster, action).unwrap();
        }
        if let Some(action) = standby::create(cluster.state(), id) {
            self.commit(cluster, &Proposer::Cluster, action).unwrap();
        }

        let state = cluster.state();
        let task = |driver, is_round| Task { driver, created_at: now, wakes_at: None, is_round };
        for record in Driver::due_operations(state) {
            let entry = self.tasks.entry(TaskId::Operation(record.id.clone()));
            entry.or_insert_with(|| {
                task(Driver::for_operation(state.clone(), record, cluster.leader(), now), false)
            });
        }
        for record in state.volume_standbys() {
            let id = TaskId::Standby(record.id);
            let due = standby::due(state, &record, now);
            let is_round = due == Some(Due::Round);
            if !is_round && self.tasks.get(&id).is_some_and(|task| task.is_round) {
                self.tasks.remove(&id);
            }
            if due.is_some() {
                self.tasks
                    .entry(id)
                    .or_insert_with(|| task(Driver::for_standby(state.clone(), record.id, now), is_round));
            }
        }
    }

    /// Lets each driver perform one effect outside its own process. Returns whether any did.
    pub fn advance(&mut self, cluster: &mut dyn Cluster, fault: Option<Fault>) -> bool {
        let mut has_acted = false;
        for (id, mut task) in std::mem::take(&mut self.tasks) {
            if self.advance_task(cluster, &mut task, fault) {
                has_acted |= task.wakes_at.is_none();
                self.tasks.insert(id, task);
            }
        }
        if fault == Some(Fault::Crash) {
            self.forget_drivers();
        }
        has_acted
    }

    /// The leader has changed or restarted.
    pub fn forget_drivers(&mut self) {
        self.tasks.clear();
    }

    /// Returns whether the driver has more work.
    fn advance_task(&mut self, cluster: &mut dyn Cluster, task: &mut Task, fault: Option<Fault>) -> bool {
        let lost = || Error::Unavailable("the connection broke".into());
        if let Some(wakes_at) = task.wakes_at {
            if cluster.time() < wakes_at {
                return true;
            }
            task.wakes_at = None;
            task.handle(cluster, Ok(nodectl_operations::Reply::Done));
        }

        while let Next::Perform(request) = task.driver.next_request() {
            let is_local = match request.effect {
                Effect::Sleep(duration) => {
                    task.wakes_at = Some(cluster.time().saturating_add(duration));
                    return true;
                }
                Effect::Authorize | Effect::Log(..) | Effect::Failpoint(_) | Effect::Read => true,
                _ => false,
            };
            let result = match fault.filter(|_| !is_local) {
                Some(Fault::LostRequest) => Err(lost()),
                Some(Fault::LostReply) => self.perform(cluster, *request).and(Err(lost())),
                Some(Fault::Crash) | None => self.perform(cluster, *request),
            };
            task.handle(cluster, result);
            if !is_local {
                return true;
            }
        }
        false
    }

    /// Applies a command, and checks the invariants.
    fn commit(&mut self, cluster: &mut dyn Cluster, by: &Proposer, action: Action) -> Result<Reply, Error> {
        let before = cluster.state().clone();
        let reply = cluster.apply(by.actor(), action.clone())?;
        self.observe(&before, cluster.state(), by, &action);
        Ok(reply)
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}

impl Task {
    fn handle(&mut self, cluster: &dyn Cluster, result: Result<nodectl_operations::Reply, Error>) {
        let now = cluster.time();
        self.driver.handle(Outcome {
            result,
            state: cluster.state().clone(),
            now,
            uptime: now.since(self.created_at),
        });
    }
}
