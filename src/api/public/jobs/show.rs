//! Presents jobs and runs as API messages and as lines for `nodectl why`.

use crate::public::tasks::node_name;
use nodectl_model::ClusterState;
use nodectl_model::app::alert::{JOB_FAILED, JOB_LATE};
use nodectl_model::app::job::JobSpec;
use nodectl_model::app::job::schedule::format_time;
use nodectl_model::cluster::records::JOB_RUN;
use nodectl_model::finding::Finding;
use nodectl_model::task::State;
use nodectl_model::task::job::{ACTIVE_PREFIX, HISTORY_PREFIX, JobKey, Run, RunTask, Trigger};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use nodectl_scheduler::explain::Subject;
use nodectl_scheduler::jobs::Upstreams;

pub(crate) fn explain(state: &ClusterState, subject: &Subject, now: Timestamp) -> Vec<Finding> {
    let Subject::App(app) = subject else { return Vec::new() };
    let mut findings = Vec::new();
    for (key, spec) in state.jobs_of(app) {
        let (runs, record) = (runs(state, &key, now), state.job_state(&key));
        let scheduled = state.scheduled_job(&key);
        let spec = scheduled.as_deref().unwrap_or(spec);
        let mut facts = vec![match (&record.pause, record.next_due_ms, &spec.schedule) {
            (Some(pause), ..) => format!("{pause} (since {})", format_time(pause.since_ms, &spec.timezone)),
            (None, Some(due), _) => format!("next due at {}", format_time(due, &spec.timezone)),
            (None, None, Some(_)) => "not scheduled while the app is stopped".to_owned(),
            (None, None, None) if spec.after.is_empty() => "runs only on request".to_owned(),
            (None, None, None) => "has no schedule".to_owned(),
        }];
        if !spec.after.is_empty() {
            facts.push(format!("runs after {}", after(spec).join(", ")));
        }

        let is_in = |wanted: State| move |run: &&v1::JobRun| run.state == wanted.name();
        let last_ended = runs.iter().find(|run| run.finished_at_ms.is_some());
        let running = runs.iter().filter(is_in(State::Running));
        for run in runs.iter().rfind(is_in(State::Queued)).into_iter().chain(running).chain(last_ended) {
            let detail = if run.message.is_empty() { String::new() } else { format!(" ({})", run.message) };
            let verb = if run.finished_at_ms.is_some() { "" } else { "is " };
            facts.push(format!("run {} {verb}{}{detail}", run.number, run.state.replace('_', " ")));
        }
        let schedule = format!("job {}: {}", key.name, facts.join("; "));

        let health = state.job_health(&key);
        let is_failure = |run: &v1::JobRun| {
            run.started_at_ms.is_some() && !["cancelled", "succeeded"].contains(&run.state.as_str())
        };
        let is_explained = health.failed_backfills.is_empty() && last_ended.is_some_and(is_failure);
        let problems = health.problems(&key, now);
        if is_explained && problems.iter().any(|problem| !problem.is_late) {
            findings.push(Finding::problem(&key, schedule).with_code(JOB_FAILED));
        } else {
            findings.push(Finding::note(&key, schedule).with_code("job"));
        }
        for problem in problems {
            if problem.is_late || !is_explained {
                let (code, verdict) =
                    if problem.is_late { (JOB_LATE, "late") } else { (JOB_FAILED, "failing") };
                let text = format!("job {} is {verdict}: {}", key.name, problem.message);
                findings.push(Finding::problem(&key, text).with_code(code));
            }
        }
    }

    findings
}

