//! Replaces a leader whose host has vanished, without waiting for its lease and the election timeout.
//!
//! ```text
//! no append for 1.5 heartbeats ─► TCP handshakes fail for 1.2 more ─► a majority says the same ─► election
//! ```
//!
//! Silence alone proves little: the leader may be waiting for a CPU or its disk. Its kernel completes handshakes
//! regardless, and such a leader is left to the election timeout. The majority keeps a follower with a broken
//! link from deposing a leader that serves the others. Raft's safety depends on none of this, because reads
//! never use the lease.

use super::handle::{Handle, Inner, Leader};
use super::leader_monitor::{STAGGER, leader_and_rank, stand_for_election};
use super::network;
use super::types::{LogId, Vote, log_id_to_wire, vote_to_wire};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_model::cluster::node::absence::Contact;
use nodectl_pki::mesh::probe;
use nodectl_proto::v1;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The other followers reach their verdicts within milliseconds of this one.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(15);

/// This follower's evidence about its leader.
pub(super) struct LeaderContact {
    heartbeat_interval: Duration,
    evidence: Mutex<Evidence>,
}

#[derive(Clone, Copy)]
struct Evidence {
    heard_at: Instant,
    /// The vote of a leader that has been silent since its host accepted no connection.
    unreachable: Option<Vote>,
}

impl LeaderContact {
    pub fn new(heartbeat_interval: Duration) -> Self {
        let evidence = Mutex::new(Evidence { heard_at: Instant::now(), unreachable: None });
        Self { heartbeat_interval, evidence }
    }

    /// Records a sign of life, which withdraws any verdict.
    pub fn heard(&self) {
        *self.evidence() = Evidence { heard_at: Instant::now(), unreachable: None };
    }

    /// Records failed handshakes, unless the leader was heard after `heard_at`. Returns whether it did.
    fn record_unreachable(&self, leader: Vote, heard_at: Instant) -> bool {
        let mut evidence = self.evidence();
        let is_silent = evidence.heard_at == heard_at;
        evidence.unreachable = is_silent.then_some(leader);
        is_silent
    }

    fn is_unreachable(&self, leader: &Vote) -> bool {
        self.evidence().unreachable.as_ref() == Some(leader)
    }

    fn heard_at(&self) -> Instant {
        self.evidence().heard_at
    }

    /// A heartbeat is sent up to a fifth of its interval late.
    fn silence_max(&self) -> Duration {
        self.heartbeat_interval * 3 / 2
    }

    /// A round trip must fit in one heartbeat interval anyway.
    fn probe_window(&self) -> Duration {
        self.heartbeat_interval * 6 / 5
    }

    fn evidence(&self) -> MutexGuard<'_, Evidence> {
        self.evidence.lock().expect("no panic while it is locked")
    }
}

/// Runs as long as Raft does, and sleeps while this server follows nobody.
pub(super) async fn keep(weak: Weak<Inner>) {
    let Some(mut leaders) = weak.upgrade().map(|inner| inner.leader.clone()) else { return };
    let mut wake_at = None;
    loop {
        let is_new_leader = tokio::select! {
            changed = leaders.changed() => if changed.is_ok() { true } else { return },
            () = tokio::time::sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => false,
        };
        let Some(store) = weak.upgrade().map(Handle::of) else { return };
        if is_new_leader {
            store.inner.contact.heard();
        }

        wake_at = match store.other_leader() {
            Some(_) => Some(Box::pin(check(&store)).await),
            None => None,
        };
    }
}

/// Returns the time of the next check.
async fn check(store: &Handle) -> Instant {
    let contact = &store.inner.contact;
    let heard_at = contact.heard_at();
    if heard_at.elapsed() < contact.silence_max() {
        return heard_at + contact.silence_max();
    }

    if let Some((leader, rank)) = leader_and_rank(store) {
        let vote = store.engine().metrics().borrow_watched().vote;
        if probe_leader(store, &leader).await != Contact::Failed {
            contact.evidence().unreachable = None;
        } else if contact.record_unreachable(vote, heard_at) {
            tokio::time::sleep(STAGGER * rank).await;
            let _ = tokio::time::timeout(contact.silence_max(), campaign(store, &leader, vote)).await;
        }
    }

    // Each probe takes a place in the accept queue of a stalled leader, so they thin out in a long silence.
    Instant::now()
        + contact.silence_max().max(contact.heard_at().elapsed() / 2).min(contact.silence_max() * 16)
}

