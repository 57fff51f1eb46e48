//! Computes the projections of all nodes together, so that a server's cost per change does not
//! multiply with its workers.

use super::common::{Changed, CommonTable};
use super::{Assignments, assignments_with, view_version};
use crate::app::volume::VolumeRecord;
use crate::ids::{NodeId, ViewVersion};
use crate::state::ClusterState;
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The assignments and routes of all nodes for one state. Cheap to clone: each version shares its unchanged
/// parts with the previous one.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    /// The source state, kept to diff against the next one.
    state: ClusterState,
    table: CommonTable,
    /// Only nodes that have assignments.
    assigned: OrdMap<NodeId, Arc<Assignments>>,
}

impl Shared {
    pub fn of(state: &ClusterState) -> Self {
        let mut shared = Shared::default();
        shared.follow(state);
        shared
    }

    /// Updates the projections to `state`, however much it differs from the previous one.
    pub fn follow(&mut self, state: &ClusterState) {
        // Every assignment contains the incarnation.
        if self.state.incarnation != state.incarnation {
            *self = Shared::default();
        }
        let changed = Changed::between(&self.state, state);
        self.table.follow(state, &changed);

        // Volumes have no index by node, so scan them once for all nodes.
        let mut kept: BTreeMap<NodeId, Vec<Arc<VolumeRecord>>> = BTreeMap::new();
        if !changed.assigned.is_empty() {
            for record in state.volumes.values().filter(|record| changed.assigned.contains(&record.node)) {
                kept.entry(record.node).or_default().push(record.clone());
            }
        }

        for node in changed.assigned {
            let new = assignments_with(state, node, kept.remove(&node).unwrap_or_default());
            match new.is_nothing() {
                true => self.assigned.remove(&node),
                false => self.assigned.insert(node, Arc::new(new)),
            };
        }
        self.state = state.clone();
    }

    pub fn state(&self) -> &ClusterState {
        &self.state
    }

    pub fn version(&self) -> ViewVersion {
        view_version(&self.state)
    }

    pub fn table(&self) -> &CommonTable {
        &self.table
    }

    /// The node's assignments, or `None` if it has none. They carry the version at which they were last
    /// computed, and are still valid at the current one.
    pub fn assigned(&self, node: NodeId) -> Option<&Arc<Assignments>> {
        self.assigned.get(&node)
    }
}
