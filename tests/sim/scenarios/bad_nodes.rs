//! Runs at feature level 2, with uptests and a node on which nothing starts until the faults end.
//! They have seeds of their own, so that the other seeds keep their histories.

use crate::container::Behaviour;
use crate::sweep::Sweep;
use crate::world::{Key, ProcessEvent, World};
use nodectl_agent::track::Seen;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::project::Assignment;

const FIRST_SEED: u64 = 1_000_000;
const DEFAULT_SEEDS: u64 = 40;

impl World {
    pub fn has_bad_nodes(&self) -> bool {
        self.seed >= FIRST_SEED && !self.has_volumes() && !self.has_outage()
    }

    pub fn is_bad_node(&self, node: usize) -> bool {
        self.has_bad_nodes() && node > 0 && node == self.nodes.len() - 1 && self.now < self.faults.end_at
    }

    /// The result is lost if the node process dies first.
    pub fn run_uptests(&mut self, node: usize, assignment: &Assignment, attempt: u32) {
        let key: Key = (assignment.instance.id, attempt);
        let fails = crate::container::behaviour(assignment) == Behaviour::FailsUptests;
        self.cover(if fails { "an uptest failed" } else { "uptests passed" });

        let failure = fails.then(|| UptestResult {
            name: "login".into(),
            failure: Some("exited with status 1".into()),
            ..UptestResult::default()
        });
        let delay = self.rng.range(20, 1500);
        self.process(node, delay, ProcessEvent::Seen { key, seen: Seen::Uptested { failure } });
    }

    /// Counts the scheduler's reactions, for coverage.
    pub fn count_evictions(&mut self) {
        if self.log.truth.settings_under("node-failures/").next().is_some() {
            self.cover("an instance was evicted");
        }
        if !self.log.truth.suspects(self.log.truth.now).quarantined().is_empty() {
            self.cover("a node was quarantined");
        }
    }
}

#[test]
fn bad_nodes_and_uptests_keep_the_invariants_and_converge() {
    let sweep = Sweep {
        first_seeds: &[FIRST_SEED],
        covering_count: DEFAULT_SEEDS,
        pinned_seeds: &[],
        has_large_worlds: true,
        events: &["uptests passed", "an uptest failed", "an instance was evicted", "a node was quarantined"],
    };
    sweep.check();
}
