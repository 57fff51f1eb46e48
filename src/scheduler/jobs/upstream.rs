//! Holds the runs of a job with `after` until its upstream jobs have succeeded for their due times.
//!
//! ```text
//!   due time ─► waiting ─► queue
//!                  │         ▲
//!                  ▼         │ the upstream job succeeds after all
//!               skipped ─────┘
//! ```
//!
//! A job only reads the records of its upstream jobs, and writes its own. Its due times advance as for any
//! schedule, so each gets one run. A decision from a stale view can at worst skip a run, which then returns.

use super::draft::{Draft, QUEUE_MAX};
use super::due;
use nodectl_model::ClusterState;
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::job::schedule::{Schedule, format_time};
use nodectl_model::app::job::upstream::{JobGraph, Problem};
use nodectl_model::ids::AppName;
use nodectl_model::task::State;
use nodectl_model::task::job::{
    ACTIVE_PREFIX, HISTORY_PREFIX, JobKey, JobState, Run, RunRequest, Trigger, Waits,
};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::ops::Range;

/// Allows for the clock of the server that took a request, and for the steps that pass it from job to job.
const REQUEST_DELAY_MS: u64 = 30_000;

/// The upstream jobs of one job, as of one state.
pub struct Upstreams<'a> {
    jobs: Vec<UpstreamJob<'a>>,
    now_ms: u64,
}

struct UpstreamJob<'a> {
    state: &'a ClusterState,
    key: JobKey,
    /// As `after` has it.
    name: String,
    schedule: Option<Schedule>,
    timezone: String,
    record: JobState,
    unfinished: Vec<RunRequest>,
    history: OnceCell<Vec<Run>>,
}

/// An upstream job's standing for a due time, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Succeeded,
    Pending,
    /// It succeeds only if a user steps in.
    Unmet,
}

pub(super) fn advance(draft: &mut Draft<'_>) {
    let Some(spec) = draft.spec else {
        draft.record.waits = Waits::default();
        return;
    };

    // Dropping a failing upstream job must not start every run that was once skipped for it.
    let after: Vec<String> = spec.after.iter().map(ToString::to_string).collect();
    if draft.record.waits.after != after {
        let runs = std::mem::take(&mut draft.record.waits.runs);
        draft.record.waits = Waits { after, runs, ..Waits::default() };
    }

    let upstreams = Upstreams::load(draft.state, draft.key, draft.now_ms);
    follow_requests(draft, spec, &upstreams);
    if draft.is_scheduling() {
        revive_missed(draft, spec, &upstreams);
        release_waiting(draft, spec, &upstreams);
    }
}

/// The reason that the job cannot run after its upstream jobs, whatever they do.
pub(super) fn failure(draft: &Draft<'_>, spec: &JobSpec) -> Option<String> {
    if spec.after.is_empty() {
        return None;
    }

    // An upstream job that is still being deployed is not missing.
    let (state, own) = (draft.state, &draft.key.app);
    let graph = JobGraph(|app: &AppName| match *app == own.app {
        true => Some(state.serving_jobs(&own.tenant, app)),
        false => Some(state.newest_jobs(&own.tenant, app)),
    });
    match graph.check(&own.app, spec) {
        // The first upstream job still supplies due times.
        Ok(()) | Err(Problem::DifferentSchedules(..)) => None,
        Err(Problem::Unknown { upstream, .. }) => Some(format!(
            "it runs after {upstream}, which no longer exists: restore that job, or change `after`"
        )),
        Err(problem) => Some(format!("`after` {problem}")),
    }
}

/// The time that a run for `at_ms` covers: from the due time at or before it to the next.
pub(super) fn period(schedule: Option<&Schedule>, at_ms: u64) -> Range<u64> {
    let Some(schedule) = schedule else { return at_ms..at_ms + 1 };
    schedule.at_or_before(at_ms).unwrap_or(at_ms)..schedule.after(at_ms).unwrap_or(u64::MAX)
}

