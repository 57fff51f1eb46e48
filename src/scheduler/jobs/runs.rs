//! Advances runs: places each action whose requirements have succeeded, retries failures, detects
//! lost tasks and timeouts, and ends the run when nothing more can start.

use super::Context;
use super::draft::Draft;
use crate::task::{Requirements, Reservations, mismatch};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::job::{JobAction, JobSpec, Overlap};
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::NodeId;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::task::job::{Run, RunTask};
use nodectl_model::task::{Outcome, State};
use nodectl_model::tenant::reservation::Reservation;
use nodectl_model::time::Timestamp;

/// The tasks of a run must fit into one setting.
const TASKS_MAX: usize = 200;
/// Concurrent runs under `overlap = "allow"`. Further ones queue.
const ACTIVE_MAX: usize = 20;
/// A node that is down for less than this may just have missed heartbeats.
pub(super) const LOST_AFTER_MS: u64 = 10_000;
/// Capacity changes do not mark jobs as dirty, so a job without a node polls.
const PLACEMENT_POLL_MS: u64 = 1000;
/// The retry delay doubles six times.
const RETRY_FACTOR_MAX: u32 = 64;
const MESSAGE_BYTES_MAX: usize = 1000;

/// One action on one node of a job that runs everywhere, or on any node.
#[derive(Clone, Copy)]
struct Slot<'a> {
    action: &'a JobAction,
    node: Option<NodeId>,
}

pub(super) fn advance_active(context: &mut Context<'_>, draft: &mut Draft<'_>) {
    if let Some(reason) = draft.suspension() {
        // The runs of a job that a deploy removed may finish.
        let may_finish = context.state.app(&draft.key.app).is_some_and(|app| !app.stopped && !app.removing);
        let spared = if may_finish { std::mem::take(&mut draft.active) } else { Vec::new() };
        draft.cancel(None, reason);
        draft.active.extend(spared);
    }

    for mut run in std::mem::take(&mut draft.active) {
        advance(context, draft, &mut run);
        store(draft, run);
    }
}

pub(super) fn start_queued(context: &mut Context<'_>, draft: &mut Draft<'_>) {
    let state = context.state;
    let was_blocked = std::mem::take(&mut draft.record.blocked);
    let Some((release, spec)) = state.job(draft.key) else { return };

    let limit = if spec.overlap == Overlap::Allow { ACTIVE_MAX } else { 1 };
    while draft.active.len() < limit && !draft.record.queue.is_empty() {
        let needs = requirements(context, release, spec);
        let nodes = match first_nodes(context, spec, &needs) {
            Ok(nodes) => nodes,
            Err(reason) => return block(draft, was_blocked, reason),
        };

        let request = draft.record.queue.remove(0);
        let due = format_time(request.due_ms, "UTC");
        let message = format!(
            "run {} started with v{} ({}, due at {due})",
            request.number,
            release.number,
            request.trigger.name()
        );

        let mut run =
            Run { request, release: release.number.0, started_at_ms: Some(context.now_ms), ..Run::default() };
        let task_count = nodes.len() * spec.actions.len();
        if task_count > TASKS_MAX {
            run.state = State::Failed;
            run.message = format!(
                "it needs {task_count} tasks, and the limit is {TASKS_MAX}; select fewer nodes with `where`"
            );
        } else {
            run.nodes = nodes;
            draft.notify(None, message);
            advance(context, draft, &mut run);
        }
        store(draft, run);
    }
}

/// Checks that a run can start. Returns its nodes if the job runs everywhere.
fn first_nodes(context: &mut Context<'_>, spec: &JobSpec, needs: &Requirements) -> Result<Vec<u128>, String> {
    let state = context.state;
    let matching =
        state.nodes.values().filter(|node| spec.is_everywhere() && mismatch(node, needs).is_none());
    let nodes: Vec<u128> = matching.map(|node| node.id.0).collect();
    if nodes.is_empty() {
        reservations(context).place(state, needs)?;
    }
    Ok(nodes)
}

