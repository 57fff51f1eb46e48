//! Decides when and where jobs run. The leader drives a [`Planner`]; its loop is in `controller`.
//!
//! ```text
//!   due time or request ─► wait for other jobs ─► queue ─► active run ─► history
//!        due.rs                upstream.rs                   runs.rs ◄── outcomes from nodes
//! ```
//!
//! One command advances the job's next due time and creates the run, and it is conditional on the
//! version of the job's record (`draft.rs`). A due time therefore gets one run, whichever leaders
//! propose it. A task's id is committed before it is sent to a node, and a node executes an id once.
//! `control.rs` has the changes that users ask for: pause, retry and skip.

mod control;
mod draft;
mod due;
mod health;
mod history;
mod preemption;
mod runs;
#[cfg(test)]
mod simulation;
mod slots;
#[cfg(test)]
mod tests;
mod upstream;

pub use draft::{Draft, QUEUE_MAX};
pub use preemption::{Victim, pending_victims};
pub use upstream::Upstreams;

use super::task::Reservations;
use imbl::ordmap::DiffItem;
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, NodeId, ProcessName, TenantName};
use nodectl_model::task::job::{JobKey, Run, RunRequest, RunTask, STATE_PREFIX};
use nodectl_model::task::{Outcome, State};
use nodectl_model::tenant::reservation::Reservation;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// Bounds the time between a step's first decision and its proposal.
const DECISIONS_MAX: usize = 128;
/// The delay before a decision that was not committed is made again.
const REPLAN_MS: u64 = 1000;
/// Long enough for the failure detector to mark a dead node as down.
const UNREACHABLE_MS: u64 = 5000;
/// Finished runs of all jobs together: two fifths of the settings that a cluster may hold.
const HISTORY_TOTAL_MAX: usize = 20_000;

/// An index over the state, so that a step reads only the jobs that changed or are due. A new
/// leader starts with an empty one.
#[derive(Default)]
pub struct Planner {
    seen: ClusterState,
    job_count: usize,
    dirty: BTreeSet<JobKey>,
    /// By the app of an upstream job: its name, and a job that comes after it.
    downstream: BTreeMap<AppKey, BTreeSet<(ProcessName, JobKey)>>,
    timers: BTreeSet<(u64, JobKey)>,
    timer_of: BTreeMap<JobKey, u64>,
    assigned: BTreeMap<JobKey, Vec<Assigned>>,
    /// Reported by nodes and not committed yet, by task id.
    outcomes: BTreeMap<String, Outcome>,
    /// Nodes to avoid, and until when.
    unreachable: BTreeMap<NodeId, u64>,
}

pub struct Decision {
    pub job: JobKey,
    pub action: Action,
    /// The nodes that get new tasks.
    pub nodes: BTreeSet<NodeId>,
}

/// A task that is committed as running.
#[derive(Clone, Debug)]
pub struct Assigned {
    pub job: JobKey,
    pub request: RunRequest,
    pub release: u64,
    pub task: RunTask,
    pub is_cancelled: bool,
    /// For a cleanup, the outcome of the run's actions.
    pub outcome: Option<State>,
}

impl Assigned {
    fn all_of(key: &JobKey, run: &Run) -> Vec<Self> {
        let assigned = |task: &RunTask| Self {
            job: key.clone(),
            request: run.request.clone(),
            release: run.release,
            task: task.clone(),
            is_cancelled: run.stopping.is_some()
                || run.skipped_actions.contains_key(&task.action)
                || task.preempted.is_some(),
            outcome: run.cleanup.as_ref().map(|cleanup| cleanup.outcome),
        };
        run.running_tasks().map(assigned).collect()
    }
}

/// The inputs that the jobs of one step share.
struct Context<'a> {
    state: &'a ClusterState,
    now_ms: u64,
    outcomes: &'a BTreeMap<String, Outcome>,
    unreachable: Vec<NodeId>,
    /// Computed when a task first needs a node.
    reservations: Option<Reservations>,
    /// The tasks of this step, which count against quotas before they are committed.
    starting: &'a mut BTreeMap<TenantName, Reservation>,
}

impl Planner {
    pub fn step(&mut self, state: &ClusterState, now: Timestamp) -> Vec<Decision> {
        let now_ms = now.unix_ms;
        self.observe(state);
        self.dirty.extend(self.timers.iter().take_while(|(at, _)| *at <= now_ms).map(|(_, key)| key.clone()));
        self.unreachable.retain(|_, until| *until > now_ms);

        let victims = preemption::victims(state, self.assigned());
        self.dirty.extend(victims.values().map(|victim| victim.job.clone()));

        let history_max = (HISTORY_TOTAL_MAX / self.job_count.max(1)).max(1);
        let (mut decisions, mut reservations) = (Vec::new(), None);
        let mut starting = BTreeMap::new();
        while decisions.len() < DECISIONS_MAX
            && let Some(key) = self.dirty.pop_first()
        {
            let mut draft = Draft::load(state, &key, now);
            self.index_tasks(&key, &draft.active);

            let unreachable = self.unreachable.keys().copied().collect();
            let mut context = Context {
                state,
                now_ms,
                outcomes: &self.outcomes,
                unreachable,
                reservations,
                starting: &mut starting,
            };

            // Runs end first, so that they do not cause a due time to be skipped.
            runs::advance_active(&mut context, &mut draft);
            preemption::mark(state, &mut draft, &victims);
            due::enqueue_due(&mut draft);
            upstream::advance(&mut draft);
            runs::start_queued(&mut context, &mut draft);
            reservations = context.reservations;

            let (mut wake_ms, nodes) = (draft.wake_ms, std::mem::take(&mut draft.new_nodes));
            if let Some(action) = draft.into_action(history_max) {
                wake_ms = Some(now_ms + REPLAN_MS);
                decisions.push(Decision { job: key.clone(), action, nodes });
            }
            self.set_timer(key, wake_ms);
        }

        decisions
    }

