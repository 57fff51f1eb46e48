//! Whoever was admitted before a stop has its time: the node waits for those inside, as long
//! as its drain and the process's grace allow, before it signals.

use super::Invariant;
use crate::node::DRAIN;
use crate::world::{Fact, World};

#[derive(Default)]
pub struct Drained;

impl Invariant for Drained {
    fn name(&self) -> &'static str {
        "drained"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Signalled { node, key, waited_ms, grace_ms, inside } = fact else { return Ok(()) };
        let owed = (*grace_ms).max(DRAIN.as_millis() as u64);
        if *inside > 0 && *waited_ms < owed {
            return Err(format!(
                "{}@{} on node-{} was signalled after {waited_ms} of {owed} ms with {inside} requests inside",
                key.0,
                key.1,
                node + 1
            ));
        }

        let _ = world;
        Ok(())
    }
}
