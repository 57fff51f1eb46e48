//! Adds to incidents the log lines that are new in them, and the last output of a failed job.

use super::OUT_OF_TIME;
use crate::public::logs::{LogSampler, Redactor, Schedule};
use crate::{Api, Fault};
use futures_util::StreamExt;
use futures_util::future::join_all;
use nodectl_controller::history::incidents::{BASELINE_MS, MeasuredPeriods};
use nodectl_controller::history::log_lines::{self, Log};
use nodectl_controller::history::reliance::Reliance;
use nodectl_model::ClusterState;
use nodectl_model::ids::AppKey;
use nodectl_model::task::State;
use nodectl_model::task::job::{HISTORY_PREFIX, JobKey, RunTask};
use nodectl_proto::v1::{self, task_event::Event};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// A cause may be logged shortly before the first bad step, and a request is logged before it is counted.
const LEAD_MS: u64 = 15_000;
/// An alert or a failed deployment is reported about this long after its problem began.
const REPORTED_LEAD_MS: u64 = 90_000;
/// The clocks of nodes differ.
const LAG_MS: u64 = 3000;
/// The app and its nearest dependencies, each on some of its nodes.
const SOURCES_MAX: usize = 8;
const NODES_MAX: usize = 6;
/// A large log is read from this long before a bad request began, because the clocks of nodes differ.
const REQUEST_LEAD_MS: u64 = 50;

const CONCURRENT_APPS: usize = 4;

const JOB_LINES: usize = 5;
/// A task's log can only be read from its start.
const JOB_BYTES_MAX: usize = 16 << 20;
const JOB_TAIL_BYTES: usize = 64 << 10;
const JOB_TIMEOUT: Duration = Duration::from_secs(5);

/// The logs that may explain an app's incidents.
#[derive(Default)]
pub(super) struct Logs {
    /// The app itself comes first. Empty for a node or the cluster.
    pub sources: Vec<Source>,
    /// The app's bad periods, including those before the range.
    pub bad_periods: MeasuredPeriods,
    /// The start of the range. Earlier lines may belong to an incident that is not listed.
    pub from_ms: u64,
}

/// An app or a database that the caller may view.
pub(super) struct Source {
    pub key: AppKey,
    /// For the caller.
    pub name: String,
    /// Has its placements.
    pub reliance: Reliance,
}

/// An incident to quote for.
pub(super) struct Case<'a> {
    pub incident: &'a mut v1::Incident,
    pub logs: &'a Logs,
    /// The times at which its stored bad requests began, in any order.
    pub bad_requests_ms: Vec<u64>,
}

impl Api {
    /// `cases` are sorted newest first.
    pub(super) async fn add_quotes(
        &self,
        state: &ClusterState,
        cases: Vec<Case<'_>>,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let mut by_app = BTreeMap::<&AppKey, Vec<Case<'_>>>::new();
        for case in cases {
            let Some(app) = case.logs.sources.first() else { continue };
            by_app.entry(&app.key).or_default().push(case);
        }
        let mut by_app = Vec::from_iter(by_app);

        let sampler = LogSampler::new(self, state, deadline);
        for apps in by_app.chunks_mut(CONCURRENT_APPS) {
            let mut reads = Vec::new();
            for (app, cases) in apps {
                reads.push(quote_app(&sampler, app, cases));
            }
            for result in join_all(reads).await {
                result?;
            }
        }

        let mut jobs = Vec::new();
        for (app, cases) in by_app {
            for case in cases {
                if case.incident.last_lines.is_empty() {
                    jobs.push(self.add_job_output(state, app, case.incident));
                }
            }
        }
        join_all(jobs).await;
        Ok(())
    }

