//! One live holder for each worker identity.
//!
//! A cloned disk carries the node's certificate, so the certificate cannot tell two machines apart.
//! A worker therefore also has a random session that lasts as long as its containers can: across
//! restarts of the node process, but not across a reboot. Servers accept one session at a time.

use super::condition::Condition;
use super::node_event;
use crate::app::placement::EXCLUSIVE_DEADLINE;
use crate::apply::Effects;
use crate::cluster::node::{Node, NodeStatus};
use crate::command::{Rejection, Reply};
use crate::event::Fact;
use crate::ids::NodeId;
use crate::state::ClusterState;
use crate::time::Timestamp;
use std::time::Duration;

/// A refused machine is often restarted in a loop; it causes one event in this period.
const DUPLICATE_REPORTED_FOR: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    pub session: Session,
    /// Until this time the previous holder may still run an exclusive instance.
    pub fenced_until: Timestamp,
}

impl Node {
    pub fn is_held_by(&self, session: Session) -> bool {
        self.health.holder.is_some_and(|holder| holder.session == session)
    }

    /// Whether a new session may take the identity: its holder is down or has released it.
    pub fn is_claimable(&self, released: Option<Session>) -> bool {
        self.status == NodeStatus::Down
            || self.health.holder.is_none_or(|holder| Some(holder.session) == released)
    }

    pub fn has_recent_duplicate(&self, now: Timestamp) -> bool {
        self.health.duplicate_refused_at.is_some_and(|at| now.since(at) < DUPLICATE_REPORTED_FOR)
    }
}

impl ClusterState {
    pub(super) fn claim_identity(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        session: Session,
        released: Option<Session>,
    ) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if node.is_held_by(session) {
            return Ok(Reply::Unchanged);
        }
        if !node.is_claimable(released) {
            return Err(Rejection::Conflict(format!("another machine is running as node {}", node.name)));
        }

        let fenced_until = match node.health.holder {
            None => Timestamp::default(),
            Some(previous) if Some(previous.session) == released => previous.fenced_until,
            // No lease is granted to a node that is down, so the last one predates `down_since`.
            Some(_) => node.down_since.unwrap_or(self.now).saturating_add(EXCLUSIVE_DEADLINE),
        };
        node.health.holder = Some(Holder { session, fenced_until });

        // Otherwise two machines that boot together could take the identity from each other.
        node.mark_up();
        self.store_node(fx, node);
        Ok(Reply::Done)
    }

    pub(super) fn refuse_duplicate(&mut self, fx: &mut Effects<'_>, id: NodeId) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        node.health.duplicate_refused_at = Some(self.now);
        let condition = Condition::duplicate_identity(&node);
        node_event(fx, &node, condition.to_string())
            .stating(Fact::ConditionBegan { name: condition.kind.as_str().to_owned() });
        self.store_node(fx, node);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Maintenance;
    use crate::command::{Action, Command, NodeFacts};

    const NODE: NodeId = NodeId(1);

    fn apply(state: &mut ClusterState, at_ms: u64, action: Action) -> bool {
        let command = Command::new(Timestamp::from_unix_ms(at_ms), "test", action);
        state.apply(state.index + 1, &command).0.result.is_none()
    }

    /// The end of the fence, or `None` if the claim is refused.
    fn claim(state: &mut ClusterState, session: u64, released: Option<u64>) -> Option<u64> {
        let claim = Maintenance::ClaimIdentity {
            node: NODE,
            session: Session(session),
            released: released.map(Session),
        };
        apply(state, 0, Action::Maintain(claim))
            .then(|| state.nodes[&NODE].health.holder.unwrap().fenced_until.unix_ms)
    }

    #[test]
    fn node_identity_transfers_only_after_release_or_fencing() {
        let state = &mut ClusterState::default();
        apply(state, 0, Action::RegisterNode(NodeFacts::plain(NODE, "worker")));
        assert_eq!(claim(state, 1, None), Some(0));
        assert_eq!(claim(state, 2, None), None, "the holder is up");
        assert_eq!(claim(state, 2, Some(1)), Some(0));
        assert_eq!(claim(state, 3, Some(1)), None, "a copied release works once");

        apply(state, 5000, Action::SetNodeStatus { node: NODE, status: NodeStatus::Down });
        assert_eq!(claim(state, 3, None), Some(25_000));
        assert_eq!(claim(state, 2, None), None, "the former holder is refused");
        assert_eq!(claim(state, 4, Some(3)), Some(25_000), "a release does not lift the fence");
    }
}
