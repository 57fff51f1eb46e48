//! Recent CPU, memory and request metrics, in memory. The module `history` keeps 30 days on disk.
//!
//! ```text
//!  each node, each second ── UsageReport ──► every server's History ─┬─► autoscaler, on the leader
//!                                                                    └─► top and alerts
//! ```
//!
//! Every server hears every node, so any of them answers and a new leader has the history already.
//! `instances.rs` keeps the last seconds of each instance, `series.rs` an hour of each app, and
//! `current.rs` sums both for display. `warm_up.rs` recognizes start-up. Time enters through [`History::tick`].

mod blocked;
mod canaries;
mod counts;
mod current;
mod instances;
mod outcomes;
pub(crate) mod recent;
mod series;
#[cfg(test)]
mod tests;
mod warm_up;

use crate::evidence::Findings;
use crate::history::Store;
pub(crate) use canaries::CanaryCounts;
pub(crate) use counts::{Counts, FineHistogram};
pub use current::Query;
use current::Totals;
use instances::{InstanceUsage, NodeSamples, Selection};
use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::{AutoscaledProcess, CommandReading, Load};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, NodeId, ProcessKey, ProcessName, ReleaseNumber};
use nodectl_model::instance::Instance;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
pub use recent::RecentRequests;
use series::Series;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use warm_up::{Stage, WarmUps};

/// How often nodes report, and how often [`History::tick`] is called.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// The distance between two points of a series.
const STEP: Duration = Duration::from_secs(15);
pub const RETENTION: Duration = Duration::from_secs(3600);
/// Current figures are averages over this many ticks.
const CURRENT_TICKS: u32 = 10;
/// The autoscaler's average: short enough to follow a load step within ten seconds.
const LOAD_WINDOW: Duration = Duration::from_secs(5);

/// A shared handle to this server's samples.
#[derive(Clone, Debug, Default)]
pub struct History {
    samples: Arc<Mutex<Samples>>,
    store: Option<Arc<Store>>,
    findings: Findings,
}

#[derive(Debug, Default)]
struct Samples {
    /// A monotonic clock and the cluster time, both as of the last tick.
    clock: Duration,
    now: Timestamp,
    tick: u64,
    /// The lengths of the last [`CURRENT_TICKS`] ticks.
    recent_ticks: VecDeque<Duration>,
    step_began: Duration,
    nodes: BTreeMap<NodeId, NodeSamples>,
    apps: BTreeMap<AppKey, Series>,
    warm_ups: WarmUps,
    canaries: canaries::Windows,
    outcomes: outcomes::Outcomes,
    blocked: blocked::BlockedCalls,
}

/// Requests through all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestTotals {
    pub requests: u64,
    /// Requests with a 5xx status or no response.
    pub errors: u64,
}

impl History {
    /// A history that also passes its reports to a [`Store`] in `dir`.
    pub fn stored_in(dir: PathBuf) -> Self {
        Self { store: Some(Arc::new(Store::new(dir))), ..Self::default() }
    }

    pub(crate) fn findings(&self) -> &Findings {
        &self.findings
    }

    pub fn store(&self) -> Option<Arc<Store>> {
        self.store.clone()
    }

    /// Stores a node's report. Entries about unknown apps, or other nodes' instances, are ignored.
    pub fn record(&self, state: &ClusterState, node: NodeId, mut report: v1::UsageReport) {
        if let Some(store) = &self.store {
            store.record(state, node, &report);
        }

        let mut samples = self.lock();
        let (clock, tick) = (samples.clock, samples.tick);
        let now = samples.now;
        samples.blocked.record(state, node, std::mem::take(&mut report.blocked), now.max(state.now));

        let mut attempts = BTreeMap::<ProcessKey, u64>::new();
        for traffic in std::mem::take(&mut report.traffic) {
            if let Some((key, release, counts)) = read_traffic(state, traffic) {
                if let Some(release) = release {
                    samples.canaries.add(state, &key.app, release, &counts);
                    samples.outcomes.add(&key.app, release, now, &counts);
                    *attempts.entry(key.clone()).or_default() += u64::from(counts.arrivals);
                }
                samples.apps.entry(key.app).or_default().add(tick, now, key.process, release, &counts);
            }
        }
        attempts.retain(|key, _| state.autoscaled_process(key).is_some());
        samples.nodes.entry(node).or_default().push(state, node, report, attempts, clock);
    }

