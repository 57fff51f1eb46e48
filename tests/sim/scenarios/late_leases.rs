//! Runs with one fault: the node of an exclusive process is cut off, and its last lease arrives late. Among other
//! faults, such a partition rarely lasts until the process is replaced.

use crate::run::run;
use crate::world::World;
use std::ops::Range;

pub const SEEDS: Range<u64> = 800_001..800_013;

impl World {
    pub fn has_late_leases(&self) -> bool {
        SEEDS.contains(&self.seed)
    }
}

#[test]
fn late_leases_keep_the_invariants() {
    for seed in SEEDS.take(crate::skipped::rounds(SEEDS.count() as u32) as usize) {
        run(seed, false).unwrap_or_else(|failure| panic!("{}", crate::tell(seed, &failure)));
    }
}
