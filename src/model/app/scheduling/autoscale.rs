//! Autoscaling: a process's policy, its replicated count, and the number of instances that a load
//! needs. `controller::autoscale` adds the rules that depend on time.

use crate::ClusterState;
use crate::app::{App, ProcessSpec};
use crate::ids::{ProcessKey, ProcessName};
use crate::resources::{Bytes, Cpu};
use crate::time::Timestamp;
use std::fmt;
use std::time::Duration;

/// A load may exceed its target by this much, so that noise around the target changes nothing.
const TOLERANCE_PERCENT: u64 = 10;

/// The policy in a manifest. Targets are per instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AutoscaleSpec {
    pub min: u32,
    pub max: u32,
    /// A percentage of the reserved CPU.
    pub cpu_percent: Option<u32>,
    /// A percentage of the memory limit.
    pub memory_percent: Option<u32>,
    /// Open requests and TCP connections.
    pub concurrency: Option<u32>,
    /// Thousandths of a request per second.
    pub rate_milli: Option<u64>,
    pub command: Option<ScalingCommand>,
    /// How long every metric must need fewer instances.
    pub down_after: Duration,
    /// With `min` 0: how long without requests before the last instance stops.
    pub idle_after: Duration,
    /// How long the CPU and memory of an instance that became ready do not scale up. With `None`, the
    /// autoscaler estimates it.
    pub warm_up: Option<Duration>,
    /// With `min` 0: how long a request waits for the first instance. `None` for the proxy's default.
    pub wake_timeout: Option<Duration>,
}

impl Default for AutoscaleSpec {
    fn default() -> Self {
        Self {
            min: 1,
            max: 1,
            cpu_percent: None,
            memory_percent: None,
            concurrency: None,
            rate_milli: None,
            command: None,
            down_after: Duration::from_secs(300),
            idle_after: Duration::from_secs(300),
            warm_up: None,
            wake_timeout: None,
        }
    }
}

/// A command that prints the load of the whole process as a number, such as the length of its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingCommand {
    pub words: Vec<String>,
    /// The part of that number for one instance, in thousandths.
    pub target_milli: u64,
    /// The pause between two runs.
    pub interval: Duration,
    pub timeout: Duration,
}

/// The last run of a [`ScalingCommand`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandReading {
    /// In thousandths.
    Number(u64),
    /// The cause, for users.
    Failed(String),
}

/// The count that the autoscaler last chose for a process. [`App::count`] applies the limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autoscaled {
    pub count: u32,
    pub at: Timestamp,
    pub reason: String,
}

/// A change of an autoscaled count. It is skipped unless the count is still `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScalingDecision {
    pub process: ProcessKey,
    pub from: u32,
    pub to: u32,
    pub reason: String,
}

/// The recent load of a process, summed over its ready instances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub ready: u32,
    /// Ready instances whose CPU and memory are known.
    pub with_resources: u32,
    /// Ready instances whose requests are known.
    pub with_requests: u32,
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    /// The parts of `cpu_milli` and `memory_bytes` that are attributed to instances starting up.
    pub start_up_cpu_milli: u64,
    pub start_up_memory_bytes: u64,
    /// The instances that have such a part.
    pub warming: u32,
    pub in_flight_milli: u64,
    pub rate_milli: u64,
    /// The number that the policy's command printed. It is not a sum, since each run sees the whole load.
    pub command_milli: Option<u64>,
    /// An instance has an open request or connection, or had one a moment ago.
    pub is_active: bool,
}

/// The outcome of comparing a [`Load`] with a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The most that any metric needs, without `min` and `max`.
    pub instances: u32,
    /// A metric exceeds the targets of the current count by more than the tolerance.
    pub is_overloaded: bool,
    /// Every metric is known for every ready instance; otherwise `instances` is a lower bound.
    pub is_complete: bool,
    /// The metric that needs the most, with its target.
    pub reason: String,
}

/// An autoscaled process, with the spec of the release that serves.
#[derive(Clone, Copy)]
pub struct AutoscaledProcess<'a> {
    pub app: &'a App,
    pub name: &'a ProcessName,
    pub spec: &'a ProcessSpec,
    pub policy: &'a AutoscaleSpec,
}

