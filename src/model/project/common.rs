//! The part of the routing table shared by all nodes, computed once per change. Each node's table
//! then adds the addresses of local backends, omits the node from its peers, and sets its zone.
//!
//! ```text
//!   ClusterState ─ Changed::between ─► CommonTable::follow        once a state
//!   two CommonTables ─ difference(node) ─► TableDelta             for each stream: what changed, no more
//! ```
//! `project::routing_table` is the reference implementation; a property test
//! (`scheduler::tests::properties_shared`) checks that both give the same result.

use super::routing::in_order;
use super::{AppPart, Standing, app_part, peer};
use crate::ids::{AppKey, NodeId, ProcessKey, ProcessName, ViewVersion};
use crate::instance::{Desired, Instance};
use crate::routes::{Peer, RoutingTable, Rule, TableDelta};
use crate::state::ClusterState;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The differences between two states that affect projections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changed {
    /// Apps whose rules, services or backends may have changed.
    pub apps: BTreeSet<AppKey>,
    /// Nodes whose peer entries may have changed.
    pub nodes: BTreeSet<NodeId>,
    /// Nodes whose assignments may have changed.
    pub assigned: BTreeSet<NodeId>,
}

impl Changed {
    /// Diffs the persistent maps, skipping shared structure. Correct for any two states, even across a
    /// snapshot install. The cost is proportional to the change, and no change tracking is needed.
    pub fn between(old: &ClusterState, new: &ClusterState) -> Self {
        let mut changed = Changed::default();
        if crate::ingress::domain_differs(old, new) {
            changed.apps.extend(new.apps.keys().cloned());
        }
        changed.apps.extend(differing(&old.apps, &new.apps).map(|(key, _)| key.clone()));
        // The cache is bypassed until the end of a deployment's watch, which can move.
        changed.apps.extend(differing(&old.deployments, &new.deployments).map(|((app, _), _)| app.clone()));
        changed.apps.extend(new.policy_changes_since(old));
        changed.nodes.extend(differing(&old.nodes, &new.nodes).map(|(id, _)| *id));

        // An outside service loses a server whose address a node has gained.
        if !changed.nodes.is_empty() {
            changed.apps.extend(new.declared_service_keys());
        }

        // A stopping instance is waited for only while its node is up.
        let leaving = changed.nodes.iter().flat_map(|node| new.instances_on(*node));
        let leaving = leaving.filter(|instance| instance.desired == Desired::Stop);
        changed.apps.extend(leaving.map(|instance| instance.app.clone()));

        for instance in old.instances_differing(new) {
            changed.apps.insert(instance.app.clone());
            changed.assigned.insert(instance.node);
        }

        for ((app, number), _) in differing(&old.releases, &new.releases) {
            changed.apps.insert(app.clone());
            let is_of = |instance: &&Arc<Instance>| instance.release == *number;
            changed.assigned.extend(new.instances_of(app).filter(is_of).map(|instance| instance.node));
        }

        for (key, _) in differing(&old.databases, &new.databases) {
            changed.apps.insert(key.clone());
            changed.assigned.extend(new.instances_of(key).map(|instance| instance.node));
        }

        // Assignments have the present attachments and passwords of databases.
        let mut tenants = BTreeSet::new();
        for (key, _) in differing(&old.databases, &new.databases) {
            let before = old.database(key).map(|it| (&it.attachments, &it.own.attached));
            let after = new.database(key).map(|it| (&it.attachments, &it.own.attached));
            if before != after {
                tenants.insert(&key.tenant);
            }
        }
        let secrets = differing(&old.secrets, &new.secrets).map(|(id, _)| id);
        tenants.extend(secrets.filter(|id| new.database_with_secret(id).is_some()).map(|id| &id.tenant));
        for app in tenants.into_iter().flat_map(|tenant| new.apps_of(tenant)) {
            changed.assigned.extend(new.instances_of(&app.key).map(|instance| instance.node));
        }

        changed.assigned.extend(differing(&old.volumes, &new.volumes).map(|(_, record)| record.node));
        changed.assigned.extend(differing(&old.trash, &new.trash).map(|(_, deleted)| deleted.record.node));
        changed
    }
}

/// The entries that differ between two maps. A replaced value yields both versions.
pub fn differing<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    old.diff(new).flat_map(|item| {
        let (old, new) = match item {
            DiffItem::Add(key, value) => (None, Some((key, value))),
            DiffItem::Update { old, new } => (Some(old), Some(new)),
            DiffItem::Remove(key, value) => (Some((key, value)), None),
        };
        old.into_iter().chain(new)
    })
}

/// The base of all nodes' tables. Cheap to clone: what did not change is shared with the one
/// before it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CommonTable {
    parts: OrdMap<AppKey, Arc<AppPart>>,
    /// The rules of all parts, in matching order.
    rules: Arc<Vec<Rule>>,
    /// Every node of the cluster.
    nodes: OrdMap<NodeId, Arc<Peer>>,
}