    async fn add_job_output(&self, state: &ClusterState, app: &AppKey, incident: &mut v1::Incident) {
        let Some((job, task)) = failed_task(state, app, incident) else { return };
        let read = tokio::time::timeout(JOB_TIMEOUT, Box::pin(self.last_lines_of_task(app, &task))).await;
        match read.unwrap_or_else(|_| Err(tonic::Status::unavailable("its node does not answer"))) {
            Ok(lines) if lines.is_empty() => {}
            Ok(lines) => {
                incident.last_lines_of = job.to_string();
                incident.last_lines = lines;
            }
            Err(status) => {
                incident.warnings.push(format!("the job's output could not be read: {}", status.message()));
            }
        }
    }

    async fn last_lines_of_task(&self, app: &AppKey, task: &RunTask) -> Result<Vec<String>, tonic::Status> {
        let request =
            v1::TaskRequest { tenant: app.tenant.to_string(), id: task.id.clone(), ..Default::default() };
        let mut events = self.delegated_log(task.node(), request).await?;
        let mut output = Vec::new();
        let mut total_bytes = 0;
        while let Some(event) = events.next().await.transpose()? {
            if let Some(Event::Stdout(bytes) | Event::Stderr(bytes)) = event.event {
                total_bytes += bytes.len();
                output.extend_from_slice(&bytes);
                output.drain(..output.len().saturating_sub(JOB_TAIL_BYTES));
            }
            if total_bytes > JOB_BYTES_MAX {
                return Err(tonic::Status::out_of_range(format!(
                    "it is large; see `nodectl job task logs {}`",
                    task.id
                )));
            }
        }

        let text = Redactor::new(self, app).hide_text(&String::from_utf8_lossy(&output));
        let newest = text.lines().rev().map(log_lines::quote).filter(|line| !line.is_empty());
        let mut lines: Vec<String> = newest.take(JOB_LINES).collect();
        lines.reverse();
        Ok(lines)
    }
}

/// `cases` are those of one app. They take turns, so that the newest gets the time for a large log.
async fn quote_app(sampler: &LogSampler<'_>, app: &AppKey, cases: &mut [Case<'_>]) -> Result<(), Fault> {
    let ends_ms: Vec<u64> = cases.iter().filter_map(|case| Some(case.incident.period?.until_ms)).collect();
    for case in cases {
        let symptom = case.incident.symptoms.first().map(String::as_str);
        // With these, no request reached the app.
        if matches!(symptom, Some("job-failed" | "unrouted" | "certificate-expired")) {
            continue;
        }

        if sampler.is_exhausted(app) {
            case.incident.warnings.push(format!("the logs were not read: {OUT_OF_TIME}"));
        } else {
            let from_ms = case.incident.period.unwrap_or_default().from_ms;
            let previous_end_ms = ends_ms.iter().copied().filter(|end_ms| *end_ms <= from_ms).max();
            add_new_lines(sampler, case, previous_end_ms.unwrap_or(0)).await?;
        }
    }
    Ok(())
}

