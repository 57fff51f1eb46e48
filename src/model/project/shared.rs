//! Computes the projections of all nodes together, so that a server's cost per change does not
//! multiply with its workers.

use super::common::{Changed, CommonTable};
use super::{Assignments, assignments_with, view_version};
use crate::model::app::volume::VolumeRecord;
use crate::model::ids::{NodeId, ViewVersion};
use crate::model::state::ClusterState;
use imbl::OrdMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What the nodes run and route as of one state. Cheap to clone, and each version shares with the
/// one before it what did not change.
#[derive(Clone, Debug, Default)]
pub struct Shared {
    /// What it was made of: the next is compared with it.
    state: ClusterState,
    table: CommonTable,
    /// Of the nodes that have any.
    assigned: OrdMap<NodeId, Arc<Assignments>>,
}

impl Shared {
    pub fn of(state: &ClusterState) -> Self {
        let mut shared = Shared::default();
        shared.follow(state);
        shared
    }

    /// Becomes what it is of `state`, however far that is from the one before.
    pub fn follow(&mut self, state: &ClusterState) {
        // Each assignment names it.
        if self.state.incarnation != state.incarnation {
            *self = Shared::default();
        }
        let changed = Changed::between(&self.state, state);
        self.table.follow(state, &changed);
        // One look at all volumes, which have no index by node, instead of one for each node.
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

    /// What the node is to run and keep. Its version is that of the view in which it came to be
    /// so; it holds as of this one. `None`: nothing.
    pub fn assigned(&self, node: NodeId) -> Option<&Arc<Assignments>> {
        self.assigned.get(&node)
    }
}
