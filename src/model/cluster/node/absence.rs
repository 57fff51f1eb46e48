//! The known reason for a node's silence, which decides how soon its instances are replaced.
//!
//! Missed heartbeats only show that the node process is not running or not scheduled. A node is *gone* when
//! its kernel accepts no connection either, on the cluster port or the proxy's, from any server. The leader
//! collects that evidence, and [`ClusterState::judge_absence`] decides.

use super::{Node, NodeStatus};
use crate::app::ProcessSpec;
use crate::app::placement::RESCHEDULE_DELAY;
use crate::app::volume::Source;
use crate::apply::Effects;
use crate::cluster::condition::Kind;
use crate::cluster::node_event;
use crate::command::{Rejection, Reply};
use crate::event::Fact;
use crate::ids::NodeId;
use crate::instance::Desired;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The node announced its stop. Lasts until it registers again.
    Planned,
    /// A majority of the servers could not connect to it, and none could. Lasts while it is down.
    Gone,
}

/// The result of one server's attempts to connect to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    Accepted,
    /// Every attempt was refused or got no answer.
    Failed,
    /// The server could not make the attempts, or did not report in time.
    Unknown,
}

/// Declares a node gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GoneReport {
    pub node: NodeId,
    /// The node's version when the probes began. Any change since then voids them.
    pub modified: u64,
    /// The servers that failed to connect.
    pub servers: Vec<NodeId>,
}

impl Node {
    pub fn is_gone(&self) -> bool {
        self.status == NodeStatus::Down && self.health.absence == Some(Absence::Gone)
    }

    pub(crate) fn mark_up(&mut self) {
        (self.status, self.down_since) = (NodeStatus::Up, None);
        self.health.absence.take_if(|absence| *absence == Absence::Gone);
    }
}

impl ProcessSpec {
    /// Whether its instances are replaced as soon as their node is gone: a second copy does no harm, and the
    /// manifest sets no delay.
    pub fn is_replaced_when_gone(&self) -> bool {
        let has_host_path = self.mounts.iter().any(|mount| matches!(mount.source, Source::Host { .. }));
        !self.stops_first() && !has_host_path && !self.once && !self.placement.sets_reschedule()
    }
}

impl ClusterState {
    /// Whether the servers should try to connect to `node`, because the result could shorten a wait.
    pub fn needs_absence_probe(&self, node: &Node, now: Timestamp) -> bool {
        node.down_since.is_some_and(|since| now.since(since) < RESCHEDULE_DELAY)
            && node.health.absence.is_none()
            // Connections failed while it was up, so they prove nothing now.
            && !node.has_finding(Kind::NodeUnreachable)
            && self.has_wanted_instances(node.id)
    }

    /// Whether a stop of `node` has to be recorded, so that it is not taken for a loss.
    pub fn needs_stop_record(&self, node: NodeId) -> bool {
        self.nodes.len() > 1
            && self.nodes.get(&node).is_some_and(|node| node.health.absence != Some(Absence::Planned))
            && self.has_wanted_instances(node)
    }

    /// A report that `node` is gone, if a majority of all servers failed to connect to it and none succeeded.
    pub fn judge_absence(&self, node: &Node, contacts: &BTreeMap<NodeId, Contact>) -> Option<GoneReport> {
        if contacts.values().any(|contact| *contact == Contact::Accepted) {
            return None;
        }

        let has_failed = |id: &NodeId| contacts.get(id) == Some(&Contact::Failed);
        let servers: Vec<NodeId> = self.servers().map(|server| server.id).filter(has_failed).collect();
        let is_majority = servers.len() * 2 > self.servers().count();
        is_majority.then_some(GoneReport { node: node.id, modified: node.modified, servers })
    }

    fn has_wanted_instances(&self, node: NodeId) -> bool {
        self.instances_on(node).any(|instance| instance.desired == Desired::Run)
    }

    pub(crate) fn record_stop(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if node.health.absence.replace(Absence::Planned) == Some(Absence::Planned) {
            return Ok(Reply::Unchanged);
        }

        node_event(fx, &node, format!("node {} is stopping as planned", node.name))
            .stating(Fact::NodeStopping);
        self.store_node(fx, node);
        Ok(Reply::Done)
    }

