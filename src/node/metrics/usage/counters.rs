//! Reads the containers' cgroup counters. CPU time is read for every sample, and the others less often while a
//! container is idle: they take five more files, and hardly change unless it runs.

use nodectl_model::ids::InstanceId;
use nodectl_proto::v1;
use nodectl_runtime::{Container, Stats};
use std::collections::BTreeMap;

/// A container that has used less since its last full reading is idle. This allows for its health checks.
const IDLE_CPU_US: u64 = 5_000;
/// The kernel can reclaim the memory of an idle container, or kill one of its processes.
const REUSES_MAX: u32 = 4;

/// The latest counters, by instance and attempt.
#[derive(Default)]
pub(super) struct Readings(BTreeMap<(InstanceId, u32), Reading>);

#[derive(Clone, Copy, Default)]
struct Reading {
    cpu_us: u64,
    /// From the last full reading, like `throttled_us`.
    stats: Stats,
    throttled_us: u64,
    reuses: u32,
}

impl Readings {
    /// Blocks.
    pub fn update(self, containers: &[((InstanceId, u32), Container)]) -> Self {
        let readings = containers.iter().map(|(key, container)| {
            let reused = self.0.get(key).and_then(|last| last.reuse(container.cpu_us()?));
            (*key, reused.unwrap_or_else(|| Reading::of(container)))
        });
        Self(readings.collect())
    }

    /// Without pauses and the proxy's counters.
    pub fn samples(&self) -> Vec<v1::InstanceSample> {
        let samples = self.0.iter().map(|((id, attempt), reading)| v1::InstanceSample {
            instance: id.0,
            attempt: *attempt,
            cpu_us: reading.cpu_us,
            memory_bytes: reading.stats.memory_bytes,
            throttled_us: reading.throttled_us,
            oom_kills: reading.stats.oom_kills,
            ..Default::default()
        });
        samples.collect()
    }
}

impl Reading {
    fn of(container: &Container) -> Self {
        let stats = container.stats();
        Self { cpu_us: stats.cpu_us, stats, throttled_us: container.throttled_us().unwrap_or(0), reuses: 0 }
    }

    /// Returns this reading with a newer CPU time, or `None` if a full reading is due.
    fn reuse(&self, cpu_us: u64) -> Option<Self> {
        let is_idle = cpu_us.abs_diff(self.stats.cpu_us) < IDLE_CPU_US;
        (is_idle && self.reuses < REUSES_MAX).then_some(Self { cpu_us, reuses: self.reuses + 1, ..*self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_reading_follows_five_milliseconds_of_cpu_or_five_samples() {
        let reused = |step_us: u64| {
            let readings =
                std::iter::successors(Some(Reading::default()), |it| it.reuse(it.cpu_us + step_us));
            readings.skip(1).map(|it| it.cpu_us).collect::<Vec<_>>()
        };

        assert_eq!(reused(0), [0, 0, 0, 0]);
        assert_eq!(reused(2_000), [2_000, 4_000]);
        assert!(reused(5_000).is_empty());
    }
}
