//! The functions of `routes.rs` for whole tables, as earlier releases export them. The node itself publishes deltas.

use super::publish::Told;
use super::routes::{next_delta, sighted_services};
use nodectl_agent::Agent;
use nodectl_agent::reporter::Sightings;
use nodectl_model::ids::ViewVersion;
use nodectl_model::project::Assignments;
use nodectl_model::routes::RoutingTable;
use nodectl_proxy::ChangedEntries;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;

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
            let published = part(&receiver.borrow_and_update());
            let seen = seen.borrow_and_update();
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

/// Overlays the agent's observations on a node's table.
pub fn with_sightings(mut table: RoutingTable, assigned: &Assignments, seen: &Sightings) -> RoutingTable {
    let sighted = sighted_services(&table, assigned, seen);
    table.services.extend(sighted);
    table
}

/// Gives the table a version that the proxy accepts; `None` if there is nothing new to publish. `last` was
/// published in this run of the node, `served` possibly in an earlier one.
pub fn numbered(
    table: RoutingTable,
    last: Option<&RoutingTable>,
    served: ViewVersion,
) -> Option<RoutingTable> {
    let version = next_delta(last, &table, &ChangedEntries::default(), BTreeMap::new(), served)?.version;
    Some(RoutingTable { version, ..table })
}