    pub(crate) fn declare_gone(
        &mut self,
        fx: &mut Effects<'_>,
        report: &GoneReport,
    ) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(report.node)?;
        let is_unexplained = node.status == NodeStatus::Down && node.health.absence.is_none();
        if node.modified != report.modified || !is_unexplained {
            return Err(Rejection::Conflict(format!("node {} changed while it was probed", node.name)));
        }
        node.health.absence = Some(Absence::Gone);

        let servers = report.servers.iter().filter_map(|id| self.nodes.get(id));
        let mut names: Vec<&str> = servers.map(|server| server.name.as_str()).collect();
        names.sort_unstable();
        let message = format!(
            "node {} is gone: neither it nor its proxy accepts connections from {}",
            node.name,
            names.join(", ")
        );
        node_event(fx, &node, message);

        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::Contact::{Accepted, Failed, Unknown};
    use super::*;
    use crate::cluster::Maintenance;
    use crate::command::{Action, Command, NodeFacts};
    use crate::ids::RaftId;

    const LOST: NodeId = NodeId(1);

    fn apply(state: &mut ClusterState, action: Action) -> bool {
        state.apply(state.index + 1, &Command::new(state.now, "test", action)).0.result.is_none()
    }

    fn register(id: u64, is_server: bool) -> Action {
        let facts = NodeFacts::plain(NodeId(id.into()), &format!("node-{id}"));
        Action::RegisterNode(NodeFacts { raft_id: is_server.then_some(RaftId(id)), ..facts })
    }

    fn set_status(state: &mut ClusterState, status: NodeStatus) {
        assert!(apply(state, Action::SetNodeStatus { node: LOST, status }));
    }

    /// [`LOST`] is down, and the other nodes are servers.
    fn cluster(is_lost_a_server: bool, others: usize) -> ClusterState {
        let mut state = ClusterState::default();
        for id in 1..=others as u64 + 1 {
            assert!(apply(&mut state, register(id, id > 1 || is_lost_a_server)));
        }
        set_status(&mut state, NodeStatus::Down);
        state
    }

    fn judge(state: &ClusterState, contacts: &[Contact]) -> Option<GoneReport> {
        let contacts = (2..).map(NodeId).zip(contacts.iter().copied()).collect();
        state.judge_absence(&state.nodes[&LOST], &contacts)
    }

    fn declare(state: &mut ClusterState, report: GoneReport) -> bool {
        apply(state, Action::Maintain(Maintenance::DeclareGone(report)))
    }

    #[test]
    fn a_node_is_gone_if_a_majority_of_servers_fail_to_connect_and_none_succeeds() {
        let cases: [(bool, &[Contact], bool); 8] = [
            (true, &[Failed, Failed], true),
            (true, &[Failed, Unknown], false),
            (true, &[Failed], false),
            (true, &[Failed, Failed, Failed, Unknown], true),
            (true, &[Failed, Failed, Failed, Accepted], false),
            (false, &[Failed], true),
            (false, &[Failed, Failed, Unknown], true),
            (false, &[Failed, Failed, Accepted], false),
        ];
        for (is_server, contacts, is_gone) in cases {
            let state = cluster(is_server, contacts.len());
            assert_eq!(judge(&state, contacts).is_some(), is_gone, "server: {is_server}, {contacts:?}");
        }
    }

    #[test]
    fn evidence_from_before_a_return_is_refused_and_a_return_clears_the_verdict() {
        let state = &mut cluster(true, 2);
        let stale = judge(state, &[Failed, Failed]).unwrap();
        set_status(state, NodeStatus::Up);
        set_status(state, NodeStatus::Down);
        assert!(!declare(state, stale));

        let report = judge(state, &[Failed, Failed]).unwrap();
        assert!(declare(state, report));
        assert!(state.nodes[&LOST].is_gone());

        set_status(state, NodeStatus::Up);
        set_status(state, NodeStatus::Down);
        assert!(!state.nodes[&LOST].is_gone());
    }

    #[test]
    fn a_planned_stop_is_not_a_loss_until_the_node_has_registered_again() {
        let state = &mut cluster(true, 2);
        assert!(apply(state, Action::Maintain(Maintenance::RecordStop { node: LOST })));
        set_status(state, NodeStatus::Up);
        set_status(state, NodeStatus::Down);
        let report = judge(state, &[Failed, Failed]).unwrap();
        assert!(!declare(state, report));

        assert!(apply(state, register(1, true)));
        set_status(state, NodeStatus::Down);
        let report = judge(state, &[Failed, Failed]).unwrap();
        assert!(declare(state, report));
    }
}
