//! The servers' side of node identity: sessions of workers, duplicates, and names at join.
//! The rules are in `model::cluster`.

use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::{Maintenance, Session};
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::{NodeId, NodeName};
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use tonic::Request;

/// The gRPC metadata key under which a worker sends its session, in decimal.
pub const SESSION_KEY: &str = "nodectl-session";
/// The metadata in which a worker sends its `KeySet::renewal_proof`.
pub const RENEWAL_PROOF_KEY: &str = "nodectl-renewal-proof-bin";

/// `None` for servers.
pub(crate) fn session_of<T>(request: &Request<T>) -> Option<Session> {
    request.metadata().get(SESSION_KEY)?.to_str().ok()?.parse().ok().map(Session)
}

/// Whether the caller has a session that is not yet, or no longer, the holder.
pub(crate) fn must_claim(state: &ClusterState, node: NodeId, session: Option<Session>) -> bool {
    let Some((node, session)) = state.nodes.get(&node).zip(session) else { return false };
    // The log of a cluster from before sessions cannot store a claim, and its workers must still register.
    let takes_claims = node.health.holder.is_some() || !state.is_below_floor();
    takes_claims && !node.is_held_by(session)
}

/// Refuses a caller whose identity is held by another session.
pub(crate) fn check_session(
    state: &ClusterState,
    node: NodeId,
    session: Option<Session>,
) -> Result<(), Fault> {
    let is_held = state.nodes.get(&node).is_some_and(|node| node.health.holder.is_some());
    if is_held && must_claim(state, node, session) {
        return Err(Fault::Conflict("another session holds this node's identity".into()));
    }
    Ok(())
}

/// Whether the caller may be granted leases for exclusive instances.
pub(crate) fn may_lease(
    state: &ClusterState,
    node: NodeId,
    session: Option<Session>,
    now: Timestamp,
) -> bool {
    match state.nodes.get(&node).and_then(|node| node.health.holder) {
        Some(holder) => Some(holder.session) == session && holder.fenced_until <= now,
        None => !must_claim(state, node, session),
    }
}

/// The name to propose for a joining node. `apply` evicts a down node of the same name, and old log
/// entries depend on that, so the collision is avoided here unless `replace` asks for it.
pub(crate) fn joining_name(
    state: &ClusterState,
    facts: &NodeFacts,
    replace: bool,
    may_rename: bool,
) -> Result<NodeName, Fault> {
    if let Some(retrying) = state.nodes.get(&facts.id) {
        return Ok(retrying.name.clone());
    }

    let namesake = state.nodes.values().find(|node| node.name == facts.name);
    match namesake.map(|node| node.status) {
        Some(NodeStatus::Up) if replace => Err(Fault::Conflict(format!(
            "cannot replace node {}, which is up: stop it and wait until `nodectl node ls` shows it as down",
            facts.name
        ))),
        Some(NodeStatus::Up) if !may_rename => Err(Fault::Conflict(format!(
            "another node is named {}: choose another name with --name",
            facts.name
        ))),
        None => Ok(facts.name.clone()),
        Some(NodeStatus::Down) if replace => Ok(facts.name.clone()),
        Some(_) => Ok(state.free_name(&facts.name)?),
    }
}

pub fn member(state: &ClusterState, node: NodeId) -> Result<&Node, Fault> {
    let found = state.nodes.get(&node).map(|node| &**node);
    found.ok_or_else(|| Fault::Denied("this node is no longer in the cluster".into()))
}

impl Api {
    pub(crate) async fn claim_identity(
        &self,
        node: NodeId,
        session: Session,
        released: Option<Session>,
    ) -> Result<v1::ClaimReply, Fault> {
        let state = self.view(false).await?.state;
        if must_claim(&state, node, Some(session)) {
            if !member(&state, node)?.is_claimable(released) {
                let holder_silent_ms = self.ages().await.and_then(|ages| ages.get(&node).copied());
                return Ok(v1::ClaimReply { granted: false, holder_silent_ms });
            }
            self.store
                .propose("node", Action::Maintain(Maintenance::ClaimIdentity { node, session, released }))
                .await?;
        }

        Ok(v1::ClaimReply { granted: true, holder_silent_ms: None })
    }

    pub(crate) async fn record_duplicate(&self, node: NodeId) -> Result<(), Fault> {
        if !member(&self.store.view().state, node)?.has_recent_duplicate(self.store.now()) {
            self.store.propose("node", Action::Maintain(Maintenance::RefuseDuplicate { node })).await?;
        }
        Ok(())
    }

    pub(crate) async fn membership_of(&self, node: NodeId) -> Result<v1::MembershipReply, Fault> {
        let mut state = self.store.view().state;
        if !state.nodes.contains_key(&node) {
            // The caller may stop on this answer, so it must not come from a lagging view.
            state = self.view(false).await?.state;
        }

        let known = state.nodes.get(&node);
        Ok(v1::MembershipReply {
            is_member: known.is_some(),
            incarnation: state.incarnation,
            addresses: known.map(|node| node.addresses.clone()).unwrap_or_default(),
        })
    }
}
