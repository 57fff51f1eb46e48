//! Disposable workers: machines that a scaling group creates and deletes. They hold no volumes, so the cluster
//! removes them by itself and reports their loss only if many are lost together.

use super::features::LEVEL_7;
use super::node::absence::Absence;
use super::node::{Node, NodeStatus};
use crate::app::placement::EXCLUSIVE_DEADLINE;
use crate::apply::Effects;
use crate::command::{Rejection, Reply};
use crate::ids::NodeId;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// The label, with the value `true`, that a worker joins with to be disposable.
pub const LABEL: &str = "nodectl-disposable";
/// Longer than a reboot takes, because a removed node cannot return.
pub const REMOVED_AFTER: Duration = Duration::from_secs(600);
/// If more than a third of the nodes are lost together, a partition is the likelier cause.
const MANY_OF: usize = 3;

/// Whether these labels make a worker disposable.
pub fn has_label(labels: &BTreeMap<String, String>) -> bool {
    labels.get(LABEL).is_some_and(|value| value == "true")
}

impl Node {
    pub fn is_disposable(&self) -> bool {
        self.raft_id.is_none() && has_label(&self.labels)
    }

    /// Whether new volumes and database members may be placed on it.
    pub fn accepts_volumes(&self) -> bool {
        self.accepts_instances() && !self.is_disposable()
    }

    fn has_announced_leave(&self) -> bool {
        self.health.handover.as_ref().is_some_and(|handover| handover.is_final)
    }

    /// When it went down, unless it is up or announced its stop.
    fn lost_at(&self) -> Option<Timestamp> {
        self.down_since.filter(|_| self.health.absence != Some(Absence::Planned))
    }
}

impl ClusterState {
    /// Whether the node is down, and the cluster will remove it without anyone's help.
    pub fn awaits_disposal(&self, node: &Node) -> bool {
        node.status == NodeStatus::Down && self.may_dispose_of(node) && !self.was_lost_with_many(node)
    }

    /// The disposable workers to remove now.
    pub fn due_disposals(&self, now: Timestamp) -> Vec<NodeId> {
        let is_due = |node: &Node| {
            // A worker that was cut off during its stop may still run an exclusive instance.
            let delay = if node.has_announced_leave() { EXCLUSIVE_DEADLINE } else { REMOVED_AFTER };
            node.down_since.is_some_and(|at| now.since(at) >= delay)
        };
        let due = self.nodes.values().filter(|node| is_due(node) && self.awaits_disposal(node));
        due.map(|node| node.id).collect()
    }

    pub(super) fn may_dispose_of(&self, node: &Node) -> bool {
        self.feature_level >= LEVEL_7 && node.is_disposable() && self.volumes_on(node.id).next().is_none()
    }

    /// Nodes that joined later do not count, or the group's replacements would make the loss look small.
    fn was_lost_with_many(&self, node: &Node) -> bool {
        let Some(lost_at) = node.lost_at() else { return false };
        let is_close = |at: &Timestamp| at.since(lost_at).max(lost_at.since(*at)) < REMOVED_AFTER;
        let together = self.nodes.values().filter_map(|other| other.lost_at()).filter(is_close).count();
        let members = self.nodes.values().filter(|other| other.joined_at <= lost_at).count();
        together > 1 && together * MANY_OF > members
    }

    pub(super) fn dispose_of(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<Reply, Rejection> {
        let node = self.cloned_node(id)?;
        let has_left = node.has_announced_leave();
        if !self.may_dispose_of(&node) || !has_left && node.status == NodeStatus::Up {
            return Err(Rejection::Conflict(format!("node {} is still needed, or is up again", node.name)));
        }

        let reason =
            if has_left { "it is disposable, and shut down" } else { "it is disposable, and stayed down" };
        self.forget_node(fx, &node, reason);
        self.assign_subnets(fx);
        fx.touched.members = true;
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Maintenance;
    use crate::cluster::handover::Handover;
    use crate::command::{Action, Command, NodeFacts};
    use crate::ids::RaftId;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_unix_ms(seconds * 1000)
    }

    fn apply(state: &mut ClusterState, seconds: u64, action: Action) -> bool {
        state.apply(state.index + 1, &Command::new(at(seconds), "test", action)).0.result.is_none()
    }

    /// Nodes 1 to 3 are servers. All have the label.
    fn join(state: &mut ClusterState, seconds: u64, id: u64) {
        let facts = NodeFacts {
            raft_id: (id <= 3).then_some(RaftId(id)),
            labels: [(LABEL.to_owned(), "true".to_owned())].into(),
            version: "0.7.0".into(),
            ..NodeFacts::plain(NodeId(id.into()), &format!("node-{id}"))
        };
        assert!(apply(state, seconds, Action::RegisterNode(facts)));
    }

    fn five_nodes() -> ClusterState {
        let mut state = ClusterState::default();
        (1..=5).for_each(|id| join(&mut state, 1, id));
        state.feature_level = LEVEL_7;
        state
    }

    fn set_down(state: &mut ClusterState, id: u128) {
        assert!(apply(state, 100, Action::SetNodeStatus { node: NodeId(id), status: NodeStatus::Down }));
    }

    fn dispose(state: &mut ClusterState, id: u128) -> bool {
        apply(state, 700, Action::Maintain(Maintenance::DisposeOf { node: NodeId(id) }))
    }

    #[test]
    fn lost_worker_is_removed_after_ten_minutes_and_is_no_condition() {
        let state = &mut five_nodes();
        set_down(state, 4);
        assert!(state.conditions(at(200)).is_empty());
        assert!(state.due_disposals(at(699)).is_empty());
        assert_eq!(state.due_disposals(at(700)), [NodeId(4)]);

        assert!(!dispose(state, 5), "it is up");
        assert!(dispose(state, 4));
        assert_eq!(state.nodes.len(), 4);
    }

    #[test]
    fn server_is_never_disposable() {
        let state = &mut five_nodes();
        set_down(state, 1);
        assert!(state.due_disposals(at(9000)).is_empty());
        assert!(!dispose(state, 1));
    }

    #[test]
    fn workers_that_are_lost_together_stay_and_are_reported_even_after_their_replacements_join() {
        let state = &mut five_nodes();
        set_down(state, 4);
        set_down(state, 5);
        (6..=9).for_each(|id| join(state, 300, id));

        assert!(state.due_disposals(at(9000)).is_empty());
        let messages: Vec<String> = state.conditions(at(400)).into_iter().map(|it| it.message).collect();
        assert_eq!(messages, ["node node-4 is down", "node node-5 is down"]);
    }

    #[test]
    fn outdated_workers_hold_the_feature_level_back_only_while_they_are_up() {
        let state = &mut five_nodes();
        let holders = |state: &ClusterState| state.level_holders().count();
        assert_eq!(holders(state), 5);

        [1, 4, 5].into_iter().for_each(|id| set_down(state, id));
        assert_eq!(holders(state), 3);
    }

    #[test]
    fn workers_that_announced_their_leave_are_removed_once_their_leases_end_however_many() {
        let state = &mut five_nodes();
        for id in [4, 5] {
            let handover = Some(Handover { is_final: true, ..Handover::default() });
            assert!(apply(
                state,
                90,
                Action::Maintain(Maintenance::SetHandover { node: NodeId(id), handover })
            ));
            set_down(state, id);
        }
        assert!(state.due_disposals(at(119)).is_empty());
        assert_eq!(state.due_disposals(at(120)), [NodeId(4), NodeId(5)]);
    }
}
