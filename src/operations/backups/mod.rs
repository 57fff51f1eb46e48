//! The decisions about backups that operations share with the leader's backup loop and the API.

pub mod project;
pub mod restore;

pub use nodectl_model::backup::job;

use nodectl_model::ClusterState;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::NodeId;

pub fn is_up(state: &ClusterState, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.status == NodeStatus::Up)
}