/// The lines before `previous_end_ms` belong to an earlier incident.
async fn add_new_lines(
    sampler: &LogSampler<'_>,
    case: &mut Case<'_>,
    previous_end_ms: u64,
) -> Result<(), Fault> {
    let Case { incident, logs, bad_requests_ms } = case;
    let onset_ms = bad_requests_ms.iter().min().copied();
    let is_reported =
        incident.symptoms.iter().all(|it| matches!(it.as_str(), "alert" | "degraded" | "deploy-failed"));
    let period = incident.period.unwrap_or_default();
    let mut window = widen(period, if is_reported { REPORTED_LEAD_MS } else { LEAD_MS });
    window.from_ms = window.from_ms.max(previous_end_ms).max(logs.from_ms.saturating_sub(LAG_MS));
    if incident.symptoms == ["alert"] {
        // An alert may fire for days, and the later lines did not cause it.
        window.until_ms = window.until_ms.min(period.from_ms + REPORTED_LEAD_MS);
    }
    let baseline_ms = window.from_ms.saturating_sub(BASELINE_MS);
    let schedule =
        Schedule { baseline_ms, window, cuts_ms: cuts(period, window, std::mem::take(bad_requests_ms)) };

    let mut warnings = BTreeSet::new();
    let mut reads = Vec::new();
    for source in logs.sources.iter().take(SOURCES_MAX) {
        let mut nodes = source.reliance.nodes_during(v1::TimePeriod { from_ms: baseline_ms, ..window });
        if nodes.len() > NODES_MAX {
            let Source { name, .. } = source;
            warnings.insert(format!("the log of {name} was read on {NODES_MAX} of {} nodes", nodes.len()));
            nodes.truncate(NODES_MAX);
        }
        reads.push(sampler.read(&source.key, nodes, &schedule));
    }
    let results = join_all(reads).await;

    let mut read = Vec::new();
    for (index, (log, failures)) in results.into_iter().enumerate() {
        let name = logs.sources[index].name.clone();
        if log.during.lacks_problems || log.before.lacks_problems {
            warnings.insert(format!(
                "only a part of the log of {name} was compared: it is large, or its node is busy"
            ));
        }
        for (node, error) in failures {
            warnings.insert(format!("the logs on {node} could not be read: {error}"));
        }
        read.push(Log { name, is_dependency: index > 0, onset_ms, ..log });
    }
    incident.warnings.extend(warnings);

    // The lines of a time that was only slow are no explanation of a failure.
    let is_only_slow = incident.symptoms == ["slow"];
    let alike = if is_only_slow { &logs.bad_periods.all } else { &logs.bad_periods.failed };
    let earlier: Vec<_> = alike.iter().map(|period| widen(*period, LEAD_MS)).collect();
    let shows_ordinary =
        !is_reported && incident.symptoms != ["log-errors"] && incident.symptoms != ["blocked"];
    let compare = move || log_lines::new_lines(&read, window, &earlier, shows_ordinary);
    incident.new_lines = tokio::task::spawn_blocking(compare)
        .await
        .map_err(|error| Fault::Internal(format!("could not compare the logs: {error}")))?;
    Ok(())
}

/// The starts of the first, the middle and the last bad request. Without any, the period's start and its middle.
fn cuts(period: v1::TimePeriod, window: v1::TimePeriod, mut requests_ms: Vec<u64>) -> Vec<u64> {
    requests_ms.sort_unstable();
    let mut cuts_ms = match requests_ms.len().checked_sub(1) {
        Some(last) => [0, last / 2, last].map(|at| requests_ms[at].saturating_sub(REQUEST_LEAD_MS)).to_vec(),
        None => vec![period.from_ms, period.from_ms.midpoint(period.until_ms)],
    };
    cuts_ms.retain(|at_ms| (window.from_ms + 1..window.until_ms).contains(at_ms));
    cuts_ms.dedup();
    cuts_ms
}

fn widen(period: v1::TimePeriod, lead_ms: u64) -> v1::TimePeriod {
    v1::TimePeriod { from_ms: period.from_ms.saturating_sub(lead_ms), until_ms: period.until_ms + LAG_MS }
}

/// The last task that failed in the job that the incident's summary or its first failed run names.
fn failed_task(state: &ClusterState, app: &AppKey, incident: &v1::Incident) -> Option<(JobKey, RunTask)> {
    let period = incident.period?;
    let is_headline = incident.symptoms.iter().any(|symptom| symptom == "job-failed");
    let listed = incident.coincided.iter().find(|mark| mark.kind == "job-failed");
    let text = if is_headline { &incident.summary } else { &listed?.message };
    let (name, _) = text.split_once(": ")?;
    let (job, _) = state.jobs_of(app).find(|(job, _)| job.name.as_str() == name)?;

    let mut runs = state.job_runs(HISTORY_PREFIX, &job);
    runs.retain(|run| {
        run.finished_at_ms.is_some_and(|ms| ms + LEAD_MS >= period.from_ms && ms <= period.until_ms)
    });
    let tasks = runs.into_iter().filter(|run| run.state != State::Succeeded).flat_map(|run| run.tasks);
    let failed =
        tasks.filter(|task| matches!(task.state, State::Failed | State::TimedOut) && !task.id.is_empty());
    Some((job, failed.max_by_key(|task| task.start_ms)?))
}
