//! The leader's loops about nodes: which are up, which vote, and which can be reached. They carry out the
//! decisions of `detector` and `membership`.

pub(crate) mod absence;
pub(crate) mod disposal;
pub mod handover;
mod heartbeats;
mod isolation;
pub(crate) mod liveness;
pub(crate) mod reachability;
pub(crate) mod voters;

pub use heartbeats::{Heartbeat, Heartbeats};

use crate::counts::Ledger;
use nodectl_model::ids::NodeId;
use nodectl_model::routes::counted::Sums;
use nodectl_pki::mesh::Dialer;
use nodectl_raft::Handle;
use std::time::Duration;

/// Adds little to a failover, and shares its wake-ups with Raft's heartbeats on a LAN.
const POLL_INTERVAL: Duration = Duration::from_millis(125);

/// A server's contact with the other nodes.
#[derive(Clone)]
pub struct Peers {
    /// This server.
    pub node: NodeId,
    pub dialer: Dialer,
    pub heartbeats: Heartbeats,
    pub heartbeat_interval: Duration,
}

impl Peers {
    /// Whether the heartbeat is one of the last three that were due.
    fn is_recent(&self, heartbeat: &Heartbeat) -> bool {
        heartbeat.at.elapsed() < self.heartbeat_interval * 3
    }
}

/// On the leader, adds the request counts from recent heartbeats and those of its own proxy to the ledger.
/// Other servers discard them.
pub fn record_counts(raft: &Handle, heartbeats: &Heartbeats, ledger: &Ledger, node: NodeId, own: &Sums) {
    let received = heartbeats.take_counted();
    if !raft.leadership().borrow().is_leader {
        return ledger.clear();
    }

    let now = raft.now();
    received.iter().for_each(|(node, sums)| ledger.record(*node, sums, now));
    ledger.record(node, own, now);
}
