//! An exclusive process never runs twice, not even where nobody sees it.

use super::{Invariant, placed};
use crate::world::{Fact, World};
use nodectl_model::ids::{InstanceId, ProcessKey};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Exclusive {
    /// Every instance of an exclusive process that was ever placed.
    known: BTreeMap<InstanceId, ProcessKey>,
}

impl Invariant for Exclusive {
    fn name(&self) -> &'static str {
        "exclusive"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        match fact {
            Fact::Committed { before, after, .. } => {
                for new in placed(before, after) {
                    let release = after.release(&new.app, new.release);
                    let spec = release.and_then(|release| release.spec.processes.get(&new.process));
                    if spec.is_some_and(|spec| spec.placement.exclusive) {
                        self.known.insert(new.id, new.process_key());
                    }
                }
                Ok(())
            }
            Fact::ContainerStarted { node, key } => {
                let Some(process) = self.known.get(&key.0) else { return Ok(()) };
                for (other, at) in world.nodes.iter().zip(0..) {
                    let runs = other.containers.iter().filter(|(_, c)| c.exit.is_none()).map(|(key, _)| key);
                    let mut twins = runs.filter(|it| (at, **it) != (*node, *key));
                    if let Some(twin) = twins.find(|it| self.known.get(&it.0) == Some(process)) {
                        return Err(format!(
                            "{process} runs as {}@{} on node-{} while {}@{} runs on {}",
                            key.0,
                            key.1,
                            node + 1,
                            twin.0,
                            twin.1,
                            other.name
                        ));
                    }
                }

                Ok(())
            }
            _ => Ok(()),
        }
    }
}