async fn probe_leader(store: &Handle, leader: &Leader) -> Contact {
    // Makes its address known to the dialer.
    let _ = store.channel_of(leader);
    let node = store.node_of(leader.raft_id);
    let addresses = store.dialer().zip(node).and_then(|(dialer, node)| dialer.known().remove(&node));

    probe::contact(&addresses.unwrap_or_default(), store.inner.contact.probe_window()).await
}

/// Stands for election as soon as a majority agrees. Ends if the leader is heard or replaced.
async fn campaign(store: &Handle, leader: &Leader, vote: Vote) {
    let is_current = || store.other_leader() == Some(*leader) && store.inner.contact.is_unreachable(&vote);
    while is_current() {
        if has_majority(store, leader, vote).await && is_current() {
            tracing::info!(leader = leader.raft_id, "the leader's host is silent: standing for election");
            return stand_for_election(store, vote).await;
        }
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    }
}

async fn has_majority(store: &Handle, leader: &Leader, vote: Vote) -> bool {
    let Some(dialer) = store.dialer() else { return false };
    let Some(last) = last_log_id(store).await else { return false };
    let membership = store.engine().metrics().borrow_watched().membership_config.clone();
    let configs: Vec<BTreeSet<u64>> = membership.get_joint_config().clone();
    let voters: BTreeSet<u64> = configs.iter().flatten().copied().collect();

    let mut replies = FuturesUnordered::new();
    for (to, member) in store.members() {
        let is_asked = voters.contains(&to) && to != store.raft_id() && to != leader.raft_id;
        let Some(channel) = is_asked.then(|| network::channel(dialer, &member)).flatten() else { continue };
        let request = v1::VoteRequest {
            to,
            // An older server takes this for an ordinary pre-vote, and grants it once the lease has expired.
            vote: Some(vote_to_wire(&Vote::new(leader.term + 1, store.raft_id()))),
            last: last.as_ref().map(log_id_to_wire),
            leadership_transfer: false,
            pre: true,
            unreachable_leader: Some(vote_to_wire(&vote)),
        };
        replies.push(async move { (to, network::client(channel).vote(request).await) });
    }

    let mut agreed = BTreeSet::from([store.raft_id()]);
    while let Some((voter, reply)) = replies.next().await {
        if reply.is_ok_and(|reply| reply.get_ref().granted) {
            agreed.insert(voter);
        }
        if is_quorum(&configs, &agreed) {
            return true;
        }
    }
    false
}

/// Whether this server has also found `leader` unreachable, and would vote for a log that ends at `last`.
pub(super) async fn agrees(store: &Handle, leader: &Vote, last: Option<LogId>) -> bool {
    let is_followed = store.engine().metrics().borrow_watched().vote == *leader;
    is_followed
        && store.inner.contact.is_unreachable(leader)
        && last_log_id(store).await.is_some_and(|own| last >= own)
}

/// `None` if Raft has stopped.
async fn last_log_id(store: &Handle) -> Option<Option<LogId>> {
    store.engine().with_raft_state(|state| state.log_ids.last().cloned()).await.ok()
}

/// During a change of voters there are two sets, and each needs its majority.
fn is_quorum(configs: &[BTreeSet<u64>], agreed: &BTreeSet<u64>) -> bool {
    configs.iter().all(|voters| voters.intersection(agreed).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_set_of_voters_needs_its_majority() {
        let (old, new) = (BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 3, 4, 5]));
        assert!(!is_quorum(std::slice::from_ref(&old), &[2].into()));
        assert!(is_quorum(std::slice::from_ref(&old), &[2, 3].into()));

        let joint = [old, new];
        assert!(!is_quorum(&joint, &[2, 3].into()));
        assert!(!is_quorum(&joint, &[3, 4, 5].into()));
        assert!(is_quorum(&joint, &[2, 3, 4].into()));
    }

    #[test]
    fn a_verdict_is_about_one_leader_and_ends_with_its_next_append() {
        let contact = LeaderContact::new(Duration::from_millis(125));
        let (leader, next) = (Vote::new_committed(3, 1), Vote::new_committed(4, 1));
        assert!(contact.record_unreachable(leader, contact.heard_at()));
        assert!(contact.is_unreachable(&leader) && !contact.is_unreachable(&next));

        contact.heard();
        assert!(!contact.is_unreachable(&leader));

        let before_the_append = contact.heard_at() - Duration::from_millis(1);
        assert!(!contact.record_unreachable(leader, before_the_append));
        assert!(!contact.is_unreachable(&leader));
    }
}
