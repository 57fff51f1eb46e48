//! Nothing is placed where the same already stands: same slot, release and generation, wanted,
//! on a node that may keep it.

use crate::invariants::{Invariant, placed};
use crate::world::{Fact, World};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::instance::{Desired, Instance, Phase};

#[derive(Default)]
pub struct Doubles;

impl Invariant for Doubles {
    fn name(&self) -> &'static str {
        "doubles"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { before, after, .. } = fact else { return Ok(()) };
        for new in placed(before, after) {
            let stays = |i: &Instance| {
                after.nodes.get(&i.node).is_some_and(|n| {
                    let is_handed_over = n.health.handover.iter().any(|it| it.instances.contains(&i.id));
                    n.status == NodeStatus::Up && !n.draining && !is_handed_over
                })
            };
            let double = after.instances_of(&new.app).find(|i| {
                i.id != new.id
                    && (&i.process, i.slot, i.release) == (&new.process, new.slot, new.release)
                    && i.generation >= new.generation
                    && i.desired == Desired::Run
                    && i.observed.phase != Phase::Stopped
                    && !i.superseded
                    && stays(i)
            });

            if let Some(double) = double {
                return Err(format!("{} was placed as {} though {} is there", new.name(), new.id, double.id));
            }
        }

        let _ = world;
        Ok(())
    }
}
