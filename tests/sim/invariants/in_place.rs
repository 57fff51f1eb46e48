//! An instance stops ahead of its successor only if no node can take an extra one, and only one at a time.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::reason::Reason;

#[derive(Default)]
pub struct InPlace;

pub fn makes_room(state: &ClusterState, id: InstanceId) -> bool {
    state.instance(id).is_some_and(|instance| instance.cause.reason.has(Reason::MakesRoom))
}

impl Invariant for InPlace {
    fn name(&self) -> &'static str {
        "in_place"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        let Some(known) = &entry.planned_from else { return Ok(()) };

        let touched = entry.outcome.touched.apps.iter().flat_map(|app| known.instances_of(app));
        for old in
            touched.filter(|it| it.is_ready() && makes_room(after, it.id) && !makes_room(before, it.id))
        {
            // Volumes and preemptions set capacity aside that looks free here.
            check_stop(known, old, !world.has_volumes())
                .map_err(|why| format!("{} stopped although {why}", old.name()))?;
        }
        Ok(())
    }
}

fn check_stop(state: &ClusterState, old: &Instance, checks_capacity: bool) -> Result<(), String> {
    let is_up = |it: &Instance| state.nodes.get(&it.node).is_some_and(|node| node.status == NodeStatus::Up);
    let mut peers = state.instances_of(&old.app).filter(|it| it.process == old.process && is_up(it));
    if let Some(other) = peers.find(|it| it.desired == Desired::Stop && it.observed.phase != Phase::Stopped) {
        return Err(format!("{} is still stopping", other.id));
    }

    let app = state.app(&old.app).ok_or("its app is gone")?;
    let releases = [app.target, app.serving].into_iter().flatten().filter(|number| *number != old.release);
    let specs =
        releases.filter_map(|number| state.release(&old.app, number)?.spec.processes.get(&old.process));
    let need =
        specs.map(|spec| spec.need()).max_by_key(|need| need.memory_bytes).ok_or("it has no successor")?;
    let mut open = state.nodes.values().filter(|node| checks_capacity && node.accepts_instances());
    match open.find(|node| node.capacity.saturating_sub(state.used_on(node.id)).covers(need)) {
        Some(node) => Err(format!("{} has the capacity for its successor", node.name)),
        None => Ok(()),
    }
}
