//! Separates the start-up of instances from their load, so that the autoscaler adds no instances for it.
//!
//! ```text
//!  ready ─► Warming ── warm_up passes ─► Busy ── CPU falls to the target, or BUSY_MAX ─► Warm
//! ```
//!
//! A policy that sets `warm_up` has no `Busy` stage.

use super::instances::{ResourceUsage, Selection};
use super::{LOAD_WINDOW, Samples};
use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::{AutoscaledProcess, Load};
use nodectl_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::time::Duration;

/// Enough for most runtimes to load and compile their code, and short enough to follow load after a deploy.
const WARM_UP_DEFAULT: Duration = Duration::from_secs(30);
/// An instance that has been busy for this long is taken to be working.
const BUSY_MAX: Duration = Duration::from_secs(180);
/// Busy instances without requests may be workers with a backlog, so they may ask for this many.
const UNCONFIRMED_INSTANCES_MAX: u64 = 2;

/// The instances of autoscaled processes that have been ready in their current attempt.
pub(super) type WarmUps = BTreeMap<InstanceId, WarmUp>;

#[derive(Clone, Copy, Debug)]
pub(super) struct WarmUp {
    attempt: u32,
    /// By this server's clock, so a restarted server takes every instance for new.
    ready_at: Duration,
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Warming,
    /// Above its CPU target ever since: either a long start-up or real load.
    Busy,
    Warm,
}

impl Samples {
    pub(super) fn advance_warm_ups(&mut self, state: &ClusterState) {
        let mut warm_ups = WarmUps::new();
        for process in state.apps.values().flat_map(|app| state.autoscaled_processes(app)) {
            for instance in state.instances_of(&process.app.key).filter(|i| i.process == *process.name) {
                let attempt = instance.observed.attempt;
                // An overloaded instance that fails its health check for a moment stays warm.
                let known = self.warm_ups.get(&instance.id).copied().filter(|old| old.attempt == attempt);
                let new = WarmUp { attempt, ready_at: self.clock, stage: Stage::Warming };
                let Some(mut warm_up) = known.or(instance.is_ready().then_some(new)) else { continue };

                if warm_up.stage != Stage::Warm {
                    let usage = self.usage(instance, LOAD_WINDOW, Selection::WhileReady).resources;
                    warm_up.stage = stage(&process, self.clock.saturating_sub(warm_up.ready_at), usage);
                }
                warm_ups.insert(instance.id, warm_up);
            }
        }

        self.warm_ups = warm_ups;
    }
}

fn stage(process: &AutoscaledProcess<'_>, ready_for: Duration, usage: Option<ResourceUsage>) -> Stage {
    let is_above_target = |target: u64| usage.is_none_or(|usage| usage.cpu_milli > target as f64);
    let may_be_starting = process.policy.warm_up.is_none() && ready_for < BUSY_MAX;

    if ready_for < process.policy.warm_up.unwrap_or(WARM_UP_DEFAULT) {
        Stage::Warming
    } else if may_be_starting && process.cpu_target_milli().is_some_and(is_above_target) {
        Stage::Busy
    } else {
        Stage::Warm
    }
}

/// Fills in the start-up parts of a process's load, from the usage of its measured instances.
pub(super) fn attribute(load: &mut Load, process: &AutoscaledProcess<'_>, usage: &[(Stage, ResourceUsage)]) {
    let in_stage = |wanted: Stage| usage.iter().filter(move |(stage, _)| *stage == wanted).map(|(_, of)| of);
    let count = |stage: Stage| in_stage(stage).count() as u64;
    let cpu_milli =
        |stage: Stage| in_stage(stage).map(|of| of.cpu_milli.round() as u64).fold(0, u64::saturating_add);

    // Load is balanced, so a warm instance shows how much of a busy one's CPU is load.
    let busy_load_max = match cpu_milli(Stage::Warm).checked_div(count(Stage::Warm)) {
        Some(average) => average.saturating_mul(count(Stage::Busy)),
        None if load.rate_milli > 0 || load.in_flight_milli > 0 => u64::MAX,
        None => process.cpu_target_milli().unwrap_or(0).saturating_mul(UNCONFIRMED_INSTANCES_MAX),
    };
    let busy_start_up = cpu_milli(Stage::Busy).saturating_sub(busy_load_max);

    load.start_up_cpu_milli = cpu_milli(Stage::Warming).saturating_add(busy_start_up);
    load.start_up_memory_bytes =
        in_stage(Stage::Warming).map(|of| of.memory_bytes).fold(0, u64::saturating_add);
    load.warming = (count(Stage::Warming) + if busy_start_up > 0 { count(Stage::Busy) } else { 0 }) as u32;
}
