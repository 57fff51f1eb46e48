//! Protobuf conversions for desired and observed instance state.

use super::reason::{message_from_wire, reasons_to_wire};
use super::{Error, Within, known, list, ms, name, node_id, required, timestamp};
use crate::v1;
use nodectl_model::ids::{InstanceId, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Cause, Desired, Exit, Instance, Observed, Phase};
use nodectl_model::reason::Topic;

impl From<&Instance> for v1::Instance {
    fn from(instance: &Instance) -> Self {
        v1::Instance {
            id: instance.id.0,
            app: Some((&instance.app).into()),
            process: instance.process.to_string(),
            slot: instance.slot,
            release: instance.release.0,
            generation: instance.generation,
            node_id: instance.node.to_string(),
            desired: v1::Desired::from(instance.desired).into(),
            created_at_ms: ms(instance.created_at),
            cause: Some(v1::Cause {
                index: instance.cause.index,
                reason: instance.cause.reason.to_string(),
                stated_reasons: reasons_to_wire(Topic::Cause, &instance.cause.reason),
            }),
            superseded: instance.superseded,
            awaited_page: instance.awaited_page.as_ref().map(Into::into),
            checks_hangs: instance.checks_hangs,
            is_check_waived: instance.is_check_waived,
            observed: Some((&instance.observed).into()),
            modified: instance.modified,
        }
    }
}

impl TryFrom<v1::Instance> for Instance {
    type Error = Error;
    fn try_from(instance: v1::Instance) -> Result<Self, Error> {
        let cause = instance.cause.ok_or_else(|| Error::missing("cause"))?;
        Ok(Instance {
            id: InstanceId(instance.id),
            app: required(instance.app, "app")?,
            process: name(ProcessName::new(&instance.process), "process")?,
            slot: instance.slot,
            release: ReleaseNumber(instance.release),
            generation: instance.generation,
            node: node_id(&instance.node_id, "node_id")?,
            desired: known::<v1::Desired>(instance.desired, "desired")?.into(),
            created_at: timestamp(instance.created_at_ms),
            cause: Cause {
                index: cause.index,
                reason: message_from_wire(Topic::Cause, cause.reason, cause.stated_reasons),
            },
            superseded: instance.superseded,
            awaited_page: instance.awaited_page.map(Into::into),
            checks_hangs: instance.checks_hangs,
            is_check_waived: instance.is_check_waived,
            observed: required(instance.observed, "observed")?,
            modified: instance.modified,
        })
    }
}

impl From<Desired> for v1::Desired {
    fn from(value: Desired) -> Self {
        match value {
            Desired::Run => v1::Desired::Run,
            Desired::Stop => v1::Desired::Stop,
        }
    }
}

impl From<v1::Desired> for Desired {
    fn from(value: v1::Desired) -> Self {
        match value {
            v1::Desired::Run => Desired::Run,
            v1::Desired::Stop => Desired::Stop,
        }
    }
}

impl From<Phase> for v1::Phase {
    fn from(value: Phase) -> Self {
        match value {
            Phase::Pending => v1::Phase::Pending,
            Phase::Preparing => v1::Phase::Preparing,
            Phase::Starting => v1::Phase::Starting,
            Phase::Running => v1::Phase::Running,
            Phase::Backoff => v1::Phase::Backoff,
            Phase::Stopping => v1::Phase::Stopping,
            Phase::Stopped => v1::Phase::Stopped,
        }
    }
}

impl From<v1::Phase> for Phase {
    fn from(value: v1::Phase) -> Self {
        match value {
            v1::Phase::Pending => Phase::Pending,
            v1::Phase::Preparing => Phase::Preparing,
            v1::Phase::Starting => Phase::Starting,
            v1::Phase::Running => Phase::Running,
            v1::Phase::Backoff => Phase::Backoff,
            v1::Phase::Stopping => Phase::Stopping,
            v1::Phase::Stopped => Phase::Stopped,
        }
    }
}

