//! Turns due times into queued or skipped runs, by the job's jitter, overlap and catch-up policies.

use super::draft::{Draft, QUEUE_MAX};
use nodectl_model::app::job::schedule::{Schedule, format_time};
use nodectl_model::app::job::{CatchUp, JobSpec, Overlap};
use nodectl_model::task::State;
use nodectl_model::task::job::{JobKey, Run, Skips, Trigger};

/// A longer delay is an outage, to which the catch-up policy applies. Elections are much shorter.
pub(super) const OUTAGE_MS: u64 = 30_000;
/// Counting every missed second of a long outage would stall the other jobs.
const MISSED_COUNT_MAX: usize = 1000;
/// As in cron: after a smaller step back no due time runs twice, and a larger one corrects a wrong clock.
const REPEAT_GUARD_MS: u64 = 3 * 3_600_000;
const AUTHOR: &str = "schedule";

pub(super) fn enqueue_due(draft: &mut Draft<'_>) {
    let spec = draft.spec.filter(|_| draft.suspension().is_none());
    let source = spec.and_then(|spec| Some(format!("{} {}", spec.schedule.as_ref()?, spec.timezone)));
    let Some((spec, source)) = spec.zip(source) else {
        (draft.record.schedule, draft.record.next_due_ms) = (String::new(), None);
        return;
    };

    if draft.record.schedule != source || is_from_a_wrong_clock(draft, spec) {
        draft.record.schedule = source;
        draft.record.next_due_ms = Schedule::of(spec).and_then(|schedule| schedule.after(draft.now_ms));
    }

    let Some(first) = draft.record.next_due_ms else { return };
    let first_start = start_time(draft.key, spec, first);
    if first_start > draft.now_ms {
        return draft.wake_by(first_start);
    }

    // A leader with older time-zone data leaves the due time to a later leader.
    let Some(schedule) = Schedule::of(spec) else { return };
    let is_outage = draft.now_ms - first_start > OUTAGE_MS;
    if is_outage && spec.catch_up != CatchUp::All {
        return catch_up(draft, spec, &schedule, first);
    }

    while let Some(due) =
        draft.record.next_due_ms.filter(|due| start_time(draft.key, spec, *due) <= draft.now_ms)
    {
        if spec.catch_up == CatchUp::All && draft.record.queue.len() >= QUEUE_MAX {
            return;
        }
        draft.record.next_due_ms = schedule.after(due);
        admit(draft, spec, due, is_outage);
    }
}

/// Whether the next due time skips others that lie hours ahead, as it does after cluster time was set back.
fn is_from_a_wrong_clock(draft: &Draft<'_>, spec: &JobSpec) -> bool {
    let horizon = draft.now_ms.saturating_add(REPEAT_GUARD_MS);
    let Some(next_due) = draft.record.next_due_ms.filter(|due| *due > horizon) else { return false };
    Schedule::of(spec).and_then(|schedule| schedule.after(horizon)).is_some_and(|due| due < next_due)
}

/// Records the missed due times as one skipped run, and queues the latest if the policy allows it.
fn catch_up(draft: &mut Draft<'_>, spec: &JobSpec, schedule: &Schedule, first: u64) {
    let mut latest = schedule.at_or_before(draft.now_ms).unwrap_or(first).max(first);
    if start_time(draft.key, spec, latest) > draft.now_ms {
        latest = schedule.at_or_before(latest - 1).unwrap_or(first).max(first);
    }

    let delay_ms = draft.now_ms.saturating_sub(start_time(draft.key, spec, latest));
    let runs_latest = spec.catch_up == CatchUp::Once || delay_ms <= OUTAGE_MS;
    let last_missed = if runs_latest { latest - 1 } else { latest };
    let missed = match schedule.between(first, last_missed).take(MISSED_COUNT_MAX).count() {
        0 => None,
        1 => Some("this due time was".to_owned()),
        MISSED_COUNT_MAX => Some(format!("at least {MISSED_COUNT_MAX} due times were")),
        count => Some(format!("{count} due times were")),
    };
    if let Some(missed) = missed {
        let (until, policy) = (format_time(draft.now_ms, "UTC"), spec.catch_up.name());
        skip(draft, first, format!("{missed} missed in an outage until {until} (catch_up = {policy})"));
    }
    if runs_latest {
        admit(draft, spec, latest, true);
    }
    draft.record.next_due_ms = schedule.after(latest);
}

/// After an outage, an active run has probably ended without a record yet, so it causes no skip.
/// Neither does a backfill, which would otherwise suppress the schedule.
fn admit(draft: &mut Draft<'_>, spec: &JobSpec, due_ms: u64, is_after_outage: bool) {
    let earlier =
        draft.unfinished().find(|request| request.trigger != Trigger::Backfill).map(|request| request.number);
    match earlier {
        Some(number) if spec.overlap == Overlap::Skip && !is_after_outage => {
            if let Some(run) = draft.active.iter_mut().find(|run| run.request.number == number) {
                run.skips.get_or_insert(Skips { count: 0, first_at_ms: draft.now_ms }).count += 1;
            }
            skip(draft, due_ms, format!("run {number} had not ended (overlap = skip)"));
        }
        _ if draft.record.queue.len() >= QUEUE_MAX => {
            skip(draft, due_ms, format!("{QUEUE_MAX} runs were already queued"))
        }
        _ => {
            let request = draft.new_request(Trigger::Schedule, due_ms, AUTHOR);
            draft.record.queue.push(request);
        }
    }
}

fn skip(draft: &mut Draft<'_>, due_ms: u64, message: String) {
    let request = draft.new_request(Trigger::Schedule, due_ms, AUTHOR);
    draft.finish(Run { state: State::Skipped, message, ..Run::queued(request) });
}

/// The due time plus its jitter, which is a hash so that all leaders agree on it.
fn start_time(key: &JobKey, spec: &JobSpec, due_ms: u64) -> u64 {
    if spec.jitter.is_zero() {
        return due_ms;
    }
    let hash = blake3::hash(format!("{} {due_ms}", key.setting("")).as_bytes());
    let random = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    due_ms + random % (spec.jitter.as_millis() as u64 + 1)
}
