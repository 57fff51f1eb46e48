//! Advances runs: places each action whose requirements have succeeded, retries failures, detects
//! lost tasks and timeouts, and ends the run, after its cleanup, when nothing more can start.

use super::Context;
use super::draft::Draft;
use super::health::is_failure;
use super::preemption;
use super::slots::{self, Slot, TASKS_MAX};
use crate::task::{Requirements, Reservations, mismatch};
use nodectl_model::ClusterState;
use nodectl_model::app::Release;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::app::job::{CLEANUP, JobSpec, Overlap};
use nodectl_model::event::Fact;
use nodectl_model::ids::NodeId;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::task::access::Obstacle;
use nodectl_model::task::job::{Cleanup, Run, RunRequest, RunTask, Trigger};
use nodectl_model::task::{Outcome, State, Task};
use nodectl_model::tenant::reservation::Reservation;

/// Concurrent runs under `overlap = "allow"`. Further ones queue.
const ACTIVE_MAX: usize = 20;
/// A node that is down for less than this may just have missed heartbeats.
pub(super) const LOST_AFTER_MS: u64 = 10_000;
/// Capacity changes do not mark jobs as dirty, so a job without a node polls.
const PLACEMENT_POLL_MS: u64 = 1000;
const MESSAGE_BYTES_MAX: usize = 1000;
const SKIPS_LISTED_MAX: usize = 5;

pub(super) fn advance_active(context: &mut Context<'_>, draft: &mut Draft<'_>) {
    if let Some(reason) = draft.suspension() {
        // The runs of a job that a deploy removed may finish.
        let may_finish = context.state.app(&draft.key.app).is_some_and(|app| !app.stopped && !app.removing);
        let spared: Vec<Run> =
            draft.active.extract_if(.., |run| may_finish && run.state == State::Running).collect();
        draft.cancel(None, reason);
        draft.active.extend(spared);
    }

    for mut run in std::mem::take(&mut draft.active) {
        match run.state {
            State::Queued => run.state = run.stopping.unwrap_or(State::Queued),
            _ => advance(context, draft, &mut run),
        }
        store(draft, run);
    }
}

pub(super) fn start_queued(context: &mut Context<'_>, draft: &mut Draft<'_>) {
    let state = context.state;
    let was_blocked = std::mem::take(&mut draft.record.blocked);
    let Some((release, spec)) = state.job(draft.key) else { return };

    let limit = if spec.overlap == Overlap::Allow { ACTIVE_MAX } else { 1 };
    while draft.active.iter().filter(|run| run.state == State::Running).count() < limit {
        if let Some(at) = draft.active.iter().position(|run| run.state == State::Queued) {
            let run = draft.active.remove(at);
            continue_run(context, draft, run, release, spec);
            continue;
        }

        let may_start =
            |request: &RunRequest| draft.record.pause.is_none() || request.trigger == Trigger::Manual;
        let Some(at) = draft.record.queue.iter().position(may_start) else { return };
        if let Some(reason) = volume_wait(state, release, spec) {
            return block(draft, at, was_blocked, reason);
        }

        let needs = requirements(context, release, spec);
        let nodes = match first_nodes(context, spec, &needs) {
            Ok(nodes) => nodes,
            Err(reason) => return block(draft, at, was_blocked, reason),
        };

        let request = draft.record.queue.remove(at);
        let due = format_time(request.due_ms, "UTC");
        let message = format!(
            "run {} started with v{} ({}, due at {due})",
            request.number,
            release.number,
            request.trigger.name()
        );

        let run = Run { request, nodes, started_at_ms: Some(context.now_ms), ..Run::default() };
        begin(context, draft, run, release, spec, message);
    }
}

/// Continues a run that had ended. It takes the serving release, which may have the fix for its failure.
fn continue_run(
    context: &mut Context<'_>,
    draft: &mut Draft<'_>,
    mut run: Run,
    release: &Release,
    spec: &JobSpec,
) {
    let now_ms = context.now_ms;
    (run.state, run.continued_at_ms) = (State::Running, Some(now_ms));
    let cleanup = run.cleanup.take().filter(|_| spec.cleanup.is_some());
    run.cleanup = cleanup.map(|cleanup| Cleanup { start_ms: now_ms, ..cleanup });

    // Nothing is left to do on a removed node. Without any node, the run would count as one for a single node.
    let exists = |id: &u128| context.state.nodes.contains_key(&NodeId(*id));
    if run.nodes.iter().any(exists) {
        run.nodes.retain(exists);
    }

    let is_defined = |name: &str| spec.all_actions().any(|action| action.name.as_str() == name);
    run.tasks.retain(|task| is_defined(&task.action));
    run.skipped_actions.retain(|name, _| is_defined(name));

    let message = format!("run {} continues with v{}", run.request.number, release.number);
    begin(context, draft, run, release, spec, message);
}

