//! The slots of a run, one for each action and node, and their progress according to its recorded tasks.

use super::preemption::preempted_attempts;
use nodectl_model::app::job::{JobAction, JobSpec};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::NodeId;
use nodectl_model::task::job::{Run, RunTask};
use nodectl_model::task::{Outcome, State};

/// The tasks of a run must fit into one setting.
pub(super) const TASKS_MAX: usize = 200;
/// The retry delay doubles six times.
const RETRY_FACTOR_MAX: u32 = 64;

/// One action on one node of a job that runs everywhere, or on any node.
#[derive(Clone, Copy)]
pub(super) struct Slot<'a> {
    pub action: &'a JobAction,
    pub node: Option<NodeId>,
}

/// The slots of a run's actions, or of its cleanup.
pub(super) fn of<'a>(run: &Run, spec: &'a JobSpec, is_cleanup: bool) -> Vec<Slot<'a>> {
    let mut nodes: Vec<_> = run.nodes.iter().map(|id| Some(NodeId(*id))).collect();
    if nodes.is_empty() {
        nodes.push(None);
    }

    let actions = if is_cleanup { spec.cleanup.as_slice() } else { spec.actions.as_slice() };
    actions.iter().flat_map(|action| nodes.iter().map(move |node| Slot { action, node: *node })).collect()
}

/// The slots of the actions and the cleanup together.
pub(super) fn count(run: &Run, spec: &JobSpec) -> usize {
    run.nodes.len().max(1) * spec.all_actions().count()
}

/// Records a skip in each slot of a skipped action, once it has no running task and its requirements are done.
/// Its dependents therefore still start after those requirements.
pub(super) fn record_skips(run: &mut Run, spec: &JobSpec, slots: &[Slot<'_>], now_ms: u64) {
    let is_due = |run: &Run, slot: &Slot<'_>| {
        run.skipped_actions.contains_key(slot.action.name.as_str())
            && !slot.is_done(run)
            && slot.last_attempt(run).map_or_else(|| slot.is_ready(run), |last| last.end_ms.is_some())
    };

    while let Some(slot) = slots.iter().copied().find(|slot| is_due(run, slot)) {
        let action = slot.action.name.to_string();
        let message = format!("skipped by {}", run.skipped_actions[&action]);
        let attempt = slot.last_attempt(run).map_or(1, |last| last.attempt + 1);
        let node = slot.node.map_or(0, |node| node.0);

        let mut task = RunTask { action, node, attempt, start_ms: now_ms, ..RunTask::default() };
        task.end(Outcome::new(State::Skipped, message), now_ms);
        slot.add_task(run, spec, task);
    }
}

impl Slot<'_> {
    pub fn last_attempt<'r>(&self, run: &'r Run) -> Option<&'r RunTask> {
        last_attempt(run, self.action.name.as_str(), self.node)
    }

    pub fn is_done(&self, run: &Run) -> bool {
        is_done(run, self.action.name.as_str(), self.node)
    }

    /// The number and earliest start of the next attempt, if the slot gets one.
    pub fn next_attempt(&self, run: &Run, spec: &JobSpec) -> Option<(u32, u64)> {
        if run.skipped_actions.contains_key(self.action.name.as_str()) || self.is_done(run) {
            return None;
        }
        let Some(last) = self.last_attempt(run) else { return self.is_ready(run).then_some((1, 0)) };

        let end_ms = last.end_ms?;
        if last.is_repeated {
            return Some((last.attempt + 1, 0));
        }

        let backoff = Backoff::new(spec.retry_delay, spec.retry_delay.saturating_mul(RETRY_FACTOR_MAX));
        let failures = last.attempt.saturating_sub(preempted_attempts(run, self.action.name.as_str()));
        let delay_ms = backoff.delay_ms(failures.saturating_sub(1));
        (failures <= self.action.retries).then_some((last.attempt + 1, end_ms + delay_ms))
    }

    /// Keeps earlier attempts as long as every slot still has room for one task.
    pub fn add_task(&self, run: &mut Run, spec: &JobSpec, task: RunTask) {
        if task.attempt > 1 && run.tasks.len() + count(run, spec) >= TASKS_MAX {
            run.tasks.retain(|old| !is_in_slot(old, &task.action, self.node));
        }
        run.tasks.push(task);
    }

    fn is_ready(&self, run: &Run) -> bool {
        self.action.requires.iter().all(|name| is_done(run, name.as_str(), self.node))
    }
}

pub(super) fn last_position(run: &Run, action: &str, node: Option<NodeId>) -> Option<usize> {
    run.tasks.iter().rposition(|task| is_in_slot(task, action, node))
}

pub(super) fn last_attempt<'a>(run: &'a Run, action: &str, node: Option<NodeId>) -> Option<&'a RunTask> {
    last_position(run, action, node).map(|at| &run.tasks[at])
}

/// Whether the action has succeeded or was skipped.
pub(super) fn is_done(run: &Run, action: &str, node: Option<NodeId>) -> bool {
    last_attempt(run, action, node)
        .is_some_and(|task| matches!(task.state, State::Succeeded | State::Skipped) && !task.is_repeated)
}

fn is_in_slot(task: &RunTask, action: &str, node: Option<NodeId>) -> bool {
    task.action == action && node.is_none_or(|node| node == task.node())
}
