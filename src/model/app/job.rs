//! A scheduled job, as its manifest defines it. The records of its runs are in `model::task::job`.

pub mod preview;
pub mod schedule;
pub mod upstream;

use super::placement::Extent;
use super::{AppSpec, ProcessSpec};
use crate::ids::ProcessName;
use std::time::Duration;
use upstream::Upstream;

/// The name of a job's cleanup among its actions.
pub const CLEANUP: &str = "cleanup";
const CLEANUP_TIMEOUT: Duration = Duration::from_hours(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobSpec {
    pub name: ProcessName,
    /// A cron expression; `None` for a job that only runs on request.
    pub schedule: Option<String>,
    /// An IANA name.
    pub timezone: String,
    /// The longest delay between a due time and its run.
    pub jitter: Duration,
    /// Covers all actions and attempts of a run.
    pub timeout: Duration,
    /// A run that takes longer is reported as late.
    pub expected_runtime: Option<Duration>,
    /// The delay before the first retry.
    pub retry_delay: Duration,
    pub overlap: Overlap,
    pub catch_up: CatchUp,
    /// Finished runs to keep.
    pub history: u32,
    /// Not empty, and without cycles. A plain `command` is one action with the job's name.
    pub actions: Vec<JobAction>,
    /// The container settings and placement rules of all actions.
    pub process: ProcessSpec,
    /// Jobs that must succeed for a due time first. Without a schedule, the first supplies the due times.
    pub after: Vec<Upstream>,
    /// Runs after the actions, whatever their outcome. Its timeout covers all attempts.
    pub cleanup: Option<JobAction>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobAction {
    pub name: ProcessName,
    pub command: Vec<String>,
    /// Actions that must succeed first.
    pub requires: Vec<ProcessName>,
    pub retries: u32,
    /// Limits each attempt.
    pub timeout: Option<Duration>,
}

/// The treatment of a due time while an earlier run is active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    Skip,
    Queue,
    Allow,
}

/// The treatment of due times that passed during an outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    Once,
    All,
    None,
}

impl Overlap {
    pub const NAMES: [(&str, Self); 3] =
        [("skip", Self::Skip), ("queue", Self::Queue), ("allow", Self::Allow)];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize].0
    }
}

impl CatchUp {
    pub const NAMES: [(&str, Self); 3] = [("once", Self::Once), ("all", Self::All), ("none", Self::None)];

    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize].0
    }
}

impl AppSpec {
    /// The container settings of the processes, of the jobs, and of the sidecars of both.
    pub fn all_processes(&self) -> impl Iterator<Item = &ProcessSpec> {
        self.processes
            .values()
            .chain(self.jobs.iter().map(|job| &job.process))
            .flat_map(ProcessSpec::containers)
    }
}

impl JobSpec {
    /// A job without a schedule or actions, and with the default policies.
    pub fn new(name: ProcessName) -> Self {
        Self {
            name,
            schedule: None,
            timezone: "UTC".into(),
            jitter: Duration::ZERO,
            timeout: Duration::from_hours(24),
            expected_runtime: None,
            retry_delay: Duration::from_secs(1),
            overlap: Overlap::Skip,
            catch_up: CatchUp::Once,
            history: 50,
            actions: Vec::new(),
            process: ProcessSpec { count: 0, ..ProcessSpec::default() },
            after: Vec::new(),
            cleanup: None,
        }
    }

    /// The actions, followed by the cleanup.
    pub fn all_actions(&self) -> impl Iterator<Item = &JobAction> {
        self.actions.iter().chain(&self.cleanup)
    }

    pub fn cleanup_timeout(&self) -> Duration {
        self.cleanup.as_ref().and_then(|cleanup| cleanup.timeout).unwrap_or(CLEANUP_TIMEOUT)
    }

    /// Skipping would drop due times that arrive together, as they do in a catch-up or after a late upstream job.
    pub(crate) fn default_overlap(&self) -> Overlap {
        if self.catch_up == CatchUp::All || !self.after.is_empty() { Overlap::Queue } else { Overlap::Skip }
    }

    pub fn is_everywhere(&self) -> bool {
        self.process.placement.extent == Extent::Everywhere
    }
}
