//! No request enters an attempt after its gate was closed.

use super::Invariant;
use crate::world::{Fact, Key, World};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Gate {
    closed: BTreeSet<(usize, u64, Key)>,
}

impl Invariant for Gate {
    fn name(&self) -> &'static str {
        "gate"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        match fact {
            Fact::GateClosed { node, key } => {
                self.closed.insert((*node, world.nodes[*node].boot, *key));
            }
            Fact::Signalled { node, key, .. }
                if !self.closed.contains(&(*node, world.nodes[*node].boot, *key)) =>
            {
                return Err(format!("{}@{} was signalled and its gate was open", key.0, key.1));
            }
            Fact::Admitted { node, key } if self.closed.contains(&(*node, world.nodes[*node].boot, *key)) => {
                return Err(format!(
                    "{}@{} was entered on node-{} after its gate was closed",
                    key.0,
                    key.1,
                    node + 1
                ));
            }
            _ => {}
        }

        Ok(())
    }
}
