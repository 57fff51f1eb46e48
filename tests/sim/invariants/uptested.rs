//! An instance with uptests is ready only after they have passed, through any restart of its node.

use super::Invariant;
use crate::world::{Fact, World};
use nodectl_model::ids::InstanceId;
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Uptested {
    passed: BTreeSet<InstanceId>,
}

impl Invariant for Uptested {
    fn name(&self) -> &'static str {
        "uptested"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        match fact {
            Fact::UptestsPassed { instance } => _ = self.passed.insert(*instance),
            Fact::Committed { before, after, .. } if world.has_bad_nodes() => {
                for instance in before.instances_differing(after).filter(|i| i.observed.ready) {
                    let release = after.release(&instance.app, instance.release);
                    let process = release.and_then(|release| release.spec.processes.get(&instance.process));
                    if process.is_some_and(|p| p.uptests.is_some()) && !self.passed.contains(&instance.id) {
                        return Err(format!("{} ({}) is ready and untested", instance.name(), instance.id));
                    }
                }
            }
            _ => {}
        }

        Ok(())
    }
}
