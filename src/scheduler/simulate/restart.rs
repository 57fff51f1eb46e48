//! Predicts whether a restart can finish. A rolling restart starts each new instance beside the old one, so
//! on full nodes it would wait for ever.

use super::{Copy, settle_present};
use crate::placement::unplaced::Unplaced;
use nodectl_model::ClusterState;
use nodectl_model::app::Strategy;
use nodectl_model::command::Action;
use nodectl_model::ids::AppKey;
use nodectl_model::instance::{Desired, Instance};

/// The replacements that `restart` could not start, once all work in progress has finished. Leaves out
/// processes that stop first; `explain::postponed` has those.
pub fn blocked_restarts(state: &ClusterState, key: &AppKey, restart: Action) -> Vec<Unplaced> {
    let mut world = Copy::of(&settle_present(state).state);
    world.act(restart);
    let after = world.settle(Some([key.clone()].into()));

    let Some(app) = after.state.app(key) else { return Vec::new() };
    let awaits_restart =
        |i: &Instance| i.desired == Desired::Run && (i.superseded || i.generation < app.generation);
    let is_blocked = |unplaced: &Unplaced| {
        let Some(release) = after.state.release(key, unplaced.release) else { return false };
        let stops_first = release.spec.deploy.strategy == Strategy::Recreate
            || release.spec.processes.get(&unplaced.process).is_some_and(|spec| spec.stops_first());
        !stops_first
            && after.state.instances_of(key).any(|i| i.process == unplaced.process && awaits_restart(i))
    };
    after.unplaced.iter().filter(|unplaced| unplaced.app == *key && is_blocked(unplaced)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, key};
    use nodectl_model::app::{AppSpec, ProcessSpec};
    use nodectl_model::ids::ProcessName;
    use nodectl_model::resources::Resources;

    fn spec(processes: &[&str], strategy: Strategy) -> AppSpec {
        let process = |name: &&str| (ProcessName::new(name).unwrap(), ProcessSpec::default());
        let mut spec = AppSpec { processes: processes.iter().map(process).collect(), ..AppSpec::default() };
        spec.deploy.strategy = strategy;
        spec
    }

    fn converge(world: &mut World) {
        for _ in 0..10 {
            let plan = world.plan();
            world.apply(&plan);
            world.all_ready();
            world.all_gone();
        }
    }

    /// One node with room for `instances`, on which the app runs.
    fn world(instances: u64, spec: AppSpec) -> World {
        let mut world = World::new();
        let memory_bytes = ProcessSpec::default().need().memory_bytes * instances;
        world.add_node("one", "a", Resources { cpu_milli: 64_000, memory_bytes, disk_bytes: 1 << 40 });
        world.deploy("shop", spec, false);
        converge(&mut world);
        world
    }

    fn restart(process: Option<&str>) -> Action {
        let process = process.map(|name| ProcessName::new(name).unwrap());
        Action::Restart { app: key("shop"), process, slot: None }
    }

    fn blocked(world: &World, process: Option<&str>) -> Vec<String> {
        let blocked = blocked_restarts(&world.state, &key("shop"), restart(process));
        blocked.iter().map(|unplaced| unplaced.process.to_string()).collect()
    }

    #[test]
    fn rolling_restart_is_blocked_on_a_full_node() {
        let world = world(2, spec(&["web", "worker"], Strategy::Rolling));
        assert_eq!(blocked(&world, None), ["web", "worker"]);
        assert_eq!(blocked(&world, Some("worker")), ["worker"]);
    }

    #[test]
    fn processes_take_turns_with_room_for_one_more_instance() {
        assert!(blocked(&world(3, spec(&["web", "worker"], Strategy::Rolling)), None).is_empty());
    }

    #[test]
    fn recreate_restarts_on_a_full_node() {
        assert!(blocked(&world(1, spec(&["web"], Strategy::Recreate)), None).is_empty());
    }

    #[test]
    fn restart_in_progress_does_not_block_the_next() {
        let mut world = world(2, spec(&["web"], Strategy::Rolling));
        world.act(restart(None));
        let plan = world.plan();
        world.apply(&plan);
        assert_eq!(world.state.instances().count(), 2);
        assert!(blocked(&world, None).is_empty());
    }
}
