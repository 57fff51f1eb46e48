//! Protobuf conversions for autoscaling policies, counts and decisions.

use super::{Error, millis, ms, name, timestamp};
use crate::model::app::autoscale::{AutoscaleSpec, Autoscaled, ScalingDecision};
use crate::model::ids::{AppKey, ProcessKey, ProcessName};
use crate::proto::v1;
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
            down_after_ms: millis(spec.down_after),
            idle_after_ms: millis(spec.idle_after),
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
            down_after: Duration::from_millis(spec.down_after_ms),
            idle_after: Duration::from_millis(spec.idle_after_ms),
        })
    }
}

pub(super) fn counts_to_wire(counts: &BTreeMap<ProcessName, Autoscaled>) -> BTreeMap<String, v1::Autoscaled> {
    let to_wire = |(process, last): (&ProcessName, &Autoscaled)| {
        let last = v1::Autoscaled { count: last.count, at_ms: ms(last.at), reason: last.reason.clone() };
        (process.to_string(), last)
    };
    counts.iter().map(to_wire).collect()
}

pub(super) fn counts_from_wire(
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
