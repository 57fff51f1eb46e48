//! An instance is placed on a quarantined node, or one where its process failed, only if no other
//! node has room for it.

use crate::invariants::{Invariant, placed, spec_of};
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::app::Strategy;
use nodectl_model::app::placement::Extent;
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::ids::NodeId;
use nodectl_model::resources::Resources;

#[derive(Default)]
pub struct Avoided;

impl Invariant for Avoided {
    fn name(&self) -> &'static str {
        "avoided"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        let (Some(known), Action::Apply { changes, .. }) = (&entry.planned_from, &entry.command.action)
        else {
            return Ok(());
        };

        // The capacity in use on a node once the whole plan is carried out.
        let used_on = |id: NodeId| {
            let needs = changes.iter().filter_map(|change| match &change.kind {
                ChangeKind::Place { app, process, release, node, .. } if *node == id => {
                    Some(known.release(app, *release)?.spec.processes.get(process)?.need())
                }
                _ => None,
            });
            needs.fold(known.used_on(id), |used, need| used.saturating_add(need))
        };

        for instance in placed(before, after) {
            // With `unique`, or with an instance on every node, a node that has room may be no alternative.
            let placement = spec_of(after, instance).map(|spec| &spec.placement);
            if placement.is_some_and(|rules| !rules.max_per.is_empty() || rules.extent == Extent::Everywhere)
            {
                continue;
            }

            // The plan was made between these two times, and an avoidance may expire in between.
            let [earliest, latest] = [known.now, after.now]
                .map(|now| known.suspects(now).avoided_by(&instance.app, &instance.process));
            if !(earliest.contains_key(&instance.node) && latest.contains_key(&instance.node)) {
                continue;
            }

            let need = after.need_of(instance).saturating_add(kept_for_successors(known, changes));
            let better = known.nodes.values().find(|node| {
                let has_capacity = node.capacity.saturating_sub(used_on(node.id)).covers(need);
                node.accepts_instances() && has_capacity && !earliest.contains_key(&node.id)
            });
            if let Some(node) = better {
                return Err(format!(
                    "{} went to an avoided node, though {} had room",
                    instance.name(),
                    node.name
                ));
            }
        }

        Ok(())
    }
}

/// A drain stops a recreate release's instances before it replaces them, and the plan keeps room for that.
fn kept_for_successors(state: &ClusterState, changes: &[Change]) -> Resources {
    let needs = changes.iter().filter_map(|change| {
        let ChangeKind::Stop { instance, .. } = &change.kind else { return None };
        let instance = state.instance(*instance)?;
        let recreates =
            state.release(&instance.app, instance.release)?.spec.deploy.strategy == Strategy::Recreate;
        (recreates && state.nodes.get(&instance.node)?.draining).then(|| state.need_of(instance))
    });
    needs.fold(Resources::default(), Resources::saturating_add)
}
