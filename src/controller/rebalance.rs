//! On the leader: rebalances once the set of available nodes has grown and then settled.
//! The moves are chosen by `scheduler::rebalance`.

use crate::model::cluster::features::LEVEL_2;
use crate::model::ids::NodeId;
use crate::raft::Handle;
use crate::scheduler::rebalance::{self, Policy};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);

/// Runs for as long as it is polled.
pub(crate) async fn run(store: Handle) {
    // A new leader starts from the empty set, and so finishes the work of its predecessor.
    let mut available: BTreeSet<NodeId> = BTreeSet::new();
    let (mut changed_at, mut is_pending) = (Instant::now(), false);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = store.view().state;
        if !store.leadership().borrow().is_leader || state.feature_level < LEVEL_2 {
            available.clear();
            continue;
        }
        let now: BTreeSet<NodeId> =
            state.nodes.values().filter(|node| node.accepts_instances()).map(|node| node.id).collect();
        if now != available {
            is_pending |= !now.is_subset(&available);
            (available, changed_at) = (now, Instant::now());
        }
        let policy = Policy::of(&state);
        let is_due = is_pending && policy.automatic && changed_at.elapsed().as_secs() >= policy.delay_s;
        if !is_due || rebalance::in_progress(&state).next().is_some() {
            continue;
        }
        let moves =
            tokio::task::spawn_blocking(move || rebalance::next_batch(&state)).await.unwrap_or_default();
        is_pending = !moves.is_empty();
        for one in moves {
            if let Err(error) = store.propose_as_leader("controller", one.action()).await {
                tracing::debug!(%error, instance = one.name, "could not start a move");
            }
        }
    }
}
