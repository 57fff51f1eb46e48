//! Chooses the server for a task. Workers run none, because a task writes its own record.

use crate::model::ClusterState;
use crate::model::app::placement::Placement;
use crate::model::cluster::node::{Node, NodeStatus};
use crate::model::ids::NodeId;
use crate::model::resources::Bytes;
use crate::model::task::State;

#[derive(Default)]
pub(crate) struct Requirements {
    /// Memory that must be unreserved.
    pub memory_bytes: u64,
    /// The pool and constraints of the process that a command belongs to.
    pub placement: Option<Placement>,
    /// `os/architecture` of the image, with or without a variant.
    pub platform: Option<String>,
    /// Best first: the server with the build cache, then the one that received the request.
    pub preferred: Vec<NodeId>,
    pub unreachable: Vec<NodeId>,
}

/// Returns the best server, or each server's reason for refusing. A cordoned server is the last
/// resort, so that a cluster that keeps apps off its servers can still build.
pub(crate) fn place(state: &ClusterState, needs: &Requirements) -> Result<NodeId, String> {
    let tasks = state.tasks();
    let (mut candidates, mut reasons) = (Vec::new(), Vec::new());
    for node in state.nodes.values().filter(|node| node.raft_id.is_some() && !node.witness) {
        let running = tasks.iter().filter(|task| task.state == State::Running && task.node() == node.id);
        let unreserved = node.capacity.saturating_sub(state.used_on(node.id)).memory_bytes;
        let free_bytes = running.fold(unreserved, |free, task| free.saturating_sub(task.reserved_bytes()));
        let preference = needs.preferred.iter().rev().rposition(|id| *id == node.id);
        match refusal(node, free_bytes, needs) {
            Some(reason) => reasons.push(format!("{} {reason}", node.name)),
            None => candidates.push((!node.cordoned, preference, free_bytes, node.id)),
        }
    }
    let best = candidates.into_iter().max().map(|(.., id)| id);
    best.ok_or_else(|| format!("no server can run this task: {}", reasons.join("; ")))
}

fn refusal(node: &Node, free_bytes: u64, needs: &Requirements) -> Option<String> {
    let allows =
        |rules: &Placement| rules.pool.has(node) && rules.constraints.iter().all(|rule| rule.holds(node));
    let runs = |platform: &String| platform.split('/').take(2).eq(node.platform.split('/').take(2));
    if node.status != NodeStatus::Up || needs.unreachable.contains(&node.id) {
        Some("is down".into())
    } else if node.draining {
        Some("is draining".into())
    } else if !needs.platform.as_ref().is_none_or(runs) {
        Some(format!("is {}", node.platform))
    } else if !needs.placement.as_ref().is_none_or(allows) {
        Some("does not match the pool or constraints of the process".into())
    } else if free_bytes < needs.memory_bytes {
        Some(format!(
            "has {} of memory free, and the task needs {}",
            Bytes(free_bytes),
            Bytes(needs.memory_bytes)
        ))
    } else {
        None
    }
}
