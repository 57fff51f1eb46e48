//! On the leader: checks that nodes which send heartbeats can also be reached, that their clocks
//! agree, and that voters store the log.
//!
//! The leader dials each node's cluster port itself. Proxy ports are probed by the other nodes in
//! turn, which covers the leader's own port and, over time, every pair. A second prober tells a
//! closed port from one blocked link.

use super::Peers;
use futures_util::future::join_all;
use nodectl_base::clock;
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::condition::{Findings, Kind, Observer};
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::probe;
use nodectl_proto::v1;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use tonic::transport::Channel;

/// Interval between rounds, in heartbeats: 2 s on a LAN.
const ROUND_HEARTBEATS: u32 = 4;
/// A node that has passed this many checks in a row is checked only in every third round, and its identity in
/// every fifth of those checks: TLS handshakes were a tenth of an idle cluster's traffic.
const PASSES_TO_RELAX: usize = 5;
const RELAXED_ROUNDS: usize = 3;
/// Bounds the leader's work in a large cluster, where each node is checked less often.
const NODES_PER_ROUND: usize = 32;
/// Far above network delay, and well below the skew at which certificates are rejected.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);
/// A voter stores an entry within milliseconds, and an ordinary snapshot within seconds.
const LAG_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
struct History {
    checked_at: Option<Instant>,
    /// Selects the probers. It advances only after a success, so a blocked link stays under test.
    turn: usize,
    last: Findings,
    /// Consecutive checks without a finding.
    passes: usize,
    /// A log index that the voter lacks, and since when.
    awaited: Option<(u64, Instant)>,
}

pub(crate) async fn run(store: nodectl_raft::Handle, peers: Peers) {
    let mut histories: BTreeMap<NodeId, History> = BTreeMap::new();
    for number in 0..=usize::MAX {
        clock::tick(peers.heartbeat_interval * ROUND_HEARTBEATS).await;
        let state = store.view().state;
        let live = live_nodes(&peers, &state);
        let mut previous = std::mem::take(&mut histories);
        histories.extend(live.iter().map(|node| (node.id, previous.remove(&node.id).unwrap_or_default())));
        let mut due = live.clone();
        due.retain(|node| {
            histories[&node.id].passes < PASSES_TO_RELAX || number.is_multiple_of(RELAXED_ROUNDS)
        });
        due.sort_by_key(|node| histories[&node.id].checked_at);
        due.truncate(NODES_PER_ROUND);

        let round = ProbeRound {
            peers: &peers,
            store: &store,
            live: &live,
            timeout: probe::timeout_for(state.timing),
            workers: Mutex::default(),
        };
        let checks: Vec<_> = due.iter().map(|node| round.check(node, &histories[&node.id])).collect();
        let results = join_all(checks).await;
        let metrics = store.metrics();
        for (node, mut findings) in due.iter().zip(results) {
            let history = histories.entry(node.id).or_default();
            let voter = node.raft_id.filter(|id| id.0 != metrics.raft_id && metrics.voters.contains(&id.0));
            let stored_index = voter.map_or(u64::MAX, |id| metrics.matched.get(&id.0).copied().unwrap_or(0));
            let lag = history.lag(stored_index, metrics.last_log_index, Instant::now());
            // A new leader has no history, and must not report a recovery that it has not seen.
            let is_behind = lag.is_some_and(|lag| lag >= LAG_MAX || node.has_finding(Kind::ServerBehind));
            if is_behind {
                let text = "does not store the cluster's changes, so it cannot help to form a quorum";
                findings.insert(Kind::ServerBehind, text.into());
            }

            if history.confirms(&findings) && findings != node.findings_by(Observer::Leader) {
                let action = Maintenance::SetFindings { node: node.id, observer: Observer::Leader, findings };
                if let Err(error) = store.propose_as_leader("controller", Action::Maintain(action)).await {
                    tracing::debug!(%error, node = %node.name, "could not store findings");
                }
            }
        }
    }
}

impl History {
    /// How long the voter has lacked an entry of the leader's log; `None` if it has caught up since the last call.
    fn lag(&mut self, stored_index: u64, last_index: u64, now: Instant) -> Option<Duration> {
        let has_caught_up = self.awaited.take_if(|(index, _)| stored_index >= *index).is_some();
        if stored_index >= last_index {
            self.awaited = None;
            return None;
        }

        let (_, since) = *self.awaited.get_or_insert((last_index, now));
        (!has_caught_up).then(|| now - since)
    }

    /// Records a result. A problem counts once it is seen twice in a row, a recovery at once.
    fn confirms(&mut self, findings: &Findings) -> bool {
        self.checked_at = Some(Instant::now());
        self.passes = if findings.is_empty() { self.passes + 1 } else { 0 };
        self.turn += usize::from(!findings.contains_key(&Kind::LinkBlocked));
        std::mem::replace(&mut self.last, findings.clone()) == *findings || findings.is_empty()
    }
}

