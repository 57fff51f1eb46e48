//! A node that is cordoned, drained or down gains nothing.

use crate::invariants::{Invariant, placed};
use crate::world::{Fact, World};

#[derive(Default)]
pub struct ClosedNodes;

impl Invariant for ClosedNodes {
    fn name(&self) -> &'static str {
        "closed_nodes"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { before, after, .. } = fact else { return Ok(()) };
        for instance in placed(before, after) {
            let node = before.nodes.get(&instance.node);
            if !node.is_some_and(|node| node.accepts_instances()) {
                return Err(format!("{} was placed on {node:?}", instance.name()));
            }
        }
        let _ = world;
        Ok(())
    }
}
