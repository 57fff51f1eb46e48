//! The metrics of scheduled jobs. They come from the replicated state, so all servers report the same values.

use super::page::{Family, Labels, Value, tenant_label};
use nodectl_model::ClusterState;
use nodectl_model::task::State;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX, JobKey, Trigger};
use nodectl_model::time::Timestamp;
use prometheus_client::registry::Unit;

const OUTCOMES: [State; 6] =
    [State::Succeeded, State::Failed, State::TimedOut, State::Lost, State::Cancelled, State::Skipped];

pub(super) fn families(state: &ClusterState, now: Timestamp) -> Vec<Family> {
    let plain = |name, help| Family::new(name, help, None);
    let timed = |name, help| Family::new(name, help, Some(Unit::Seconds));
    let mut last_success = timed(
        "nodectl_job_last_success_timestamp",
        "End of the last successful run other than a backfill, or 0",
    );
    let mut next_due = timed("nodectl_job_next_due_timestamp", "Next due time");
    let mut last_duration = timed("nodectl_job_last_duration", "Duration of the run that ended last");
    let mut duration = timed("nodectl_job_duration", "Total duration of the runs that have ended");
    let mut runs = plain("nodectl_job_runs", "Runs that have ended, by outcome");
    let mut failed_cleanups = plain("nodectl_job_cleanups_failed", "Cleanups that failed");
    let mut active = plain("nodectl_job_active_runs", "Runs that have not ended, by state");
    let mut paused = plain("nodectl_job_paused", "Whether the job is paused");
    let mut failing = plain("nodectl_job_failing", "Whether the job has a failure and is not paused");
    let mut late = plain("nodectl_job_late", "Whether the job is late");

    let seconds = |ms: u64| ms as f64 / 1000.0;
    let flag = |is_set: bool| Value::Gauge(f64::from(u8::from(is_set)));
    for (key, _) in state.apps.keys().flat_map(|app| state.jobs_of(app)) {
        // Prometheus reserves the label `job`.
        let mut labels: Labels = vec![("app", key.app.to_string()), ("job_name", key.name.to_string())];
        labels.extend(tenant_label(&key.app));
        let add = |family: &mut Family, extra: Option<(&'static str, &str)>, value: Value| {
            let extra = extra.map(|(name, text)| (name, text.to_owned()));
            family.values.push((labels.iter().cloned().chain(extra).collect(), value));
        };

        let record = state.job_state(&key);
        let (totals, is_paused) = (&record.totals, record.pause.is_some());
        let success_ms = totals.last_success_ms.or_else(|| last_success_in_history(state, &key));
        add(&mut last_success, None, Value::Gauge(seconds(success_ms.unwrap_or(0))));
        if let Some(due_ms) = record.next_due_ms.filter(|_| !is_paused) {
            add(&mut next_due, None, Value::Gauge(seconds(due_ms)));
        }
        if let Some(duration_ms) = totals.last_duration_ms {
            add(&mut last_duration, None, Value::Gauge(seconds(duration_ms)));
        }

        add(&mut duration, None, Value::Counter(seconds(totals.duration_ms)));
        add(&mut failed_cleanups, None, Value::Counter(totals.failed_cleanups as f64));
        for outcome in OUTCOMES.map(State::name) {
            let count = totals.runs.get(outcome).copied().unwrap_or(0);
            add(&mut runs, Some(("outcome", outcome)), Value::Counter(count as f64));
        }

        let started = state.job_runs(ACTIVE_PREFIX, &key);
        let running = started.iter().filter(|run| run.state == State::Running).count();
        let queued = record.queue.len() + started.len() - running;
        for (name, count) in [("running", running), ("queued", queued), ("waiting", record.waits.runs.len())]
        {
            add(&mut active, Some(("state", name)), Value::Gauge(count as f64));
        }

        let problems = state.job_health(&key).problems(&key, now);
        add(&mut paused, None, flag(is_paused));
        add(&mut failing, None, flag(!is_paused && problems.iter().any(|problem| !problem.is_late)));
        add(&mut late, None, flag(problems.iter().any(|problem| problem.is_late)));
    }

    vec![
        last_success,
        next_due,
        last_duration,
        duration,
        runs,
        failed_cleanups,
        active,
        paused,
        failing,
        late,
    ]
}

/// For a job that last succeeded under a version without totals.
fn last_success_in_history(state: &ClusterState, key: &JobKey) -> Option<u64> {
    let runs = state.job_runs(HISTORY_PREFIX, key).into_iter();
    let successes =
        runs.filter(|run| run.state == State::Succeeded && run.request.trigger != Trigger::Backfill);
    successes.filter_map(|run| run.finished_at_ms).max()
}
