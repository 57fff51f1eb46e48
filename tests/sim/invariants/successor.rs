//! The controller stops a ready instance whose volume is still wanted only if the volume's node can take the
//! successor: it is open, it is big enough, and it has the successor's other volumes.

use super::{Invariant, spec_of};
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::{App, Release, Stage};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::resources::Resources;

#[derive(Default)]
pub struct Successor;

impl Invariant for Successor {
    fn name(&self) -> &'static str {
        "successor"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        // The controller is judged by the state that it planned from.
        let Some(known) = &entry.planned_from else { return Ok(()) };
        let runs = |state: &ClusterState, i: &Instance| {
            state.instance(i.id).is_some_and(|i| i.desired == Desired::Run)
        };

        for app in entry.outcome.touched.apps.iter().filter_map(|key| known.app(key)) {
            let stopped =
                known.instances_of(&app.key).filter(|i| i.is_ready() && runs(before, i) && !runs(after, i));
            for instance in stopped {
                if let Some(problem) = obstacle(known, app, instance) {
                    return Err(format!(
                        "{} ({}) was stopped although {problem}",
                        instance.name(),
                        instance.id
                    ));
                }
            }
        }
        Ok(())
    }
}

/// The obstacle to starting the successor of `old`, if it has one.
fn obstacle(state: &ClusterState, app: &App, old: &Instance) -> Option<String> {
    let node = state.nodes.get(&old.node).filter(|node| node.status == NodeStatus::Up)?;
    let old_spec = spec_of(state, old)?;
    let is_inherited = |name: &str| old_spec.volumes().any(|own| own == name);
    let processes = &wanted_release(state, app)?.spec.processes;
    let (name, spec) = processes.iter().find(|(_, spec)| spec.volumes().any(is_inherited))?;

    let is_wanted = match spec.placement.extent {
        // A node runs its lowest slot, and gives that up last in a drain.
        Extent::Everywhere => {
            let mut on_node = state.volumes_on(node.id).filter(|record| record.key.app == app.key);
            !node.draining
                && !on_node.any(|r| r.key.slot < old.slot && spec.volumes().any(|v| v == r.key.name))
        }
        _ => old.slot <= app.count(name, spec),
    };
    if !is_wanted {
        return None;
    }

    let own = state.instances_on(node.id).filter(|i| i.app == app.key).map(|i| state.need_of(i));
    let others =
        state.used_on(node.id).saturating_sub(own.fold(Resources::default(), Resources::saturating_add));
    let mut volumes = spec.volumes().filter_map(|volume| state.volume(&app.key, volume, old.slot));
    let has_all = spec.volume_keys(&app.key, old.slot).iter().all(|key| state.volumes.contains_key(key));
    let may_return = has_all || node.draining;
    if !node.accepts_instances() && !may_return {
        Some(format!("{} accepts no instances", node.name))
    } else if !node.capacity.saturating_sub(others).covers(spec.need()) {
        Some(format!("{} is too full for {name}", node.name))
    } else {
        volumes
            .find(|record| record.node != node.id)
            .map(|record| format!("{} is on another node", record.key))
    }
}

/// `None` if nothing should run, or while a paused or failed release is held beside the serving one.
fn wanted_release<'a>(state: &'a ClusterState, app: &App) -> Option<&'a Release> {
    let running = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)));
    let number = match running {
        _ if app.stopped || app.removing => None,
        Some(deployment) if deployment.stage != Stage::Rollout => deployment.previous,
        Some(deployment) => app.target.filter(|_| deployment.paused_at.is_none()),
        None => app.target.filter(|_| app.serving == app.target),
    };
    state.release(&app.key, number?).map(|release| &**release)
}
