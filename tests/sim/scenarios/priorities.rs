//! Runs in which processes have priorities and scaling schedules, on top of volumes. They have seeds of their
//! own, so that the other seeds keep their histories.

use crate::operator::process;
use crate::sweep::Sweep;
use crate::world::World;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::schedule::{Period, Times, Window};
use nodectl_model::ids::ProcessName;
use std::collections::BTreeMap;

const FIRST_SEED: u64 = 3_000_000;
const DEFAULT_SEEDS: u64 = 40;

impl World {
    pub fn has_priorities(&self) -> bool {
        self.seed >= FIRST_SEED
    }

    /// Gives most processes a priority, and sometimes `web` a window that is open now or soon.
    pub fn add_priorities(&mut self, processes: &mut BTreeMap<ProcessName, ProcessSpec>) {
        for spec in processes.values_mut() {
            spec.priority = [None, Some(10), Some(25), Some(75)][self.rng.below(4) as usize];
        }

        let Some(web) = processes.get_mut(&process("web")).filter(|_| self.rng.chance(400)) else { return };
        let start_s = self.cluster_now().unix_ms / 1000 + self.rng.range(0, 30) - 10;
        let end_s = start_s + self.rng.range(5, 30);
        let hourly = |second: u64| format!("{} {} * * * *", second % 60, second / 60 % 60);

        let times = Times::Cron { start: hourly(start_s), end: hourly(end_s) };
        let count = Some(self.rng.range(0, self.operator.most) as u32);
        web.schedule =
            vec![Window { period: Period { times, timezone: "UTC".into() }, min: count, max: count }];
    }

    pub fn count_priority_events(&mut self) {
        let truth = &self.log.truth;
        let has_victim = truth.preemptions(truth.now).next().is_some();
        let has_window = truth.apps.values().any(|app| !app.open_periods.is_empty());

        if has_victim {
            self.cover("an instance was preempted");
        }
        if has_window {
            self.cover("a scaling window was open");
        }
    }
}

#[test]
fn priorities_and_schedules_keep_the_invariants_and_converge() {
    let sweep = Sweep {
        first_seeds: &[FIRST_SEED],
        covering_count: DEFAULT_SEEDS,
        pinned_seeds: &[3_000_010],
        has_large_worlds: false,
        events: &["an instance was preempted", "a scaling window was open"],
    };
    sweep.check();
}