    /// The time of the next step, unless the state changes or a task ends before it.
    pub fn wake_at(&self) -> Option<Timestamp> {
        let first = if self.dirty.is_empty() { self.timers.first()?.0 } else { 0 };
        Some(Timestamp::from_unix_ms(first))
    }

    /// The tasks whose nodes must be asked for an outcome.
    pub fn assigned(&self) -> impl Iterator<Item = &Assigned> {
        self.assigned.values().flatten().filter(|assigned| !self.outcomes.contains_key(&assigned.task.id))
    }

    pub fn handle_outcome(&mut self, job: JobKey, id: String, outcome: Outcome) {
        if self.assigned.get(&job).is_some_and(|tasks| tasks.iter().any(|assigned| assigned.task.id == id)) {
            self.outcomes.insert(id, outcome);
            self.dirty.insert(job);
        }
    }

    /// Plans a job again whose decision was dropped because `node` did not answer.
    pub fn handle_unreachable(&mut self, job: JobKey, node: NodeId, now: Timestamp) {
        self.unreachable.insert(node, now.unix_ms + UNREACHABLE_MS);
        self.dirty.insert(job);
    }

    fn observe(&mut self, state: &ClusterState) {
        let seen = std::mem::replace(&mut self.seen, state.clone());
        for item in seen.settings.diff(&state.settings) {
            let (path, growth) = match item {
                DiffItem::Add(path, _) => (path, 1),
                DiffItem::Update { new: (path, _), .. } => (path, 0),
                DiffItem::Remove(path, _) => (path, -1),
            };
            if let Some(key) = path.strip_prefix(STATE_PREFIX).and_then(JobKey::parse) {
                self.job_count = self.job_count.saturating_add_signed(growth);
                let edges = self.downstream.get(&key.app).into_iter().flatten();
                self.dirty.extend(edges.filter(|(name, _)| *name == key.name).map(|(_, job)| job.clone()));
                self.dirty.insert(key);
            }
        }

        for item in seen.apps.diff(&state.apps) {
            let (DiffItem::Add(app, _) | DiffItem::Update { new: (app, _), .. } | DiffItem::Remove(app, _)) =
                item;
            self.dirty.extend(seen.jobs_of(app).chain(state.jobs_of(app)).map(|(key, _)| key));
            self.dirty.extend(self.downstream.get(app).into_iter().flatten().map(|(_, job)| job.clone()));
            self.index_downstream(&seen, state, app);

            // The records of jobs that were removed while paused end with their app.
            if state.app(app).is_none_or(|app| app.removing) {
                let names = state.settings_under(&format!("{STATE_PREFIX}{}/{}/", app.tenant, app.app));
                let names = names.filter_map(|(name, _)| ProcessName::new(name).ok());
                self.dirty.extend(names.map(|name| JobKey { app: app.clone(), name }));
            }
        }

        if !seen.nodes.ptr_eq(&state.nodes) {
            self.dirty.extend(self.assigned.keys().cloned());
        }
    }

    /// Replaces the entries of the app's jobs in `downstream`.
    fn index_downstream(&mut self, old: &ClusterState, new: &ClusterState, app: &AppKey) {
        for (state, is_current) in [(old, false), (new, true)] {
            for (key, spec) in state.jobs_of(app) {
                for JobKey { app: owner, name } in spec.after.iter().map(|entry| key.upstream(entry)) {
                    let edges = self.downstream.entry(owner.clone()).or_default();
                    if is_current {
                        edges.insert((name, key.clone()));
                    } else {
                        edges.remove(&(name, key.clone()));
                    }

                    if edges.is_empty() {
                        self.downstream.remove(&owner);
                    }
                }
            }
        }
    }

    fn index_tasks(&mut self, key: &JobKey, active: &[Run]) {
        let tasks: Vec<Assigned> = active.iter().flat_map(|run| Assigned::all_of(key, run)).collect();

        for old in self.assigned.remove(key).unwrap_or_default() {
            if !tasks.iter().any(|new| new.task.id == old.task.id) {
                self.outcomes.remove(&old.task.id);
            }
        }

        if !tasks.is_empty() {
            self.assigned.insert(key.clone(), tasks);
        }
    }

    fn set_timer(&mut self, key: JobKey, at_ms: Option<u64>) {
        if let Some(old) = self.timer_of.remove(&key) {
            self.timers.remove(&(old, key.clone()));
        }
        if let Some(at_ms) = at_ms {
            self.timers.insert((at_ms, key.clone()));
            self.timer_of.insert(key, at_ms);
        }
    }
}
