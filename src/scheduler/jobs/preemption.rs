//! Preempts the tasks of jobs. An instance never waits for a task: if only their memory is left, it is placed
//! over them. Enough tasks are then cancelled, and those with retries start again where there is room.

use super::draft::Draft;
use super::{Assigned, JobKey};
use nodectl_model::ClusterState;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::priority::{LOW, NORMAL, Rank};
use nodectl_model::app::volume::Source;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::{NodeId, ProcessKey};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::task::job::{ACTIVE_PREFIX, Run, RunTask};
use nodectl_model::task::{Outcome, State};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const NOT_REPEATED: &str = "it has no retries, so it does not start again";

/// A task to preempt.
pub struct Victim {
    pub job: JobKey,
    pub run: u64,
    pub node: NodeId,
    pub by: ProcessKey,
}

/// By the task's id.
pub(super) type Victims = BTreeMap<String, Victim>;

struct Task<'a> {
    assigned: &'a Assigned,
    memory_bytes: u64,
    /// `None` for a cleanup, which must run, and for a task that is bound to its node or its data.
    rank: Option<Rank<'a>>,
}

impl Victim {
    /// `run 3 of job shop/report`, with its tenant unless that is the default one.
    pub fn name(&self) -> String {
        format!("run {} of job {}/{}", self.run, self.job.app.qualified(), self.job.name)
    }
}

/// The tasks that would be preempted in `state`, which may be the result of a simulation.
pub fn pending_victims(state: &ClusterState) -> Vec<Victim> {
    let runs = state.all_job_runs(ACTIVE_PREFIX);
    let assigned: Vec<Assigned> = runs.flat_map(|(key, run)| Assigned::all_of(&key, &run)).collect();
    victims(state, assigned.iter()).into_values().collect()
}

pub(super) fn victims<'a>(state: &'a ClusterState, assigned: impl Iterator<Item = &'a Assigned>) -> Victims {
    let mut by_node: BTreeMap<NodeId, Vec<Task<'a>>> = BTreeMap::new();
    for assigned in assigned.filter(|assigned| !assigned.is_cancelled) {
        let Some((_, job)) = state.job_in_release(&assigned.job, assigned.release) else { continue };
        let is_preemptible = assigned.outcome.is_none()
            && !job.is_everywhere()
            && assigned.task.volumes.is_empty()
            && job.process.mounts.iter().all(|mount| matches!(mount.source, Source::Tmpfs { .. }));
        let default = if may_repeat(job, &assigned.task.action) { LOW } else { NORMAL };
        let priority = job.process.priority.unwrap_or(default);
        let rank = is_preemptible.then(|| state.rank(&assigned.job.app.tenant, priority));
        let task = Task { assigned, memory_bytes: job.process.need().memory_bytes, rank };
        by_node.entry(assigned.task.node()).or_default().push(task);
    }

    let nodes = by_node.into_iter().filter_map(|(id, tasks)| Some((state.nodes.get(&id)?, tasks)));
    nodes
        .filter(|(node, _)| node.status == NodeStatus::Up)
        .flat_map(|(node, tasks)| victims_on(state, node, tasks))
        .collect()
}

/// Takes the lowest and newest tasks until the rest fit, and then spares those that were not needed.
fn victims_on(state: &ClusterState, node: &Node, mut tasks: Vec<Task<'_>>) -> Victims {
    let capacity = node.capacity.memory_bytes;
    let mut kept_bytes: u64 = tasks.iter().map(|task| task.memory_bytes).sum();
    if state.used_on(node.id).memory_bytes.saturating_add(kept_bytes) <= capacity {
        return Victims::new();
    }

    tasks.sort_by_key(|task| (task.rank.map(|rank| rank.limited), Reverse(task.assigned.task.start_ms)));
    let mut chosen = Vec::new();
    for task in &tasks {
        if let Some((by, bytes)) =
            pressure(state, node, task).filter(|(_, bytes)| bytes + kept_bytes > capacity)
        {
            kept_bytes -= task.memory_bytes;
            chosen.push((task, by, bytes));
        }
    }

    let mut victims = Victims::new();
    for (Task { assigned, memory_bytes, .. }, by, bytes) in chosen.into_iter().rev() {
        if bytes + kept_bytes + memory_bytes <= capacity {
            kept_bytes += memory_bytes;
            continue;
        }

        let victim = Victim {
            job: assigned.job.clone(),
            run: assigned.request.number,
            node: node.id,
            by: by.process_key(),
        };
        victims.insert(assigned.task.id.clone(), victim);
    }

    victims
}

