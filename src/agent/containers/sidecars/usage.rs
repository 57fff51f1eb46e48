//! The CPU time and memory of sidecars, which count as their instance's.

use crate::containers::Host;
use nodectl_model::ids::InstanceId;
use nodectl_runtime::Stats;
use std::collections::BTreeMap;

/// Adds up the CPU time of containers that come and go, so that the sum never falls within an attempt.
#[derive(Default)]
pub(super) struct CpuMeter {
    total_us: u64,
    /// The last reading of each container, by its attempt.
    readings: BTreeMap<u32, u64>,
}

impl CpuMeter {
    /// An instance's counter starts at zero with each attempt.
    pub fn reset(&mut self) {
        self.total_us = 0;
    }

    /// Returns the new total. A container that has just ended reads as zero.
    fn update(&mut self, mut readings: BTreeMap<u32, u64>) -> u64 {
        for (attempt, cpu_us) in &mut readings {
            let before = self.readings.get(attempt).copied().unwrap_or(0);
            *cpu_us = before.max(*cpu_us);
            self.total_us += *cpu_us - before;
        }
        self.readings = readings;
        self.total_us
    }
}

impl Host {
    /// The use of an instance's sidecars together; zero if it has none. Blocks.
    pub fn sidecar_usage(&self, instance: InstanceId) -> Stats {
        let mut total = Stats::default();
        let Some(group) = self.group(instance) else { return total };

        let mut readings = BTreeMap::new();
        for container in group.containers() {
            let stats = container.stats();
            total.memory_bytes += stats.memory_bytes;
            total.pids += stats.pids;
            readings.insert(container.attempt(), stats.cpu_us);
        }
        total.cpu_us = group.members().cpu.update(readings);
        total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_does_not_fall_when_a_sidecar_restarts() {
        let mut meter = CpuMeter::default();
        assert_eq!(meter.update([(1, 100), (2, 50)].into()), 150);
        assert_eq!(meter.update([(1, 0), (2, 60)].into()), 160);
        assert_eq!(meter.update([(2, 60), (3, 5)].into()), 165);

        meter.reset();
        assert_eq!(meter.update([(2, 61), (3, 7)].into()), 3);
    }
}
