//! A machine of the cluster, as the scheduler sees it.

pub mod absence;
pub(super) mod deploy_failures;
pub(super) mod disk_capacity;
pub(super) mod flapping;
pub mod quarantine;

use super::NodeHealth;
use super::condition::Kind;
use crate::ids::{NodeId, NodeName, RaftId, Zone};
use crate::resources::Resources;
use crate::time::Timestamp;
use std::collections::BTreeMap;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub id: NodeId,
    pub name: NodeName,
    pub zone: Zone,
    /// A named set of nodes; empty is the default pool.
    pub pool: String,
    pub labels: BTreeMap<String, String>,
    /// The resources available to instances: the machine's total minus the node's own reservation.
    pub capacity: Resources,
    /// `linux/amd64`.
    pub platform: String,
    /// The node's nodectl version.
    pub version: String,
    /// The addresses for peers and operators (`host:port`): hints, never identity.
    pub addresses: Vec<String>,
    /// The proxy's addresses for other nodes' proxies (`host:port`); also hints.
    pub hops: Vec<String>,
    /// A server that votes and runs nothing.
    pub witness: bool,
    /// Present on servers.
    pub raft_id: Option<RaftId>,
    pub cordoned: bool,
    pub draining: bool,
    pub status: NodeStatus,
    /// When it was last marked down; `None` while it is up.
    pub down_since: Option<Timestamp>,
    /// The end of a drain's wait for instances that cannot be placed elsewhere; `None` waits indefinitely.
    pub drain_deadline: Option<Timestamp>,
    /// How many instances a drain moves at a time; `None` means [`DRAIN_PARALLEL`].
    pub drain_parallel: Option<u32>,
    pub health: NodeHealth,
    pub joined_at: Timestamp,
    pub modified: u64,
}

/// The default number of instances that a drain moves at a time: enough to empty a full node in minutes, and
/// few enough that starting them does not starve other workloads.
pub const DRAIN_PARALLEL: u32 = 10;

impl Node {
    pub fn accepts_instances(&self) -> bool {
        self.status == NodeStatus::Up
            && !self.cordoned
            && !self.draining
            && !self.is_handing_over()
            && !self.witness
            && !self.has_finding(Kind::NodeUnreachable)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeStatus {
    Up,
    Down,
}
