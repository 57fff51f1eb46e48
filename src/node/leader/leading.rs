//! Leader duties: node liveness, Raft membership and cluster time. Executes decisions made in
//! `controller` and `model`.

use crate::controller::detector::{self, Detector};
use crate::controller::membership::{self, Change, Members, Server};
use crate::member::{Cluster, LOOK_EVERY};
use crate::model::cluster::node::NodeStatus;
use crate::model::command::Action;
use crate::model::ids::NodeId;
use crate::model::time::Timestamp;
use crate::raft;
use std::time::Instant;

impl Cluster {
    /// On the leader: marks nodes down and up, maintains the cluster time, and raises the feature level.
    pub(crate) async fn watch_nodes(&self, store: &raft::Handle) -> anyhow::Result<()> {
        let began = Instant::now();
        // The detector uses monotonic time, so wall clock changes do not affect it.
        let time = |at: Instant| {
            let since = at.saturating_duration_since(began).as_millis();
            Timestamp::from_unix_ms(1 + u64::try_from(since).unwrap_or(u64::MAX))
        };
        let mut detector = Detector::new(detector::Settings::for_interval(self.pace.heartbeat));
        let mut led = false;
        let mut looked = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let now = Instant::now();
            // If this process was paused, the missed heartbeats say nothing about the other nodes.
            let slept = now.duration_since(std::mem::replace(&mut looked, now)) > LOOK_EVERY * 5;
            if !store.leadership().borrow().is_leader {
                led = false;
                continue;
            }
            if !led || slept {
                detector.restart(time(now));
                led = true;
            }
            let state = store.view().state;
            let beats = self.heartbeats.all();
            if let Some(now) = time_of(&beats, &state, store.now()) {
                store.set_time(now);
            }
            let gone: Vec<NodeId> = detector.nodes().filter(|id| !state.nodes.contains_key(id)).collect();
            gone.into_iter().for_each(|node| detector.forget(node));
            for node in state.nodes.keys().filter(|id| **id != self.node) {
                detector.watch(*node, time(now));
                if let Some(holder) = state.nodes.get(node).and_then(|node| node.health.holder) {
                    detector.observe_session(*node, holder.session, time(now));
                }
                if let Some(beat) = beats.get(node) {
                    detector.heartbeat(*node, time(beat.at));
                }
            }
            detector.suspect(time(now));
            for node in state.nodes.values() {
                let is_this = node.id == self.node;
                // A down node comes up only on a new heartbeat, not because the leader changed.
                let heard =
                    beats.get(&node.id).is_some_and(|beat| beat.at.elapsed() < self.pace.heartbeat * 3);
                let status = match node.status {
                    // A previous leader marked this one as down.
                    NodeStatus::Down if is_this => NodeStatus::Up,
                    _ if is_this => continue,
                    NodeStatus::Up if detector.is_suspect(node.id) => NodeStatus::Down,
                    NodeStatus::Down if heard && !detector.is_suspect(node.id) => NodeStatus::Up,
                    _ => continue,
                };
                let silent = detector.silence(node.id, time(now)).unwrap_or_default();
                tracing::info!(node = %node.name, ?status, ?silent, "changing node status");
                let action = Action::SetNodeStatus { node: node.id, status };
                if let Err(error) = store.propose_as_leader("controller", action).await {
                    tracing::debug!(%error, node = %node.name, "could not change node status");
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

    /// On the leader: reconciles the Raft membership, one change at a time.
    pub(crate) async fn keep_voters(&self, store: &raft::Handle) -> anyhow::Result<()> {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if !store.leadership().borrow().is_leader {
                continue;
            }
            let state = store.view().state;
            let now = store.now();
            let servers: Vec<Server> = state
                .servers()
                .filter_map(|node| {
                    Some(Server {
                        raft_id: node.raft_id?.0,
                        zone: node.zone.clone(),
                        down_for: node.down_since.map(|since| now.since(since)),
                    })
                })
                .collect();
            if servers.is_empty() {
                continue;
            }
            let figures = store.metrics();
            let members = Members {
                leader: figures.raft_id,
                voters: figures.voters.iter().copied().collect(),
                learners: figures.learners.iter().copied().collect(),
                settled: figures.membership_settled,
                last_log: figures.last_log_index,
                matched: figures.matched.clone(),
            };
            let unfinished = store.unfinished_voters().map(Change::SetVoters);
            let Some(change) = unfinished.or_else(|| membership::next(&servers, &members)) else { continue };
            tracing::info!(?change, "changing Raft membership");
            let member_of = |raft_id: u64| {
                let node = state.servers().find(|node| node.raft_id.is_some_and(|id| id.0 == raft_id));
                node.map(|node| raft::Member {
                    address: node.addresses.first().cloned().unwrap_or_default(),
                    node_id: node.id.to_string(),
                })
            };
            let made = match change {
                Change::AddLearner(raft_id) => match member_of(raft_id) {
                    Some(member) => store.add_learner(raft_id, member).await,
                    None => continue,
                },
                Change::SetVoters(voters) => store.set_voters(voters).await,
                Change::RemoveLearner(raft_id) => store.remove_learner(raft_id).await,
                Change::HandOver { to } => {
                    store.hand_over(to).await;
                    Ok(())
                }
            };
            if let Err(error) = made {
                tracing::warn!(%error, "could not change Raft membership; retrying");
            }
        }
    }
}

/// The cluster time: the median of the servers' clocks. `None` until a majority of the servers that are up
/// have reported; otherwise a new leader would rely on its own clock alone.
fn time_of(
    beats: &std::collections::BTreeMap<NodeId, crate::api::Heartbeat>,
    state: &crate::model::ClusterState,
    expected: Timestamp,
) -> Option<Timestamp> {
    let up: Vec<NodeId> =
        state.servers().filter(|node| node.status == NodeStatus::Up).map(|node| node.id).collect();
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
    fn a_clock_that_was_set_moves_the_clusters_time_only_where_there_is_no_other() {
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
