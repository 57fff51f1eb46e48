//! Marks nodes down and up, maintains the cluster time, and raises the feature level.

use super::isolation::{Follower, Followers};
use super::{Heartbeat, POLL_INTERVAL, Peers};
use crate::detector::{self, Detector};
use nodectl_base::clock;
use nodectl_base::rest;
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::time::Timestamp;
use nodectl_raft::{Handle, Metrics};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

type Beats = BTreeMap<NodeId, Heartbeat>;

/// A handover that fails interrupts writes for an election, so it is not repeated sooner.
const HAND_OVER_INTERVAL: Duration = Duration::from_secs(30);

/// Never returns. Idle while another server is the leader.
pub(crate) async fn run(store: Handle, peers: Peers) {
    let detector = Detector::new(detector::Settings::for_interval(peers.heartbeat_interval));
    let mut liveness = Liveness { peers, detector, started: Instant::now(), handed_over_at: None };
    let (mut was_leader, mut polled_at) = (false, Instant::now());
    let mut leadership = store.leadership();
    loop {
        if was_leader {
            rest::poll(POLL_INTERVAL).await;
        } else if leadership.wait_for(|now| now.is_leader).await.is_err() {
            return std::future::pending().await;
        }

        let now = Instant::now();
        // If this process was paused, the missed heartbeats say nothing about the other nodes.
        let was_paused = now.duration_since(std::mem::replace(&mut polled_at, now)) > POLL_INTERVAL * 8;
        if !leadership.borrow().is_leader {
            was_leader = false;
            continue;
        }

        let now = liveness.time(now);
        if !was_leader || was_paused {
            liveness.detector.restart(now);
            was_leader = true;
        }

        liveness.peers.heartbeats.record(liveness.peers.node, clock::now().unix_ms);
        let (state, beats) = (store.view().state, liveness.peers.heartbeats.all());
        if let Some(time) = cluster_time(&liveness.peers, &beats, &state, store.now()) {
            store.set_time(time);
        }

        liveness.observe(&state, &beats, now);
        let followers = liveness.followers(&state, &store.metrics(), now);
        liveness.hand_over_if_unreachable(&store, &followers).await;

        for node in state.nodes.values() {
            let Some(status) = liveness.next_status(node, &beats, &followers) else { continue };
            let silent = liveness.detector.silence(node.id, now).unwrap_or_default();
            let action = Action::SetNodeStatus { node: node.id, status };
            match store.propose_as_leader("controller", action).await {
                Ok(_) => tracing::info!(node = %node.name, ?status, ?silent, "changing node status"),
                Err(error) => tracing::debug!(%error, node = %node.name, "could not change node status"),
            }
        }

        if let Some(level) = state.next_feature_level()
            && let Err(error) =
                store.propose_as_leader("controller", Action::RaiseFeatureLevel { level }).await
        {
            tracing::debug!(%error, level, "could not raise the feature level");
        }
    }
}

struct Liveness {
    peers: Peers,
    detector: Detector,
    started: Instant,
    handed_over_at: Option<Instant>,
}

impl Liveness {
    /// The detector uses monotonic time, so wall clock changes do not affect it.
    fn time(&self, at: Instant) -> Timestamp {
        let since = at.saturating_duration_since(self.started).as_millis();
        Timestamp::from_unix_ms(1 + u64::try_from(since).unwrap_or(u64::MAX))
    }

    /// Gives the detector the current nodes and their signs of life.
    fn observe(&mut self, state: &ClusterState, beats: &Beats, now: Timestamp) {
        let removed: Vec<NodeId> = self.detector.nodes().filter(|id| !state.nodes.contains_key(id)).collect();
        removed.into_iter().for_each(|node| self.detector.forget(node));

        let this = self.peers.node;
        for node in state.nodes.values().filter(|node| node.id != this) {
            self.detector.watch(node.id, now);
            if let Some(holder) = node.health.holder {
                self.detector.observe_session(node.id, holder.session, now);
            }
            if let Some(beat) = beats.get(&node.id) {
                let at = self.time(beat.at);
                self.detector.heartbeat(node.id, at);
            }
        }

        self.detector.suspect(now);
    }

