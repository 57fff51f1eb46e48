//! Derives a job's failures and lateness from its runs. Alerts, `status` and `why` show the result.

use super::draft::{Draft, QUEUE_MAX};
use super::upstream;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::syntax::quantity::Span;
use nodectl_model::task::State;
use nodectl_model::task::job::{Health, Run, Trigger};

/// A due time that has no running run after this long is reported as late.
const LATE_AFTER_MS: u64 = 60_000;
/// The failed backfill runs that a message lists.
const LISTED_MAX: usize = 5;

pub(super) fn is_failure(state: State) -> bool {
    matches!(state, State::Failed | State::TimedOut | State::Lost)
}

/// Each due time of a backfill is separate work, so only a success for the same time resolves its failure.
pub(super) fn record_end(health: &mut Health, run: &Run, summary: &str) {
    let (due_ms, is_backfill) = (run.request.due_ms, run.request.trigger == Trigger::Backfill);
    // A retry of an older run says nothing about a newer failure.
    let is_superseded = (is_backfill || run.continued_at_ms.is_some()) && due_ms < health.failure_due_ms;
    if run.state == State::Succeeded {
        health.failed_backfills.remove(&due_ms);
        if !is_superseded {
            (health.failure, health.failure_due_ms) = (None, 0);
        }
    } else if is_failure(run.state) && is_backfill {
        health.failed_backfills.insert(due_ms, run.request.number);
        // The record must fit into one setting.
        if health.failed_backfills.len() > QUEUE_MAX {
            health.failed_backfills.pop_first();
        }
    } else if is_failure(run.state) && !is_superseded {
        (health.failure, health.failure_due_ms) = (Some(summary.to_owned()), due_ms);
    }
}

/// The health to store for the draft's runs.
pub(super) fn current(draft: &Draft<'_>) -> Health {
    let Some(spec) = draft.spec else { return Health::default() };
    let backfill_failure = describe_backfills(draft, spec);

    let health = match draft.suspension() {
        // Stopping the app does not make up for the missing work.
        Some(_) => {
            let failed_backfills = draft.health.failed_backfills.clone();
            Health { failed_backfills, backfill_failure, ..Health::default() }
        }
        None => Health {
            backfill_failure,
            late: lateness(draft, spec).filter(|_| draft.is_scheduling()),
            upstream_failure: upstream::failure(draft, spec),
            ..draft.health.clone()
        },
    };

    Health { is_muted: draft.record.pause.is_some() && health.failures().is_some(), ..health }
}

fn describe_backfills(draft: &Draft<'_>, spec: &JobSpec) -> Option<String> {
    let failed = Some(&draft.health.failed_backfills).filter(|failed| !failed.is_empty())?;
    let describe =
        |(due_ms, number): (&u64, &u64)| format!("{} (run {number})", format_time(*due_ms, &spec.timezone));
    let mut list = failed.iter().take(LISTED_MAX).map(describe).collect::<Vec<_>>().join(", ");
    if failed.len() > LISTED_MAX {
        list += &format!(" and {} more", failed.len() - LISTED_MAX);
    }

    Some(format!(
        "the backfill failed for {list}: repeat it with `nodectl job backfill`, or dismiss a run with \
         `nodectl job stop {} RUN`",
        draft.key
    ))
}

/// The earliest time from which the job is late, and the reason.
fn lateness(draft: &Draft<'_>, spec: &JobSpec) -> Option<(u64, String)> {
    let waiting = draft.record.queue.iter().find(|request| request.trigger != Trigger::Backfill);
    let waiting = waiting.map(|request| {
        let cause =
            if draft.record.blocked.is_empty() { "earlier runs are active" } else { &draft.record.blocked };
        let due = format_time(request.due_ms, "UTC");
        let from_ms =
            request.ready_ms.unwrap_or(request.due_ms + spec.jitter.as_millis() as u64) + LATE_AFTER_MS;
        (from_ms, format!("run {}, due at {due}, has not started: {cause}", request.number))
    });

    let running = draft.active.iter().filter(|run| run.state == State::Running);
    let slow =
        running.min_by_key(|run| run.last_start_ms()).zip(spec.expected_runtime).map(|(run, expected)| {
            let from_ms = run.last_start_ms().unwrap_or(0) + expected.as_millis() as u64;
            (
                from_ms,
                format!("run {} has exceeded its expected runtime of {}", run.request.number, Span(expected)),
            )
        });

    // Skips are intended for as long as a run is expected to take.
    let hung = draft.active.iter().filter(|_| spec.expected_runtime.is_none()).filter_map(|run| {
        let (first_at_ms, number) = (run.skips?.first_at_ms, run.request.number);
        let message = format!(
            "run {number} has not ended, so every due time since {} was skipped; cancel it with \
             `nodectl job stop {} {number}`",
            format_time(first_at_ms, &spec.timezone),
            draft.key
        );
        Some((first_at_ms + LATE_AFTER_MS, message))
    });

    let preempted = draft.active.iter().filter_map(|run| {
        let message = format!("run {} was preempted, and has found no room since", run.request.number);
        Some((super::preemption::waiting_since_ms(run)? + LATE_AFTER_MS, message))
    });

    waiting.into_iter().chain(slow).chain(hung).chain(preempted).min()
}
