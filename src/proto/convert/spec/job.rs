//! Protobuf conversions for [`JobSpec`].

use crate::convert::{Error, list, millis, name, required};
use crate::v1;
use nodectl_model::app::job::upstream::Upstream;
use nodectl_model::app::job::{CatchUp, JobAction, JobSpec, Overlap};
use nodectl_model::ids::ProcessName;
use std::time::Duration;

impl From<&JobSpec> for v1::JobSpec {
    fn from(job: &JobSpec) -> Self {
        Self {
            name: job.name.to_string(),
            schedule: job.schedule.clone(),
            timezone: job.timezone.clone(),
            jitter_ms: millis(job.jitter),
            timeout_ms: millis(job.timeout),
            expected_runtime_ms: job.expected_runtime.map(millis),
            retry_delay_ms: millis(job.retry_delay),
            overlap: job.overlap.name().into(),
            catch_up: job.catch_up.name().into(),
            history: job.history,
            actions: job.actions.iter().map(Into::into).collect(),
            process: Some((&job.process).into()),
            after: job.after.iter().map(ToString::to_string).collect(),
            cleanup: job.cleanup.as_ref().map(Into::into),
        }
    }
}

impl TryFrom<v1::JobSpec> for JobSpec {
    type Error = Error;
    fn try_from(job: v1::JobSpec) -> Result<Self, Error> {
        let after = job.after.iter().map(|text| {
            Upstream::parse(text).map_err(|problem| Error::unknown("after", format!("{text:?} {problem}")))
        });
        Ok(Self {
            after: after.collect::<Result<_, _>>()?,
            cleanup: job.cleanup.map(JobAction::try_from).transpose()?,
            name: name(ProcessName::new(&job.name), "name")?,
            schedule: job.schedule,
            timezone: job.timezone,
            jitter: Duration::from_millis(job.jitter_ms),
            timeout: Duration::from_millis(job.timeout_ms),
            expected_runtime: job.expected_runtime_ms.map(Duration::from_millis),
            retry_delay: Duration::from_millis(job.retry_delay_ms),
            overlap: policy(Overlap::NAMES, &job.overlap, "overlap")?,
            catch_up: policy(CatchUp::NAMES, &job.catch_up, "catch_up")?,
            history: job.history,
            actions: list(job.actions, "actions")?,
            process: required(job.process, "process")?,
        })
    }
}

impl From<&JobAction> for v1::JobAction {
    fn from(action: &JobAction) -> Self {
        Self {
            name: action.name.to_string(),
            command: action.command.clone(),
            requires: action.requires.iter().map(ToString::to_string).collect(),
            retries: action.retries,
            timeout_ms: action.timeout.map(millis),
        }
    }
}

impl TryFrom<v1::JobAction> for JobAction {
    type Error = Error;
    fn try_from(action: v1::JobAction) -> Result<Self, Error> {
        let requires = action.requires.iter().map(|other| name(ProcessName::new(other), "requires"));
        Ok(Self {
            name: name(ProcessName::new(&action.name), "name")?,
            requires: requires.collect::<Result<_, _>>()?,
            command: action.command,
            retries: action.retries,
            timeout: action.timeout_ms.map(Duration::from_millis),
        })
    }
}

fn policy<T>(options: [(&str, T); 3], text: &str, field: &str) -> Result<T, Error> {
    let found = options.into_iter().find(|(name, _)| *name == text);
    found.map(|(_, value)| value).ok_or_else(|| Error::unknown(field, format!("unknown policy {text:?}")))
}
