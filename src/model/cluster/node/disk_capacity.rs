//! A node's disk capacity: the space that sized volumes may reserve.
//!
//! A node registers with its free space alone, because measuring its volumes would delay its start. It reports the
//! full figure later, and again when its disk has more space.

use crate::apply::Effects;
use crate::cluster::Maintenance;
use crate::cluster::features::LEVEL_7;
use crate::command::{NodeFacts, Rejection, Reply};
use crate::ids::NodeId;
use crate::resources::Resources;
use crate::state::ClusterState;

/// A change of less than this fraction of the capacity is not worth a log entry.
const TOLERANCE_DIVISOR: u64 = 20;

impl ClusterState {
    /// The command that records a node's report of its disk capacity, if one is needed.
    pub fn plan_disk_capacity(&self, node: NodeId, bytes: u64) -> Option<Maintenance> {
        let stored_bytes = self.nodes.get(&node)?.capacity.disk_bytes;
        let has_changed = stored_bytes.abs_diff(bytes) > stored_bytes / TOLERANCE_DIVISOR;
        has_changed.then_some(Maintenance::SetDiskCapacity { node, bytes })
    }

    /// A restart does not lower the disk capacity, since the free space lacks what sized volumes already use.
    pub(crate) fn capacity_to_register(&self, facts: &NodeFacts) -> Resources {
        let known = self.nodes.get(&facts.id).filter(|_| self.feature_level >= LEVEL_7);
        let known_bytes = known.map_or(0, |node| node.capacity.disk_bytes);
        Resources { disk_bytes: facts.capacity.disk_bytes.max(known_bytes), ..facts.capacity }
    }

    pub(crate) fn set_disk_capacity(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        bytes: u64,
    ) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if node.capacity.disk_bytes == bytes {
            return Ok(Reply::Unchanged);
        }

        node.capacity.disk_bytes = bytes;
        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}
