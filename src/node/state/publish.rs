//! Publishes the latest routing table to the proxy and the latest assignments to the agent.

use super::fallback::{self, Fallback};
use super::proxy_progress::TableProgress;
use nodectl_agent::Agent;
use nodectl_agent::reporter::Sightings;
use nodectl_model::ClusterState;
use nodectl_model::command::Touched;
use nodectl_model::ids::{NodeId, ViewVersion};
use nodectl_model::instance::Desired;
use nodectl_model::project::common::{Changed, CommonTable};
use nodectl_model::project::{self, Assignment, Assignments};
use nodectl_model::routes::{Backend, BackendLocation, RoutingTable};
use std::time::Duration;
use tokio::sync::watch;

/// A node's routing table and assignments.
pub type Told = (RoutingTable, Assignments);

/// Publishes this node's table and assignments from a server's own state to `to`, on every change, until the
/// store closes. `served` is the version that the proxy has.
pub async fn tables(
    views: nodectl_raft::Subscription,
    node: NodeId,
    served: watch::Receiver<Option<ViewVersion>>,
    to: watch::Sender<Option<Told>>,
) -> anyhow::Result<()> {
    let (_, no_fallback) = watch::channel(None);
    tables_with_progress(views, no_fallback, node, served, to, watch::Sender::default()).await
}

/// As [`tables`], but prefers a newer table from `fallback`, and reports each view that it has processed to `progress`.
pub(crate) async fn tables_with_progress(
    mut views: nodectl_raft::Subscription,
    mut fallback: Fallback,
    node: NodeId,
    served: watch::Receiver<Option<ViewVersion>>,
    to: watch::Sender<Option<Told>>,
    progress: watch::Sender<TableProgress>,
) -> anyhow::Result<()> {
    let mut tables = Tables::default();
    let mut is_behind = true;
    let mut version = ViewVersion::default();
    let mut fallback_version = ViewVersion::default();
    loop {
        let changed = tokio::select! {
            changed = views.changed() => changed,
            newer = fallback::wait_for_newer(&mut fallback, version) => {
                to.send_replace(Some(newer.routes.clone()));
                fallback_version = newer.version;
                is_behind = true;
                continue;
            }
        };
        let Ok((view, touched)) = changed else { return Ok(()) };

        let state = &view.state;
        version = project::view_version(state);
        let mut table = tables.next(state, &touched, node);
        if version < fallback_version {
            continue;
        }

        let held = ViewVersion { own: 0, ..served.borrow().unwrap_or_default() };
        if is_behind && version >= held {
            // The proxy's table is from a previous run or another server and may differ, so always publish.
            is_behind = false;
            table = table.or_else(|| tables.current(node, version));
        }

        match table {
            Some(table) => drop(to.send_replace(Some((table, project::assignments(state, node))))),
            None if touched.nodes.contains(&node) => to.send_modify(|published| {
                if let Some((_, assigned)) = published {
                    *assigned = project::assignments(state, node);
                }
            }),
            None => {}
        }

        let table = to.borrow().as_ref().map(|(table, _)| table.version).unwrap_or_default();
        progress.send_replace(TableProgress { index: state.index, table });
    }
}

