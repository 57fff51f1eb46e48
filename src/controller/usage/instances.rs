//! The last seconds of one node's instances. Reports carry cumulative counters and the node's own
//! clock, so a late or lost report does not distort a rate.

use nodectl_model::ClusterState;
use nodectl_model::app::autoscale::CommandReading;
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey};
use nodectl_proto::v1;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// Enough for one step of a series.
const REPORTS_KEPT: usize = 16;
/// A node's metrics are missing after this long without a report.
const STALE_AFTER: Duration = Duration::from_secs(4);
/// A request counts as activity for this long, so that no step of the autoscaler misses it.
const ACTIVE_FOR_MS: u64 = 2_500;
/// Half an interval, so that jitter does not decide whether a report is inside a window.
const JITTER_MS: u64 = 500;

/// A node's last reports, newest first.
#[derive(Debug, Default)]
pub(super) struct NodeSamples(VecDeque<Report>);

#[derive(Debug)]
struct Report {
    /// By this server's clock.
    received: Duration,
    /// By the node's clock.
    clock_ms: u64,
    has_proxy: bool,
    /// Sorted by id, each with whether it was ready.
    instances: Vec<(v1::InstanceSample, bool)>,
    /// The requests that its proxy sent to each autoscaled process since the previous report.
    attempts: BTreeMap<ProcessKey, u64>,
    /// When a report last counted a new OOM kill in each instance, by this server's clock.
    oom_killed_at: BTreeMap<u64, Duration>,
    command_readings: BTreeMap<u64, CommandReading>,
}

/// The part of an instance and of its life that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    Always,
    /// For autoscaling, and so without its sidecars, whose idle limits would hide a process that is at its own.
    WhileReady,
}

impl Selection {
    fn cpu_us(self, sample: &v1::InstanceSample) -> u64 {
        match self {
            Self::Always => sample.cpu_us,
            Self::WhileReady => sample.cpu_us.saturating_sub(sample.sidecar_cpu_us),
        }
    }

    fn memory_bytes(self, sample: &v1::InstanceSample) -> u64 {
        match self {
            Self::Always => sample.memory_bytes,
            Self::WhileReady => sample.memory_bytes.saturating_sub(sample.sidecar_memory_bytes),
        }
    }
}