/// Without any schedule, each run of the first upstream job is a due time.
fn follow_requests(draft: &mut Draft<'_>, spec: &JobSpec, upstreams: &Upstreams<'_>) {
    let is_on_request = draft.scheduled.as_ref().is_some_and(|job| job.schedule.is_none());
    let Some(first) = upstreams.jobs.first().filter(|_| is_on_request) else {
        draft.record.waits.followed_ms = None;
        return;
    };

    // Later times are left from a clock that ran ahead.
    let latest_ms = draft.now_ms + REQUEST_DELAY_MS;
    let unfinished = || first.unfinished.iter().map(|request| request.due_ms);
    let followed_ms = draft.record.waits.followed_ms.filter(|at_ms| *at_ms <= latest_ms);
    let followed_ms =
        followed_ms.unwrap_or_else(|| unfinished().min().unwrap_or(draft.now_ms).saturating_sub(1));

    let all = unfinished().chain(first.history().iter().map(|run| run.request.due_ms));
    let times: BTreeSet<u64> = all.filter(|due_ms| (followed_ms + 1..=latest_ms).contains(due_ms)).collect();
    draft.record.waits.followed_ms = Some(times.last().copied().unwrap_or(followed_ms));

    for due_ms in times {
        // After a change of `after` or of a schedule, the upstream job's last runs are seen again.
        let has_run = draft.record.successes.contains(due_ms)
            || draft.record.waits.missed.contains_key(&due_ms)
            || draft.unfinished().any(|request| request.due_ms == due_ms);
        if draft.is_scheduling() && !has_run {
            due::admit(draft, spec, due_ms, false);
        }
    }
}

fn revive_missed(draft: &mut Draft<'_>, spec: &JobSpec, upstreams: &Upstreams<'_>) {
    let has_succeeded = |due_ms: u64| {
        upstreams.jobs.iter().all(|job| job.record.successes.contains(due_ms))
            && upstreams.standing(due_ms) == Standing::Succeeded
    };
    let missed = draft.record.waits.missed.iter().map(|(due_ms, number)| (*due_ms, *number));
    let revived: Vec<_> = missed.filter(|(due_ms, _)| has_succeeded(*due_ms)).take(draft.room()).collect();

    for (due_ms, number) in revived {
        draft.record.waits.missed.remove(&due_ms);
        draft.remove_from_history(number);
        draft.record.queue.push(RunRequest {
            number,
            trigger: due::trigger(spec),
            due_ms,
            by: due::AUTHOR.into(),
            ready_ms: Some(draft.now_ms),
        });

        let after = draft.record.waits.after.join(", ");
        draft.notify(None, format!("run {number} is no longer skipped: {after} succeeded"));
    }
}

/// A backfill keeps waiting where a scheduled run is skipped: its upstream jobs may be backfilled next.
fn release_waiting(draft: &mut Draft<'_>, spec: &JobSpec, upstreams: &Upstreams<'_>) {
    let mut waiting = Vec::new();
    for request in std::mem::take(&mut draft.record.waits.runs) {
        let (number, due_ms) = (request.number, request.due_ms);
        match upstreams.standing(due_ms) {
            Standing::Succeeded if request.trigger == Trigger::Backfill => draft.record.queue.push(request),
            _ if request.trigger == Trigger::Backfill => waiting.push(request),
            Standing::Succeeded => {
                let is_delayed = request.ready_ms.is_some();
                due::enqueue(draft, spec, RunRequest { ready_ms: Some(draft.now_ms), ..request }, is_delayed);
            }
            Standing::Pending => {
                if !draft.was_waiting(number) {
                    draft.notify(None, format!("run {number} is waiting: {}", upstreams.describe(due_ms)));
                }
                if due_ms + REQUEST_DELAY_MS > draft.now_ms {
                    draft.wake_by(due_ms + REQUEST_DELAY_MS);
                }
                waiting.push(request);
            }
            Standing::Unmet => {
                let message =
                    format!("{}; the run starts if that succeeds later", upstreams.describe(due_ms));
                draft.finish(Run { state: State::Skipped, message, ..Run::queued(request) });

                let missed = &mut draft.record.waits.missed;
                missed.insert(due_ms, number);
                if missed.len() > QUEUE_MAX {
                    missed.pop_first();
                }
            }
        }
    }

    draft.record.waits.runs = waiting;
}

impl<'a> Upstreams<'a> {
    pub fn load(state: &'a ClusterState, key: &JobKey, now_ms: u64) -> Self {
        let after = state.job(key).into_iter().flat_map(|(_, spec)| &spec.after);
        let jobs = after.map(|entry| UpstreamJob::load(state, key.upstream(entry), entry.to_string()));
        Self { jobs: jobs.collect(), now_ms }
    }