fn begin(
    context: &mut Context<'_>,
    draft: &mut Draft<'_>,
    mut run: Run,
    release: &Release,
    spec: &JobSpec,
    message: String,
) {
    run.release = release.number.0;
    let task_count = slots::count(&run, spec);
    if task_count > TASKS_MAX {
        (run.state, run.nodes) = (State::Failed, Vec::new());
        run.message = format!(
            "it needs {task_count} tasks, and the limit is {TASKS_MAX}; select fewer nodes with `where`"
        );
    } else {
        draft.notify(None, message);
        draft.state_fact(Fact::RunBegan { number: run.request.number });
        advance(context, draft, &mut run);
    }

    store(draft, run);
}

/// Describes a temporary obstacle to the job's volumes. After a lasting one, the run starts, and its task fails.
fn volume_wait(state: &ClusterState, release: &Release, spec: &JobSpec) -> Option<String> {
    let access = state.job_access(release, spec)?;
    if access.blocking_obstacle() == Some(Obstacle::NotCreated) {
        return access.refusal();
    }
    access.keys().iter().find_map(|key| state.hold_on_runs(key))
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
fn block(draft: &mut Draft<'_>, position: usize, previous: String, reason: String) {
    draft.wake_by(draft.now_ms + PLACEMENT_POLL_MS);
    if is_same_reason(&previous, &reason) {
        draft.record.blocked = previous;
    } else {
        let number = draft.record.queue[position].number;
        draft.notify(None, format!("run {number} is waiting: {reason}"));
        draft.record.blocked = reason;
    }
}

fn is_same_reason(one: &str, other: &str) -> bool {
    one.chars().filter(|c| c.is_alphabetic()).eq(other.chars().filter(|c| c.is_alphabetic()))
}

fn store(draft: &mut Draft<'_>, run: Run) {
    if matches!(run.state, State::Running | State::Queued) {
        draft.active.push(run)
    } else {
        draft.finish(run)
    }
}

/// Advances the run's current phase: its actions, or its cleanup.
fn advance(context: &mut Context<'_>, draft: &mut Draft<'_>, run: &mut Run) {
    let state = context.state;
    let definition = state.job_in_release(draft.key, run.release);
    let is_app_removed = state.app(&draft.key.app).is_none_or(|app| app.removing);
    let stop = match definition {
        _ if is_app_removed => Some((State::Cancelled, "the app was removed".to_owned())),
        Some((_, spec)) => check_timeout(draft, run, spec),
        None => Some((State::Failed, format!("release v{} no longer exists", run.release))),
    };

    if let Some((verdict, message)) = stop.filter(|_| run.stopping.is_none()) {
        (run.stopping, run.message) = (Some(verdict), message);
    }
    collect_outcomes(context, draft, run, definition.map(|(_, spec)| spec));

    let slots = definition.map(|(_, spec)| slots::of(run, spec, run.cleanup.is_some())).unwrap_or_default();
    let is_waiting = match definition {
        Some((release, spec)) if run.stopping.is_none() => {
            slots::record_skips(run, spec, &slots, context.now_ms);
            start_tasks(context, draft, run, release, spec, &slots)
        }
        _ => false,
    };
    if is_waiting || run.running_tasks().next().is_some() {
        return;
    }

    let (outcome, message) = conclude(state, draft, run, &slots);
    let has_cleanup = !is_app_removed && definition.is_some_and(|(_, spec)| spec.cleanup.is_some());
    (run.state, run.message) = match &run.cleanup {
        Some(actions) if outcome == State::Succeeded => (actions.outcome, actions.message.clone()),
        Some(actions) => {
            draft.record.totals.failed_cleanups += 1;
            with_failed_cleanup(actions, &message)
        }
        None if has_cleanup => {
            start_cleanup(draft, run, outcome, message);
            return advance(context, draft, run);
        }
        None => (outcome, message),
    };
}

/// The verdict and message for a phase that has run out of time.
fn check_timeout(draft: &mut Draft<'_>, run: &Run, spec: &JobSpec) -> Option<(State, String)> {
    let (subject, start_ms, timeout) = match &run.cleanup {
        Some(cleanup) => {
            let is_own = |task: &&RunTask| task.action == CLEANUP && task.start_ms >= cleanup.start_ms;
            match run.tasks.iter().find(is_own) {
                Some(first) => (CLEANUP, first.start_ms, spec.cleanup_timeout()),
                // A short timeout must not cost the cleanup its only attempt while it waits for a node or quota.
                None => (CLEANUP, cleanup.start_ms, spec.cleanup_timeout().max(spec.timeout)),
            }
        }
        None => {
            let start_ms = run.last_start_ms().max(preemption::restarted_at_ms(run, draft.now_ms));
            ("run", start_ms.unwrap_or(0), spec.timeout)
        }
    };

    let deadline_ms = start_ms + timeout.as_millis() as u64;
    if deadline_ms > draft.now_ms {
        draft.wake_by(deadline_ms);
        return None;
    }
    Some((State::TimedOut, format!("the {subject} exceeded its timeout of {}", Span(timeout))))
}

fn start_cleanup(draft: &mut Draft<'_>, run: &mut Run, outcome: State, message: String) {
    draft.notify(None, format!("run {} is cleaning up (outcome: {})", run.request.number, outcome.name()));
    run.cleanup = Some(Cleanup { outcome, message, start_ms: draft.now_ms });
    (run.stopping, run.message) = (None, String::new());

    // A run that was continued has cleaned up before.
    run.tasks.iter_mut().filter(|task| task.action == CLEANUP).for_each(|task| task.is_repeated = true);
}

/// A failed cleanup fails the run, so that it raises an alert.
fn with_failed_cleanup(actions: &Cleanup, cause: &str) -> (State, String) {
    match actions.outcome {
        State::Succeeded => (State::Failed, format!("only the cleanup failed: {cause}")),
        State::Cancelled => (State::Failed, format!("{}, and the cleanup failed: {cause}", actions.message)),
        outcome => (outcome, format!("{}; the cleanup failed too: {cause}", actions.message)),
    }
}

fn collect_outcomes(context: &Context<'_>, draft: &mut Draft<'_>, run: &mut Run, spec: Option<&JobSpec>) {
    for task in run.tasks.iter_mut().filter(|task| task.state == State::Running) {
        let reported = context.outcomes.get(&task.id).cloned();
        let Some(mut outcome) = reported.or_else(|| loss(context, draft, task.node())) else { continue };
        let is_skipped = run.skipped_actions.contains_key(&task.action);
        let is_repeated =
            run.stopping.is_none() && !is_skipped && preemption::settle_victim(spec, task, &mut outcome);
        if outcome.state == State::Cancelled && !is_skipped && !is_repeated {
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
        let Some((attempt, start_ms)) = slot.next_attempt(run, spec) else { continue };
        if start_ms > context.now_ms {
            draft.wake_by(start_ms);
            is_waiting = true;
            continue;
        }

        let mut needs = requirements(context, release, spec);
        let failed = slot.last_attempt(run).filter(|task| is_failure(task.state));
        // The node may have been the cause.
        needs.avoided.extend(failed.map(RunTask::node));

        match new_task(context, draft, run, *slot, attempt, &needs, spec.process.total_memory_bytes()) {
            Ok(task) => {
                if let Some(failed) = failed {
                    let cause = describe(context.state, draft, failed);
                    let message =
                        format!("run {} is retrying (attempt {attempt}): {cause}", run.request.number);
                    draft.notify(Some(task.node()), message);
                }
                slot.add_task(run, spec, task);
                is_waiting |= slot.next_attempt(run, spec).is_some();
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

/// A task on a fixed node that is full or gone fails at once, since it would hold up all later runs.
fn new_task(
    context: &mut Context<'_>,
    draft: &mut Draft<'_>,
    run: &Run,
    slot: Slot<'_>,
    attempt: u32,
    needs: &Requirements,
    limit_bytes: u64,
) -> Result<RunTask, String> {
    let (state, now_ms) = (context.state, context.now_ms);
    let (tenant, need) = (draft.key.app.tenant.clone(), Reservation::of_task(limit_bytes));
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

                // The node qualified when the run started, which for a continued run may be long ago.
                let is_rechecked = run.continued_at_ms.is_some() && run.cleanup.is_none();
                let mismatch = mismatch(node, needs).filter(|_| is_rechecked);
                let shortage = mismatch.or_else(|| reservations(context).shortage(state, node, needs));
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
    task.volumes = needs.volumes.iter().map(|it| Task::volume_entry(&draft.key.app, &it.key)).collect();
    reservations(context).add(node, needs.memory_bytes);
    context.starting.insert(tenant, starting.plus(need));
    draft.new_nodes.insert(node);

    Ok(task)
}

/// The outcome of a phase in which nothing more can start, and its explanation.
fn conclude(state: &ClusterState, draft: &Draft<'_>, run: &Run, slots: &[Slot<'_>]) -> (State, String) {
    let open: Vec<&Slot<'_>> = slots.iter().filter(|slot| !slot.is_done(run)).collect();
    let failed: Vec<&RunTask> = open.iter().filter_map(|slot| slot.last_attempt(run)).collect();
    let unstarted = open.len() - failed.len();

    match (run.stopping, failed.first()) {
        _ if open.is_empty() && !slots.is_empty() => {
            let skipped =
                run.skipped_actions.iter().map(|(action, by)| format!("{action} was skipped by {by}"));
            (State::Succeeded, skipped.take(SKIPS_LISTED_MAX).collect::<Vec<_>>().join("; "))
        }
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
    }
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

fn requirements(context: &Context<'_>, release: &Release, spec: &JobSpec) -> Requirements {
    let image = context.state.images.values().find(|image| image.digest == release.image);
    let access = context.state.job_access(release, spec);
    Requirements {
        memory_bytes: spec.process.need().memory_bytes,
        placement: Some(spec.process.placement.clone()),
        platform: release.spec.images.keys().next().or(image.map(|image| &image.platform)).cloned(),
        unreachable: context.unreachable.clone(),
        volumes: access.map(|access| access.records(context.state)).unwrap_or_default(),
        ..Requirements::default()
    }
    .with_variants_of(release)
}

fn reservations<'a>(context: &'a mut Context<'_>) -> &'a mut Reservations {
    let state = context.state;
    context.reservations.get_or_insert_with(|| Reservations::of(state))
}
