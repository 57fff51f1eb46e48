//! The simulator: many nodes in one thread under virtual time. What decides is the real code:
//! `ClusterState::apply`, the projections and table differences, the scheduler behind the
//! controller's step, the agent's engine. What is simulated is the world around it: an ideal
//! log (`log.rs`), servers and workers (`server.rs`, `feed.rs`, `node.rs`), containers, proxies
//! with their gates and requests, people, and faults. openraft is not: tests/cluster has it.
//!
//! After every event the invariants (one a file in `invariants/`) look at what it has made
//! true. Then everything heals, and must become as wanted (`healed.rs`). In some seeds a minority
//! then goes down for good, and apps must still be changed (`outage.rs`).
//!
//! In some seeds, the leader also drives the real operations and standbys (`operations/`).
//!
//! A run is a function of its seed. To look at one:
//! `NODECTL_SIM_SEED=42 cargo test --test sim -- --nocapture` prints every event;
//! `NODECTL_SIM_SEEDS=5000 cargo test --test sim` runs that many. A seed that has failed goes
//! into `seeds.txt`: CI runs those too. Read `world.rs` first.

mod choosing;
mod container;
mod coverage;
mod faults;
mod feed;
mod healed;
mod invariants;
mod leases;
mod log;
mod node;
mod operations;
mod operator;
mod outage;
#[cfg(debug_assertions)]
mod planted;
mod rng;
mod run;
mod scenarios;
mod server;
mod setup;
#[path = "../support/skipped.rs"]
mod skipped;
mod standbys;
mod sweep;
mod trace;
mod traffic;
mod world;

use run::{Failure, Report, run};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The seed count at which every event of [`coverage::MUST_HAPPEN`] must have occurred.
const COVERING_SEEDS: u64 = 200;
/// CI runs one in this many of a test's covering seeds. The second tier runs them all.
const CI_DIVISOR: u64 = 6;
const CI_MIN_SEEDS: u64 = 2;
/// The seed count of each test in a plain `cargo test`.
const QUICK_SEEDS: u64 = 1;

fn seed_count(covering: u64) -> u64 {
    let default = if runs_all_tests() { ci_seed_count(covering) } else { QUICK_SEEDS };
    number_from_environment("NODECTL_SIM_SEEDS").unwrap_or(default)
}

fn ci_seed_count(covering: u64) -> u64 {
    covering.div_ceil(CI_DIVISOR).max(CI_MIN_SEEDS)
}

fn runs_all_tests() -> bool {
    skipped::mode() != skipped::Mode::Default
}

fn kept_seeds() -> Vec<u64> {
    let lines = include_str!("seeds.txt").lines();
    let numbers =
        lines.filter_map(|line| line.split('#').next()).map(str::trim).filter(|text| !text.is_empty());
    numbers.map(|text| text.parse().expect("a seed is a number")).collect()
}

fn number_from_environment(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is a number, not {text:?}")))
}

/// A failed seed with all that is needed to look at it.
fn tell(seed: u64, failure: &Failure) -> String {
    format!(
        "seed {seed}, {} ms: {}: {}\n\
         replay: NODECTL_SIM_SEED={seed} cargo test --test sim -- --nocapture\n\
         and keep it: add {seed} to tests/sim/seeds.txt",
        failure.at_ms, failure.invariant, failure.message
    )
}

/// Runs `seeds` on every core, and returns the results in the same order.
fn run_in_parallel(seeds: &[u64]) -> Vec<(u64, Result<Report, Failure>)> {
    map_in_parallel(seeds, |&seed| (seed, run(seed, false)))
}

fn map_in_parallel<T: Sync, R: Send>(items: &[T], map: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let work = || {
        let taken = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        taken.map_while(|index| Some((index, map(items.get(index)?)))).collect::<Vec<_>>()
    };
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut results: Vec<_> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap()).collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

#[test]
fn every_seed_keeps_the_invariants_and_converges() {
    if let Some(seed) = number_from_environment("NODECTL_SIM_SEED") {
        if let Err(failure) = run(seed, true) {
            panic!("{}", tell(seed, &failure));
        }
        return;
    }

    let first = number_from_environment("NODECTL_SIM_FIRST").unwrap_or(1);
    let sweep = sweep::Sweep {
        first_seeds: &[first],
        covering_count: COVERING_SEEDS,
        pinned_seeds: &[kept_seeds(), vec![38, 89, 313]].concat(),
        has_large_worlds: true,
        events: if first == 1 { &coverage::MUST_HAPPEN } else { &[] },
    };
    sweep.check();
}
