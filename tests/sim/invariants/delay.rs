//! Outside deployments, an instance on a down node keeps its slot for `reschedule`, unless it is stateless
//! and its node was declared gone.

use super::{Invariant, placed, spec_of};
use crate::world::{Fact, World};
use nodectl_model::app::placement::Extent;
use nodectl_model::instance::{Desired, Instance, Phase};

#[derive(Default)]
pub struct Delay;

impl Invariant for Delay {
    fn name(&self) -> &'static str {
        "delay"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { before, after, .. } = fact else { return Ok(()) };
        if !world.probes_absent_nodes() {
            return Ok(());
        }

        for new in placed(before, after) {
            let (Some(app), Some(spec)) = (before.app(&new.app), spec_of(after, new)) else { continue };
            let is_settled =
                app.deployment.is_none() && app.split.is_none() && app.target == Some(new.release);
            if !is_settled || spec.placement.extent != Extent::Count {
                continue;
            }

            // Older instances of the slot were replaced before.
            let is_in_slot = |old: &&Instance| old.process == new.process && old.slot == new.slot;
            let olds = before.instances_of(&new.app).map(|old| &**old).filter(is_in_slot);
            let Some(old) = olds.max_by_key(|old| old.id) else { continue };
            let Some(node) = before.nodes.get(&old.node) else { continue };
            let is_wanted = (old.release, old.generation) == (new.release, new.generation)
                && old.desired == Desired::Run
                && old.observed.phase != Phase::Stopped
                && !old.superseded
                && !node.draining;

            let is_early =
                node.down_since.is_some_and(|since| after.now.since(since) < spec.placement.reschedule);
            let may_be_early = node.is_gone() && !spec.placement.exclusive && !spec.has_volumes();
            if is_wanted && is_early && !may_be_early {
                return Err(format!("{} was replaced early, although {} may return", old.name(), node.name));
            }
        }

        Ok(())
    }
}
