//! The replicated records of jobs and their runs. `scheduler::jobs` decides their changes.
//!
//! | Setting | Value |
//! |---|---|
//! | `job/state/JOB` | [`JobState`]. Every change to the job rewrites it, conditional on its version. |
//! | `job/active/JOB/NUMBER` | A [`Run`] that has started. |
//! | `job/history/JOB/NUMBER` | A [`Run`] that has ended. |
//! | `job/health/JOB` | [`Health`], present only while the job is failing or may become late. |

use super::{Outcome, State};
use crate::ClusterState;
use crate::app::Release;
use crate::app::job::JobSpec;
use crate::ids::{AppKey, AppName, NodeId, ProcessName, ReleaseNumber, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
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
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunRequest {
    pub number: u64,
    pub trigger: Trigger,
    pub due_ms: u64,
    pub by: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trigger {
    #[default]
    Schedule,
    Manual,
    Backfill,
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

impl Trigger {
    pub fn name(self) -> &'static str {
        match self {
            Trigger::Schedule => "schedule",
            Trigger::Manual => "manual",
            Trigger::Backfill => "backfill",
        }
    }
}

impl Run {
    pub fn queued(request: RunRequest) -> Self {
        Self { request, state: State::Queued, ..Self::default() }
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
        let parts: Vec<&str> =
            self.failure.iter().chain(&self.backfill_failure).map(String::as_str).collect();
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
    /// The jobs that are failing or late. Healthy jobs cost nothing.
    #[doc(hidden)]
    pub fn job_problems(&self, now: Timestamp) -> Vec<JobProblem> {
        let problems = self
            .settings_under(HEALTH_PREFIX)
            .filter_map(|(path, record)| Some(record.json::<Health>()?.problems(&JobKey::parse(path)?, now)));
        problems.flatten().collect()
    }

    /// The jobs of the release that serves.
    #[doc(hidden)]
    pub fn jobs_of(&self, app: &AppKey) -> impl Iterator<Item = (JobKey, &JobSpec)> + use<'_> {
        let number = self.app(app).filter(|app| !app.removing).and_then(|app| app.serving);
        let release = number.and_then(|number| self.release(app, number));
        let app = app.clone();
        let jobs = release.into_iter().flat_map(|release| &release.spec.jobs);
        jobs.map(move |job| (JobKey { app: app.clone(), name: job.name.clone() }, job))
    }

    /// The job as the release that serves defines it.
    #[doc(hidden)]
    pub fn job(&self, key: &JobKey) -> Option<(&Arc<Release>, &JobSpec)> {
        self.job_in_release(key, self.app(&key.app).filter(|app| !app.removing)?.serving?.0)
    }

    #[doc(hidden)]
    pub fn job_in_release(&self, key: &JobKey, number: u64) -> Option<(&Arc<Release>, &JobSpec)> {
        let release = self.release(&key.app, ReleaseNumber(number))?;
        Some((release, release.spec.jobs.iter().find(|job| job.name == key.name)?))
    }

    #[doc(hidden)]
    pub fn job_state(&self, key: &JobKey) -> JobState {
        self.setting(&key.setting(STATE_PREFIX)).and_then(|record| record.json()).unwrap_or_default()
    }

    #[doc(hidden)]
    pub fn job_health(&self, key: &JobKey) -> Health {
        self.setting(&key.setting(HEALTH_PREFIX)).and_then(|record| record.json()).unwrap_or_default()
    }

    /// A job's active or finished runs, oldest first.
    #[doc(hidden)]
    pub fn job_runs(&self, prefix: &str, key: &JobKey) -> Vec<Run> {
        self.settings_under(&format!("{}/", key.setting(prefix)))
            .filter_map(|(_, record)| record.json())
            .collect()
    }

    /// The active or finished runs of all jobs.
    #[doc(hidden)]
    pub fn all_job_runs(&self, prefix: &str) -> impl Iterator<Item = (JobKey, Run)> + use<'_> {
        self.settings_under(prefix).filter_map(|(path, record)| Some((JobKey::parse(path)?, record.json()?)))
    }

    #[doc(hidden)]
    pub fn job_task(&self, id: &str) -> Option<(JobKey, RunTask)> {
        let records = self.settings_under(ACTIVE_PREFIX).chain(self.settings_under(HISTORY_PREFIX));
        records.filter(|(_, record)| !id.is_empty() && record.value.contains(id)).find_map(
            |(path, record)| {
                let task = record.json::<Run>()?.tasks.into_iter().find(|task| task.id == id)?;
                Some((JobKey::parse(path)?, task))
            },
        )
    }
}
