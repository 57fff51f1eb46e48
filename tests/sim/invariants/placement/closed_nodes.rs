//! A node that is cordoned, drained or down gains nothing. From feature level 6, an instance may return to its
//! volumes there, or to the place that an operation has kept for it. Only a draining node adds a volume to those.

use crate::invariants::{Invariant, placed, spec_of};
use crate::world::{Fact, World};

#[derive(Default)]
pub struct ClosedNodes;

impl Invariant for ClosedNodes {
    fn name(&self) -> &'static str {
        "closed_nodes"
    }

    fn check(&mut self, _: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { before, after, .. } = fact else { return Ok(()) };
        for instance in placed(before, after) {
            let node = before.nodes.get(&instance.node);
            let volumes = spec_of(after, instance).map(|spec| spec.volume_keys(&instance.app, instance.slot));
            let has_data = volumes.is_some_and(|keys| {
                let existing = keys.iter().filter(|key| before.volumes.contains_key(*key)).count();
                existing > 0 && (existing == keys.len() || node.is_some_and(|node| node.draining))
            });
            let has_place =
                || before.kept_places(&instance.app).iter().any(|place| place.node == instance.node);
            let returns = before.outage_of(instance.node).is_none() && (has_data || has_place());
            if !returns && !node.is_some_and(|node| node.accepts_instances()) {
                return Err(format!("{} was placed on {node:?}", instance.name()));
            }
        }
        Ok(())
    }
}
