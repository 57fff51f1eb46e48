//! Protobuf conversions for autoscaling policies, counts and decisions.

use crate::convert::{Error, millis, ms, name, timestamp};
use crate::v1;
use nodectl_model::app::autoscale::{
    AutoscaleSpec, Autoscaled, CommandReading, ScalingCommand, ScalingDecision,
};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, ProcessKey, ProcessName};
use std::collections::BTreeMap;
use std::time::Duration;

impl From<&AutoscaleSpec> for v1::AutoscaleSpec {
    fn from(spec: &AutoscaleSpec) -> Self {
        Self {
            min: spec.min,
            max: spec.max,
            cpu_percent: spec.cpu_percent,
            memory_percent: spec.memory_percent,
            concurrency: spec.concurrency,
            rate_milli: spec.rate_milli,
            command: spec.command.as_ref().map(Into::into),
            down_after_ms: millis(spec.down_after),
            idle_after_ms: millis(spec.idle_after),
            warm_up_ms: spec.warm_up.map(millis),
            wake_timeout_ms: spec.wake_timeout.map(millis),
        }
    }
}

impl TryFrom<v1::AutoscaleSpec> for AutoscaleSpec {
    type Error = Error;
    fn try_from(spec: v1::AutoscaleSpec) -> Result<Self, Error> {
        Ok(Self {
            min: spec.min,
            max: spec.max,
            cpu_percent: spec.cpu_percent,
            memory_percent: spec.memory_percent,
            concurrency: spec.concurrency,
            rate_milli: spec.rate_milli,
            command: spec.command.map(Into::into),
            down_after: Duration::from_millis(spec.down_after_ms),
            idle_after: Duration::from_millis(spec.idle_after_ms),
            warm_up: spec.warm_up_ms.map(Duration::from_millis),
            wake_timeout: spec.wake_timeout_ms.map(Duration::from_millis),
        })
    }
}

impl From<&ScalingCommand> for v1::ScalingCommand {
    fn from(command: &ScalingCommand) -> Self {
        Self {
            words: command.words.clone(),
            target_milli: command.target_milli,
            interval_ms: millis(command.interval),
            timeout_ms: millis(command.timeout),
        }
    }
}

impl From<v1::ScalingCommand> for ScalingCommand {
    fn from(command: v1::ScalingCommand) -> Self {
        Self {
            words: command.words,
            target_milli: command.target_milli,
            interval: Duration::from_millis(command.interval_ms),
            timeout: Duration::from_millis(command.timeout_ms),
        }
    }
}

impl From<CommandReading> for v1::CommandReading {
    fn from(reading: CommandReading) -> Self {
        match reading {
            CommandReading::Number(milli) => Self { number_milli: Some(milli), failure: String::new() },
            CommandReading::Failed(failure) => Self { number_milli: None, failure },
        }
    }
}

impl From<v1::CommandReading> for CommandReading {
    fn from(reading: v1::CommandReading) -> Self {
        match reading.number_milli {
            Some(milli) => Self::Number(milli),
            None => Self::Failed(reading.failure),
        }
    }
}

pub(in crate::convert) fn counts_to_wire(
    counts: &BTreeMap<ProcessName, Autoscaled>,
) -> BTreeMap<String, v1::Autoscaled> {
    let to_wire = |(process, last): (&ProcessName, &Autoscaled)| {
        let last = v1::Autoscaled { count: last.count, at_ms: ms(last.at), reason: last.reason.clone() };
        (process.to_string(), last)
    };
    counts.iter().map(to_wire).collect()
}

pub(in crate::convert) fn counts_from_wire(
    counts: BTreeMap<String, v1::Autoscaled>,
) -> Result<BTreeMap<ProcessName, Autoscaled>, Error> {
    let from_wire = |(process, last): (String, v1::Autoscaled)| {
        let last = Autoscaled { count: last.count, at: timestamp(last.at_ms), reason: last.reason };
        Ok((name(ProcessName::new(&process), "autoscaled")?, last))
    };
    counts.into_iter().map(from_wire).collect()
}

impl From<&ScalingDecision> for v1::ScalingDecision {
    fn from(decision: &ScalingDecision) -> Self {
        let ProcessKey { app, process } = &decision.process;
        Self {
            tenant: app.tenant.to_string(),
            app: app.app.to_string(),
            process: process.to_string(),
            from: decision.from,
            to: decision.to,
            reason: decision.reason.clone(),
        }
    }
}

impl TryFrom<v1::ScalingDecision> for ScalingDecision {
    type Error = Error;
    fn try_from(decision: v1::ScalingDecision) -> Result<Self, Error> {
        let v1::ScalingDecision { tenant, app, process, from, to, reason } = decision;
        let app = AppKey::try_from(v1::AppKey { tenant, app })?;
        let process = ProcessKey { app, process: name(ProcessName::new(&process), "process")? };
        Ok(Self { process, from, to, reason })
    }
}

pub(in crate::convert) fn resume_to_wire(app: &AppKey, processes: &[ProcessName]) -> v1::ResumeAutoscaling {
    v1::ResumeAutoscaling {
        tenant: app.tenant.to_string(),
        app: app.app.to_string(),
        processes: processes.iter().map(ToString::to_string).collect(),
    }
}

pub(in crate::convert) fn resume_from_wire(wire: v1::ResumeAutoscaling) -> Result<Action, Error> {
    let processes = wire.processes.iter().map(|process| name(ProcessName::new(process), "processes"));
    let processes = processes.collect::<Result<_, _>>()?;
    let app = AppKey::try_from(v1::AppKey { tenant: wire.tenant, app: wire.app })?;
    Ok(Action::ResumeAutoscaling { app, processes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::command::Command;
    use nodectl_scheduler::testing::key;

    #[test]
    fn autoscale_policies_counts_and_commands_round_trip() {
        let policy = AutoscaleSpec {
            min: 0,
            max: 2,
            cpu_percent: Some(3),
            memory_percent: Some(4),
            concurrency: Some(5),
            rate_milli: Some(6),
            command: Some(ScalingCommand {
                words: vec!["count".into()],
                target_milli: 10,
                interval: Duration::from_secs(11),
                timeout: Duration::from_secs(12),
            }),
            down_after: Duration::from_secs(7),
            idle_after: Duration::from_secs(8),
            warm_up: Some(Duration::ZERO),
            wake_timeout: Some(Duration::from_secs(9)),
        };
        assert_eq!(AutoscaleSpec::try_from(v1::AutoscaleSpec::from(&policy)), Ok(policy));

        let web = ProcessName::new("web").unwrap();
        let counts = [(web.clone(), Autoscaled { count: 3, at: timestamp(9), reason: "load".into() })].into();
        assert_eq!(counts_from_wire(counts_to_wire(&counts)), Ok(counts));

        let process = ProcessKey { app: key("shop"), process: web.clone() };
        for action in [
            Action::Autoscale(vec![ScalingDecision { process, from: 1, to: 2, reason: "load".into() }]),
            Action::ResumeAutoscaling { app: key("shop"), processes: vec![web] },
        ] {
            let command = Command::new(timestamp(1), "test", action);
            assert_eq!(Command::try_from(v1::Command::from(&command)), Ok(command));
        }
    }
}
