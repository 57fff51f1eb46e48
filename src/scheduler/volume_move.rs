//! Checks that a volume's instance could run on the node that the volume is about to move to.

use super::context::Context;
use super::placement::cordon::{self, Occupant};
use super::placement::destination::{self, Purpose};
use super::placement::filter::{self, Offer};
use super::placement::refusal;
use super::placement::requirements::PlacementRequirements;
use nodectl_model::ClusterState;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::variants::Platforms;
use nodectl_model::app::volume::{SHARED_SLOT, Source, VolumeKey, VolumeRecord};
use nodectl_model::app::{App, AppSpec, ProcessSpec};
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::resources::{Bytes, Resources};
use std::collections::BTreeMap;

/// The volumes that must be on the node of `key`: those that the same instance mounts and, through shared volumes,
/// those of other instances.
pub fn companions(state: &ClusterState, key: &VolumeKey) -> Vec<VolumeRecord> {
    let mut keys = vec![key.clone()];
    let mut next = 0;
    while let Some(key) = keys.get(next).cloned() {
        for other in Owner::all_of(state, &key).iter().flat_map(|owner| owner.volumes_beside(&key)) {
            if !keys.contains(&other) {
                keys.push(other);
            }
        }
        next += 1;
    }

    keys[1..]
        .iter()
        .filter_map(|key| state.volumes.get(key))
        .map(|record| VolumeRecord::clone(record))
        .collect()
}

/// Why an instance that mounts `key` could not start on `node`, given its volumes there. `None` if it could,
/// or if no app's release mounts the volume.
pub fn obstacle(state: &ClusterState, key: &VolumeKey, node: &Node) -> Option<String> {
    if node.is_disposable() {
        return Some(format!("{} is disposable, so it takes no volumes", node.name));
    }
    Owner::all_of(state, key).iter().find_map(|owner| obstacle_for(state, owner, key, node))
}

/// Like [`obstacle`], for volumes that move together. Their running instances must also fit together.
pub fn group_obstacle(state: &ClusterState, volumes: &[VolumeRecord], node: &Node) -> Option<String> {
    if let Some(reason) = volumes.iter().find_map(|record| obstacle(state, &record.key, node)) {
        return Some(reason);
    }

    let users = state.users_of_any(volumes.iter().map(|record| &record.key));
    let needed: u64 = users.iter().map(|user| state.need_of(user).memory_bytes).sum();
    let free = node.capacity.saturating_sub(state.used_on(node.id)).memory_bytes;
    (needed > free).then(|| {
        format!("its instances need {} of memory, and {} has {} free", Bytes(needed), node.name, Bytes(free))
    })
}

/// The nodes that accept instances, the best for a restored volume first. `claimed` has the bytes of memory that
/// the same restore already needs on each node.
pub fn restore_candidates<'a>(
    state: &'a ClusterState,
    key: &VolumeKey,
    claimed: &BTreeMap<NodeId, u64>,
) -> Vec<&'a Node> {
    destination::rank(state, key, Purpose::Restore(claimed))
}

/// Whether a started app mounts the volume.
pub(crate) fn is_wanted(state: &ClusterState, key: &VolumeKey) -> bool {
    Owner::all_of(state, key).iter().any(|owner| !owner.app.stopped)
}

/// The reason that only a person should move the volume.
pub(crate) fn tie_to_node(state: &ClusterState, key: &VolumeKey) -> Option<String> {
    Owner::all_of(state, key).iter().find_map(|owner| {
        let tie = if owner.process.placement.extent == Extent::Everywhere {
            "runs on every node"
        } else if owner.process.mounts.iter().any(|mount| matches!(mount.source, Source::Host { .. })) {
            "also mounts a host path"
        } else {
            return None;
        };
        Some(format!("{}/{} {tie}", owner.app.key, owner.name))
    })
}

fn obstacle_for<'a>(
    state: &'a ClusterState,
    owner: &Owner<'a>,
    key: &VolumeKey,
    node: &Node,
) -> Option<String> {
    let ctx = Context::new(state, state.now);

    let peers = owner.peers(state, key.slot).into_iter();
    let mut requirements =
        PlacementRequirements::of(&ctx, &owner.app.key, owner.name, owner.process, peers, &[]);
    requirements.platforms = owner.platforms;
    requirements.returns_to =
        cordon::node_with_data(&ctx, &owner.app.key, owner.process, key.slot, Occupant::UpToDate);
    if owner.app.stopped {
        // Its other processes have no location yet.
        requirements.relations.retain(|relation| relation.affinity.app != owner.app.key.app);
    }

    let offer = Offer { node, free: owner.free_on(state, node, key.slot) };
    filter::check(&requirements, &offer).err()?;
    let causes = refusal::refusal(&requirements, std::iter::once(offer)).causes().join("; ");
    Some(format!("{}/{}.{} could not start on {}: {causes}", owner.app.key, owner.name, key.slot, node.name))
}