/// Keeps the previous reason if only its numbers changed, so that waiting writes nothing.
fn block(draft: &mut Draft<'_>, previous: String, reason: String) {
    draft.wake_by(draft.now_ms + PLACEMENT_POLL_MS);
    if is_same_reason(&previous, &reason) {
        draft.record.blocked = previous;
    } else {
        let number = draft.record.queue[0].number;
        draft.notify(None, format!("run {number} is waiting: {reason}"));
        draft.record.blocked = reason;
    }
}

fn is_same_reason(one: &str, other: &str) -> bool {
    one.chars().filter(|c| c.is_alphabetic()).eq(other.chars().filter(|c| c.is_alphabetic()))
}

fn store(draft: &mut Draft<'_>, run: Run) {
    if run.state == State::Running { draft.active.push(run) } else { draft.finish(run) }
}

fn advance(context: &mut Context<'_>, draft: &mut Draft<'_>, run: &mut Run) {
    let state = context.state;
    let definition = state.job_in_release(draft.key, run.release);
    let stop = match definition {
        Some((_, spec)) => {
            let deadline_ms = run.started_at_ms.unwrap_or(0) + spec.timeout.as_millis() as u64;
            if deadline_ms > context.now_ms {
                draft.wake_by(deadline_ms);
            }
            let message = || format!("the run exceeded its timeout of {}", Span(spec.timeout));
            (deadline_ms <= context.now_ms).then(|| (State::TimedOut, message()))
        }
        None => Some((State::Failed, format!("release v{} no longer exists", run.release))),
    };

    if let Some((verdict, message)) = stop.filter(|_| run.stopping.is_none()) {
        (run.stopping, run.message) = (Some(verdict), message);
    }
    collect_outcomes(context, draft, run);

    let slots = definition.map(|(_, spec)| slots(run, spec)).unwrap_or_default();
    let is_waiting = match definition {
        Some((release, spec)) if run.stopping.is_none() => {
            start_tasks(context, draft, run, release, spec, &slots)
        }
        _ => false,
    };
    if !is_waiting && run.running_tasks().next().is_none() {
        conclude(state, draft, run, &slots);
    }
}

fn collect_outcomes(context: &Context<'_>, draft: &mut Draft<'_>, run: &mut Run) {
    for task in run.tasks.iter_mut().filter(|task| task.state == State::Running) {
        let reported = context.outcomes.get(&task.id).cloned();
        let Some(mut outcome) = reported.or_else(|| loss(context, draft, task.node())) else { continue };
        if outcome.state == State::Cancelled {
            outcome.state = run.stopping.unwrap_or(State::Lost);
        }
        outcome.message.truncate(outcome.message.floor_char_boundary(MESSAGE_BYTES_MAX));
        task.end(outcome, context.now_ms);
    }
}

/// The outcome of a task whose node is gone.
fn loss(context: &Context<'_>, draft: &mut Draft<'_>, node: NodeId) -> Option<Outcome> {
    let Some(node) = context.state.nodes.get(&node) else {
        return Some(Outcome::new(State::Lost, "the node was removed"));
    };
    let lost_at_ms = node.down_since?.unix_ms + LOST_AFTER_MS;
    if lost_at_ms > context.now_ms {
        draft.wake_by(lost_at_ms);
        return None;
    }
    Some(Outcome::new(State::Lost, "the node is down"))
}

