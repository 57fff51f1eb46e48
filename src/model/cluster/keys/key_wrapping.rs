//! The record of which nodes keep their keys wrapped by a key service. Each node decides that for itself, but
//! every server holds the cluster key, so one that does not wrap undoes the protection of the others.

use crate::apply::Effects;
use crate::cluster::condition::{Condition, Kind};
use crate::cluster::members::{RequestedRole, SERVERS_WANTED, TokenKind};
use crate::cluster::node_event;
use crate::command::{Rejection, Reply};
use crate::ids::NodeId;
use crate::state::ClusterState;

impl ClusterState {
    pub(crate) fn set_keys_wrapped(
        &mut self,
        fx: &mut Effects<'_>,
        id: NodeId,
        is_wrapped: bool,
    ) -> Result<Reply, Rejection> {
        let mut node = self.cloned_node(id)?;
        if node.health.wraps_keys == is_wrapped {
            return Ok(Reply::Unchanged);
        }

        node.health.wraps_keys = is_wrapped;
        let verb = if is_wrapped { "wraps" } else { "no longer wraps" };
        node_event(fx, &node, format!("node {} {verb} its keys with a key service", node.name));
        self.store_node(fx, node);
        Ok(Reply::Done)
    }

    /// One condition for each node with plain keys, once a server wraps its own.
    pub(crate) fn unwrapped_keys(&self) -> Vec<Condition> {
        if !self.has_wrapping_server() {
            return Vec::new();
        }

        let plain = self.nodes.values().filter(|node| !node.health.wraps_keys);
        plain
            .map(|node| {
                let finding = match node.raft_id {
                    Some(_) => "does not wrap its keys, so its disk reveals every secret",
                    None => "does not wrap its keys, so its disk reveals the secrets sent to it",
                };
                Condition::of_node(Kind::KeysNotWrapped, node, finding)
            })
            .collect()
    }

    /// The role that a node which does not wrap its keys may ask for.
    ///
    /// # Errors
    /// It would become a server, and store the cluster key that another server protects.
    pub fn role_for_plain_keys(&self, token: &str, role: RequestedRole) -> Result<RequestedRole, Rejection> {
        if !self.has_wrapping_server() {
            return Ok(role);
        }

        let is_server_token = self.tokens.get(token).is_some_and(|token| token.kind == TokenKind::Server);
        let would_be_server = match role {
            RequestedRole::Server => true,
            RequestedRole::Any => is_server_token && self.servers().count() < SERVERS_WANTED,
            RequestedRole::Worker => false,
        };
        if would_be_server {
            return Err(Rejection::Conflict(
                "this cluster's servers wrap their keys with a key service: join with --wrap-command and \
                 --unwrap-command, or with --worker"
                    .into(),
            ));
        }

        // Not `Any`, which becomes a server if one leaves or is replaced before the join is applied.
        Ok(RequestedRole::Worker)
    }

    pub(crate) fn has_wrapping_server(&self) -> bool {
        self.servers().any(|node| node.health.wraps_keys)
    }
}
