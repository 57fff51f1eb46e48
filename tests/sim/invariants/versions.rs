//! No consumer of views goes back in time: within a life of the process for an agent, within
//! one of the machine for a proxy.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::ids::ViewVersion;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Versions {
    agents: BTreeMap<(usize, u64), ViewVersion>,
    proxies: BTreeMap<(usize, u64), ViewVersion>,
}

impl Invariant for Versions {
    fn name(&self) -> &'static str {
        "versions"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let _ = world;
        let (held, who, version) = match fact {
            Fact::Viewed { node, life, version } => (self.agents.entry((*node, *life)), node, version),
            Fact::Tabled { node, boot, version } => (self.proxies.entry((*node, *boot)), node, version),
            _ => return Ok(()),
        };
        let held = held.or_default();
        if version < held {
            return Err(format!("node-{} went from {held:?} back to {version:?}", who + 1));
        }

        *held = *version;
        Ok(())
    }
}
