//! One run: from a seed to all is well, or to the first invariant that is broken.

use crate::coverage::Coverage;
use crate::healed::{AGAIN_MS, LIMIT_MS, STAYS_MS};
use crate::invariants::{self, Invariant};
use crate::scenarios::lost_servers;
use crate::world::World;
use crate::{outage, setup};

/// Longer than the nine minutes that a project's backup waits for an app whose volume was lost.
const LIMIT_AFTER_LOSS_MS: u64 = 660_000;

pub struct Report {
    pub coverage: Coverage,
    pub events: u64,
}

#[derive(Debug)]
pub struct Failure {
    pub invariant: &'static str,
    pub message: String,
    pub at_ms: u64,
    pub trace: String,
}

/// # Errors
/// The first invariant that the seed breaks.
pub fn run(seed: u64, traced: bool) -> Result<Report, Failure> {
    let mut world = setup::world(seed);
    world.trace.is_on = traced;
    world.trace.all = traced && std::env::var("NODECTL_SIM_SEED").is_ok();

    let mut invariants = invariants::all();
    loop {
        step(&mut world, &mut invariants)?;

        let has_loss = world.operations.as_ref().is_some_and(|it| it.checks.has_loss);
        let limit = if has_loss { LIMIT_AFTER_LOSS_MS } else { LIMIT_MS };
        let deadline = world.converged_at.map_or(world.faults.end_at + limit, |at| at + STAYS_MS + AGAIN_MS);
        if world.is_quiet() {
            break;
        }
        if world.now > deadline {
            if let Some(violation) = world.unfinished_operations() {
                return Err(fails(&world, violation.invariant, violation.message));
            }
            let reason = world.unmet().unwrap_or_default();
            return Err(fails(&world, "converges", reason));
        }
    }

    if let Some(reason) = world.traffic.failed.first().cloned() {
        return Err(fails(&world, "serves once converged", reason));
    }
    if world.traffic.answered > 0 {
        world.cover("requests were answered once all was well");
    }

    world.count_operations();
    if world.has_outage() || world.chooses_servers() {
        register_missing_nodes(&mut world, &mut invariants)?;
    }
    if world.has_outage() {
        outage::run(&mut world, &mut invariants)?;
    }
    if world.chooses_servers() {
        lost_servers::run(&mut world, &mut invariants)?;
    }

    Ok(Report { coverage: world.coverage, events: world.events })
}

/// Unlike a real node, a simulated one has no timeout that repeats a lost registration.
fn register_missing_nodes(world: &mut World, invariants: &mut [Box<dyn Invariant>]) -> Result<(), Failure> {
    for node in 0..world.nodes.len() {
        let is_registered = |world: &World| world.log.truth.nodes.contains_key(&world.nodes[node].id);
        if world.nodes[node].is_retired || is_registered(world) {
            continue;
        }

        world.register(node);
        let deadline = world.now + LIMIT_MS;
        while !is_registered(world) {
            if world.now > deadline {
                return Err(fails(
                    world,
                    "converges",
                    format!("{} did not register", world.nodes[node].name),
                ));
            }
            step(world, invariants)?;
        }
    }
    Ok(())
}

/// Lets one event happen, and checks the invariants.
pub fn step(world: &mut World, invariants: &mut [Box<dyn Invariant>]) -> Result<(), Failure> {
    world.step();
    if let Some(violation) = world.operations.as_mut().and_then(|it| it.checks.violation.take()) {
        return Err(fails(world, violation.invariant, violation.message));
    }
    for fact in std::mem::take(&mut world.facts) {
        for invariant in invariants.iter_mut() {
            invariant.check(world, &fact).map_err(|message| fails(world, invariant.name(), message))?;
        }
    }
    Ok(())
}

pub fn fails(world: &World, invariant: &'static str, message: String) -> Failure {
    Failure { invariant, message, at_ms: world.now, trace: world.trace.tell() }
}