/// One metric of a process: the total over its instances, and the target of each.
struct Metric {
    total: u64,
    /// The part of `total` that may keep instances, but not add any.
    start_up: u64,
    target: u64,
    measured: u32,
    /// Words the total and the target.
    describe: fn(u64, u64) -> String,
}

impl App {
    /// An autoscaled count within its limits. Only a process with a port can be woken, so only it may reach
    /// zero.
    pub(in crate::app) fn limit(&self, count: u32, process: &ProcessSpec) -> u32 {
        let limits = self.limits(process);
        count.min(limits.max).max(limits.min).max(u32::from(process.port.is_none()))
    }
}

impl AutoscaleSpec {
    /// The targets, by manifest key.
    fn targets(&self) -> impl Iterator<Item = (&'static str, String)> {
        let targets = [
            self.cpu_percent.map(|percent| ("cpu", format!("{percent}%"))),
            self.memory_percent.map(|percent| ("memory", format!("{percent}%"))),
            self.concurrency.map(|requests| ("concurrency", requests.to_string())),
            self.rate_milli.map(|milli| ("rate", rate(milli))),
            self.command.as_ref().map(|command| ("target", thousandths(command.target_milli))),
        ];
        targets.into_iter().flatten()
    }
}

impl ScalingCommand {
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
    /// Longer than a health check's, because the command may have to load a framework.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

    /// `its command prints 70, for a target of 25 each`.
    pub fn describe(&self, number_milli: u64) -> String {
        describe_printed(number_milli, self.target_milli)
    }
}

/// Reads a number that is not negative, such as `25` or `0.5`, in thousandths.
pub fn parse_thousandths(text: &str) -> Option<u64> {
    let number: f64 = text.trim().parse().ok()?;
    (number.is_finite() && number >= 0.0).then(|| (number * 1000.0).round() as u64)
}

/// `1 to 10 instances, cpu 70%`.
impl fmt::Display for AutoscaleSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} instances", self.min, self.max)?;
        self.targets().try_for_each(|(key, value)| write!(f, ", {key} {value}"))
    }
}

impl ClusterState {
    /// The app's autoscaled processes. A new policy applies once its deployment is done.
    pub fn autoscaled_processes<'a>(&'a self, app: &'a App) -> impl Iterator<Item = AutoscaledProcess<'a>> {
        let release = app.serving.or(app.target).and_then(|number| self.release(&app.key, number));
        let processes = release.into_iter().flat_map(|release| &release.spec.processes);
        processes.filter(|(_, spec)| !spec.once).filter_map(move |(name, spec)| {
            Some(AutoscaledProcess { app, name, spec, policy: spec.autoscale.as_ref()? })
        })
    }

    pub fn autoscaled_process(&self, key: &ProcessKey) -> Option<AutoscaledProcess<'_>> {
        self.autoscaled_processes(self.app(&key.app)?).find(|process| *process.name == key.process)
    }

    /// The decision that starts a process for a waiting request; `None` unless it is asleep.
    pub fn plan_wake(&self, key: &ProcessKey) -> Option<ScalingDecision> {
        self.autoscaled_process(key).filter(AutoscaledProcess::is_asleep)?;
        Some(ScalingDecision { process: key.clone(), from: 0, to: 1, reason: "a request is waiting".into() })
    }
}

