//! The replicated records of jobs and their runs. `scheduler::jobs` decides their changes.
//!
//! | Setting | Value |
//! |---|---|
//! | `job/state/JOB` | [`JobState`]. Every change to the job rewrites it, conditional on its version. |
//! | `job/active/JOB/NUMBER` | A [`Run`] that has started. |
//! | `job/history/JOB/NUMBER` | A [`Run`] that has ended. |
//! | `job/health/JOB` | [`Health`], present only while the job is failing or may become late. |

mod successes;

pub use successes::Successes;

use super::{Outcome, State};
use crate::ClusterState;
use crate::app::Release;
use crate::app::job::JobSpec;
use crate::app::job::upstream::{JobGraph, Upstream};
use crate::cluster::records::{JOB_HEALTH, JOB_RUN, JOB_STATE, Unreadable};
use crate::ids::{AppKey, AppName, NodeId, ProcessName, ReleaseNumber, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

pub const STATE_PREFIX: &str = "job/state/";
pub const ACTIVE_PREFIX: &str = "job/active/";
pub const HISTORY_PREFIX: &str = "job/history/";
pub const HEALTH_PREFIX: &str = "job/health/";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobKey {
    pub app: AppKey,
    pub name: ProcessName,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobState {
    /// The expression and zone that `next_due_ms` comes from; empty while nothing is scheduled.
    pub schedule: String,
    /// The first due time that has no run yet.
    pub next_due_ms: Option<u64>,
    pub last_number: u64,
    /// Runs that have not started, oldest first.
    pub queue: Vec<RunRequest>,
    /// The reason that the first queued run has no node.
    pub blocked: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pause: Option<Pause>,
    #[serde(skip_serializing_if = "is_default")]
    pub waits: Waits,
    #[serde(skip_serializing_if = "Successes::is_empty")]
    pub successes: Successes,
    #[serde(skip_serializing_if = "is_default")]
    pub totals: Totals,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pause {
    pub since_ms: u64,
    pub by: String,
    pub reason: String,
}

/// The progress of a job that comes `after` others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Waits {
    /// The entries of `after` that `missed` refers to.
    pub after: Vec<String>,
    /// Runs that enter the queue once their upstream jobs have succeeded, oldest first.
    pub runs: Vec<RunRequest>,
    /// The numbers of the runs that were skipped for an upstream job, by due time. They start if it succeeds later.
    pub missed: BTreeMap<u64, u64>,
    /// The last due time that was taken from an upstream job without a schedule.
    pub followed_ms: Option<u64>,
}

/// The figures for metrics, which outlast the history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Totals {
    /// Ended runs by the name of their state.
    pub runs: BTreeMap<String, u64>,
    pub failed_cleanups: u64,
    pub duration_ms: u64,
    pub last_duration_ms: Option<u64>,
    /// The end of the last successful run other than a backfill.
    pub last_success_ms: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunRequest {
    pub number: u64,
    pub trigger: Trigger,
    pub due_ms: u64,
    pub by: String,
    /// The end of a pause or of a wait for other jobs. Lateness counts from here instead of the due time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ready_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    #[default]
    Schedule,
    Manual,
    Backfill,
    /// A due time that a job without a schedule takes from `after`.
    Upstream,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Run {
    pub request: RunRequest,
    pub state: State,
    pub message: String,
    /// The release that served when the run started.
    pub release: u64,
    pub started_at_ms: Option<u64>,
    pub finished_at_ms: Option<u64>,
    /// For a job on every node, the nodes that qualified at the start.
    pub nodes: Vec<u128>,
    /// The final state of a run whose tasks are being cancelled.
    pub stopping: Option<State>,
    /// In the order of their starts.
    pub tasks: Vec<RunTask>,
    /// The due times that were skipped because this run had not ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skips: Option<Skips>,
    /// Present from the end of the actions, if the job has a cleanup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup: Option<Cleanup>,
    /// The actions that count as done without succeeding, and the user who asked for each.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub skipped_actions: BTreeMap<String, String>,
    /// The time at which a retry or skip continued the run after its end. Its timeouts count from here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continued_at_ms: Option<u64>,
}

/// The result of a run's actions, kept while its cleanup runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cleanup {
    pub outcome: State,
    pub message: String,
    pub start_ms: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Skips {
    pub count: u64,
    pub first_at_ms: u64,
}

/// One attempt at one action on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunTask {
    /// Empty if the attempt failed before it was given to its node.
    pub id: String,
    pub action: String,
    pub node: u128,
    pub attempt: u32,
    pub state: State,
    pub start_ms: u64,
    pub end_ms: Option<u64>,
    pub status: Option<i32>,
    pub message: String,
    /// The reason that the task is stopped to make room. If it ends as cancelled, it starts again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub preempted: Option<String>,
    /// Another attempt follows at once, whatever the action's `retries`.
    #[serde(skip_serializing_if = "is_default")]
    pub is_repeated: bool,
    /// The volumes that it mounts, as in [`super::Task::volumes`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Health {
    /// Describes the last scheduled or manual run that ended by itself, unless it succeeded.
    pub failure: Option<String>,
    /// The due time of that run. A backfill of earlier times does not make up for it.
    pub failure_due_ms: u64,
    /// The numbers of failed backfill runs by due time, until that time succeeds or the run is dismissed.
    pub failed_backfills: BTreeMap<u64, u64>,
    /// Describes `failed_backfills` in the job's time zone.
    pub backfill_failure: Option<String>,
    /// The time from which the job is late, and the reason.
    pub late: Option<(u64, String)>,
    /// The reason that `after` cannot be met, such as a job that was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upstream_failure: Option<String>,
    /// The job is paused, so its failures raise no alert.
    #[serde(skip_serializing_if = "is_default")]
    pub is_muted: bool,
}

/// A job that needs attention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobProblem {
    pub app: AppKey,
    pub job: String,
    /// The job is late; otherwise a run failed or was lost.
    pub is_late: bool,
    pub message: String,
}

impl JobKey {
    /// The job's setting under one of the prefixes.
    pub fn setting(&self, prefix: &str) -> String {
        format!("{prefix}{}/{}/{}", self.app.tenant, self.app.app, self.name)
    }

    /// Padded, so that key order is run order.
    pub fn run_setting(&self, prefix: &str, number: u64) -> String {
        format!("{}/{number:012}", self.setting(prefix))
    }

    /// The job that an entry of this job's `after` names.
    pub fn upstream(&self, upstream: &Upstream) -> Self {
        let app = AppKey { tenant: self.app.tenant.clone(), app: upstream.app_or(&self.app.app).clone() };
        Self { app, name: upstream.job.clone() }
    }

    /// Reads a setting's key without its prefix.
    pub fn parse(path: &str) -> Option<Self> {
        let mut parts = path.split('/');
        let app =
            AppKey { tenant: TenantName::new(parts.next()?).ok()?, app: AppName::new(parts.next()?).ok()? };
        Some(Self { app, name: ProcessName::new(parts.next()?).ok()? })
    }
}

impl std::fmt::Display for JobKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}", self.app, self.name)
    }
}