pub(super) fn job(state: &ClusterState, key: &JobKey, spec: &JobSpec, now: Timestamp) -> v1::Job {
    let (record, mut active) = (state.job_state(key), state.job_runs(ACTIVE_PREFIX, key));
    let active_runs = (active.len() + record.unstarted().count()) as u32;
    let last_run = active.pop().or_else(|| {
        let history: Vec<_> = state.settings_under(&format!("{}/", key.setting(HISTORY_PREFIX))).collect();
        let mut runs = history.iter().rev().filter_map(|(_, record)| record.readable(&JOB_RUN));
        runs.find(|run| run.started_at_ms.is_some())
    });
    let problems: Vec<_> =
        state.job_health(key).problems(key, now).into_iter().map(|problem| problem.message).collect();

    let scheduled = state.scheduled_job(key);
    let spec = scheduled.as_deref().unwrap_or(spec);
    let waiting = record.waits.runs.first().map(|request| {
        let reason = Upstreams::load(state, key, now.unix_ms).describe(request.due_ms);
        format!("run {} is waiting: {reason}", request.number)
    });

    v1::Job {
        app: key.app.to_string(),
        name: key.name.to_string(),
        schedule: spec.schedule.clone().unwrap_or_default(),
        timezone: spec.timezone.clone(),
        next_due_at_ms: record.next_due_ms.filter(|_| record.pause.is_none()),
        // Without its tasks, so that a list of thousands fits into one message.
        last_run: last_run.map(|last| run(state, key, Run { tasks: Vec::new(), ..last })),
        active_runs,
        problem: problems.join("; "),
        after: after(spec),
        pause: record.pause.map(|it| v1::JobPause { since_ms: it.since_ms, by: it.by, reason: it.reason }),
        waiting: waiting.unwrap_or_default(),
    }
}

/// The job's queued, active and finished runs, newest first.
pub(super) fn runs(state: &ClusterState, key: &JobKey, now: Timestamp) -> Vec<v1::JobRun> {
    let record = state.job_state(key);
    let mut all: Vec<Run> = record.queue.into_iter().map(Run::queued).collect();
    let mut blocked = record.blocked;
    for run in &mut all {
        let is_held = record.pause.is_some() && run.request.trigger != Trigger::Manual;
        run.message = if is_held { "the job is paused".to_owned() } else { std::mem::take(&mut blocked) };
    }

    if !record.waits.runs.is_empty() {
        let upstreams = Upstreams::load(state, key, now.unix_ms);
        all.extend(record.waits.runs.into_iter().map(|request| Run {
            message: format!("waiting: {}", upstreams.describe(request.due_ms)),
            ..Run::queued(request)
        }));
    }

    all.extend(state.job_runs(ACTIVE_PREFIX, key));
    all.extend(state.job_runs(HISTORY_PREFIX, key));
    all.sort_by_key(|run| std::cmp::Reverse(run.request.number));
    all.into_iter().map(|one| run(state, key, one)).collect()
}

fn after(spec: &JobSpec) -> Vec<String> {
    spec.after.iter().map(ToString::to_string).collect()
}

pub(super) fn run(state: &ClusterState, key: &JobKey, run: Run) -> v1::JobRun {
    let message = match &run.cleanup {
        Some(actions) if run.state == State::Running && run.message.is_empty() => {
            format!("cleaning up (outcome: {})", actions.outcome.name())
        }
        _ => run.message,
    };

    v1::JobRun {
        app: key.app.to_string(),
        job: key.name.to_string(),
        number: run.request.number,
        trigger: run.request.trigger.name().into(),
        state: run.state.name().into(),
        due_at_ms: run.request.due_ms,
        started_at_ms: run.started_at_ms,
        finished_at_ms: run.finished_at_ms,
        message,
        release: run.release,
        created_by: run.request.by,
        tasks: run.tasks.into_iter().map(|one| task(state, one)).collect(),
    }
}

fn task(state: &ClusterState, task: RunTask) -> v1::JobTask {
    v1::JobTask {
        node: if task.node == 0 { String::new() } else { node_name(state, task.node()) },
        id: task.id,
        action: task.action,
        attempt: task.attempt,
        state: task.state.name().into(),
        started_at_ms: task.start_ms,
        finished_at_ms: task.end_ms,
        exit_status: task.status,
        message: task.message,
    }
}