impl AutoscaledProcess<'_> {
    pub fn key(&self) -> ProcessKey {
        ProcessKey { app: self.app.key.clone(), process: self.name.clone() }
    }

    pub fn count(&self) -> u32 {
        self.app.count(self.name, self.spec)
    }

    pub fn limit(&self, count: u32) -> u32 {
        self.app.limit(count, self.spec)
    }

    /// `stop` and `scale` suspend the autoscaler.
    pub fn is_enabled(&self) -> bool {
        !self.app.stopped && self.app.target.is_some() && !self.app.scale.contains_key(self.name)
    }

    /// Whether a request would start it if it had no instances.
    pub fn is_on_demand(&self) -> bool {
        self.is_enabled() && self.limit(0) == 0
    }

    pub fn is_asleep(&self) -> bool {
        self.is_enabled() && self.count() == 0
    }

    /// The reason why the count may not fall to `count` now, if there is one.
    pub fn obstacle_to(&self, count: u32) -> Option<&'static str> {
        if self.app.deployment.is_some() {
            Some("a deployment is running")
        } else if count == 0 && self.app.split.is_some() {
            Some("traffic is split between releases")
        } else if count == 0 && self.app.target != self.app.serving {
            Some("a failed release is kept for inspection")
        } else {
            None
        }
    }

    /// The CPU that each instance should use, if the policy has such a target.
    pub fn cpu_target_milli(&self) -> Option<u64> {
        self.policy.cpu_percent.map(|percent| share(self.spec.cpu_milli, percent))
    }

    pub fn demand(&self, load: &Load) -> Demand {
        let count = u64::from(self.count());
        let mut demand = Demand { is_complete: load.ready > 0, ..Demand::default() };
        let mut highest = None;
        for Metric { total, start_up, target, measured, describe } in self.metrics(load) {
            let target = target.max(1);
            let capacity = target.saturating_mul(count);
            // Start-up may hide real load, so it counts up to the capacity that exists.
            let total = total.saturating_sub(start_up).max(total.min(capacity));
            demand.is_complete &= measured == load.ready;
            demand.is_overloaded |=
                total.saturating_mul(100) > capacity.saturating_mul(100 + TOLERANCE_PERCENT);

            let utilization = Some(total.saturating_mul(1000) / target);
            if measured > 0 && utilization > highest {
                highest = utilization;
                demand.instances = u32::try_from(total.div_ceil(target)).unwrap_or(u32::MAX);
                demand.reason = describe(total, target);
            }
        }

        demand
    }

    fn metrics(&self, load: &Load) -> impl Iterator<Item = Metric> {
        let (policy, spec) = (self.policy, self.spec);

        // Unlike CPU and requests, memory is not divided among the extra instances of a rollout.
        let measured = u64::from(load.with_resources);
        let for_count = |bytes: u64| bytes / measured.max(1) * measured.min(self.count().into());
        let metrics = [
            self.cpu_target_milli().map(|target| Metric {
                total: load.cpu_milli,
                start_up: load.start_up_cpu_milli,
                target,
                measured: load.with_resources,
                describe: |total, target| describe_sum("CPU", Cpu(total), Cpu(target)),
            }),
            policy.memory_percent.map(|percent| Metric {
                total: for_count(load.memory_bytes),
                start_up: for_count(load.start_up_memory_bytes),
                target: share(spec.memory_bytes, percent),
                measured: load.with_resources,
                describe: |total, target| describe_sum("memory", Bytes(total), Bytes(target)),
            }),
            policy.concurrency.map(|requests| Metric {
                total: load.in_flight_milli,
                start_up: 0,
                target: u64::from(requests) * 1000,
                measured: load.with_requests,
                describe: |total, target| {
                    describe_sum("concurrency", thousandths(total), thousandths(target))
                },
            }),
            policy.rate_milli.map(|target| Metric {
                total: load.rate_milli,
                start_up: 0,
                target,
                measured: load.with_requests,
                describe: |total, target| describe_sum("the request rate", rate(total), rate(target)),
            }),
            policy.command.as_ref().map(|command| Metric {
                total: load.command_milli.unwrap_or(0),
                start_up: 0,
                target: command.target_milli,
                measured: if load.command_milli.is_some() { load.ready } else { 0 },
                describe: describe_printed,
            }),
        ];

        metrics.into_iter().flatten()
    }
}

fn share(whole: u64, percent: u32) -> u64 {
    whole.saturating_mul(percent.into()) / 100
}

fn describe_sum(name: &str, total: impl fmt::Display, target: impl fmt::Display) -> String {
    format!("{name} is {total} in total, for a target of {target} each")
}

fn describe_printed(number_milli: u64, target_milli: u64) -> String {
    format!(
        "its command prints {}, for a target of {} each",
        thousandths(number_milli),
        thousandths(target_milli)
    )
}

/// 2500 as `2.5/s`.
pub(crate) fn rate(milli: u64) -> String {
    format!("{}/s", thousandths(milli))
}

/// 2500 as `2.5`.
pub fn thousandths(milli: u64) -> String {
    let text = format!("{}.{:03}", milli / 1000, milli % 1000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}