/// Nodes with a recent heartbeat. The others are the failure detector's concern.
fn live_nodes<'a>(peers: &Peers, state: &'a ClusterState) -> Vec<&'a Node> {
    let beats = peers.heartbeats.all();
    let is_heard = |node: &Node| beats.get(&node.id).is_some_and(|beat| peers.is_recent(beat));
    state
        .nodes
        .values()
        .map(|node| &**node)
        .filter(|node| node.status == NodeStatus::Up && is_heard(node))
        .collect()
}

struct ProbeRound<'a> {
    peers: &'a Peers,
    store: &'a nodectl_raft::Handle,
    live: &'a [&'a Node],
    timeout: Duration,
    /// The connections to this round's probers. A few workers make most probes.
    workers: Mutex<BTreeMap<NodeId, Channel>>,
}

impl ProbeRound<'_> {
    async fn check(&self, node: &Node, history: &History) -> Findings {
        let probes: Vec<_> =
            self.probers(node, history.turn).into_iter().map(|from| self.probe(from, node)).collect();
        let (answers, results) = tokio::join!(self.answers(node, history.passes), join_all(probes));
        let results: Vec<(&Node, bool)> = results.into_iter().flatten().collect();

        let mut findings = Findings::new();
        let mut closed = if answers { Vec::new() } else { node.addresses.clone() };
        if let Some((from, _)) = results.iter().find(|(_, is_open)| !is_open) {
            if results.iter().any(|(_, is_open)| *is_open) {
                findings.insert(
                    Kind::LinkBlocked,
                    format!("cannot be reached from {} at {}", from.name, node.hops.join(" and ")),
                );
            } else {
                closed.extend_from_slice(&node.hops);
            }
        }
        if !closed.is_empty() {
            findings.insert(Kind::NodeUnreachable, probe::unreachable_at(&closed));
        }
        if self.is_skewed(node) {
            findings.insert(
                Kind::ClockSkew,
                format!("has a clock that is more than {} s off the cluster's", CLOCK_SKEW_MAX.as_secs()),
            );
        }
        findings
    }

    /// Up to two other nodes, preferring those that are reachable themselves.
    fn probers(&self, target: &Node, turn: usize) -> Vec<&Node> {
        let others = || self.live.iter().copied().filter(|node| node.id != target.id);
        let mut probers: Vec<&Node> =
            others().filter(|node| !node.has_finding(Kind::NodeUnreachable)).collect();
        if probers.is_empty() {
            probers = others().collect();
        }

        let first = turn % probers.len().max(1);
        probers.rotate_left(first);
        probers.truncate(2);
        probers
    }

    /// Whether the node itself, and not some other machine, answers at its cluster port.
    async fn answers(&self, node: &Node, passes: usize) -> bool {
        if node.id == self.peers.node {
            return true;
        }
        let addresses = node.mesh_addresses();
        if passes > PASSES_TO_RELAX && !passes.is_multiple_of(PASSES_TO_RELAX) {
            return probe::is_open(&addresses, self.timeout).await;
        }

        let (handshake, is_open) =
            tokio::join!(self.peers.dialer.check(node.id), probe::is_open(&addresses, self.timeout));
        // A slow handshake on an open port only means that the node is busy.
        handshake.map_or_else(|error| error.kind() == std::io::ErrorKind::TimedOut && is_open, |()| true)
    }

    /// Whether `from` reaches the target's proxy port; `None` if `from` could not be asked.
    async fn probe<'n>(&self, from: &'n Node, target: &Node) -> Option<(&'n Node, bool)> {
        let addresses = target.hop_addresses();
        if from.id == self.peers.node {
            return Some((from, probe::is_open(&addresses, self.timeout).await));
        }

        let mut client = v1::machine_client::MachineClient::new(self.channel(from));
        let request =
            v1::ProbePortRequest { addresses, timeout_ms: self.timeout.as_millis() as u32, repeats: false };
        let reply = tokio::time::timeout(self.timeout * 2, client.probe_port(request)).await;
        Some((from, reply.ok()?.ok()?.into_inner().is_open))
    }

    /// The dialer's own channels stay open and are pinged, which is too costly for thousands of workers.
    fn channel(&self, node: &Node) -> Channel {
        if node.raft_id.is_some() {
            return self.peers.dialer.channel(node.id);
        }
        let mut workers = self.workers.lock().expect("no panic while it is locked");
        workers.entry(node.id).or_insert_with(|| self.peers.dialer.fresh(node.id)).clone()
    }

    fn is_skewed(&self, node: &Node) -> bool {
        self.peers.heartbeats.last(node.id).is_some_and(|beat| {
            Duration::from_millis(beat.clock(Instant::now()).unix_ms.abs_diff(self.store.now().unix_ms))
                > CLOCK_SKEW_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voter_lags_only_while_it_lacks_the_same_entry() {
        let start = Instant::now();
        let mut history = History::default();
        let mut lag = |stored, last, seconds| {
            history.lag(stored, last, start + Duration::from_secs(seconds)).map(|lag| lag.as_secs())
        };

        assert_eq!(lag(5, 5, 0), None);
        assert_eq!(lag(5, 9, 2), Some(0));
        assert_eq!(lag(5, 20, 14), Some(12));
        // Under load, a healthy voter always lacks the newest entries.
        assert_eq!(lag(29, 30, 16), None);
        assert_eq!(lag(39, 40, 30), None);
    }
}
