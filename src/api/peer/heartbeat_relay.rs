//! Passes a worker's heartbeats from a follower to the leader, so that one broken link does not mark the worker down.
//!
//! A worker sends heartbeats to followers only while it does not reach the leader.

use super::agents::node_of;
use super::identity::{SESSION_KEY, session_of};
use crate::{Api, Fault};
use nodectl_base::background;
use nodectl_model::ClusterState;
use nodectl_model::ids::NodeId;
use nodectl_proto::v1;
use std::time::Duration;
use tonic::Request;

/// Request metadata: the worker whose heartbeat the calling server relays.
const WORKER_KEY: &str = "nodectl-relayed-for";
/// One heartbeat interval with `wan` timing.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The node that a heartbeat comes from.
pub(super) fn origin<T>(state: &ClusterState, request: &Request<T>) -> Result<NodeId, Fault> {
    let caller = node_of(request)?;
    let Some(value) = request.metadata().get(WORKER_KEY) else { return Ok(caller) };
    if !is_server(state, caller) {
        return Err(Fault::Denied("only servers may relay heartbeats".into()));
    }

    let worker = value.to_str().ok().and_then(|text| text.parse().ok());
    worker.ok_or_else(|| Fault::Invalid(format!("{WORKER_KEY} is not a node id")))
}

impl Api {
    /// Sends the heartbeat on in the background, if this server is a follower and a worker has called it.
    pub(super) fn relay_heartbeat(&self, state: &ClusterState, request: &Request<v1::HeartbeatRequest>) {
        let leader = self.store.leader();
        if leader.is_this {
            return;
        }
        let Some(worker) = node_of(request).ok().filter(|caller| !is_server(state, *caller)) else { return };
        let Some(leader) = state.servers().find(|server| server.raft_id == leader.raft_id) else { return };
        let Some(dialer) = &self.dialer else { return };

        // The counts are cumulative, and several followers could deliver them out of order.
        let mut relayed =
            Request::new(v1::HeartbeatRequest { wall_ms: request.get_ref().wall_ms, counts: Vec::new() });
        relayed.metadata_mut().insert(WORKER_KEY, worker.to_string().parse().expect("an id is hexadecimal"));
        if let Some(session) = session_of(request) {
            relayed.metadata_mut().insert(SESSION_KEY, session.0.into());
        }

        let mut client = v1::agents_client::AgentsClient::new(dialer.channel(leader.id));
        background::spawn(async move {
            if let Ok(Err(status)) = tokio::time::timeout(TIMEOUT, client.heartbeat(relayed)).await {
                tracing::debug!(%worker, "could not relay a heartbeat: {}", status.message());
            }
        });
    }
}

fn is_server(state: &ClusterState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.raft_id.is_some())
}