/// Starts every task that can start. Returns whether one waits for a retry or for a node.
fn start_tasks(
    context: &mut Context<'_>,
    draft: &mut Draft<'_>,
    run: &mut Run,
    release: &Release,
    spec: &JobSpec,
    slots: &[Slot<'_>],
) -> bool {
    let (mut is_waiting, mut blocked) = (false, String::new());
    for slot in slots {
        let Some((attempt, start_ms)) = next_attempt(run, spec, *slot) else { continue };
        if start_ms > context.now_ms {
            draft.wake_by(start_ms);
            is_waiting = true;
            continue;
        }

        let mut needs = requirements(context, release, spec);
        let failed = last_attempt(run, slot.action.name.as_str(), slot.node);
        // The node may have been the cause.
        needs.avoided.extend(failed.map(RunTask::node));

        match new_task(context, draft, run, *slot, attempt, &needs) {
            Ok(task) => {
                if let Some(failed) = failed {
                    let cause = describe(context.state, draft, failed);
                    let message =
                        format!("run {} is retrying (attempt {attempt}): {cause}", run.request.number);
                    draft.notify(Some(task.node()), message);
                }
                add_task(run, *slot, task, slots.len());
                is_waiting |= next_attempt(run, spec, *slot).is_some();
            }
            Err(reason) => {
                draft.wake_by(context.now_ms + PLACEMENT_POLL_MS);
                (is_waiting, blocked) = (true, format!("{} is waiting: {reason}", slot.action.name));
            }
        }
    }

    if !is_same_reason(&run.message, &blocked) {
        run.message = blocked;
    }
    is_waiting
}

/// The number and earliest start of the slot's next attempt, if it gets one.
fn next_attempt(run: &Run, spec: &JobSpec, slot: Slot<'_>) -> Option<(u32, u64)> {
    let Some(last) = last_attempt(run, slot.action.name.as_str(), slot.node) else {
        let is_ready = slot.action.requires.iter().all(|name| has_succeeded(run, name.as_str(), slot.node));
        return is_ready.then_some((1, 0));
    };
    let end_ms =
        last.end_ms.filter(|_| last.state != State::Succeeded && last.attempt <= slot.action.retries)?;
    let backoff = Backoff::new(spec.retry_delay, spec.retry_delay.saturating_mul(RETRY_FACTOR_MAX));
    let delay_ms = backoff.delay_ms(last.attempt.saturating_sub(1));
    Some((last.attempt + 1, end_ms + delay_ms))
}

/// A task on a fixed node that is full or gone fails at once, since it would hold up all later runs.
fn new_task(
    context: &mut Context<'_>,
    draft: &mut Draft<'_>,
    run: &Run,
    slot: Slot<'_>,
    attempt: u32,
    needs: &Requirements,
) -> Result<RunTask, String> {
    let (state, now_ms) = (context.state, context.now_ms);
    let (tenant, need) = (draft.key.app.tenant.clone(), Reservation::of_task(needs.memory_bytes));
    let starting = context.starting.get(&tenant).copied().unwrap_or_default();
    state.check_task_quota(&tenant, starting, need)?;

    let mut failure = None;
    let node = match slot.node {
        None => reservations(context).place(state, needs)?,
        Some(id) => {
            failure = loss(context, draft, id);
            if let Some(node) = state.nodes.get(&id).filter(|_| failure.is_none()) {
                if node.down_since.is_some() || needs.unreachable.contains(&id) {
                    return Err(format!("{} is unreachable", node.name));
                }
                let shortage = reservations(context).shortage(state, node, needs);
                failure =
                    shortage.map(|shortage| Outcome::new(State::Failed, format!("the node {shortage}")));
            }
            id
        }
    };

    let action = slot.action.name.to_string();
    let mut task = RunTask { action, node: node.0, attempt, start_ms: now_ms, ..RunTask::default() };
    if let Some(outcome) = failure {
        task.end(outcome, now_ms);
        return Ok(task);
    }

    // The time keeps ids distinct where run numbers repeat, as after a restore.
    let seed = format!(
        "{} {} {node} {attempt} {now_ms}",
        draft.key.run_setting("", run.request.number),
        task.action
    );
    task.id = blake3::hash(seed.as_bytes()).to_hex()[..16].to_owned();
    reservations(context).add(node, needs.memory_bytes);
    context.starting.insert(tenant, starting.plus(need));
    draft.new_nodes.insert(node);

    Ok(task)
}

/// Keeps earlier attempts as long as every slot still has room for one task.
fn add_task(run: &mut Run, slot: Slot<'_>, task: RunTask, slot_count: usize) {
    if task.attempt > 1 && run.tasks.len() + slot_count >= TASKS_MAX {
        run.tasks.retain(|old| !is_in_slot(old, &task.action, slot.node));
    }
    run.tasks.push(task);
}

fn conclude(state: &ClusterState, draft: &Draft<'_>, run: &mut Run, slots: &[Slot<'_>]) {
    let last = |slot: &Slot<'_>| last_attempt(run, slot.action.name.as_str(), slot.node);
    let failed: Vec<&RunTask> =
        slots.iter().filter_map(last).filter(|task| task.state != State::Succeeded).collect();
    let unstarted = slots.iter().filter(|slot| last(slot).is_none()).count();
    let (verdict, message) = match (run.stopping, failed.first()) {
        _ if failed.is_empty() && unstarted == 0 && !slots.is_empty() => (State::Succeeded, String::new()),
        (Some(verdict), _) => (verdict, run.message.clone()),
        (None, Some(first)) => {
            let mut message = describe(state, draft, first);
            if failed.len() > 1 {
                message += &format!("; {} more failed", failed.len() - 1);
            }
            if unstarted > 0 {
                message += &format!("; {unstarted} not started");
            }
            (first.state, message)
        }
        (None, None) => (State::Failed, "its actions have requirements that cannot be met".into()),
    };
    (run.state, run.message) = (verdict, message);
}

