//! Publishes this node's routing table to its proxy, with the agent's observations laid over the cluster's view.
//! Only the entries that have changed are compared and copied.

use nodectl_agent::Agent;
use nodectl_agent::reporter::Sightings;
use nodectl_model::ids::{ProcessKey, ViewVersion};
use nodectl_model::instance::Desired;
use nodectl_model::project::{Assignment, Assignments};
use nodectl_model::routes::{Backend, BackendLocation, RoutingTable, Service, TableDelta};
use nodectl_proxy::{ChangedEntries, Supervisor};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Publishes the table whenever the cluster's view or the agent's observations change it.
///
/// `part` finds the table and assignments in `receiver`, if any have arrived, and the sender records its changes in
/// `changed_entries`. `timeout` is how long to wait for the agent's instance reports to reach the cluster, which needs a
/// quorum. `on_layout` gets each table with a new layout.
pub(super) async fn publish<T>(
    mut receiver: watch::Receiver<T>,
    part: fn(&T) -> Option<(&RoutingTable, &Assignments)>,
    changed_entries: ChangedEntries,
    mut agent: Agent,
    timeout: Duration,
    proxy: Arc<Supervisor>,
    on_layout: impl Fn(&RoutingTable),
) -> anyhow::Result<()> {
    // A node that was offline has a stale view of the others until it hears from them.
    let _ = tokio::time::timeout(timeout, agent.settled()).await;
    agent.stepped().await;

    let mut seen = agent.seen();
    let mut served = proxy.served();
    let published = proxy.tables();
    loop {
        let held = served.borrow_and_update().unwrap_or_default();
        let delta = {
            let view = receiver.borrow_and_update();
            let seen = seen.borrow_and_update();
            part(&view).and_then(|(table, assigned)| {
                let sighted = sighted_services(table, assigned, &seen);
                next_delta(published.borrow().as_deref(), table, &changed_entries, sighted, held)
            })
        };
        if let Some(delta) = delta {
            let keeps_layout = published.borrow().as_ref().is_some_and(|last| last.keeps_layout(&delta));
            proxy.publish_delta(delta)?;
            if !keeps_layout && let Some(table) = published.borrow().as_deref() {
                on_layout(table);
            }
        }

        let changed = tokio::select! {
            changed = receiver.changed() => changed,
            changed = seen.changed() => changed,
            changed = served.changed() => changed,
        };
        if changed.is_err() {
            return Ok(());
        }
    }
}

/// The services that the agent's observations correct, so that an instance restarted while no server or quorum was
/// reachable is served at its new address.
pub(super) fn sighted_services(
    table: &RoutingTable,
    assigned: &Assignments,
    seen: &Sightings,
) -> BTreeMap<ProcessKey, Service> {
    let mut services = BTreeMap::new();
    for Assignment { instance, .. } in &assigned.instances {
        let Some(now) = seen.get(&instance.id) else { continue };
        if (now.attempt, now.step) <= (instance.observed.attempt, instance.observed.step) {
            continue;
        }

        // A database member belongs to the services of its role, whatever its process.
        let mut of_app = table.services.iter().filter(|(key, _)| key.app == instance.app);
        let own = of_app.find(|(key, service)| match &service.chosen {
            Some(chosen) => chosen.contains(&instance.id),
            None => key.process == instance.process,
        });
        let Some((key, listed)) = own else { continue };
        let service: &mut Service = services.entry(key.clone()).or_insert_with(|| listed.clone());
        service.backends.retain(|backend| backend.instance != instance.id);

        let is_wanted = instance.desired == Desired::Run;
        match now.address.filter(|_| now.ready && is_wanted) {
            Some(address) => service.backends.push(Backend {
                instance: instance.id,
                attempt: now.attempt,
                place: BackendLocation::Here(address),
                release: instance.release,
            }),
            None => service.expected |= is_wanted,
        }
        service.backends.sort_by_key(|backend| backend.instance);
    }

    services
}

