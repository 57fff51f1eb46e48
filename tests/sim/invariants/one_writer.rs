//! A volume has one writer: no two instances have it in the state, and no two containers on a node. The
//! runtime's own check is not simulated, so this holds through the scheduler alone.

use super::{Invariant, placed, spec_of};
use crate::world::{Fact, Key, World};
use nodectl::model::ClusterState;
use nodectl::model::app::volume::VolumeKey;
use nodectl::model::ids::InstanceId;
use nodectl::model::instance::{Instance, Phase};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct OneWriter {
    /// The volumes of every instance that was ever placed.
    mounts: BTreeMap<InstanceId, Vec<VolumeKey>>,
}

impl Invariant for OneWriter {
    fn name(&self) -> &'static str {
        "one_writer"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        match fact {
            Fact::Committed { before, after, .. } => {
                placed(before, after).try_for_each(|new| self.check_placement(after, new))?;
                self.check_locations(after)
            }
            Fact::ContainerStarted { node, key } => self.check_start(world, *node, *key),
            _ => Ok(()),
        }
    }
}

impl OneWriter {
    fn check_placement(&mut self, state: &ClusterState, new: &Instance) -> Result<(), String> {
        let names = spec_of(state, new).into_iter().flat_map(|spec| spec.volumes());
        let key = |name: &str| VolumeKey { app: new.app.clone(), name: name.into(), slot: new.slot };
        self.mounts.insert(new.id, names.map(key).collect());

        for other in
            state.instances_of(&new.app).filter(|i| i.id != new.id && i.observed.phase != Phase::Stopped)
        {
            if let Some(volume) = self.shared(new.id, other.id) {
                return Err(format!("{} was placed while {} has {volume}", new.name(), other.name()));
            }
        }
        Ok(())
    }

    /// A volume is neither moved nor removed under its instance.
    fn check_locations(&self, state: &ClusterState) -> Result<(), String> {
        for instance in state.instances().filter(|i| i.observed.phase != Phase::Stopped) {
            let is_away =
                |key: &&VolumeKey| state.volumes.get(*key).is_none_or(|record| record.node != instance.node);
            if let Some(volume) = self.mounts.get(&instance.id).into_iter().flatten().find(is_away) {
                return Err(format!("{volume} is not on the node of {}", instance.name()));
            }
        }
        Ok(())
    }

    fn check_start(&self, world: &World, node: usize, key: Key) -> Result<(), String> {
        let containers = world.nodes[node].containers.iter();
        for (other, _) in containers.filter(|(other, container)| **other != key && container.exit.is_none()) {
            if let Some(volume) = self.shared(key.0, other.0) {
                return Err(format!(
                    "{}@{} started while {}@{} has {volume}",
                    key.0, key.1, other.0, other.1
                ));
            }
        }

        Ok(())
    }

    fn shared(&self, one: InstanceId, other: InstanceId) -> Option<&VolumeKey> {
        let others = self.mounts.get(&other)?;
        self.mounts.get(&one)?.iter().find(|volume| others.contains(volume))
    }
}