/// The cause of a task's failure, with its action and node.
fn describe(state: &ClusterState, draft: &Draft<'_>, task: &RunTask) -> String {
    let node = state.nodes.get(&task.node()).map_or("a removed node", |node| node.name.as_str());
    let cause = match task.status {
        Some(status) if task.message.is_empty() => format!("exit status {status}"),
        _ => task.message.clone(),
    };
    let subject = if task.action == draft.key.name.as_str() { "the command" } else { &task.action };
    format!("{subject} on {node}: {cause}")
}

fn slots<'a>(run: &Run, spec: &'a JobSpec) -> Vec<Slot<'a>> {
    let mut nodes: Vec<_> = run.nodes.iter().map(|id| Some(NodeId(*id))).collect();
    if nodes.is_empty() {
        nodes.push(None);
    }
    spec.actions
        .iter()
        .flat_map(|action| nodes.iter().map(move |node| Slot { action, node: *node }))
        .collect()
}

fn is_in_slot(task: &RunTask, action: &str, node: Option<NodeId>) -> bool {
    task.action == action && node.is_none_or(|node| node == task.node())
}

fn last_attempt<'a>(run: &'a Run, action: &str, node: Option<NodeId>) -> Option<&'a RunTask> {
    run.tasks.iter().rfind(|task| is_in_slot(task, action, node))
}

fn has_succeeded(run: &Run, action: &str, node: Option<NodeId>) -> bool {
    last_attempt(run, action, node).is_some_and(|task| task.state == State::Succeeded)
}

fn requirements(context: &Context<'_>, release: &Release, spec: &JobSpec) -> Requirements {
    let image = context.state.images.values().find(|image| image.digest == release.image);
    let suspects = context.state.suspects(Timestamp::from_unix_ms(context.now_ms));
    Requirements {
        memory_bytes: spec.process.memory_bytes,
        placement: Some(spec.process.placement.clone()),
        platform: release.spec.images.keys().next().or(image.map(|image| &image.platform)).cloned(),
        unreachable: context.unreachable.clone(),
        avoided: suspects.quarantined().keys().copied().collect(),
        ..Requirements::default()
    }
    .with_variants_of(release)
}

fn reservations<'a>(context: &'a mut Context<'_>) -> &'a mut Reservations {
    let state = context.state;
    context.reservations.get_or_insert_with(|| Reservations::of(state))
}