/// The change from `last` to `table` with its `sighted` services, in a version that the proxy accepts; `None` if there is
/// nothing new to publish. `last` was published in this run of the node, `served` possibly in an earlier one.
/// The caller must apply the result to `last`.
pub(super) fn next_delta(
    last: Option<&RoutingTable>,
    table: &RoutingTable,
    changed_entries: &ChangedEntries,
    sighted: BTreeMap<ProcessKey, Service>,
    served: ViewVersion,
) -> Option<TableDelta> {
    table.node?;
    let none = RoutingTable::default();
    let base = last.unwrap_or(&none);
    let mut delta = changed_entries.difference(base, table);
    let overlaid = sighted.keys().cloned().collect();
    for (key, service) in sighted {
        if base.services.get(&key) == Some(&service) {
            delta.changed.remove(&key);
        } else {
            delta.changed.insert(key, service);
        }
    }

    let before = base.version.max(served);
    if table.version <= before {
        let is_known =
            base.keeps_layout(&delta) && delta.changed.is_empty() && delta.internal_changed.is_empty();
        let is_of_that_view = ViewVersion { own: 0, ..before } == table.version;
        if is_known || !is_of_that_view {
            return None;
        }
        delta.version = ViewVersion { own: before.own + 1, ..table.version };
    }

    // An observation may end without a change of `table`.
    changed_entries.reset_to(overlaid);
    Some(delta)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodectl_model::ids::NodeId;
    use nodectl_model::project;

    fn at(index: u64) -> ViewVersion {
        ViewVersion { incarnation: 1, index, own: 0 }
    }

    /// The table that the proxy gets next.
    fn numbered(
        table: RoutingTable,
        last: Option<&RoutingTable>,
        served: ViewVersion,
    ) -> Option<RoutingTable> {
        let mut next = last.cloned().unwrap_or_default();
        next.apply(next_delta(last, &table, &ChangedEntries::default(), BTreeMap::new(), served)?).unwrap();
        Some(next)
    }

    #[test]
    fn table_from_local_observations_matches_the_server_table() {
        use nodectl_model::app::{AppSpec, ProcessSpec};
        use nodectl_model::ids::ProcessName;
        use nodectl_model::instance::Phase;
        use nodectl_model::resources::Resources;
        use nodectl_scheduler::testing::World;

        let mut world = World::new();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        let [node, _] = [("one", "a"), ("two", "b")].map(|(name, zone)| world.add_node(name, zone, capacity));
        let web = ProcessSpec { count: 4, port: Some(8080), ..ProcessSpec::default() };
        let processes = [(ProcessName::new("web").unwrap(), web)].into();
        world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);

        for _ in 0..5 {
            let plan = world.plan();
            world.apply(&plan);
        }

        let address = |last: u64| Some(([10, 0, 0, last as u8], 8080).into());
        let ids: Vec<_> = world.state.instances().map(|instance| instance.id).collect();
        for id in ids {
            world.report(id, |seen| {
                (seen.attempt, seen.phase, seen.ready) = (1, Phase::Running, true);
                seen.address = address(id.0);
            });
        }

        let own = world.state.instances_on(node).next().expect("one is here").id;
        let (table, assigned) =
            (project::routing_table(&world.state, node), project::assignments(&world.state, node));
        let seen = |attempt, step, ready| {
            let sighting = nodectl_agent::reporter::Sighting { attempt, step, ready, address: address(99) };
            let sighted = sighted_services(&table, &assigned, &Sightings::from([(own, sighting)]));
            let changed = ChangedEntries::default();
            let mut next = table.clone();
            if let Some(delta) = next_delta(Some(&table), &table, &changed, sighted.clone(), table.version) {
                next.apply(delta).unwrap();
            }
            assert_eq!(
                next_delta(Some(&next), &table, &changed, sighted, next.version),
                None,
                "published twice"
            );

            let mut unobserved = next.clone();
            if let Some(delta) = next_delta(Some(&next), &table, &changed, BTreeMap::new(), next.version) {
                unobserved.apply(delta).unwrap();
            }
            assert_eq!(unobserved.services, table.services, "the observation has ended");
            next
        };
        assert_eq!(seen(1, 0, true), table, "older than what was told");

        let backends = |table: &RoutingTable| table.services.values().next().expect("one").backends.len();
        assert_eq!(backends(&seen(2, 1, false)), backends(&table) - 1);
        world.report(own, |seen| {
            (seen.attempt, seen.step) = (2, 1);
            seen.address = address(99);
        });

        let heard = project::routing_table(&world.state, node);
        assert_ne!(heard.services, table.services);
        assert_eq!(seen(2, 1, true).services, heard.services);
    }

    #[test]
    fn worker_local_table_version_is_superseded_by_any_server_update() {
        let table = |index, zone: &str| RoutingTable {
            version: at(index),
            node: Some(NodeId(1)),
            zone: Some(nodectl_model::ids::Zone::new(zone).unwrap()),
            ..RoutingTable::default()
        };

        let first = numbered(table(5, "a"), None, ViewVersion::default()).expect("the proxy has none");
        assert_eq!(first.version, at(5));
        assert_eq!(numbered(table(5, "a"), Some(&first), at(5)), None);

        let own = numbered(table(5, "b"), Some(&first), at(5)).expect("it is another");
        assert_eq!(own.version, ViewVersion { own: 1, ..at(5) });

        // After a node restart, the proxy still has that version.
        let next = numbered(table(5, "b"), None, own.version).expect("whether it is the same is not known");
        assert_eq!(next.version, ViewVersion { own: 2, ..at(5) });
        assert_eq!(numbered(table(4, "b"), None, own.version), None);
        assert_eq!(numbered(table(6, "b"), Some(&own), own.version).expect("news").version, at(6));
    }
}