impl JobState {
    /// The runs that have not started.
    pub fn unstarted(&self) -> impl Iterator<Item = &RunRequest> {
        self.queue.iter().chain(&self.waits.runs)
    }
}

impl std::fmt::Display for Pause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let separator = if self.reason.is_empty() { "" } else { ": " };
        write!(f, "paused by {}{separator}{}", self.by, self.reason)
    }
}

impl Trigger {
    pub fn name(self) -> &'static str {
        match self {
            Trigger::Schedule => "schedule",
            Trigger::Manual => "manual",
            Trigger::Backfill => "backfill",
            Trigger::Upstream => "upstream",
        }
    }
}

impl Run {
    pub fn queued(request: RunRequest) -> Self {
        Self { request, state: State::Queued, ..Self::default() }
    }

    /// The start of the run, or of its continuation.
    pub fn last_start_ms(&self) -> Option<u64> {
        self.continued_at_ms.or(self.started_at_ms)
    }

    pub fn running_tasks(&self) -> impl Iterator<Item = &RunTask> {
        self.tasks.iter().filter(|task| task.state == State::Running)
    }
}

impl RunTask {
    pub fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    pub fn end(&mut self, outcome: Outcome, now_ms: u64) {
        (self.state, self.status, self.message) = (outcome.state, outcome.exit_status, outcome.message);
        self.end_ms = Some(now_ms);
    }
}

impl Health {
    /// The failure of the last run and those of backfills, in one line.
    pub fn failures(&self) -> Option<String> {
        let failures = self.failure.iter().chain(&self.backfill_failure).chain(&self.upstream_failure);
        let parts: Vec<&str> = failures.map(String::as_str).collect();
        (!parts.is_empty()).then(|| parts.join("; "))
    }

    pub fn problems(self, key: &JobKey, now: Timestamp) -> Vec<JobProblem> {
        let failures = self.failures();
        let late =
            self.late.filter(|(from_ms, _)| now.unix_ms >= *from_ms).map(|(_, message)| (true, message));
        let problems = failures.map(|message| (false, message)).into_iter().chain(late);
        let job = key.name.to_string();
        problems
            .map(|(is_late, message)| JobProblem { app: key.app.clone(), job: job.clone(), is_late, message })
            .collect()
    }
}

impl ClusterState {
    /// The jobs that are failing or late, and not paused. Healthy jobs cost nothing.
    pub fn job_problems(&self, now: Timestamp) -> Vec<JobProblem> {
        let problems = self.settings_under(HEALTH_PREFIX).filter_map(|(path, record)| {
            let health = record.readable(&JOB_HEALTH).filter(|health| !health.is_muted)?;
            Some(health.problems(&JobKey::parse(path)?, now))
        });
        problems.flatten().collect()
    }

