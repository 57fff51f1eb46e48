//! The record of a node that is about to stop its containers, and hands its instances over to other nodes first.
//!
//! The node takes no new instances and no clients while it has the record, which lasts until it registers again.
//! `scheduler::handover` chooses the instances.

use super::node::absence::Absence;
use super::node::{Node, NodeStatus};
use super::node_event;
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::ids::{AppKey, InstanceId, NodeId};
use crate::state::ClusterState;
use std::collections::BTreeSet;
use std::time::Duration;

/// The longest wait for replacements: as long as an app without settings may take to listen, and half the notice
/// that a spot instance gets.
pub const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handover {
    /// The instances that the scheduler moves, as it does for a drain.
    pub instances: BTreeSet<InstanceId>,
    /// The apps of the ready instances that move or have moved. An instance that stops first is gone from the state
    /// while its replacement starts.
    pub apps: BTreeSet<AppKey>,
    /// The node is disposable, and leaves the cluster once it has stopped.
    pub is_final: bool,
}

impl Node {
    pub fn is_handing_over(&self) -> bool {
        self.health.handover.is_some()
    }

    /// Whether it is up, and has not begun a planned stop.
    pub fn stays_up(&self) -> bool {
        self.status == NodeStatus::Up && !self.is_handing_over()
    }

    /// Whether the instance must move off this node, because of a drain or a handover.
    pub fn releases(&self, instance: InstanceId) -> bool {
        self.draining || self.health.handover.as_ref().is_some_and(|it| it.instances.contains(&instance))
    }
}

impl ClusterState {
    pub(super) fn set_handover(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        handover: Option<&Handover>,
    ) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if node.health.handover.as_ref() == handover {
            return Ok(Reply::Unchanged);
        }

        node.health.handover = handover.cloned();
        if handover.is_none() {
            node.health.absence.take_if(|absence| *absence == Absence::Planned);
        } else if node.health.absence.replace(Absence::Planned) != Some(Absence::Planned) {
            node_event(fx, &node, format!("node {} is stopping as planned", node.name));
        }
        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}
