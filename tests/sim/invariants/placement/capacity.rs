//! The instances on a node never need more than its capacity.

use crate::invariants::{Invariant, placed};
use crate::world::{Fact, World};

#[derive(Default)]
pub struct Capacity;

impl Invariant for Capacity {
    fn name(&self) -> &'static str {
        "capacity"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { before, after, .. } = fact else { return Ok(()) };
        for instance in placed(before, after) {
            let Some(node) = after.nodes.get(&instance.node) else { continue };
            let used = after.used_on(node.id);
            if !node.capacity.covers(used) {
                return Err(format!("{} holds {used:?} and has {:?}", node.name, node.capacity));
            }
        }

        let _ = world;
        Ok(())
    }
}
