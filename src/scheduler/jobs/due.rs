//! Turns due times into queued or skipped runs, by the job's jitter, overlap and catch-up policies.

use super::draft::{Draft, QUEUE_MAX};
use nodectl_model::app::job::schedule::{Schedule, format_time};
use nodectl_model::app::job::{CatchUp, JobSpec, Overlap};
use nodectl_model::task::State;
use nodectl_model::task::job::{JobKey, Run, RunRequest, Skips, Trigger};
use std::ops::RangeInclusive;

/// A longer delay is an outage, to which the catch-up policy applies. Elections are much shorter.
pub(super) const OUTAGE_MS: u64 = 30_000;
/// Counting every missed second of a long outage would stall the other jobs.
const MISSED_COUNT_MAX: usize = 1000;
/// As in cron: after a smaller step back no due time runs twice, and a larger one corrects a wrong clock.
const REPEAT_GUARD_MS: u64 = 3 * 3_600_000;
pub(super) const AUTHOR: &str = "schedule";

pub(super) fn enqueue_due(draft: &mut Draft<'_>) {
    let scheduled = draft.scheduled.clone();
    let spec = scheduled.as_deref().filter(|_| draft.suspension().is_none());
    let source = spec.and_then(|spec| Some(format!("{} {}", spec.schedule.as_ref()?, spec.timezone)));
    let Some((spec, source)) = spec.zip(source) else {
        // The last success under a schedule that was removed does not cover later requests.
        if spec.is_some() && !draft.record.schedule.is_empty() {
            draft.record.successes.remove(draft.now_ms + 1..u64::MAX);
        }
        (draft.record.schedule, draft.record.next_due_ms) = (String::new(), None);
        return;
    };

    if draft.record.schedule != source || is_from_a_wrong_clock(draft, spec) {
        draft.record.schedule = source;
        draft.record.next_due_ms = Schedule::of(spec).and_then(|schedule| schedule.after(draft.now_ms));

        // A success under the old schedule may have covered due times of the new one.
        if let Some(next_due_ms) = draft.record.next_due_ms {
            draft.record.successes.remove(next_due_ms..u64::MAX);
        }
    }

    // During a pause, the next due time stays at the first that is missed.
    let Some(first) = draft.record.next_due_ms.filter(|_| draft.is_scheduling()) else { return };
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
        if spec.catch_up == CatchUp::All && draft.room() == 0 {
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

/// Applies `policy` to the due times of a pause. By default only a job with `catch_up = "all"` runs any.
pub(super) fn end_pause(draft: &mut Draft<'_>, policy: Option<CatchUp>) -> Result<(), String> {
    let Some(spec) = draft.scheduled.clone().filter(|_| draft.is_scheduling()) else { return Ok(()) };
    let (key, now_ms) = (draft.key, draft.now_ms);
    let has_passed = |due_ms: &u64| start_time(key, &spec, *due_ms) <= now_ms;
    let Some((schedule, first)) = Schedule::of(&spec).zip(draft.record.next_due_ms.filter(has_passed)) else {
        return Ok(());
    };

    let runs_all = spec.catch_up == CatchUp::All;
    let policy = policy.unwrap_or(if runs_all { CatchUp::All } else { CatchUp::None });
    if policy != CatchUp::All {
        let latest = latest_due(draft, &spec, &schedule, first);
        drop_missed(
            draft,
            &spec,
            &schedule,
            first..=latest,
            policy == CatchUp::Once,
            "while the job was paused",
        );
        return Ok(());
    }

    let room = draft.room();
    let times: Vec<u64> = schedule.between(first, now_ms).take_while(has_passed).take(room + 1).collect();
    if times.len() > room && !runs_all {
        return Err(format!(
            "job {key} missed more due times than the {room} that its queue has room for; resume it without \
             --catch-up, and backfill them in parts"
        ));
    }

    for due_ms in times.into_iter().take(room) {
        draft.record.next_due_ms = schedule.after(due_ms);
        admit(draft, &spec, due_ms, true);
    }
    Ok(())
}

fn catch_up(draft: &mut Draft<'_>, spec: &JobSpec, schedule: &Schedule, first: u64) {
    let latest = latest_due(draft, spec, schedule, first);
    let delay_ms = draft.now_ms.saturating_sub(start_time(draft.key, spec, latest));
    let runs_latest = spec.catch_up == CatchUp::Once || delay_ms <= OUTAGE_MS;

    let (until, policy) = (format_time(draft.now_ms, "UTC"), spec.catch_up.name());
    let cause = format!("in an outage until {until} (catch_up = {policy})");
    drop_missed(draft, spec, schedule, first..=latest, runs_latest, &cause);
}

/// The last due time from `first` on whose start has passed.
fn latest_due(draft: &Draft<'_>, spec: &JobSpec, schedule: &Schedule, first: u64) -> u64 {
    let latest = schedule.at_or_before(draft.now_ms).unwrap_or(first).max(first);
    if start_time(draft.key, spec, latest) > draft.now_ms {
        return schedule.at_or_before(latest - 1).unwrap_or(first).max(first);
    }
    latest
}

/// Records the missed due times as one skipped run, except for the latest if that runs.
fn drop_missed(
    draft: &mut Draft<'_>,
    spec: &JobSpec,
    schedule: &Schedule,
    times: RangeInclusive<u64>,
    runs_latest: bool,
    cause: &str,
) {
    let (first, latest) = times.into_inner();
    let last_missed = if runs_latest { latest - 1 } else { latest };
    let missed = match schedule.between(first, last_missed).take(MISSED_COUNT_MAX).count() {
        0 => None,
        1 => Some("this due time was".to_owned()),
        MISSED_COUNT_MAX => Some(format!("at least {MISSED_COUNT_MAX} due times were")),
        count => Some(format!("{count} due times were")),
    };

    if let Some(missed) = missed {
        let request = new_request(draft, first);
        skip(draft, request, format!("{missed} missed {cause}"));
    }
    if runs_latest {
        admit(draft, spec, latest, true);
    }
    draft.record.next_due_ms = schedule.after(latest);
}

/// Makes the run for a due time. `is_delayed` after an outage or a pause.
pub(super) fn admit(draft: &mut Draft<'_>, spec: &JobSpec, due_ms: u64, is_delayed: bool) {
    let request = new_request(draft, due_ms);
    if draft.room() == 0 {
        skip(draft, request, format!("{QUEUE_MAX} runs were already queued"));
    } else if spec.after.is_empty() {
        enqueue(draft, spec, request, is_delayed);
    } else {
        draft.record.waits.runs.push(RunRequest { ready_ms: is_delayed.then_some(draft.now_ms), ..request });
    }
}

/// After an outage, an active run has probably ended without a record yet, so it causes no skip.
/// Neither does a backfill, a continued run or one that a pause delayed, which would otherwise suppress the schedule.
pub(super) fn enqueue(draft: &mut Draft<'_>, spec: &JobSpec, request: RunRequest, is_delayed: bool) {
    let active = draft.active.iter().filter(|run| run.continued_at_ms.is_none()).map(|run| &run.request);
    // Every run that has waited for upstream jobs has `ready_ms`; any other has it only from a pause.
    let is_regular = |other: &&RunRequest| {
        other.trigger != Trigger::Backfill && (other.ready_ms.is_none() || !spec.after.is_empty())
    };
    let earlier = active.chain(&draft.record.queue).find(is_regular);
    let earlier = earlier.map(|other| other.number);
    match earlier {
        Some(number) if spec.overlap == Overlap::Skip && !is_delayed => {
            if let Some(run) = draft.active.iter_mut().find(|run| run.request.number == number) {
                run.skips.get_or_insert(Skips { count: 0, first_at_ms: draft.now_ms }).count += 1;
            }
            skip(draft, request, format!("run {number} had not ended (overlap = skip)"));
        }
        _ => draft.record.queue.push(request),
    }
}

/// The trigger of a job's due times. `spec` is its own definition, without an inherited schedule.
pub(super) fn trigger(spec: &JobSpec) -> Trigger {
    if spec.schedule.is_some() { Trigger::Schedule } else { Trigger::Upstream }
}

fn new_request(draft: &mut Draft<'_>, due_ms: u64) -> RunRequest {
    let trigger = draft.spec.map(trigger).unwrap_or_default();
    draft.new_request(trigger, due_ms, AUTHOR)
}

fn skip(draft: &mut Draft<'_>, request: RunRequest, message: String) {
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
