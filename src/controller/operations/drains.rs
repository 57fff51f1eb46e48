//! Starts the moves of volumes off draining nodes. `scheduler::volume_drain` chooses them.

use crate::store::Store;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_operations::start::CONTROLLER;
use nodectl_operations::volume_move::start_for_drain;
use std::time::Duration;
use tokio::time::Instant;

/// The retry of a failed move becomes due without any change to the state.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// `idle_at` is the log index and the time at which no move was due.
pub(super) async fn start_move(store: &dyn Store, idle_at: &mut Option<(u64, Instant)>) {
    if !may_be_due(&store.shared_view().state, *idle_at) {
        return;
    }
    let state = store.view().state;
    let id = hex::encode(clock::random_bytes::<6>());
    let Some(action) = start_for_drain(&state, id, store.now()) else {
        *idle_at = Some((state.index, Instant::now()));
        return;
    };

    if let Err(error) = store.propose(CONTROLLER, action).await {
        tracing::warn!(%error, "could not start to move a volume off a draining node; retrying");
    }
}

fn may_be_due(state: &ClusterState, idle_at: Option<(u64, Instant)>) -> bool {
    idle_at.is_none_or(|(index, time)| state.index != index || time.elapsed() >= RECHECK_INTERVAL)
        && state.nodes.values().any(|node| node.draining && state.volumes_on(node.id).next().is_some())
}
