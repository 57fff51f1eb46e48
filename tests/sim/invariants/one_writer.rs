//! A volume has one writer: no two instances have it in the state, and no two containers on a node. The
//! runtime's own check is not simulated, so this holds through the scheduler alone. Only instances that all
//! share a volume may have it together.

use super::{Invariant, placed, spec_of};
use crate::world::{Fact, Key, World};
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::ids::InstanceId;
use nodectl_model::instance::{Instance, Phase};
use std::collections::BTreeMap;

#[derive(Default)]
pub struct OneWriter {
    /// The volumes of every instance that was ever placed, each with whether it shares it.
    mounts: BTreeMap<InstanceId, BTreeMap<VolumeKey, bool>>,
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
        let mounts = spec_of(state, new).into_iter().flat_map(|spec| &spec.mounts);
        let volumes = mounts.filter_map(|it| Some((it.volume_key(&new.app, new.slot)?, it.is_shared())));
        self.mounts.insert(new.id, volumes.collect());

        for other in
            state.instances_of(&new.app).filter(|i| i.id != new.id && i.observed.phase != Phase::Stopped)
        {
            if let Some(volume) = self.contested(new.id, other.id) {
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
            if let Some(volume) =
                self.mounts.get(&instance.id).into_iter().flat_map(|it| it.keys()).find(is_away)
            {
                return Err(format!("{volume} is not on the node of {}", instance.name()));
            }
        }
        Ok(())
    }

    fn check_start(&self, world: &World, node: usize, key: Key) -> Result<(), String> {
        let containers = world.nodes[node].containers.iter();
        for (other, _) in containers.filter(|(other, container)| **other != key && container.exit.is_none()) {
            if let Some(volume) = self.contested(key.0, other.0) {
                return Err(format!(
                    "{}@{} started while {}@{} has {volume}",
                    key.0, key.1, other.0, other.1
                ));
            }
        }

        Ok(())
    }

    fn contested(&self, one: InstanceId, other: InstanceId) -> Option<&VolumeKey> {
        let others = self.mounts.get(&other)?;
        let mut volumes = self.mounts.get(&one)?.iter();
        let found = volumes.find(|(key, shares)| others.get(*key).is_some_and(|too| !(**shares && *too)));
        found.map(|(key, _)| key)
    }
}