/// Publishes this node's table whenever the cluster's view or the agent's observations change it.
///
/// `part` extracts the table and assignments from `receiver`, if any have arrived. `served` is the proxy's
/// version, initially from a previous run of this node. `timeout` is how long to wait for the agent's
/// instance reports to reach the cluster, which needs a quorum.
pub async fn routes<T>(
    mut receiver: watch::Receiver<T>,
    part: impl Fn(&T) -> Option<Told>,
    mut agent: Agent,
    timeout: Duration,
    mut served: watch::Receiver<Option<ViewVersion>>,
    publish: impl Fn(RoutingTable),
) -> anyhow::Result<()> {
    // A node that was offline has a stale view of the others until it hears from them.
    let _ = tokio::time::timeout(timeout, agent.settled()).await;
    agent.stepped().await;

    let mut seen = agent.seen();
    let mut last = None;
    loop {
        let table = {
            let (published, seen) = (part(&receiver.borrow_and_update()), seen.borrow_and_update());
            published.map(|(table, assigned)| with_sightings(table, &assigned, &seen))
        };
        let held = served.borrow_and_update().unwrap_or_default();
        if let Some(table) = table.and_then(|table| numbered(table, last.as_ref(), held)) {
            publish(table.clone());
            last = Some(table);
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

/// The last table published to one node's proxy.
#[derive(Default)]
pub struct Tables {
    /// The version that the proxy already had; it rejects tables that are not newer.
    held: ViewVersion,
    /// The last state processed, and the table common to all nodes. Comparing the common table makes every
    /// node publish for the same views, so proxies can compare versions to tell which is more current.
    last: Option<(ClusterState, CommonTable)>,
}

impl Tables {
    pub fn after(held: ViewVersion) -> Self {
        Tables { held, last: None }
    }

    /// The node's table as of the last state processed.
    fn current(&self, node: NodeId, version: ViewVersion) -> Option<RoutingTable> {
        self.last.as_ref().map(|(_, table)| table.table(node, version))
    }

    /// The node's table as of `state`, if it changed.
    pub fn next(&mut self, state: &ClusterState, touched: &Touched, node: NodeId) -> Option<RoutingTable> {
        // Skip views that are not newer than the proxy's table, and do not remember them: their table may
        // differ from the proxy's.
        let version = project::view_version(state);
        if version <= self.held {
            return None;
        }

        let table = match &mut self.last {
            Some((before, table)) if before.incarnation == state.incarnation => {
                if touched.apps.is_empty() && touched.nodes.is_empty() {
                    return None;
                }
                let mut newer = table.clone();
                newer.follow(state, &Changed::between(before, state));
                *before = state.clone();
                if newer == *table {
                    return None;
                }
                *table = newer;
                table
            }
            last => &mut last.insert((state.clone(), CommonTable::of(state))).1,
        };

        Some(table.table(node, version))
    }
}

/// Overlays the agent's observations on a node's table, so that an instance restarted while no server or
/// quorum was reachable is served at its new address.
pub fn with_sightings(mut table: RoutingTable, assigned: &Assignments, seen: &Sightings) -> RoutingTable {
    for Assignment { instance, .. } in &assigned.instances {
        let Some(now) = seen.get(&instance.id) else { continue };
        if (now.attempt, now.step) <= (instance.observed.attempt, instance.observed.step) {
            continue;
        }

        // A database member belongs to the services of its role, whatever its process.
        let mut of_app = table.services.iter_mut().filter(|(key, _)| key.app == instance.app);
        let own = of_app.find(|(key, service)| match &service.chosen {
            Some(chosen) => chosen.contains(&instance.id),
            None => key.process == instance.process,
        });
        let Some((_, service)) = own else { continue };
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

    table
}

/// Gives the table a version that the proxy accepts; `None` if there is nothing new to publish. `last` was
/// published in this run of the node, `served` possibly in an earlier one.
pub fn numbered(
    table: RoutingTable,
    last: Option<&RoutingTable>,
    served: ViewVersion,
) -> Option<RoutingTable> {
    table.node?;
    let before = last.map(|last| last.version).unwrap_or_default().max(served);
    if table.version > before {
        return Some(table);
    }
    let is_known = last.is_some_and(|last| RoutingTable { version: last.version, ..table.clone() } == *last);
    let is_of_that_view = ViewVersion { own: 0, ..before } == table.version;
    let version = ViewVersion { own: before.own + 1, ..table.version };
    (!is_known && is_of_that_view).then_some(RoutingTable { version, ..table })
}

/// Publishes this node's assignments to `to` until the store closes. `waits_for` is the view that the agent
/// had acted on in a previous run.
pub async fn assignments(
    mut views: nodectl_raft::Subscription,
    node: NodeId,
    to: watch::Sender<Assignments>,
    waits_for: ViewVersion,
) -> anyhow::Result<()> {
    while let Ok((view, touched)) = views.changed().await {
        let new = newer_assignments(&to.borrow(), &view.state, &touched, node, waits_for);
        if let Some(new) = new {
            to.send_replace(new);
        }
    }
    Ok(())
}

/// The node's assignments as of `state`, if the agent needs them: they changed, the cluster's incarnation
/// changed, or the state has just reached `waits_for`.
pub fn newer_assignments(
    old: &Assignments,
    state: &ClusterState,
    touched: &Touched,
    node: NodeId,
    waits_for: ViewVersion,
) -> Option<Assignments> {
    let awaited = old.version < waits_for && project::view_version(state) >= waits_for;
    let is_newer = state.incarnation != old.version.incarnation;
    if !touched.nodes.contains(&node) && !awaited && !is_newer {
        return None;
    }
    let new = project::assignments(state, node);
    let differs = old.instances != new.instances || old.volumes != new.volumes;
    (awaited || is_newer || differs).then_some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(index: u64) -> ClusterState {
        let mut state = ClusterState::default();
        (state.index, state.incarnation) = (index, 1);
        state
    }

    fn at(index: u64) -> ViewVersion {
        ViewVersion { incarnation: 1, index, own: 0 }
    }

    #[test]
    fn awaited_view_is_published_even_without_assignment_changes() {
        let old = project::assignments(&state(50), NodeId(1));
        let next = |index| newer_assignments(&old, &state(index), &Touched::default(), NodeId(1), at(100));
        assert_eq!(next(99), None);
        assert_eq!(next(100).map(|new| new.version), Some(at(100)));
        let new = project::assignments(&state(100), NodeId(1));
        assert_eq!(newer_assignments(&new, &state(101), &Touched::default(), NodeId(1), at(100)), None);
    }

    #[test]
    fn proxy_receives_only_tables_newer_than_its_own() {
        let none = Touched::default();
        let mut tables = Tables::after(at(10));
        assert_eq!(tables.next(&state(9), &none, NodeId(1)), None);
        assert_eq!(tables.next(&state(10), &none, NodeId(1)), None);
        // The table equals the previous view's, but the proxy may have a different one.
        assert_eq!(tables.next(&state(11), &none, NodeId(1)).map(|table| table.version), Some(at(11)));
        assert_eq!(tables.next(&state(12), &none, NodeId(1)), None);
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
            with_sightings(table.clone(), &assigned, &Sightings::from([(own, sighting)]))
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
