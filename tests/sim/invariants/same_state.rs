//! Every server that has applied as much has the same state: each outcome as it was the first
//! time, and the whole compared now and then.

use super::Invariant;
use crate::world::{Fact, World};

#[derive(Default)]
pub struct SameState;

impl Invariant for SameState {
    fn name(&self) -> &'static str {
        "same_state"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::ServerApplied { node, index, agrees } = fact else { return Ok(()) };
        if !agrees {
            return Err(format!("node-{} came to another outcome at {index}", node + 1));
        }
        let Some(server) = &world.nodes[*node].server else { return Ok(()) };

        let newest = server.state.index == world.log.truth.index;
        if newest && index % 32 == 0 && server.state != world.log.truth {
            return Err(format!("node-{} has another state at {index}", node + 1));
        }

        Ok(())
    }
}
