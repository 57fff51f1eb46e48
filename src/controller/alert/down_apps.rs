//! Names the apps that stay down because of a lost node. Pure.

use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::{AppKey, NodeId};
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// A replacement that has not become ready in this time is not expected to.
const START_TIME: Duration = Duration::from_secs(60);
/// Keeps a summary short.
const APPS_LISTED_MAX: usize = 4;

/// The end of a message about lost `nodes`, such as `; apps that stay down: shop`. Empty if there are none.
///
/// It names the apps of all tenants, so it is only for administrators.
pub fn describe_down_apps(state: &ClusterState, nodes: &[NodeId], now: Timestamp) -> String {
    let lost = nodes.iter().flat_map(|node| state.instances_on(*node));
    let apps: BTreeSet<&AppKey> =
        lost.filter(|lost| stays_down(state, lost, now)).map(|lost| &lost.app).collect();

    let names: Vec<String> = apps.iter().take(APPS_LISTED_MAX).map(|key| key.qualified()).collect();
    match apps.len() - names.len() {
        _ if apps.is_empty() => String::new(),
        0 => format!("; apps that stay down: {}", names.join(", ")),
        more => format!("; apps that stay down: {} and {more} more", names.join(", ")),
    }
}

/// Whether the process of a `lost` instance should run, and has no instance that serves or is about to.
fn stays_down(state: &ClusterState, lost: &Instance, now: Timestamp) -> bool {
    let Some(app) = state.app(&lost.app).filter(|app| !app.stopped && !app.removing) else { return false };
    let is_starting = |it: &Instance| {
        it.desired == Desired::Run
            && now.since(it.created_at) < START_TIME
            && state.nodes.get(&it.node).is_some_and(|node| node.status == NodeStatus::Up)
    };

    let mut instances = state.instances_of(&lost.app).filter(|it| it.process == lost.process);
    !lost.observed.has_completed()
        && !instances.any(|it| state.counts_as_ready(it) || is_starting(it))
        && nodectl_scheduler::explain::wanted(state, app, &lost.process) > 0
}