    /// The time since the kernel last killed one of the instance's processes, without ending its container.
    pub(crate) fn time_since_oom_kill(&self, instance: &Instance) -> Option<Duration> {
        let samples = self.lock();
        samples.nodes.get(&instance.node)?.time_since_oom_kill(instance.id, samples.clock)
    }

    /// Advances the time to the monotonic `clock` and the cluster time `now`.
    pub fn tick(&self, state: &ClusterState, clock: Duration, now: Timestamp) {
        let samples = &mut *self.lock();
        samples.recent_ticks.push_back(clock.saturating_sub(samples.clock));
        if samples.recent_ticks.len() > CURRENT_TICKS as usize {
            samples.recent_ticks.pop_front();
        }
        samples.tick += 1;
        samples.clock = clock;
        samples.advance_warm_ups(state);
        samples.blocked.expire(state, now);

        let ended = series::step_of(std::mem::replace(&mut samples.now, now));
        if ended != series::step_of(now) {
            samples.close_step(state, ended);
        }
        let oldest = samples.tick.saturating_sub(CURRENT_TICKS.into());
        samples.apps.values_mut().for_each(|series| series.forget_ticks_before(oldest));
    }

    /// The requests of an app in the last minutes. Empty without samples.
    pub fn recent_requests(&self, app: &AppKey) -> RecentRequests {
        let samples = self.lock();
        samples.apps.get(app).map(|series| series.recent_requests(samples.now)).unwrap_or_default()
    }

    /// The apps whose watched release fails its requests, although the previous one did not.
    pub(crate) fn regressions(&self, state: &ClusterState) -> Vec<(AppKey, RequestTotals)> {
        let samples = self.lock();
        samples.outcomes.regressions(state, samples.now)
    }

    /// An app's points in the last `window`, each the average of `merged` steps.
    pub fn points(&self, app: &AppKey, window: Duration, merged: u32) -> Vec<v1::UsagePoint> {
        let samples = self.lock();
        let first = samples.first_step(window);
        samples.apps.get(app).map(|series| series.points_since(first, merged)).unwrap_or_default()
    }

    /// The distance between the results of [`History::points`].
    pub fn step(merged: u32) -> Duration {
        STEP * merged
    }

    /// The load of a process's ready instances.
    pub fn load(&self, state: &ClusterState, key: &ProcessKey) -> Load {
        let samples = self.lock();
        let (mut load, mut staged) = (Load::default(), Vec::new());
        for instance in state.instances_of(&key.app).filter(|i| i.process == key.process && i.is_ready()) {
            load.ready += 1;
            let usage = samples.usage(instance, LOAD_WINDOW, Selection::WhileReady);
            if let Some(resources) = usage.resources {
                load.with_resources += 1;
                load.cpu_milli = load.cpu_milli.saturating_add(resources.cpu_milli.round() as u64);
                load.memory_bytes = load.memory_bytes.saturating_add(resources.memory_bytes);
                let warm_up = samples.warm_ups.get(&instance.id);
                staged.push((warm_up.map_or(Stage::Warming, |warm_up| warm_up.stage), resources));
            }

            if let Some(requests) = usage.requests {
                load.with_requests += 1;
                load.rate_milli = load.rate_milli.saturating_add((requests.per_second * 1000.0) as u64);
                load.in_flight_milli += (requests.in_flight * 1000.0) as u64;
                load.is_active |= requests.is_active;
            }
        }

        // The account also has the requests to instances that have since become unready. It lacks TCP connections
        // and the requests that entered through a silent node, so the instances' count is a lower bound.
        let accounted = samples.nodes.values().map(|node| node.rate_milli(key, LOAD_WINDOW, samples.clock));
        load.rate_milli = load.rate_milli.max(accounted.sum());

        if let Some(process) = state.autoscaled_process(key) {
            warm_up::attribute(&mut load, &process, &staged);
            if let Some(CommandReading::Number(milli)) = samples.command_reading(state, &process) {
                load.command_milli = Some(*milli);
            }
        }

        load
    }