/// Averages over a window; `None` where nothing was measured.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InstanceUsage {
    pub resources: Option<ResourceUsage>,
    pub requests: Option<RequestUsage>,
    /// The latest value.
    pub disk_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ResourceUsage {
    pub cpu_milli: f64,
    /// The latest value.
    pub memory_bytes: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestUsage {
    pub per_second: f64,
    pub in_flight: f64,
    pub is_active: bool,
}

impl NodeSamples {
    pub fn push(
        &mut self,
        state: &ClusterState,
        node: NodeId,
        report: v1::UsageReport,
        attempts: BTreeMap<ProcessKey, u64>,
        received: Duration,
    ) {
        // The node was restarted.
        if self.0.front().is_some_and(|last| last.clock_ms >= report.clock_ms) {
            self.0.clear();
        }

        let with_readiness = |sample: v1::InstanceSample| {
            let instance = state.instance(InstanceId(sample.instance)).filter(|i| i.node == node)?;
            Some((sample, instance.is_ready()))
        };
        let mut instances: Vec<_> = report.instances.into_iter().filter_map(with_readiness).collect();
        instances.sort_by_key(|(sample, _)| (sample.instance, std::cmp::Reverse(sample.attempt)));
        instances.dedup_by_key(|(sample, _)| sample.instance);
        instances.shrink_to_fit();
        self.0.truncate(REPORTS_KEPT - 1);

        let previous = self.0.front();
        let oom_killed_at = instances
            .iter()
            .filter(|(sample, _)| sample.oom_kills > 0)
            .filter_map(|(sample, _)| Some((sample.instance, previous?.last_oom_kill(sample, received)?)));
        let oom_killed_at = oom_killed_at.collect();
        self.0.push_front(Report {
            oom_killed_at,
            received,
            clock_ms: report.clock_ms,
            has_proxy: report.has_proxy,
            instances,
            attempts,
            command_readings: report.command_readings.into_iter().map(|(id, it)| (id, it.into())).collect(),
        });
    }

    pub fn command_reading(&self, id: InstanceId, now: Duration) -> Option<&CommandReading> {
        self.newest(now)?.command_readings.get(&id.0)
    }

    pub fn has_proxy(&self, now: Duration) -> bool {
        self.newest(now).is_some_and(|report| report.has_proxy)
    }

    /// The time since the kernel last killed a process of the instance's running container.
    pub fn time_since_oom_kill(&self, id: InstanceId, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(*self.0.front()?.oom_killed_at.get(&id.0)?))
    }

    /// Averages over the whole window, even if the instance is younger. Otherwise the load that a new
    /// instance took over from an old one would be counted for both.
    pub fn usage(
        &self,
        id: InstanceId,
        window: Duration,
        selection: Selection,
        now: Duration,
    ) -> InstanceUsage {
        let mut usage = InstanceUsage::default();
        let Some(newest) = self.newest(now) else { return usage };
        let age_ms = |report: &Report| newest.clock_ms - report.clock_ms;
        let window_ms = window.as_millis() as u64 + JITTER_MS;
        let intervals = self.0.iter().skip(1).take_while(|report| age_ms(report) <= window_ms).count().max(1);
        let Some(oldest) = self.0.get(intervals) else { return usage };
        let span_ms = age_ms(oldest) as f64;

        for (index, (later, earlier)) in self.0.iter().zip(self.0.iter().skip(1)).take(intervals).enumerate()
        {
            let pair = later.find(id, selection).zip(earlier.find(id, selection));
            let Some((new, old)) = pair.filter(|(new, old)| new.attempt == old.attempt) else { break };
            if index == 0 {
                // The runtime reports zero for a counter that it cannot read.
                let memory_bytes = selection.memory_bytes(new);
                let has_resources = selection.cpu_us(new) > 0 && memory_bytes > 0;
                usage.resources = has_resources.then_some(ResourceUsage { cpu_milli: 0.0, memory_bytes });
                usage.disk_bytes = new.disk_bytes;
                usage.requests = new.requests.and(old.requests).map(|_| RequestUsage::default());
            }
            if let Some(resources) = &mut usage.resources
                && selection.cpu_us(old) > 0
            {
                resources.cpu_milli +=
                    selection.cpu_us(new).saturating_sub(selection.cpu_us(old)) as f64 / span_ms;
            }
            if let (Some(requests), Some(total), Some(before)) =
                (&mut usage.requests, new.requests, old.requests)
            {
                // A new proxy counts from zero.
                let added = total.checked_sub(before).unwrap_or(total);
                let share = (later.clock_ms - earlier.clock_ms) as f64 / span_ms;
                requests.per_second += added as f64 * 1000.0 / span_ms;
                requests.in_flight += f64::from(new.in_flight) * share;
                requests.is_active |= age_ms(later) <= ACTIVE_FOR_MS && (added > 0 || new.in_flight > 0);
            }
        }
        usage
    }

    /// The thousandths of a request per second that this node sent to a process, by the account of requests.
    pub fn rate_milli(&self, key: &ProcessKey, window: Duration, now: Duration) -> u64 {
        let Some(newest) = self.newest(now) else { return 0 };
        let mut attempts = 0_u64;
        let mut span_ms = 0_u64;
        for (later, earlier) in self.0.iter().zip(self.0.iter().skip(1)) {
            let age_ms = newest.clock_ms - earlier.clock_ms;
            // After a report without the proxy, the next one covers an unknown time.
            if age_ms > window.as_millis() as u64 + JITTER_MS || !earlier.has_proxy {
                break;
            }
            attempts += later.attempts.get(key).copied().unwrap_or(0);
            span_ms = age_ms;
        }
        attempts.saturating_mul(1_000_000) / span_ms.max(window.as_millis() as u64)
    }

    fn newest(&self, now: Duration) -> Option<&Report> {
        self.0.front().filter(|report| now.saturating_sub(report.received) <= STALE_AFTER)
    }
}

impl Report {
    /// The time of the last OOM kill that a later sample counts, if it is known.
    fn last_oom_kill(&self, later: &v1::InstanceSample, received: Duration) -> Option<Duration> {
        let earlier = self.find(InstanceId(later.instance), Selection::Always);
        let known_kills = earlier.filter(|it| it.attempt == later.attempt).map_or(0, |it| it.oom_kills);
        if later.oom_kills > known_kills {
            Some(received)
        } else {
            self.oom_killed_at.get(&later.instance).copied()
        }
    }

    fn find(&self, id: InstanceId, selection: Selection) -> Option<&v1::InstanceSample> {
        let index = self.instances.binary_search_by_key(&id.0, |(sample, _)| sample.instance).ok()?;
        let (sample, was_ready) = &self.instances[index];
        (*was_ready || selection == Selection::Always).then_some(sample)
    }
}
