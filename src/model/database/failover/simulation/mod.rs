//! Runs the real role decisions against simulated members under random faults, and checks the invariants at every
//! step. Then all faults end, and the database must become whole without an operator. A seed determines the run.
//! These runs are short, so there are ten for each of `NODECTL_SIM_SEEDS`.

mod member;
mod world;

use super::planted::{Bug, PLANTED};
use world::{Violation, World, has};

const FAULTY_TICKS: u32 = 1500;
const RECOVERY_TICKS: u32 = 3000;

fn run(world: &mut World) -> Result<(), Violation> {
    // Some bugs show only if a fault lasts, and others only if several overlap.
    let healing_interval = [10, 20, 60][world.below(3) as usize];
    let mut has_stepped = false;
    for _ in 0..FAULTY_TICKS {
        if world.below(200) == 0 {
            world.choose_slow_member();
        }
        // Faults come most often just after a step of the protocol.
        if world.below(if has_stepped { 4 } else { 50 }) == 0 {
            world.inject_fault();
        }
        if world.below(healing_interval) == 0 {
            let slot = world.below(4) as u32;
            world.heal(slot);
        }
        has_stepped = world.tick()?;
    }

    world.heal_all();
    let mut whole_for = 0;
    for _ in 0..RECOVERY_TICKS {
        world.tick()?;
        whole_for = if world.is_whole() { whole_for + 1 } else { 0 };
        if whole_for == 50 {
            let primary = world.roles.primary.and_then(|primary| world.server(primary.slot).data.as_ref());
            let has_all = primary.is_some_and(|data| world.acknowledged.iter().all(|it| has(&data.wal, *it)));
            return if has_all { Ok(()) } else { Err(Violation::LostCommit) };
        }
    }
    Err(Violation::NoRecovery)
}

#[test]
fn no_acknowledged_commit_is_lost_under_any_faults() {
    let runs = 10 * std::env::var("NODECTL_SIM_SEEDS").map_or(15, |text| text.parse::<u64>().unwrap());
    let (mut elections, mut commits) = (0, 0);
    for seed in 0..runs {
        let mut world = World::new(seed);
        if let Err(violation) = run(&mut world) {
            panic!("seed {seed}: {violation:?}\n{}", world.events.join("\n"));
        }
        elections += u64::from(world.elections);
        commits += world.acknowledged.len();
    }

    println!("{elections} elections, {commits} acknowledged commits");
    assert!(elections > 3 * runs, "the faults caused only {elections} elections");
}

#[test]
fn invariants_detect_every_planted_bug() {
    use Violation::{ForeignHistory, LostCommit, SingleCopy, TwoPrimaries};

    // The search starts at a seed that has found the bug before, only to save time.
    for (bug, expected, first_seed) in [
        (Bug::FencesOneStandby, LostCommit, 37),
        (Bug::TrustsRunningStandby, TwoPrimaries, 232),
        (Bug::TrustsWipedDisk, LostCommit, 118),
        (Bug::ForgetsHolderEarly, LostCommit, 86),
        (Bug::ForgetsFloor, LostCommit, 3),
        (Bug::IgnoresTimelines, LostCommit, 22),
        (Bug::ReusesTimeline, ForeignHistory, 70),
        (Bug::FallsBackToAsync, SingleCopy, 5),
        (Bug::TrustsRecoveredRoles, LostCommit, 164),
    ] {
        PLANTED.set(Some(bug));
        let seed = (first_seed..5000).find(|seed| run(&mut World::new(*seed)) == Err(expected));
        println!("{bug:?}: {seed:?}");
        assert!(seed.is_some(), "no run found {expected:?} with {bug:?}");
    }
}