/// The newest instance that may preempt the task, and the memory of all instances that the task yields to:
/// those that were there first, and those with a higher priority.
fn pressure<'a>(state: &'a ClusterState, node: &Node, task: &Task<'_>) -> Option<(&'a Instance, u64)> {
    let rank = task.rank?;
    let (mut preemptor, mut bytes) = (None, 0);
    for instance in state.instances_on(node.id).filter(|i| i.desired == Desired::Run && !is_surge(state, i)) {
        let release = state.release(&instance.app, instance.release);
        let Some(spec) = release.and_then(|release| release.spec.processes.get(&instance.process)) else {
            continue;
        };

        let is_newer = instance.created_at.unix_ms >= task.assigned.task.start_ms;
        let outranks = !spec.once && state.process_rank(&instance.app, spec).outranks(&rank);
        if is_newer && outranks {
            preemptor = Some(&**instance);
        }
        if outranks || !is_newer {
            bytes += state.need_of(instance).memory_bytes;
        }
    }

    Some((preemptor?, bytes))
}

/// Whether the instance belongs to a rollout that may yet be reverted, or runs beside the one that it replaces.
fn is_surge(state: &ClusterState, instance: &Instance) -> bool {
    let is_rolling_out = state.app(&instance.app).is_some_and(|app| {
        app.deployment.is_some() && app.serving.is_some_and(|serving| serving != instance.release)
    });
    is_rolling_out
        || state.instances_of(&instance.app).any(|other| {
            (&other.process, other.slot) == (&instance.process, instance.slot)
                && other.id < instance.id
                && state.serves(other)
        })
}

/// Marks the job's victims, so that their nodes cancel them.
pub(super) fn mark(state: &ClusterState, draft: &mut Draft<'_>, victims: &Victims) {
    let mut notices = Vec::new();
    for run in &mut draft.active {
        let definition = state.job_in_release(draft.key, run.release);
        for task in
            run.tasks.iter_mut().filter(|task| task.state == State::Running && task.preempted.is_none())
        {
            let Some(Victim { job, by, .. }) = victims.get(&task.id) else { continue };
            let name = if by.app.tenant == job.app.tenant {
                by.to_string()
            } else {
                "a process of another tenant".into()
            };
            let reason = format!("preempted by {name}, which has a higher priority");
            task.preempted = Some(reason.clone());
            let sequel = match definition {
                Some((_, spec)) if may_repeat(spec, &task.action) => "it starts again where there is room",
                _ => NOT_REPEATED,
            };
            let message = format!("run {}: {} was {reason}; {sequel}", run.request.number, task.action);
            notices.push((task.node(), message));
        }
    }

    notices.into_iter().for_each(|(node, message)| draft.notify(Some(node), message));
}

/// Has a victim start again or fail, unless it ended by itself first. Returns whether it starts again.
pub(super) fn settle_victim(spec: Option<&JobSpec>, task: &mut RunTask, outcome: &mut Outcome) -> bool {
    let Some(reason) = task.preempted.as_ref().filter(|_| outcome.state == State::Cancelled) else {
        return false;
    };
    if spec.is_some_and(|spec| may_repeat(spec, &task.action)) {
        outcome.message.clone_from(reason);
        task.is_repeated = true;
        return true;
    }

    outcome.state = State::Failed;
    outcome.message = format!("{reason}; {NOT_REPEATED}");
    false
}

/// Only retries show that an action is safe to interrupt and repeat.
fn may_repeat(spec: &JobSpec, action: &str) -> bool {
    spec.actions.iter().any(|it| it.name.as_str() == action && it.retries > 0)
}

/// The number of the action's attempts that were preempted. They use up no retry.
pub(super) fn preempted_attempts(run: &Run, action: &str) -> u32 {
    run.tasks.iter().filter(|task| task.action == action && was_preempted(task)).count() as u32
}

/// The time from which a preempted run has its whole timeout again: its last restart, or now while it waits.
pub(super) fn restarted_at_ms(run: &Run, now_ms: u64) -> Option<u64> {
    let victims = run.tasks.iter().enumerate().filter(|(_, task)| was_preempted(task));
    let restarts = victims.map(|(at, victim)| {
        run.tasks[at + 1..]
            .iter()
            .find(|next| next.action == victim.action)
            .map_or(now_ms, |next| next.start_ms)
    });
    restarts.max()
}

/// The time since which a preempted task of the run has been waiting for room.
pub(super) fn waiting_since_ms(run: &Run) -> Option<u64> {
    let is_last = |at: usize| run.tasks[at + 1..].iter().all(|next| next.action != run.tasks[at].action);
    let waiting = run.tasks.iter().enumerate().filter(|(at, task)| was_preempted(task) && is_last(*at));
    waiting.filter_map(|(_, task)| task.end_ms).min()
}

fn was_preempted(task: &RunTask) -> bool {
    task.preempted.is_some() && task.state == State::Cancelled
}