    /// The result of a process's autoscaling command. `None` if it has none, or no ready instance has reported one.
    pub fn command_reading(
        &self,
        state: &ClusterState,
        process: &AutoscaledProcess<'_>,
    ) -> Option<CommandReading> {
        self.lock().command_reading(state, process).cloned()
    }

    /// The nodes that are up but not known to have a working proxy, and so might not wake an app.
    pub fn silent_nodes(&self, state: &ClusterState) -> Vec<NodeId> {
        let samples = self.lock();
        let reports = |id: &NodeId| samples.nodes.get(id).is_some_and(|node| node.has_proxy(samples.clock));
        let up = state.nodes.values().filter(|node| node.status == NodeStatus::Up);
        up.map(|node| node.id).filter(|id| !reports(id)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().expect("no panic while it is locked")
    }
}

impl Samples {
    fn usage(&self, instance: &Instance, window: Duration, selection: Selection) -> InstanceUsage {
        let node = self.nodes.get(&instance.node);
        node.map(|node| node.usage(instance.id, window, selection, self.clock)).unwrap_or_default()
    }

    /// The highest number that any node reports, or else a failure.
    fn command_reading(
        &self,
        state: &ClusterState,
        process: &AutoscaledProcess<'_>,
    ) -> Option<&CommandReading> {
        let command = process.policy.command.as_ref()?;
        // Another release's command may print another quantity.
        let runs_command = |instance: &Instance| {
            let release = state.release(&instance.app, instance.release);
            let spec = release.and_then(|release| release.spec.processes.get(process.name));
            let own = spec.and_then(|spec| spec.autoscale.as_ref()?.command.as_ref());
            own.is_some_and(|own| own.words == command.words)
        };

        let instances = state.instances_of(&process.app.key);
        let ready = instances.filter(|it| it.process == *process.name && it.is_ready() && runs_command(it));
        let readings = ready.filter_map(|it| self.nodes.get(&it.node)?.command_reading(it.id, self.clock));
        readings.max_by_key(|reading| match reading {
            CommandReading::Number(milli) => Some(*milli),
            CommandReading::Failed(_) => None,
        })
    }

    fn has_any_proxy(&self) -> bool {
        self.nodes.values().any(|node| node.has_proxy(self.clock))
    }

    fn first_step(&self, window: Duration) -> u32 {
        let window_ms = window.min(RETENTION).as_millis() as u64;
        series::step_of(Timestamp::from_unix_ms(self.now.unix_ms.saturating_sub(window_ms)))
    }

    /// Appends a point to every app's series, and forgets removed apps and nodes.
    fn close_step(&mut self, state: &ClusterState, step: u32) {
        let length = self.clock.saturating_sub(std::mem::replace(&mut self.step_began, self.clock));
        self.canaries.forget_ended(state);
        self.outcomes.compact(state, self.now);
        self.nodes.retain(|id, _| state.nodes.contains_key(id));
        self.apps.retain(|key, _| state.apps.contains_key(key));
        if !self.has_any_proxy() || length.is_zero() {
            return self.apps.values_mut().for_each(Series::discard_step);
        }

        for key in state.apps.keys() {
            let mut totals = Totals::default();
            for instance in state.instances_of(key) {
                totals.add(instance, &self.usage(instance, STEP, Selection::Always));
            }
            self.apps.entry(key.clone()).or_default().close_step(step, length, totals.resources());
        }
    }
}

fn read_traffic(
    state: &ClusterState,
    traffic: v1::TrafficSample,
) -> Option<(ProcessKey, Option<ReleaseNumber>, Counts)> {
    let counts = Counts::of(&traffic)?;
    let app = AppKey::try_from(traffic.app?).ok()?;
    let process = ProcessName::new(&traffic.process).ok()?;
    let release = traffic.release.map(ReleaseNumber);
    let is_known = state.current_releases(state.app(&app)?).any(|r| r.spec.processes.contains_key(&process))
        && release.is_none_or(|number| state.release(&app, number).is_some());
    is_known.then_some((ProcessKey { app, process }, release, counts))
}
