//! Decides whether a database is idle, from the counters that its node reports anyway. Pure.

use nodectl_proto::v1::InstanceSample;

/// Counters may hide a slow change, so even an idle database gets a sample this often.
const IDLE_INTERVAL_MS: u64 = 300_000;
/// 2 % of a CPU. An idle server uses less for its timers and its supervisor.
const BUSY_CPU_US_PER_MS: u64 = 20;
/// The memory counts as changed once it differs by this fraction.
const MEMORY_CHANGE_DIVISOR: u64 = 50;

/// The counters of a database's primary at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub at_ms: u64,
    pub counters: InstanceSample,
}

/// The recent readings of one database.
#[derive(Debug, Default)]
pub(super) struct Pace {
    previous: Option<Reading>,
    /// The last one that was due.
    sampled: Option<Reading>,
}

impl Pace {
    /// Whether the database may have changed since its last sample. Without a reading, it may.
    pub fn is_due(&mut self, reading: Option<Reading>) -> bool {
        let previous = std::mem::replace(&mut self.previous, reading);
        let is_idle = match (reading, previous, self.sampled) {
            (Some(now), Some(previous), Some(sampled)) => {
                now.resembles(sampled) && !now.is_busy_since(previous)
            }
            _ => false,
        };

        if !is_idle {
            self.sampled = reading;
        }
        !is_idle
    }
}

impl Reading {
    /// Whether a sample from the time of `earlier` still stands.
    fn resembles(self, earlier: Self) -> bool {
        let memory_change = self.counters.memory_bytes.abs_diff(earlier.counters.memory_bytes);
        self.counters.instance == earlier.counters.instance
            && self.counters.attempt == earlier.counters.attempt
            && self.at_ms.abs_diff(earlier.at_ms) < IDLE_INTERVAL_MS
            && memory_change <= earlier.counters.memory_bytes / MEMORY_CHANGE_DIVISOR
    }

    fn is_busy_since(self, earlier: Self) -> bool {
        let cpu_us = self.counters.cpu_us.saturating_sub(earlier.counters.cpu_us);
        cpu_us > self.at_ms.saturating_sub(earlier.at_ms) * BUSY_CPU_US_PER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(second: u64, attempt: u32, cpu_ms: u64, memory_kb: u64) -> Option<Reading> {
        let counters = InstanceSample {
            attempt,
            cpu_us: cpu_ms * 1000,
            memory_bytes: memory_kb * 1000,
            ..InstanceSample::default()
        };
        Some(Reading { at_ms: second * 1000, counters })
    }

    #[test]
    fn database_is_sampled_only_after_a_sign_of_change() {
        let mut pace = Pace::default();
        for (case, reading, expected) in [
            ("first", reading(0, 1, 0, 10_000), true),
            ("idle", reading(14, 1, 50, 10_000), false),
            ("busy", reading(28, 1, 500, 10_000), true),
            ("a little more memory", reading(42, 1, 550, 10_150), false),
            ("and a little more", reading(56, 1, 600, 10_300), true),
            ("idle for long", reading(350, 1, 1600, 10_300), false),
            ("idle for five minutes", reading(364, 1, 1650, 10_300), true),
            ("restarted", reading(378, 2, 20, 10_300), true),
            ("no counters", None, true),
            ("counters again", reading(406, 2, 100, 10_300), true),
            ("idle again", reading(420, 2, 150, 10_300), false),
        ] {
            assert_eq!(pace.is_due(reading), expected, "{case}");
        }
    }
}
