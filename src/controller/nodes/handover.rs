//! Records the handover of a node that is about to stop, and reports its progress. The node repeats the call, so no
//! loop is needed here. `scheduler::handover` has the decisions.

use crate::store::{Store, StoreError};
use nodectl_model::ClusterState;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::Node;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::ingress::options::IngressOption;
use nodectl_proto::v1::HandOverReply;
use nodectl_scheduler::handover::progress;

/// HAProxy's default is three failed checks, two seconds apart. The fastest setting at AWS is two, five seconds apart.
const BALANCER_NOTICE_MS: u64 = 12_000;

/// Brings the node's handover up to date. A cluster that cannot record one has nothing pending.
///
/// # Errors
/// There is no quorum.
pub async fn hand_over(store: &dyn Store, id: NodeId, may_leave: bool) -> Result<HandOverReply, StoreError> {
    let known = store.view().state;
    if known.is_below_floor() || known.nodes.len() < 2 {
        return Ok(HandOverReply::default());
    }

    // Of two nodes that stop together, each may count on the other until it reads the state after its own record.
    loop {
        let state = store.read().await?.state;
        let Some(node) = state.nodes.get(&id) else { return Ok(HandOverReply::default()) };
        let progress = progress(&state, node, may_leave, store.now());
        if node.health.handover.as_ref() == Some(&progress.handover) {
            let notice_ms = if is_behind_balancer(&state, node) { BALANCER_NOTICE_MS } else { 0 };
            return Ok(HandOverReply {
                pending: progress.pending,
                is_final: progress.handover.is_final,
                notice_ms,
            });
        }

        let record = Maintenance::SetHandover { node: id, handover: Some(progress.handover) };
        store.propose("node", Action::Maintain(record)).await?;
    }
}

/// Whether a load balancer probably sends clients to the node, and could send them to another.
fn is_behind_balancer(state: &ClusterState, node: &Node) -> bool {
    let has_scaling_group = state.nodes.values().any(|node| node.is_disposable());
    let has_balancer = has_scaling_group || IngressOption::TrustedProxies.get(state).is_some();
    has_balancer && node.is_public() && !state.serving_nodes().is_empty()
}
