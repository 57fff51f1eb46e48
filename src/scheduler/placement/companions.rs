//! Finds the nodes of an app's project and databases, where its connections to them bypass the proxy.
//!
//! Deploys, rescheduling, drains and standbys all use this list. A companion that is on its way to another node
//! counts there, so a project that leaves a node one service at a time meets again.

use super::requirements::Placed;
use crate::extent;
use nodectl_model::ClusterState;
use nodectl_model::app::ProcessSpec;
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::ids::{AppKey, NodeId, ProcessName};
use nodectl_model::instance::{Desired, Instance, Phase};
use nodectl_model::operation::Plan;
use nodectl_model::resources::Resources;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Companions {
    pub apps: BTreeSet<AppKey>,
    /// The best node comes first.
    pub nodes: Vec<NodeId>,
    /// The process has one instance, so there is nothing to spread.
    pub is_single: bool,
}

impl Companions {
    pub fn of(
        state: &ClusterState,
        key: &AppKey,
        process: &ProcessName,
        spec: &ProcessSpec,
        placed: &[Placed<'_>],
    ) -> Self {
        let applies = !spec.placement.extent.follows_nodes();
        let Some(app) = state.app(key).filter(|_| applies) else { return Self::default() };
        let Some(release) = state.base_release(app) else { return Self::default() };

        let databases = release.spec.network.attached.values();
        let mut apps: BTreeSet<AppKey> =
            databases.map(|name| AppKey { tenant: key.tenant.clone(), app: name.clone() }).collect();
        if let Some(project) = release.spec.project_name() {
            for other in state.apps_of(&key.tenant).filter(|other| other.key != *key) {
                if state.membership_of(other).is_some_and(|it| it.name == *project) {
                    apps.insert(other.key.clone());
                }
            }
        }

        let mut counts: BTreeMap<NodeId, u32> = BTreeMap::new();
        for other in &apps {
            let planned = placed.iter().filter(|it| it.app == other).map(|it| it.node.id);
            for node in nodes_of(state, other).into_iter().chain(planned) {
                *counts.entry(node).or_default() += 1;
            }
        }

        if !spec.container.public_udp.is_empty() {
            // Its clients know the address of its present node.
            let own = state.instances_of(key).filter(|instance| instance.process == *process);
            counts.extend(own.map(|instance| (instance.node, u32::MAX)));
        }

        let mut nodes: Vec<NodeId> = counts.keys().copied().collect();
        nodes.sort_by_key(|node| Reverse(counts[node]));
        if nodes.iter().any(|node| is_vacated(state, *node)) {
            nodes.extend(common_destination(state, apps.iter().chain([key])));
        }
        Self { apps, nodes, is_single: app.count(process, spec) <= 1 }
    }
}

/// The nodes on which an app runs, or soon will. Of a Postgres database, only the primary counts.
fn nodes_of(state: &ClusterState, key: &AppKey) -> Vec<NodeId> {
    let primary = state.database(key).and_then(|database| database.roles.primary);
    let counts = |slot: u32| primary.is_none_or(|primary| primary.slot == slot);

    let mut nodes = Vec::new();
    for instance in running(state, key).filter(|it| counts(it.slot)) {
        let keys = state.spec_of(instance).map(|spec| spec.volume_keys(key, instance.slot));
        let volume = keys.iter().flatten().find_map(|key| state.volumes.get(key));
        nodes.push(volume.map_or(instance.node, |record| next_node(state, record)));
    }

    // An app has no instance at the end of a move.
    if nodes.is_empty() && state.app(key).is_some_and(|app| !app.stopped) {
        nodes.extend(
            state.volumes_of(key).find(|it| counts(it.key.slot)).map(|record| next_node(state, record)),
        );
    }
    nodes
}

/// The node of a volume after its drain or failover.
fn next_node(state: &ClusterState, record: &VolumeRecord) -> NodeId {
    if state.outage_of(record.node).is_some() {
        return state.standby_of(record).map_or(record.node, |standby| standby.node);
    }
    if !is_vacated(state, record.node) {
        return record.node;
    }

    let destination = state.active_operations().find_map(|operation| match operation.plan {
        Plan::VolumeMove(plan) if plan.contains(&record.key) => Some(plan.destination),
        _ => None,
    });
    destination.unwrap_or(record.node)
}

/// A node that suits all instances of `apps` that must move. Each app gets the same answer, so those that move at the
/// same moment agree.
fn common_destination<'k>(state: &ClusterState, apps: impl Iterator<Item = &'k AppKey>) -> Option<NodeId> {
    let leaving: Vec<&Instance> =
        apps.flat_map(|key| running(state, key)).filter(|it| is_vacated(state, it.node)).collect();
    let source = state.nodes.get(&leaving.iter().map(|it| it.node).min()?)?;
    let need =
        leaving.iter().map(|it| state.need_of(it)).fold(Resources::default(), Resources::saturating_add);

    let ranked = state.nodes.values().filter(|node| node.accepts_instances()).map(|node| {
        let specs = leaving.iter().filter_map(|it| state.spec_of(it));
        let excluded = specs.filter(|spec| !extent::matches(spec, node)).count();
        let free = node.capacity.saturating_sub(state.used_on(node.id));
        (excluded, !free.covers(need), node.zone != source.zone, Reverse(free.memory_bytes), node.id)
    });
    ranked.min().map(|(.., id)| id)
}

fn running<'a>(state: &'a ClusterState, key: &AppKey) -> impl Iterator<Item = &'a Instance> + use<'a> {
    let instances = state.instances_of(key).map(|instance| &**instance);
    instances.filter(|it| it.desired == Desired::Run && it.observed.phase != Phase::Stopped)
}

/// Whether the node is draining or down.
fn is_vacated(state: &ClusterState, node: NodeId) -> bool {
    state.nodes.get(&node).is_none_or(|node| node.draining || node.down_since.is_some())
}
