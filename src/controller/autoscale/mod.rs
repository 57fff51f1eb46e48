//! The autoscaler's step: turns the load of each autoscaled process into changes of its count.
//!
//! A process scales up as soon as one metric exceeds its target. It scales down to the most that
//! any metric needed during `down_after`. A moment without metrics counts as needing the current
//! count, and so does the time before this leader's term. Waking is not decided here, because it
//! must not wait for a step: see `ClusterState::plan_wake`.

mod run;
#[cfg(test)]
mod tests;

pub use run::AUTHOR;
pub(crate) use run::run;

use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::{AutoscaledProcess, Demand, Load, ScalingDecision};
use nodectl_model::ids::ProcessKey;
use nodectl_model::syntax::quantity::Span;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The pause between two changes of one process: long enough to measure its load again.
const COOLDOWN: Duration = Duration::from_secs(5);
/// Keeps a command small. The other processes follow in later steps.
const DECISIONS_MAX: usize = 500;

/// The autoscaler's view of the measurements.
pub struct Measurements<'a> {
    pub load: &'a dyn Fn(&ProcessKey) -> Load,
    /// Every node that is up would pass on a request for a sleeping process.
    pub can_wake: bool,
    /// A monotonic clock.
    pub now: Duration,
}

/// One leader's memory between steps. A new term starts with a new value.
#[derive(Debug, Default)]
pub struct Autoscaler {
    windows: BTreeMap<ProcessKey, Window>,
}

/// The recent demand of one process.
#[derive(Debug)]
struct Window {
    /// A sliding maximum: the counts fall from front to back, each with the last time it was needed.
    peaks: VecDeque<(Duration, u32)>,
    /// The last time at which the process was not known to be idle.
    busy_at: Duration,
    changed_at: Option<Duration>,
}

impl Autoscaler {
    pub fn step(&mut self, state: &ClusterState, measurements: &Measurements<'_>) -> Vec<ScalingDecision> {
        let mut previous = std::mem::take(&mut self.windows);
        let mut decisions = Vec::new();
        let processes = state.apps.values().flat_map(|app| state.autoscaled_processes(app));
        for process in processes.filter(|process| process.is_enabled() && !process.is_asleep()) {
            let (key, now) = (process.key(), measurements.now);
            let mut window = previous.remove(&key).unwrap_or_else(|| Window::new(process.count(), now));
            let load = (measurements.load)(&key);
            let demand = process.demand(&load);
            window.observe(&process, &load, &demand, measurements);

            if decisions.len() < DECISIONS_MAX
                && let Some((to, reason)) = window.decide(state, &process, &demand, now)
            {
                window.changed_at = Some(now);
                decisions.push(ScalingDecision { process: key.clone(), from: process.count(), to, reason });
            }
            self.windows.insert(key, window);
        }

        decisions
    }
}

impl Window {
    fn new(count: u32, now: Duration) -> Self {
        Self { peaks: [(now, count)].into(), busy_at: now, changed_at: None }
    }

    fn observe(
        &mut self,
        process: &AutoscaledProcess<'_>,
        load: &Load,
        demand: &Demand,
        measurements: &Measurements<'_>,
    ) {
        let now = measurements.now;
        let may_shrink = demand.is_complete && process.obstacle_to(1).is_none();
        let least = if may_shrink { 1 } else { process.count() };
        let needed = process.limit(demand.instances.max(least));
        while self.peaks.back().is_some_and(|(_, count)| *count <= needed) {
            self.peaks.pop_back();
        }
        self.peaks.push_back((now, needed));
        self.peaks.retain(|(at, _)| now.saturating_sub(*at) <= process.policy.down_after);

        let is_idle = demand.is_complete
            && demand.instances <= 1
            && load.with_requests == load.ready
            && !load.is_active;
        if !is_idle || !measurements.can_wake || process.obstacle_to(0).is_some() {
            self.busy_at = now;
        }
    }

    fn decide(
        &self,
        state: &ClusterState,
        process: &AutoscaledProcess<'_>,
        demand: &Demand,
        now: Duration,
    ) -> Option<(u32, String)> {
        if self.changed_at.is_some_and(|at| now.saturating_sub(at) < COOLDOWN) {
            return None;
        }

        let (count, policy) = (process.count(), process.policy);
        let needed = process.limit(demand.instances);
        if demand.is_overloaded && needed > count {
            let allowed = state.count_within_quota(process, needed);
            let note = if allowed < needed { "; limited by the tenant's quota" } else { "" };
            return (allowed > count).then(|| (allowed, format!("{}{note}", demand.reason)));
        }
        if process.is_on_demand() && now.saturating_sub(self.busy_at) >= policy.idle_after {
            return Some((0, format!("no requests for {}", Span(policy.idle_after))));
        }

        let peak = process.limit(self.peaks.front()?.1);
        let reason = || format!("no metric needed more for {}; {}", Span(policy.down_after), demand.reason);
        (peak < count).then(|| (peak, reason()))
    }
}