    /// The jobs that hold up the run for `due_ms` most, each with its reason.
    pub fn describe(&self, due_ms: u64) -> String {
        let worst = self.standing(due_ms);
        if worst == Standing::Succeeded {
            return "its upstream jobs have succeeded".into();
        }

        let jobs = self.jobs.iter().filter(|job| job.standing(due_ms, self.now_ms) == worst);
        jobs.map(|job| job.describe(due_ms, worst)).collect::<Vec<_>>().join(", and ")
    }

    fn standing(&self, due_ms: u64) -> Standing {
        self.jobs.iter().map(|job| job.standing(due_ms, self.now_ms)).max().unwrap_or(Standing::Succeeded)
    }
}

impl<'a> UpstreamJob<'a> {
    fn load(state: &'a ClusterState, key: JobKey, name: String) -> Self {
        let (spec, record) = (state.scheduled_job(&key), state.job_state(&key));
        let active = state.job_runs(ACTIVE_PREFIX, &key).into_iter().map(|run| run.request);
        Self {
            state,
            name,
            schedule: spec.as_deref().and_then(Schedule::of),
            timezone: spec.as_deref().map_or("UTC", |spec| spec.timezone.as_str()).to_owned(),
            unfinished: active.chain(record.unstarted().cloned()).collect(),
            record,
            history: OnceCell::new(),
            key,
        }
    }

    fn standing(&self, due_ms: u64, now_ms: u64) -> Standing {
        if self.state.job(&self.key).is_none() {
            return Standing::Unmet;
        }

        // A backfill replaces the earlier result. A run by hand only stands in for one that is missing.
        let period = period(self.schedule.as_ref(), due_ms);
        let mut unfinished = self.unfinished.iter().filter(|request| period.contains(&request.due_ms));
        let is_rerun = unfinished.clone().any(|request| request.trigger != Trigger::Manual);
        if is_rerun || self.is_behind(due_ms, now_ms) {
            Standing::Pending
        } else if self.record.successes.contains(due_ms) {
            Standing::Succeeded
        } else if unfinished.next().is_some() {
            Standing::Pending
        } else {
            Standing::Unmet
        }
    }

    /// Whether the job has yet to make its run for `due_ms`.
    fn is_behind(&self, due_ms: u64, now_ms: u64) -> bool {
        let is_scheduled = self.record.next_due_ms.is_some_and(|next_ms| next_ms <= due_ms);
        let is_following = self.record.waits.followed_ms.is_some_and(|followed_ms| followed_ms < due_ms);
        self.record.pause.is_none() && (is_scheduled || is_following && now_ms < due_ms + REQUEST_DELAY_MS)
    }

    fn describe(&self, due_ms: u64, standing: Standing) -> String {
        let name = &self.name;
        if self.state.job(&self.key).is_none() {
            return format!("{name} does not exist");
        }

        let period = period(self.schedule.as_ref(), due_ms);
        let time = format_time(period.start, &self.timezone);
        if standing == Standing::Pending {
            return match self.unfinished.iter().find(|request| period.contains(&request.due_ms)) {
                Some(request) => format!("run {} of {name}, for {time}, has not ended", request.number),
                None => format!("{name} has not started for {time}"),
            };
        }

        let is_unsuccessful =
            |run: &&Run| period.contains(&run.request.due_ms) && run.state != State::Succeeded;
        match self.history().iter().rfind(is_unsuccessful) {
            Some(run) => format!("run {} of {name}, for {time}, {}", run.request.number, verdict(run.state)),
            None if self.record.pause.is_some() => format!("{name} is paused and has not run for {time}"),
            None if self.state.app(&self.key.app).is_some_and(|app| app.stopped) => {
                format!("{name} has not run for {time}, and its app is stopped")
            }
            None => format!("{name} has no successful run for {time}"),
        }
    }

    fn history(&self) -> &[Run] {
        self.history.get_or_init(|| self.state.job_runs(HISTORY_PREFIX, &self.key))
    }
}

fn verdict(state: State) -> String {
    match state {
        State::Cancelled | State::Lost | State::Skipped => format!("was {}", state.name()),
        _ => state.name().replace('_', " "),
    }
}
