//! Follows the members in a server's state: learns their addresses and disconnects removed ones.

use super::Cluster;
use super::listen::admits;
use nodectl_model::ids::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A removed node is disconnected within this time, even if Raft still needs it.
const CUT_OFF_WITHIN: Duration = Duration::from_secs(4);
/// Time for a caller that removed itself to receive the response.
const RESPONSE_DELAY: Duration = Duration::from_millis(200);

impl Cluster {
    /// Tracks the members' addresses and disconnects removed members.
    pub(super) async fn follow_members(&self, store: &nodectl_raft::Handle) -> anyhow::Result<()> {
        let mut views = store.subscribe();
        // An address hint from the settings stays in effect until its node advertises new addresses: an
        // operator may have written the hint after every address changed.
        let hinted = self.dialer.known();
        let nodes = store.view().state.nodes;
        let of_hinted = nodes.values().filter(|node| hinted.contains_key(&node.id));
        let mut advertised: BTreeMap<NodeId, Vec<String>> =
            of_hinted.map(|node| (node.id, node.mesh_addresses())).collect();

        while let Ok((view, touched)) = views.changed().await {
            if !touched.members && touched.nodes.is_empty() {
                continue;
            }
            let state = &view.state;
            for node in state.nodes.values().filter(|node| node.id != self.node) {
                let addresses = node.mesh_addresses();
                if advertised.get(&node.id) != Some(&addresses) {
                    tracing::info!(node = %node.name, ?addresses, "learned the addresses of a node");
                    advertised.insert(node.id, addresses.clone());
                    self.dialer.know(node.id, addresses);
                }
            }

            if !state.nodes.is_empty() {
                tokio::time::sleep(RESPONSE_DELAY).await;
                // Reload the state, so that members who joined in the meantime are recognized.
                let state = &store.view().state;
                // Keep nodes that are merely unknown: a lagging state knows less than the hints do.
                let is_gone = |id: &NodeId| {
                    let was_there = state.removed_nodes.contains(id) || touched.nodes.contains(id);
                    was_there && !state.nodes.contains_key(id)
                };
                let gone: Vec<NodeId> = self.dialer.known().into_keys().filter(is_gone).collect();
                self.wait_for_demotion(store, &gone).await;
                gone.into_iter().for_each(|node| self.dialer.forget(node));
                let state = &store.view().state;
                self.lifelines.keep(|identity| admits(state, identity));
                self.heartbeats.forget(|node| state.nodes.contains_key(&node));
            }

            let knows_us = |node: &&Arc<_>| is_incarnation(node, store.raft_id());
            if let Some(own) = state.nodes.get(&self.node).filter(knows_us) {
                let servers = state.servers().map(|node| &**node);
                self.change(|settings| {
                    let renamed = settings.name != own.name.as_str();
                    settings.name = own.name.to_string();
                    settings.learn(self.node, servers) || renamed
                })?;
            }
        }
        Ok(())
    }

    /// Waits up to `CUT_OFF_WITHIN` for the removed servers to leave the Raft membership. Removing a voter
    /// needs a majority of the old voters, which may be unreachable without them.
    async fn wait_for_demotion(&self, store: &nodectl_raft::Handle, gone: &[NodeId]) {
        let until = Instant::now() + CUT_OFF_WITHIN;
        let gone: Vec<String> = gone.iter().map(ToString::to_string).collect();
        while Instant::now() < until && store.members().values().any(|member| gone.contains(&member.node_id))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Whether the state has reached the start of that incarnation, and so includes at least the servers that the
/// node learned of then.
fn is_incarnation(node: &nodectl_model::cluster::node::Node, raft_id: u64) -> bool {
    node.raft_id.is_some_and(|id| id.0 == raft_id)
}