impl CommonTable {
    pub fn of(state: &ClusterState) -> Self {
        let mut table = CommonTable::default();
        table.follow(state, &Changed::between(&ClusterState::default(), state));
        table
    }

    /// Recomputes the parts that `changed` names. Parts that come out equal keep their allocation.
    pub fn follow(&mut self, state: &ClusterState, changed: &Changed) {
        let mut has_new_rules = false;
        for key in &changed.apps {
            let new = app_part(state, key).map(Arc::new);
            let old = self.parts.get(key);
            if old == new.as_ref() {
                continue;
            }
            has_new_rules |= old.map(|part| &part.rules) != new.as_ref().map(|part| &part.rules);
            match new {
                Some(part) => self.parts.insert(key.clone(), part),
                None => self.parts.remove(key),
            };
        }

        if has_new_rules {
            let all = self.parts.values().flat_map(|part| part.rules.iter().cloned());
            self.rules = Arc::new(in_order(all.collect()));
        }

        for id in &changed.nodes {
            match state.nodes.get(id).map(|node| peer(node)) {
                None => drop(self.nodes.remove(id)),
                Some(new) if self.nodes.get(id).is_some_and(|old| **old == new) => {}
                Some(new) => drop(self.nodes.insert(*id, Arc::new(new))),
            }
        }
    }

    /// Whether it is a node of the cluster.
    pub fn has_node(&self, node: NodeId) -> bool {
        self.nodes.contains_key(&node)
    }

    /// The whole table of one node.
    pub fn table(&self, node: NodeId, version: ViewVersion) -> RoutingTable {
        let services = self.parts.iter().flat_map(|(app, part)| services(app, part));
        RoutingTable {
            version,
            rules: Vec::clone(&self.rules),
            services: services.map(|(key, standing)| (key, standing.seen_from(node))).collect(),
            node: Some(node),
            zone: self.nodes.get(&node).map(|own| own.zone.clone()),
            subnet: self.nodes.get(&node).map(|own| own.endpoints.subnet).unwrap_or_default(),
            peers: self.peers_of(node),
            internal: self.parts.iter().map(|(app, part)| (app.clone(), part.internal.clone())).collect(),
        }
    }

    /// The delta from the node's table in `self`, at version `base`, to its table in `newer`.
    ///
    /// `None` if no node's table changed. If only another node's table changed, the delta carries just the
    /// version. Versions thus advance together on all nodes, and proxies can tell whose table is newer.
    pub fn difference(
        &self,
        newer: &CommonTable,
        node: NodeId,
        base: ViewVersion,
        version: ViewVersion,
    ) -> Option<TableDelta> {
        let mut delta = TableDelta {
            base,
            version,
            node: Some(node),
            zone: newer.nodes.get(&node).map(|own| own.zone.clone()),
            subnet: newer.nodes.get(&node).map(|own| own.endpoints.subnet).unwrap_or_default(),
            ..TableDelta::default()
        };

        let mut has_changed = false;
        for item in self.parts.diff(&newer.parts) {
            has_changed = true;
            match item {
                DiffItem::Add(app, part) => {
                    delta.internal_changed.insert(app.clone(), part.internal.clone());
                    delta.changed.extend(services(app, part).map(|(key, s)| (key, s.seen_from(node))));
                }
                DiffItem::Remove(app, part) => {
                    delta.internal_removed.push(app.clone());
                    delta.removed.extend(services(app, part).map(|(key, _)| key));
                }
                DiffItem::Update { old: (app, old), new: (_, new) } => {
                    if old.internal != new.internal {
                        delta.internal_changed.insert(app.clone(), new.internal.clone());
                    }

                    let gone = services(app, old).filter(|(key, _)| !new.services.contains_key(&key.process));
                    delta.removed.extend(gone.map(|(key, _)| key));
                    for (key, standing) in services(app, new) {
                        let service = standing.seen_from(node);
                        if old.services.get(&key.process).map(|old| old.seen_from(node))
                            != Some(service.clone())
                        {
                            delta.changed.insert(key, service);
                        }
                    }
                }
            }
        }

        if !Arc::ptr_eq(&self.rules, &newer.rules) && self.rules != newer.rules {
            has_changed = true;
            delta.rules = Some(Vec::clone(&newer.rules));
        }

        let mut moved = differing(&self.nodes, &newer.nodes).map(|(id, _)| *id).peekable();
        has_changed |= moved.peek().is_some();
        if moved.any(|id| id != node) {
            delta.peers = Some(newer.peers_of(node));
        }

        has_changed.then_some(delta)
    }

    fn peers_of(&self, node: NodeId) -> BTreeMap<NodeId, Peer> {
        let others = self.nodes.iter().filter(|(id, _)| **id != node);
        others.map(|(id, peer)| (*id, Peer::clone(peer))).collect()
    }
}

fn services<'a>(app: &'a AppKey, part: &'a AppPart) -> impl Iterator<Item = (ProcessKey, &'a Standing)> {
    let key = |process: &ProcessName| ProcessKey { app: app.clone(), process: process.clone() };
    part.services.iter().map(move |(process, standing)| (key(process), standing))
}
