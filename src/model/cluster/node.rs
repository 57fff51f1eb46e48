//! A machine of the cluster, as the scheduler sees it.

use super::NodeHealth;
use super::condition::Kind;
use crate::model::ids::{NodeId, NodeName, RaftId, Zone};
use crate::model::resources::Resources;
use crate::model::time::Timestamp;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub name: NodeName,
    pub zone: Zone,
    /// A named set of nodes; empty is the default pool.
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    /// What instances may take: the machine's, less what is kept for the node itself.
    pub capacity: Resources,
    /// `linux/amd64`.
    pub platform: String,
    /// Of the nodectl that runs there.
    pub version: String,
    /// Where its peers and the operators reach it (`host:port`): hints, never identity.
    pub addresses: Vec<String>,
    /// Where other nodes' proxies reach its proxy (`host:port`); hints too.
    pub hops: Vec<String>,
    /// A server that votes and runs nothing.
    pub witness: bool,
    /// Present on servers.
    pub raft_id: Option<RaftId>,
    pub cordoned: bool,
    pub draining: bool,
    pub status: NodeStatus,
    /// When it was last seen to vanish; `None` while it is up.
    pub down_since: Option<Timestamp>,
    /// Until when a drain waits for what has nowhere to go; `None`: as long as it takes.
    pub drain_deadline: Option<Timestamp>,
    /// How many instances leave at a time while it is drained; `None`: [`DRAIN_PARALLEL`].
    pub drain_parallel: Option<u32>,
    pub health: NodeHealth,
    pub joined_at: Timestamp,
    pub modified: u64,
}

/// Instances that leave a drained node at a time: enough to finish a full node in minutes, few
/// enough that their starts elsewhere do not starve what runs there.
pub const DRAIN_PARALLEL: u32 = 10;

impl Node {
    pub fn accepts_instances(&self) -> bool {
        self.status == NodeStatus::Up
            && !self.cordoned
            && !self.draining
            && !self.witness
            && !self.has_finding(Kind::NodeUnreachable)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeStatus {
    Up,
    Down,
}