    fn followers(&self, state: &ClusterState, raft: &Metrics, now: Timestamp) -> Followers {
        let all = state.servers().filter_map(|node| {
            let raft_id = node.raft_id?.0;
            Some(Follower {
                raft_id,
                is_voter: raft.voters.contains(&raft_id),
                matched: raft.matched.get(&raft_id).copied().unwrap_or(0),
                since_ack: raft.heard.get(&raft_id)?.elapsed(),
                // The detector does not watch this node.
                since_heartbeat: self.detector.silence(node.id, now)?,
            })
        });
        Followers {
            all: all.collect(),
            voters: raft.voters.len(),
            heartbeat_interval: self.peers.heartbeat_interval,
        }
    }

    async fn hand_over_if_unreachable(&mut self, store: &Handle, followers: &Followers) {
        let may_try = self.handed_over_at.is_none_or(|at| at.elapsed() >= HAND_OVER_INTERVAL);
        let Some(to) = followers.successor().filter(|_| may_try) else { return };

        tracing::warn!(
            to,
            "a majority of the servers cannot reach this leader's port: handing over leadership"
        );
        self.handed_over_at = Some(Instant::now());
        store.request_takeover(to).await;
    }

    /// `None` if the node's status is correct.
    fn next_status(&self, node: &Node, beats: &Beats, followers: &Followers) -> Option<NodeStatus> {
        let is_this = node.id == self.peers.node;
        // A down node comes up only on a new heartbeat, not because the leader changed.
        let is_heard = beats.get(&node.id).is_some_and(|beat| self.peers.is_recent(beat));
        match node.status {
            // A previous leader marked this one as down.
            NodeStatus::Down if is_this => Some(NodeStatus::Up),
            _ if is_this => None,
            NodeStatus::Up if self.detector.is_suspect(node.id) => {
                (!followers.excuses(node.raft_id.map(|id| id.0))).then_some(NodeStatus::Down)
            }
            NodeStatus::Down if is_heard && !self.detector.is_suspect(node.id) => Some(NodeStatus::Up),
            _ => None,
        }
    }
}

/// The cluster time: the median of the servers' clocks. `None` until a majority of the servers that are up
/// have reported; otherwise a new leader would rely on its own clock alone.
fn cluster_time(
    peers: &Peers,
    beats: &Beats,
    state: &ClusterState,
    expected: Timestamp,
) -> Option<Timestamp> {
    // The first server of a new or restored cluster has yet to register.
    if state.servers().next().is_none() {
        return Some(clock::now());
    }

    // A returning server counts before it is marked up, because that write needs the time.
    let is_up = |node: &Node| {
        node.status == NodeStatus::Up || beats.get(&node.id).is_some_and(|beat| peers.is_recent(beat))
    };
    let up: Vec<NodeId> = state.servers().filter(|node| is_up(node)).map(|node| node.id).collect();
    let clocks = up.iter().filter_map(|id| beats.get(id)).map(|beat| beat.clock(Instant::now()));
    median_clock(clocks.collect(), up.len(), expected)
}

fn median_clock(mut clocks: Vec<Timestamp>, servers: usize, expected: Timestamp) -> Option<Timestamp> {
    if clocks.is_empty() || clocks.len() * 2 <= servers {
        return None;
    }

    clocks.sort_unstable();
    let middle = clocks.len() / 2;
    if clocks.len() % 2 == 1 {
        return Some(clocks[middle]);
    }

    // Of the two middle clocks, prefer the one closer to the expected time: the other was adjusted.
    let off = |clock: Timestamp| clock.unix_ms.abs_diff(expected.unix_ms);
    let (early, late) = (clocks[middle - 1], clocks[middle]);
    Some(if off(late) < off(early) { late } else { early })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_time_uses_the_median_clock_and_ignores_outliers() {
        let hour = 3_600_000;
        let cases: [(&str, &[u64], usize, Option<u64>); 8] = [
            ("all agree", &[5000, 5001, 5002], 3, Some(5001)),
            ("one is ahead", &[5000, 5001, 5000 + hour], 3, Some(5001)),
            ("one is behind", &[0, 5000, 5001], 3, Some(5000)),
            ("one of two is ahead", &[5000, 5000 + hour], 3, Some(5000)),
            ("one of two is behind", &[0, 5000], 3, Some(5000)),
            ("a new leader heard itself alone", &[5000 + hour], 3, None),
            ("nobody was heard", &[], 3, None),
            ("there is no other", &[5000 + hour], 1, Some(5000 + hour)),
        ];

        for (what, clocks, servers, expected) in cases {
            let clocks = clocks.iter().copied().map(Timestamp::from_unix_ms).collect();
            let found = median_clock(clocks, servers, Timestamp::from_unix_ms(5003));
            assert_eq!(found, expected.map(Timestamp::from_unix_ms), "{what}");
        }
    }
}