    /// The jobs of the release that serves.
    pub fn jobs_of(&self, app: &AppKey) -> impl Iterator<Item = (JobKey, &JobSpec)> + use<'_> {
        let number = self.app(app).filter(|app| !app.removing).and_then(|app| app.serving);
        let release = number.and_then(|number| self.release(app, number));
        let app = app.clone();
        let jobs = release.into_iter().flat_map(|release| &release.spec.jobs);
        jobs.map(move |job| (JobKey { app: app.clone(), name: job.name.clone() }, job))
    }

    /// The job as the release that serves defines it.
    pub fn job(&self, key: &JobKey) -> Option<(&Arc<Release>, &JobSpec)> {
        self.job_in_release(key, self.app(&key.app).filter(|app| !app.removing)?.serving?.0)
    }

    /// The job with the schedule, time zone and catch-up policy that it takes from `after`, if it has no schedule.
    pub fn scheduled_job(&self, key: &JobKey) -> Option<Cow<'_, JobSpec>> {
        let (_, job) = self.job(key)?;
        if job.schedule.is_some() || job.after.is_empty() {
            return Some(Cow::Borrowed(job));
        }

        let graph = JobGraph(|app: &AppName| Some(self.serving_jobs(&key.app.tenant, app)));
        let mut scheduled = job.clone();
        if let Some((_, origin)) = graph.origin(&key.app.app, job) {
            (scheduled.schedule, scheduled.timezone) = (origin.schedule.clone(), origin.timezone.clone());
            scheduled.catch_up = origin.catch_up;
        }

        Some(Cow::Owned(scheduled))
    }

    /// The jobs of an app's serving release; none if there is no such app.
    pub fn serving_jobs(&self, tenant: &TenantName, app: &AppName) -> &[JobSpec] {
        let key = AppKey { tenant: tenant.clone(), app: app.clone() };
        let number = self.app(&key).filter(|app| !app.removing).and_then(|app| app.serving);
        number.and_then(|number| self.release(&key, number)).map_or(&[][..], |release| &release.spec.jobs[..])
    }

    /// As [`Self::serving_jobs`], but of the release that is being deployed, if there is one.
    pub fn newest_jobs(&self, tenant: &TenantName, app: &AppName) -> &[JobSpec] {
        let key = AppKey { tenant: tenant.clone(), app: app.clone() };
        let Some(app) = self.app(&key).filter(|app| !app.removing) else { return &[] };
        let number = app.target.filter(|_| app.deployment.is_some()).or(app.serving).or(app.target);
        number.and_then(|number| self.release(&key, number)).map_or(&[][..], |release| &release.spec.jobs[..])
    }

    pub fn job_in_release(&self, key: &JobKey, number: u64) -> Option<(&Arc<Release>, &JobSpec)> {
        let release = self.release(&key.app, ReleaseNumber(number))?;
        Some((release, release.spec.jobs.iter().find(|job| job.name == key.name)?))
    }

    pub fn job_state(&self, key: &JobKey) -> JobState {
        self.readable(&JOB_STATE, &key.setting(STATE_PREFIX)).unwrap_or_default()
    }

    /// # Errors
    /// The job's state or one of its active runs is unreadable, so a due time might run twice.
    pub fn check_job_records(&self, key: &JobKey) -> Result<(), Unreadable> {
        self.read(&JOB_STATE, &key.setting(STATE_PREFIX))?;
        let runs = self.unreadable_records(&[&JOB_RUN.keys], &format!("{}/", key.setting(ACTIVE_PREFIX)));
        runs.into_iter().next().map_or(Ok(()), Err)
    }

    pub fn job_health(&self, key: &JobKey) -> Health {
        self.readable(&JOB_HEALTH, &key.setting(HEALTH_PREFIX)).unwrap_or_default()
    }

    /// A job's active or finished runs, oldest first.
    pub fn job_runs(&self, prefix: &str, key: &JobKey) -> Vec<Run> {
        self.settings_under(&format!("{}/", key.setting(prefix)))
            .filter_map(|(_, record)| record.readable(&JOB_RUN))
            .collect()
    }

    /// The active or finished runs of all jobs.
    pub fn all_job_runs(&self, prefix: &str) -> impl Iterator<Item = (JobKey, Run)> + use<'_> {
        self.settings_under(prefix)
            .filter_map(|(path, record)| Some((JobKey::parse(path)?, record.readable(&JOB_RUN)?)))
    }

    pub fn job_task(&self, id: &str) -> Option<(JobKey, RunTask)> {
        let records = self.settings_under(ACTIVE_PREFIX).chain(self.settings_under(HISTORY_PREFIX));
        records.filter(|(_, record)| !id.is_empty() && record.value.contains(id)).find_map(
            |(path, record)| {
                let task = record.readable(&JOB_RUN)?.tasks.into_iter().find(|task| task.id == id)?;
                Some((JobKey::parse(path)?, task))
            },
        )
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