/// The number of instances that a drain leaves on the node until its deadline, if any of them has volumes:
/// those with volumes, and those that run everywhere, which wait for all others to leave.
pub fn unmovable_instances(state: &ClusterState, node: NodeId) -> usize {
    let ctx = Context::new(state, state.now);
    state
        .instances_on(node)
        .filter(|i| {
            state.spec_of(i).is_some_and(|spec| spec.has_volumes() && !spec.once) || ctx.is_everywhere(i)
        })
        .count()
}

/// A process that mounts a volume in the release that its app runs, or would run if started.
pub(crate) struct Owner<'a> {
    pub app: &'a App,
    spec: &'a AppSpec,
    pub name: &'a ProcessName,
    pub process: &'a ProcessSpec,
    platforms: Platforms<'a>,
}

impl<'a> Owner<'a> {
    /// Several only for a shared volume.
    pub fn all_of(state: &'a ClusterState, key: &VolumeKey) -> Vec<Self> {
        let own = state.app(&key.app).map(|app| Self::in_app(state, app, key)).unwrap_or_default();
        if own.iter().any(|owner| !owner.process.shares_volume(&key.app, key)) {
            return own;
        }
        state.sharers_of(key).into_iter().flat_map(|app| Self::in_app(state, app, key)).collect()
    }

    fn in_app(state: &'a ClusterState, app: &'a App, key: &VolumeKey) -> Vec<Self> {
        let number = if app.deployment.is_some() { app.target } else { app.serving.or(app.target) };
        let Some(release) = number.and_then(|number| state.release(&app.key, number)) else {
            return Vec::new();
        };

        let (spec, platforms) = (&*release.spec, state.platforms_of(release));
        let mounting =
            spec.processes.iter().filter(|(_, process)| process.mounts_volume(&app.key, key.slot, key));
        mounting.map(|(name, process)| Self { app, spec, name, process, platforms }).collect()
    }

    /// The volumes of those of its instances that mount `key`.
    fn volumes_beside(&self, key: &VolumeKey) -> Vec<VolumeKey> {
        let app = &self.app.key;
        let slots = match self.process.shares_volume(app, key) {
            true => SHARED_SLOT..=self.app.count(self.name, self.process).max(SHARED_SLOT),
            false => key.slot..=key.slot,
        };
        let mounts = &self.process.mounts;
        slots.flat_map(|slot| mounts.iter().filter_map(move |mount| mount.volume_key(app, slot))).collect()
    }

    /// The nodes of the process's other slots.
    pub fn peers(&self, state: &'a ClusterState, slot: u32) -> Vec<&'a Node> {
        let mut slots = self.slots(state, self.name, self.process);
        slots.remove(&slot);
        slots.into_values().collect()
    }

    /// The wanted slots of one of the app's processes that have volumes, with their nodes.
    fn slots(
        &self,
        state: &'a ClusterState,
        name: &ProcessName,
        process: &ProcessSpec,
    ) -> BTreeMap<u32, &'a Node> {
        let last = if process.placement.extent == Extent::Count {
            self.app.count(name, process).saturating_add(state.skipped_slots(&self.app.key))
        } else {
            u32::MAX
        };
        let records = state.volumes_of(&self.app.key);
        let records =
            records.filter(|r| r.key.slot <= last && process.volumes().any(|name| name == r.key.name));
        records.filter_map(|record| Some((record.key.slot, &**state.nodes.get(&record.node)?))).collect()
    }

    /// The node's free capacity once the app's other slots with volumes there run, as they will after a start.
    fn free_on(&self, state: &'a ClusterState, node: &Node, slot: u32) -> Resources {
        let mut used = state.used_on(node.id);
        for instance in state.instances_on(node.id).filter(|instance| instance.app == self.app.key) {
            if self.app.stopped || state.spec_of(instance).is_some_and(ProcessSpec::has_volumes) {
                used = used.saturating_sub(state.need_of(instance));
            }
        }

        for (name, process) in &self.spec.processes {
            for (other, home) in self.slots(state, name, process) {
                if home.id == node.id && (name, other) != (self.name, slot) {
                    used = used.saturating_add(process.need());
                }
            }
        }
        node.capacity.saturating_sub(used)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::World;
    use nodectl_model::app::volume::{Mount, Source};

    #[test]
    fn instances_with_volumes_and_per_node_instances_are_unmovable() {
        let mut world = World::new();
        let capacity = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 64 << 30 };
        let node = world.add_node("node-1", "a", capacity);

        let web = ProcessSpec { count: 1, ..ProcessSpec::default() };
        let (mut db, mut logs) = (web.clone(), web.clone());
        let source = Source::Volume { name: "data".into(), size_bytes: None, is_separate: false };
        db.mounts.push(Mount { path: "/data".into(), read_only: false, source });
        logs.placement.extent = Extent::Everywhere;
        for (app, process) in [("web", web), ("db", db), ("logs", logs)] {
            let processes = BTreeMap::from([(ProcessName::new("main").unwrap(), process)]);
            world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
        }
        let plan = world.plan();
        world.apply(&plan);

        assert_eq!(world.state.instances_on(node).count(), 3);
        assert_eq!(unmovable_instances(&world.state, node), 2);
    }
}
