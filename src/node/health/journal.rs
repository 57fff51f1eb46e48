//! Logs a node's important transitions, so that its own log explains an incident: the states of its
//! instances and, on a server, leader changes and the events of the leader's loops.

use crate::state::source::StateSource;
use nodectl_base::clock;
use nodectl_model::cluster::condition::Condition;
use nodectl_model::event::EventKind;
use nodectl_model::ids::{InstanceId, NodeId, RaftId};
use nodectl_model::instance::Instance;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Polling merges the steps of an ordinary start into one line.
const INTERVAL: Duration = Duration::from_secs(1);

/// Each check costs a linearizable read.
const QUORUM_INTERVAL: Duration = Duration::from_secs(5);

type Instances = BTreeMap<InstanceId, Arc<Instance>>;

pub(crate) async fn run(state_source: StateSource, node: NodeId) -> anyhow::Result<()> {
    let mut instances = Instances::new();
    let mut logged_index = state_source.store().map_or(0, |store| store.view().state.index);
    let mut leader = None;
    loop {
        clock::tick(INTERVAL).await;
        let before = std::mem::replace(&mut instances, state_source.instances(node));
        log_instances(&before, &instances);
        if let Some(store) = state_source.store() {
            log_leader(store, &mut leader);
            logged_index = log_events(store, logged_index);
        }
    }
}

/// Logs the loss and the return of the quorum, which no event can record.
pub(crate) async fn watch_quorum(store: nodectl_raft::Handle) -> anyhow::Result<()> {
    let mut was_lost = false;
    loop {
        clock::tick(QUORUM_INTERVAL).await;
        let missing = store.lost_quorum().await;
        match (std::mem::replace(&mut was_lost, missing.is_some()), missing) {
            (false, Some(missing)) => {
                let missing: Vec<RaftId> = missing.into_iter().map(RaftId).collect();
                let lost =
                    Condition::quorum_lost(&store.view().state, &missing, store.metrics().voters.len());
                tracing::warn!("{lost}");
            }
            (true, None) => tracing::info!("a quorum of servers is reachable again"),
            _ => {}
        }
    }
}

fn log_instances(before: &Instances, now: &Instances) {
    let state = |instance: &Arc<Instance>| {
        (instance.observed.attempt, instance.observed.phase, instance.observed.ready)
    };
    for instance in
        now.values().filter(|instance| before.get(&instance.id).map(state) != Some(state(instance)))
    {
        let (attempt, phase, ready) = state(instance);
        let last_exit = instance.observed.last_exit.as_ref().map(ToString::to_string);
        tracing::info!(
            release = instance.release.0,
            attempt,
            ?phase,
            ready,
            last_exit,
            "instance {}",
            instance.qualified_name()
        );
    }

    for instance in before.values().filter(|instance| !now.contains_key(&instance.id)) {
        tracing::info!(release = instance.release.0, "instance {} was removed", instance.qualified_name());
    }
}

fn log_leader(store: &nodectl_raft::Handle, logged: &mut Option<NodeId>) {
    let metrics = store.metrics();
    let leader = metrics.leader.and_then(|id| store.view().state.nodes.get(&store.node_of(id)?).cloned());
    let id = leader.as_ref().map(|node| node.id);
    if std::mem::replace(logged, id) != id {
        let name = leader.as_ref().map_or("unknown", |node| node.name.as_str());
        tracing::info!(term = metrics.term, "the leader is {name}");
    }
}

/// Returns the index up to which events are now logged.
fn log_events(store: &nodectl_raft::Handle, after: u64) -> u64 {
    let view = store.view();
    for event in view.events.after(after, u32::MAX) {
        // A failed deployment's further lines quote the app's output.
        let message = event.message.lines().next().unwrap_or_default();
        let tenant = event.app.as_ref().map(|app| &app.tenant).filter(|tenant| !tenant.is_default());
        let tenant = tenant.map(|it| it.as_str());
        match event.kind {
            EventKind::Alert
            | EventKind::Database
            | EventKind::DeploymentAdvanced
            | EventKind::DeploymentEnded
            | EventKind::NodeChanged
            | EventKind::Scaled
            | EventKind::VolumeChanged => tracing::info!(tenant, subject = event.target, "{message}"),
            // A job may run every minute.
            EventKind::Job => tracing::debug!(tenant, subject = event.target, "{message}"),
            _ => {}
        }
    }

    view.state.index
}
