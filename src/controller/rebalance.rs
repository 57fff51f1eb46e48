//! On the leader: rebalances once the set of available nodes has grown and then settled.
//! The moves are chosen by `scheduler::rebalance`.

use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::Node;
use nodectl_model::ids::NodeId;
use nodectl_raft::Handle;
use nodectl_scheduler::rebalance::{self, Policy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_secs(1);
/// A plan skips apps that are unhealthy or being deployed, so an empty plan is retried for ten minutes.
const ATTEMPTS: u32 = 20;
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// Runs for as long as it is polled.
pub(crate) async fn run(store: Handle) {
    // A new leader starts from the empty set, and so finishes the work of its predecessor.
    let mut nodes = Availability::default();
    let (mut retry_at, mut attempts_left) = (Instant::now(), 0);
    loop {
        clock::tick(INTERVAL).await;
        let (state, now) = (store.view().state, Instant::now());
        let policy = Policy::of(&state);
        let delay = Duration::from_secs(policy.delay_s);

        let (cluster_time, suspects) = (store.now(), state.suspects(store.now()));
        // A joiner is up from its admission, but has no capacity until it runs.
        let available = state.nodes.values().filter(|node| {
            node.accepts_instances() && node.capacity.memory_bytes > 0 && !suspects.is_unfit(node.id)
        });
        let available = available.map(|node| (node.id, node.is_flapping(cluster_time))).collect();
        if nodes.observe(available, now, delay) {
            tracing::debug!("the available nodes have changed; rebalancing once they settle");
            (attempts_left, retry_at) = (ATTEMPTS, now);
        }

        let is_due = attempts_left > 0 && retry_at <= now && policy.automatic && nodes.is_settled(now, delay);
        if !is_due || rebalance::in_progress(&state).next().is_some() {
            continue;
        }

        let state = without(state, nodes.unproven());
        let moves =
            tokio::task::spawn_blocking(move || rebalance::next_batch(&state)).await.unwrap_or_default();
        if moves.is_empty() {
            attempts_left -= 1;
            retry_at = Instant::now() + RETRY_INTERVAL;
        }
        for one in moves {
            tracing::info!(instance = one.name, "moving an instance to rebalance");
            if let Err(error) = store.propose_as_leader("controller", one.action()).await {
                tracing::debug!(%error, instance = one.name, "could not start a move");
            }
        }
    }
}

/// The available nodes over time. A flapping node must not hold up the moves between the others, so its
/// changes do not restart the delay. It takes part once it has itself been available for that long.
#[derive(Default)]
struct Availability {
    /// Each available node, with the time of its return and whether it is flapping.
    nodes: BTreeMap<NodeId, (Instant, bool)>,
    usable: BTreeSet<NodeId>,
    changed_at: Option<Instant>,
}

impl Availability {
    /// Takes the available nodes, each with whether it is flapping. Returns whether one has become usable.
    fn observe(&mut self, available: BTreeMap<NodeId, bool>, now: Instant, delay: Duration) -> bool {
        let has_left = self.nodes.iter().any(|(id, (_, flaps))| !flaps && !available.contains_key(id));
        let has_come = available.iter().any(|(id, flaps)| !flaps && !self.nodes.contains_key(id));
        if has_left || has_come {
            self.changed_at = Some(now);
        }

        let since = |id: &NodeId| self.nodes.get(id).map_or(now, |(since, _)| *since);
        self.nodes = available.into_iter().map(|(id, flaps)| (id, (since(&id), flaps))).collect();

        let usable = self.nodes.iter().filter(|(_, (since, flaps))| !flaps || now - *since >= delay);
        let before = std::mem::replace(&mut self.usable, usable.map(|(id, _)| *id).collect());
        !self.usable.is_subset(&before)
    }

    fn is_settled(&self, now: Instant, delay: Duration) -> bool {
        self.changed_at.is_none_or(|at| now - at >= delay)
    }

    fn unproven(&self) -> impl Iterator<Item = NodeId> {
        self.nodes.keys().copied().filter(|id| !self.usable.contains(id))
    }
}

/// The state for a plan that moves nothing to or from `nodes`.
fn without(mut state: ClusterState, nodes: impl Iterator<Item = NodeId>) -> ClusterState {
    for id in nodes {
        if let Some(node) = state.nodes.get_mut(&id) {
            *node = Arc::new(Node { cordoned: true, ..Node::clone(node) });
        }
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_secs(120);

    #[test]
    fn flapping_node_does_not_delay_the_others_and_takes_part_once_it_stays() {
        let (mut nodes, start) = (Availability::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let with =
            |others: &[(NodeId, bool)]| [&[(NodeId(1), false)][..], others].concat().into_iter().collect();
        let flapping = [(NodeId(2), true)];

        assert!(nodes.observe(with(&flapping), at(0), DELAY));
        assert!(!nodes.observe(with(&[]), at(100), DELAY));
        assert!(!nodes.observe(with(&flapping), at(110), DELAY));
        assert!(nodes.is_settled(at(120), DELAY) && nodes.unproven().eq([NodeId(2)]));

        assert!(nodes.observe(with(&flapping), at(230), DELAY));
        assert!(nodes.is_settled(at(230), DELAY) && nodes.unproven().next().is_none());

        assert!(nodes.observe(with(&[flapping[0], (NodeId(3), false)]), at(240), DELAY));
        assert!(!nodes.is_settled(at(359), DELAY));
    }
}
