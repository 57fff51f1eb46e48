//! Detects a killed leader from reset and refused connections, and starts an election without
//! waiting for the timeout. Raft still decides the winner.

use super::handle::Handle;
use super::types::{TypeConfig, Vote};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Delay between successive candidates, so that the first one wins: a round trip and two syncs.
pub(super) const STAGGER: Duration = Duration::from_millis(60);
/// The kernel can close a dead process's listener over 10 ms after its connections, so one probe is not enough.
const PROBE_WINDOW: Duration = Duration::from_millis(100);
const PROBE_INTERVAL: Duration = Duration::from_millis(15);

/// Runs as long as Raft does.
pub(super) async fn keep(store: std::sync::Weak<super::handle::Inner>, broken: Arc<Notify>) {
    loop {
        broken.notified().await;
        let Some(inner) = store.upgrade() else { return };
        check_leader(&Handle::of(inner)).await;
    }
}

async fn check_leader(store: &Handle) {
    let Some((leader, rank)) = leader_and_rank(store) else { return };
    let Some(dialer) = store.dialer() else { return };
    let Some(node) = store.node_of(leader.raft_id) else { return };

    // Makes its address known to the dialer.
    let _ = store.channel_of(&leader);
    if !stops_listening(PROBE_WINDOW, || dialer.listens(node)).await {
        return;
    }
    tokio::time::sleep(STAGGER * rank).await;

    // Another server may have become leader in the meantime.
    let now = leader_and_rank(store);
    if now.is_none_or(|(now, _)| now != leader) {
        return;
    }

    tracing::info!(leader = leader.raft_id, "the leader is gone: standing for election");
    let vote = store.engine().metrics().borrow_watched().vote;
    stand_for_election(store, vote).await;
}

/// Whether a connection is refused now or within `window`.
async fn stops_listening<F: Future<Output = Option<bool>>>(
    window: Duration,
    mut listens: impl FnMut() -> F,
) -> bool {
    let deadline = Instant::now() + window;
    while listens().await != Some(false) {
        if Instant::now() >= deadline {
            return false;
        }
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    true
}

/// Starts an election in which the voters ignore their leader's lease, unless `vote` is outdated.
pub(super) async fn stand_for_election(store: &Handle, vote: Vote) {
    let request = TransferLeaderRequest::<TypeConfig>::new(vote, store.raft_id(), None);
    let _ = store.engine().handle_transfer_leader(request).await;
}

/// The leader, and how many voters stand for election before this one. `None` if there is no leader, or this
/// server is the leader or not a voter.
pub(super) fn leader_and_rank(store: &Handle) -> Option<(super::handle::Leader, u32)> {
    let metrics = store.engine().metrics();
    let now = metrics.borrow_watched();
    let ours = store.raft_id();
    let leader = now.current_leader.filter(|leader| *leader != ours)?;
    if now.state == ServerState::Leader || !now.membership_config.voter_ids().any(|id| id == ours) {
        return None;
    }

    let mut voters: Vec<u64> = now.membership_config.voter_ids().filter(|id| *id != leader).collect();
    voters.sort_unstable();
    let rank = voters.iter().position(|id| *id == ours)?;
    Some((super::handle::Leader { raft_id: leader, term: now.current_term }, u32::try_from(rank).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on a leader whose probes give `results`, and then keep giving the last of them.
    async fn verdict(window: Duration, results: &[Option<bool>]) -> bool {
        let mut probes = results.iter().chain(results.last().into_iter().cycle()).copied();
        stops_listening(window, || std::future::ready(probes.next().flatten())).await
    }

    #[tokio::test]
    async fn listener_that_closes_after_its_connections_is_noticed() {
        assert!(verdict(Duration::ZERO, &[Some(false)]).await);
        assert!(verdict(Duration::from_secs(60), &[Some(true), Some(true), None, Some(false)]).await);
    }

    #[tokio::test]
    async fn only_a_refusal_starts_an_election() {
        assert!(!verdict(PROBE_WINDOW, &[Some(true)]).await);
        assert!(!verdict(PROBE_WINDOW, &[None]).await);
    }
}
