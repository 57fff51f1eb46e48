//! Nothing is stopped that the cluster wants: what was once to stop is never wanted again, so
//! a view that is true, however old, never says so of a wanted one.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::instance::Desired;

#[derive(Default)]
pub struct Wanted;

impl Invariant for Wanted {
    fn name(&self) -> &'static str {
        "wanted"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Stopping { node, key } = fact else { return Ok(()) };
        match world.log.truth.instance(key.0) {
            Some(i) if i.desired == Desired::Run && i.node == world.id_of(*node) => {
                Err(format!("node-{} stops {} ({}), which is wanted", node + 1, i.name(), i.id))
            }
            _ => Ok(()),
        }
    }
}
