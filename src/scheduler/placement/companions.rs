//! Finds the nodes of an app's project and databases, where its connections to them bypass the proxy.

use super::requirements::Placed;
use nodectl_model::ClusterState;
use nodectl_model::app::ProcessSpec;
use nodectl_model::cluster::features::LEVEL_5;
use nodectl_model::ids::{AppKey, NodeId, ProcessName};
use nodectl_model::instance::{Desired, Phase};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct Companions {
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
        let applies = state.feature_level >= LEVEL_5 && !spec.placement.extent.follows_nodes();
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
        Self { nodes, is_single: app.count(process, spec) <= 1 }
    }
}

/// The nodes of an app's instances. Of a Postgres database, only the primary counts.
fn nodes_of(state: &ClusterState, key: &AppKey) -> Vec<NodeId> {
    let primary = state.database(key).and_then(|database| database.roles.primary);
    let running = state
        .instances_of(key)
        .filter(|it| it.desired == Desired::Run && it.observed.phase != Phase::Stopped);
    running.filter(|it| primary.is_none_or(|primary| primary.slot == it.slot)).map(|it| it.node).collect()
}
