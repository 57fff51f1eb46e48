//! Moves a database's single member off a draining node, and tells whether any member can follow a drain. Pure.
//!
//! The member gets a standby on another node, `failover` switches over to it, and the old member is removed.
//! `controller::databases::replacement` moves the members of a larger database.

use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::{Action, Command, Rejection};
use nodectl_model::database::failover::Inputs;
use nodectl_model::database::roles::Phase;
use nodectl_model::database::{Database, VOLUME};
use nodectl_model::ids::NodeId;
use nodectl_scheduler::volume_move;
use std::time::Duration;

/// The roles must be unchanged for this long before a move ends. The archiver connects to the new primary meanwhile,
/// which keeps old WAL only while it has a standby.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// The reason that a member cannot move off its node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("Valkey moves only with its volume: see `nodectl help volume move`")]
    Valkey,
    #[error("it is a temporary copy: remove it, or the preview that owns it")]
    Temporary,
    #[error("it is not running: start it, or use `nodectl volume move`")]
    NotRunning,
    #[error("{0}, which has one of its members, is down")]
    NodeDown(String),
    #[error("no other node can take its member: add a node, or free some memory")]
    NoNode,
    #[error(
        "no other node can take one of its 3 members: add a node, or run `nodectl db resize {0} --members 1`"
    )]
    NoThirdNode(String),
    #[error("it needs a second member for the move: {0}")]
    Refused(String),
}

/// The databases that have a member on the node.
pub fn databases_on(state: &ClusterState, node: NodeId) -> Vec<&Database> {
    state.volumes_on(node).filter_map(|record| state.database(&record.key.app)).map(|it| &**it).collect()
}

/// `None` if a drain of `node` moves the database's member off it.
pub fn obstacle(state: &ClusterState, database: &Database, node: NodeId) -> Option<Obstacle> {
    if !database.has_roles() {
        return Some(Obstacle::Valkey);
    }
    if database.is_temporary() {
        return Some(Obstacle::Temporary);
    }
    let is_started = state.app(&database.key).is_some_and(|app| !app.stopped && app.target.is_some());
    if !is_started || database.roles.blocked.is_some() || database.roles.system_id.is_none() {
        return Some(Obstacle::NotRunning);
    }
    if let Some(down) = member_nodes(state, database).into_iter().find(|it| it.status != NodeStatus::Up) {
        return Some(Obstacle::NodeDown(down.name.to_string()));
    }

    match (database.members, has_destination(state, database, node)) {
        (3, false) => Some(Obstacle::NoThirdNode(database.key.to_string())),
        (_, false) => Some(Obstacle::NoNode),
        (1, true) => check_move(state, database).err().map(|refusal| Obstacle::Refused(refusal.to_string())),
        (_, true) => None,
    }
}

/// The command that begins or ends a move, if one is due. `unchanged_for` is the age of the database's record.
pub fn plan(
    state: &ClusterState,
    database: &Database,
    inputs: &Inputs,
    unchanged_for: Duration,
) -> Option<Action> {
    let node = state.member_node(database, inputs.running_primary()?.member.slot)?;
    let phase = database.roles.phase;

    if database.is_moving() {
        let is_over = match phase {
            Phase::Serving => !node.draining || !has_destination(state, database, node.id),
            // The primary has lost its standby, and cannot commit until it is alone again.
            Phase::Syncing | Phase::Opening => true,
            _ => false,
        };
        return (is_over && unchanged_for >= SETTLED_AFTER).then(|| database.keep_primary());
    }

    let is_due = database.members == 1
        && node.draining
        && phase == Phase::Serving
        && state.app(&database.key)?.deployment.is_none()
        && state.operation_on_app(&database.key).is_none()
        && obstacle(state, database, node.id).is_none();
    is_due.then(|| database.begin_move())
}

fn member_nodes<'a>(state: &'a ClusterState, database: &Database) -> Vec<&'a Node> {
    database.slots().filter_map(|slot| state.member_node(database, slot)).map(|node| &**node).collect()
}

/// Whether another node could take the member that is on `from`, or has its copy already.
fn has_destination(state: &ClusterState, database: &Database, from: NodeId) -> bool {
    let mut others = state.volumes_of(&database.key).filter(|record| record.node != from);
    if let Some(copy) = others.next().filter(|_| database.is_moving()) {
        return state
            .nodes
            .get(&copy.node)
            .is_some_and(|node| node.status == NodeStatus::Up && !node.draining);
    }

    let is_on_node = |slot: &u32| state.member_node(database, *slot).is_some_and(|node| node.id == from);
    let Some(slot) = database.slots().find(is_on_node) else { return true };
    let volume = VolumeKey { app: database.key.clone(), name: VOLUME.to_owned(), slot };
    let mut candidates = state.nodes.values().filter(|node| node.id != from && node.accepts_volumes());
    candidates.any(|node| volume_move::obstacle(state, &volume, node).is_none())
}

/// A quota may refuse the second member for a long time, which must not fill the log.
fn check_move(state: &ClusterState, database: &Database) -> Result<(), Rejection> {
    let command = Command::new(state.now, "controller", database.begin_move());
    state.clone().apply(state.index + 1, &command).0.into_result().map(drop)
}
