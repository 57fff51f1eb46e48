//! Finds the peers that this proxy watches: those with backends, named instances or an outside service.

use nodectl_model::ids::NodeId;
use nodectl_model::routes::internal::Internal;
use nodectl_model::routes::{BackendLocation, RoutingTable, Service, TableDelta};
use std::collections::{BTreeMap, BTreeSet};

/// Counts a table's references to each node, so that a delta needs no pass over the other apps.
#[derive(Debug, Default)]
pub struct MonitoredPeers {
    own: Option<NodeId>,
    references: BTreeMap<NodeId, i64>,
}

impl MonitoredPeers {
    pub fn of(table: &RoutingTable) -> Self {
        let mut peers = Self { own: table.node, references: BTreeMap::new() };
        peers.count(table.services.values(), table.internal.values(), 1);
        peers
    }

    /// Follows a delta that is about to be applied to `table`.
    pub fn follow(&mut self, table: &RoutingTable, delta: &TableDelta) {
        let old_services = delta.changed.keys().chain(&delta.removed);
        let old_apps = delta.internal_changed.keys().chain(&delta.internal_removed);
        self.count(
            old_services.filter_map(|key| table.services.get(key)),
            old_apps.filter_map(|key| table.internal.get(key)),
            -1,
        );
        self.count(delta.changed.values(), delta.internal_changed.values(), 1);

        self.references.retain(|_, count| *count > 0);
        self.own = delta.node;
    }

    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.references.keys().copied().filter(|node| self.own != Some(*node)).collect()
    }

    fn count<'a>(
        &mut self,
        services: impl Iterator<Item = &'a Service>,
        apps: impl Iterator<Item = &'a Internal>,
        step: i64,
    ) {
        let mut add = |node: NodeId| *self.references.entry(node).or_default() += step;
        for service in services {
            for backend in &service.backends {
                if let BackendLocation::On(node) = backend.place {
                    add(node);
                }
            }
            if let Some(node) = service.outside.as_ref().and_then(|outside| outside.node) {
                add(node);
            }
        }
        for (_, node) in apps.flat_map(|app| app.slots.values()).filter_map(|slot| slot.instance) {
            add(node);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::{
        AppKey, AppName, InstanceId, ProcessKey, ProcessName, ReleaseNumber, TenantName,
    };
    use nodectl_model::routes::Backend;

    /// Has each app with one backend on its node.
    fn table_of(apps: &[(&str, u128)]) -> RoutingTable {
        let mut table = RoutingTable::default();
        for (name, node) in apps {
            let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new(name).unwrap() };
            let key = ProcessKey { app, process: ProcessName::new("web").unwrap() };
            let place = BackendLocation::On(NodeId(*node));
            let backend = Backend { instance: InstanceId(1), attempt: 1, place, release: ReleaseNumber(1) };
            table.services.insert(key, Service { backends: vec![backend], ..Service::default() });
        }
        table
    }

    #[test]
    fn peer_is_monitored_until_its_last_backend_leaves() {
        let mut table = table_of(&[("a", 2), ("b", 2)]);
        let mut peers = MonitoredPeers::of(&table);

        for (next, expected) in [
            (table_of(&[("a", 3), ("b", 2)]), vec![NodeId(2), NodeId(3)]),
            (table_of(&[("a", 3)]), vec![NodeId(3)]),
            (table_of(&[("a", 2), ("c", 4)]), vec![NodeId(2), NodeId(4)]),
        ] {
            peers.follow(&table, &table.difference(&next));
            assert_eq!(Vec::from_iter(peers.nodes()), expected);
            table = next;
        }
    }
}