impl From<&Observed> for v1::Observed {
    fn from(seen: &Observed) -> Self {
        v1::Observed {
            attempt: seen.attempt,
            step: seen.step,
            phase: v1::Phase::from(seen.phase).into(),
            ready: seen.ready,
            address: seen.address.map(|address| address.to_string()),
            portless_ip: seen.portless_ip.map(|ip| ip.to_string()),
            last_exit: seen.last_exit.as_ref().map(Into::into),
            message: seen.message.to_string(),
            stated_reasons: reasons_to_wire(Topic::Health, &seen.message),
            started_at_ms: seen.started_at.map(ms),
            retry_at_ms: seen.retry_at.map(ms),
            failures: seen.failures,
            log_tail: seen.log_tail.clone(),
            kept_layers: seen.kept_layers.iter().map(Into::into).collect(),
            sidecars: seen.sidecars.iter().map(Into::into).collect(),
        }
    }
}

impl TryFrom<v1::Observed> for Observed {
    type Error = Error;
    fn try_from(seen: v1::Observed) -> Result<Self, Error> {
        let address = match seen.address {
            None => None,
            Some(text) => Some(
                text.parse()
                    .map_err(|_| Error::new("address", format!("{text:?} is not an address with a port")))?,
            ),
        };
        let portless_ip = seen.portless_ip.map(|text| {
            text.parse().map_err(|_| Error::new("portless_ip", format!("{text:?} is not an IP address")))
        });
        Ok(Observed {
            attempt: seen.attempt,
            step: seen.step,
            phase: known::<v1::Phase>(seen.phase, "phase")?.into(),
            ready: seen.ready,
            address,
            portless_ip: portless_ip.transpose()?,
            last_exit: seen.last_exit.map(Exit::try_from).transpose().within("last_exit")?,
            message: message_from_wire(Topic::Health, seen.message, seen.stated_reasons),
            started_at: seen.started_at_ms.map(timestamp),
            retry_at: seen.retry_at_ms.map(timestamp),
            failures: seen.failures,
            log_tail: seen.log_tail,
            kept_layers: seen.kept_layers.into_iter().map(Into::into).collect(),
            sidecars: list(seen.sidecars, "sidecars")?,
        })
    }
}

impl From<&Exit> for v1::Exit {
    fn from(exit: &Exit) -> Self {
        use v1::exit::Exit as Wire;

        let mut stated_reasons = None;
        let exit = match exit {
            Exit::Code(code) => Wire::Code(*code),
            Exit::Signal(number) => Wire::Signal(*number),
            Exit::OutOfMemory { limit_bytes } => Wire::OutOfMemoryLimitBytes(*limit_bytes),
            Exit::StartFailed(reason) => Wire::StartFailed(reason.clone()),
            Exit::ShimLost => Wire::ShimLost(v1::ShimLost {}),
            Exit::Unhealthy(message) => {
                stated_reasons = reasons_to_wire(Topic::Health, message);
                Wire::Unhealthy(message.to_string())
            }
        };
        v1::Exit { exit: Some(exit), stated_reasons }
    }
}

impl TryFrom<v1::Exit> for Exit {
    type Error = Error;
    fn try_from(wire: v1::Exit) -> Result<Self, Error> {
        use v1::exit::Exit as Wire;
        Ok(match wire.exit.ok_or_else(|| Error::unknown("exit", "is of an unknown kind"))? {
            Wire::Code(code) => Exit::Code(code),
            Wire::Signal(number) => Exit::Signal(number),
            Wire::OutOfMemoryLimitBytes(limit_bytes) => Exit::OutOfMemory { limit_bytes },
            Wire::StartFailed(reason) => Exit::StartFailed(reason),
            Wire::ShimLost(_) => Exit::ShimLost,
            Wire::Unhealthy(text) => {
                Exit::Unhealthy(message_from_wire(Topic::Health, text, wire.stated_reasons))
            }
        })
    }
}
