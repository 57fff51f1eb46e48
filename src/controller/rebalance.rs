//! On the leader: rebalances once the set of available nodes has grown and then settled.
//! The moves are chosen by `scheduler::rebalance`.

use nodectl_model::ids::NodeId;
use nodectl_raft::Handle;
use nodectl_scheduler::rebalance::{self, Policy};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// A plan skips apps that are unhealthy or being deployed, so an empty plan is retried for ten minutes.
const ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Runs for as long as it is polled.
pub(crate) async fn run(store: Handle) {
    // A new leader starts from the empty set, and so finishes the work of its predecessor.
    let mut available: BTreeSet<NodeId> = BTreeSet::new();
    let (mut changed_at, mut retry_at, mut attempts_left) = (Instant::now(), Instant::now(), 0);
    loop {
        tokio::time::sleep(INTERVAL).await;
        let state = store.view().state;

        // A joiner is up from its admission, but has no capacity until it runs.
        let now: BTreeSet<NodeId> = state
            .nodes
            .values()
            .filter(|node| node.accepts_instances() && node.capacity.memory_bytes > 0)
            .map(|node| node.id)
            .collect();
        if now != available {
            if !now.is_subset(&available) {
                (attempts_left, retry_at) = (ATTEMPTS, Instant::now());
            }
            (available, changed_at) = (now, Instant::now());
        }
        let policy = Policy::of(&state);
        let is_pending = attempts_left > 0 && retry_at <= Instant::now();
        let is_due = is_pending && policy.automatic && changed_at.elapsed().as_secs() >= policy.delay_s;
        if !is_due || rebalance::in_progress(&state).next().is_some() {
            continue;
        }
        let moves =
            tokio::task::spawn_blocking(move || rebalance::next_batch(&state)).await.unwrap_or_default();
        if moves.is_empty() {
            attempts_left -= 1;
            retry_at = Instant::now() + RETRY_INTERVAL;
        }
        for one in moves {
            if let Err(error) = store.propose_as_leader("controller", one.action()).await {
                tracing::debug!(%error, instance = one.name, "could not start a move");
            }
        }
    }
}
