//! Takes a node out of the cluster. It is removed last, when the cluster needs nothing from its machine.

mod trash;

use crate::Error;
use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::database::relocation;
use crate::effect::NodeEffect;
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::node_mode;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::cluster::features::LEVEL_9;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::servers::{voters_wanted, voters_wanted_in};
use nodectl_model::command::Action;
use nodectl_model::database::Database;
use nodectl_model::finding::{Finding, code};
use nodectl_model::ids::{Digest, NodeId, RaftId};
use nodectl_model::ingress::serving::LINGER_MS_MAX;
use nodectl_model::inventory::{self, Leave, Removal};
use nodectl_model::operation::{NodeLeave, NodeMode, Plan, Step};
use nodectl_model::time::Timestamp;
use nodectl_scheduler::volume_drain::{Group, Outlook, groups_on};
use nodectl_scheduler::volume_move::unmovable_instances;
use std::collections::BTreeMap;
use std::time::Duration;

/// As long as a node waits before a planned stop.
const DEREGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The node stops once it is removed. A client that watches through it must learn first that nothing else is left.
const REMOVAL_DELAY: Duration = Duration::from_secs(1);
const IMAGES_TIMEOUT: Duration = Duration::from_hours(12);

/// A part of the step's time, which leaves the rest to the images and the older backups.
const BACKUPS_WAIT: Duration = Duration::from_secs(3600);

/// Each attempt may copy most of the store before it fails.
const KEEPERS_TRIED_MAX: usize = 3;
/// Fewer than an operation keeps notes, so that each attempt finds its own again.
const NOTED_MAX: usize = 20;

pub(crate) const STEPS: &[Declaration] = &[
    (Step::Drain, Undo::Steps(&[Step::EndDrain]), LONG_TIMEOUT),
    (Step::MoveImages, Undo::Nothing, IMAGES_TIMEOUT),
    (Step::AwaitClients, Undo::Nothing, STEP_TIMEOUT),
    (Step::MoveVote, Undo::Nothing, STEP_TIMEOUT),
    (Step::RemoveNode, Undo::Impossible, STEP_TIMEOUT),
    (Step::EndDrain, Undo::Impossible, STEP_TIMEOUT),
];

pub(crate) fn steps() -> Vec<Step> {
    vec![Step::Drain, Step::MoveImages, Step::AwaitClients, Step::MoveVote, Step::RemoveNode]
}

/// `force` consents to every loss of data.
pub fn plan(state: &ClusterState, node: &Node, force: bool) -> NodeLeave {
    let mut movable = relocation::databases_on(state, node.id);
    movable.retain(|database| relocation::obstacle(state, database, node.id).is_none());

    NodeLeave {
        node: node.id,
        name: node.name.clone(),
        strands_volumes: force,
        was_cordoned: node.cordoned,
        was_draining: node.draining,
        databases: movable.iter().map(|database| database.id.clone()).collect(),
        accepted: Vec::new(),
        keeper: None,
    }
}

/// Refuses a leave that would cost data or the quorum.
pub(crate) fn check(state: &ClusterState, plan: &NodeLeave) -> Result<(), Error> {
    if !plan.accepted.is_empty() {
        state.require_level(LEVEL_9, "consent to single findings, unlike --force,")?;
    }
    check_consent(plan, &losses(state, plan))?;
    check_quorum(state, plan)
}

/// The data that the leave would end or strand, if everything that can move does.
pub fn losses(state: &ClusterState, plan: &NodeLeave) -> Vec<Finding> {
    let staying_volumes = staying_volumes(state, plan);
    let backups_obstacle = describe_missing_keeper(state, plan);
    let moves_trash = backups_obstacle.is_none();
    let leave = Leave { node: plan.node, staying_volumes, backups_obstacle, moves_trash };
    state.losses(&Removal::Leave(leave), state.now)
}

/// The node's volumes that cannot move, each with the reason.
fn staying_volumes(state: &ClusterState, plan: &NodeLeave) -> BTreeMap<VolumeKey, String> {
    let mut staying_volumes = BTreeMap::new();
    for group in state.nodes.get(&plan.node).into_iter().flat_map(|node| groups_on(state, node)) {
        let Some(obstacle) = lasting_obstacle(&group) else { continue };
        staying_volumes.extend(group.volumes.into_iter().map(|record| (record.key, obstacle.clone())));
    }

    for record in state.volumes_on(plan.node) {
        let Some(database) = state.database_with_roles(&record.key.app) else { continue };
        if !plan.databases.contains(&database.id) {
            staying_volumes.insert(record.key.clone(), describe_staying_member(state, plan, database));
        }
    }
    staying_volumes
}

/// The data that the node's removal ends or strands, once nothing moves any more.
fn final_losses(state: &ClusterState, plan: &NodeLeave) -> Vec<Finding> {
    let reason = "it has not moved: see `nodectl help volume move`";
    let staying_volumes = state.volumes_on(plan.node).map(|it| (it.key.clone(), reason.to_owned())).collect();
    let backups_obstacle = match plan.keeper.and_then(|keeper| state.nodes.get(&keeper)) {
        Some(keeper) if keeper.draining => Some(format!("{} is being drained too", keeper.name)),
        Some(keeper) if keeper.status != NodeStatus::Up => Some(format!("{} is down", keeper.name)),
        Some(_) => None,
        None => {
            Some(describe_missing_keeper(state, plan).unwrap_or_else(|| "no node has taken them".to_owned()))
        }
    };
    let leave = Leave { node: plan.node, staying_volumes, backups_obstacle, moves_trash: false };
    state.losses(&Removal::Leave(leave), state.now)
}

/// The reason that no node can be asked to keep the node's backups.
fn describe_missing_keeper(state: &ClusterState, plan: &NodeLeave) -> Option<String> {
    if !state.keeper_candidates(plan.node).is_empty() {
        None
    } else if state.outage_of(plan.node).is_some() {
        Some(format!("{} is down", plan.name))
    } else if state.feature_level < LEVEL_9 {
        Some("that needs nodectl 0.9 on every node".to_owned())
    } else {
        Some("no other node can hold backups".to_owned())
    }
}

fn describe_staying_member(state: &ClusterState, plan: &NodeLeave, database: &Database) -> String {
    let obstacle = match relocation::obstacle(state, database, plan.node) {
        Some(obstacle) => obstacle.to_string(),
        None => "it was not ready to when the leave began: repeat the command".to_owned(),
    };
    format!("database {} cannot move off {}: {obstacle}", database.key.qualified(), plan.name)
}

fn check_consent(plan: &NodeLeave, findings: &[Finding]) -> Result<(), Error> {
    match inventory::refusal(findings, &plan.accepted, "--force") {
        Some(refusal) if !plan.strands_volumes => Err(Error::Conflict(refusal)),
        _ => Ok(()),
    }
}

fn check_quorum(state: &ClusterState, plan: &NodeLeave) -> Result<(), Error> {
    if state.servers().all(|server| server.id != plan.node) {
        return Ok(());
    }

    let staying = staying_servers(state, plan.node);
    let up = staying.iter().filter(|server| server.status == NodeStatus::Up).count();
    let problem = match staying.iter().find(|server| server.status != NodeStatus::Up) {
        None if up == 0 => "it is the only server".to_owned(),
        Some(down) if up <= voters_wanted(staying.len()) / 2 => format!(
            "the other servers would have no quorum; start {0} first, or remove it with `nodectl node rm {0}`",
            down.name
        ),
        _ => return Ok(()),
    };
    Err(Error::Conflict(format!("{} cannot leave: {problem}", plan.name)))
}

pub(crate) fn next(attempt: &mut Attempt, plan: NodeLeave, step: Step) -> Result<Progress, Error> {
    let Some(node) = attempt.state.nodes.get(&plan.node).cloned() else { return Ok(Progress::Done) };
    let action = match step {
        Step::Drain => return drain(attempt, &plan, &node),
        Step::MoveImages
            if attempt.elapsed() < BACKUPS_WAIT && attempt.state.awaits_backups_away_from(node.id) =>
        {
            return waiting(format!(
                "the data whose backups are on {} is being backed up elsewhere",
                node.name
            ));
        }
        Step::MoveImages => {
            let progress = await_images(attempt, &node)?;
            if progress == Progress::Done {
                copy_backups(attempt, plan)?;
                trash::hand_over(attempt, node.id)?;
            }
            return Ok(progress);
        }
        Step::AwaitClients => {
            let findings = final_losses(&attempt.state, &plan);
            check_consent(&plan, &findings)?;
            check_quorum(&attempt.state, &plan)?;
            // The drain has named the stranded volumes. The remedies of the others come too late.
            for finding in
                findings.iter().filter(|finding| finding.code != code::STRANDED_VOLUME).take(NOTED_MAX)
            {
                attempt.operation.note(format!("warning: {}", finding.text));
            }
            return await_clients(attempt, &node);
        }
        Step::MoveVote => {
            let progress = await_vote(attempt, &node)?;
            // The last check that can still be undone.
            if progress == Progress::Done {
                check_consent(&plan, &final_losses(&attempt.state, &plan))?;
            }
            return Ok(progress);
        }
        Step::RemoveNode if attempt.elapsed() < REMOVAL_DELAY => return waiting(""),
        Step::RemoveNode => {
            // Only now, because a holder that stays goes on using its own files.
            if let Some(keeper) = plan.keeper {
                let changes = attempt.state.hand_over_backups(node.id, keeper);
                attempt.propose(Action::ChangeSettings(changes))?;
            }
            Action::RemoveNode { node: node.id, leaving: true }
        }
        Step::EndDrain => return end_drain(attempt, &plan, &node),
        _ => return unknown_step(step),
    };
    attempt.propose(action)?;
    Ok(Progress::Done)
}

/// The reason that the volumes cannot move, unless the drain is about to try again.
fn lasting_obstacle(group: &Group<'_>) -> Option<String> {
    group.obstacle().filter(|_| !matches!(group.outlook, Outlook::AwaitsRetry(_)))
}

fn staying_servers(state: &ClusterState, leaving: NodeId) -> Vec<&Node> {
    let others = state.servers().map(|server| &**server).filter(|server| server.id != leaving);
    others.filter(|server| state.operation_on_node(&server.name).is_none()).collect()
}

fn end_drain(attempt: &mut Attempt, plan: &NodeLeave, node: &Node) -> Result<Progress, Error> {
    // A drain may stay, but not the deadline with which `--force` stops the instances that cannot move.
    if plan.may_strand() && node.drain_deadline.is_some() {
        attempt.propose(begin_drain(node, None))?;
    }

    let mut modes = Vec::new();
    modes.extend((!plan.was_cordoned).then_some(NodeMode::Cordoned));
    modes.extend((!plan.was_draining).then_some(NodeMode::Draining));
    node_mode::end(attempt, node, &modes)?;
    Ok(Progress::Done)
}

fn begin_drain(node: &Node, drain_deadline: Option<Timestamp>) -> Action {
    Action::SetNodeMode {
        node: node.id,
        cordoned: Some(true),
        draining: Some(true),
        drain_deadline,
        drain_parallel: node.drain_parallel,
    }
}

fn drain(attempt: &mut Attempt, plan: &NodeLeave, node: &Node) -> Result<Progress, Error> {
    if !node.cordoned || !node.draining {
        attempt.propose(begin_drain(node, None))?;
        for sentence in attempt.query::<Vec<String>>(NodeEffect::DescribeStaying(node.id))? {
            attempt.operation.note(sentence);
        }
        attempt.refresh()?;
    }

    // A volume may have been created just before the cordon.
    let state = &attempt.state.clone();
    let groups = groups_on(state, node);
    if node.status != NodeStatus::Up && !groups.is_empty() && !plan.may_strand() {
        return waiting(format!("{} is down, and still has volumes", node.name));
    }
    if !staying_volumes(state, plan).is_empty() {
        check_consent(plan, &losses(state, plan))?;
    }
    if let Some(reason) = pending_volume(state, node, &groups).or_else(|| pending_database(state, plan)) {
        return waiting(reason);
    }
    for obstacle in groups.iter().filter_map(lasting_obstacle) {
        attempt.operation.note(obstacle);
    }
    let left = state.instances_on(node.id).count();
    if left == 0 {
        return Ok(Progress::Done);
    }

    // The remaining volumes cannot move. A deadline stops their instances, once all others have moved.
    let has_volumes = state.volumes_on(node.id).next().is_some();
    if has_volumes && node.drain_deadline.is_none() && left <= unmovable_instances(state, node.id) {
        attempt.propose(begin_drain(node, Some(attempt.now())))?;
    }
    let instances = if left == 1 { "instance is" } else { "instances are" };
    waiting(format!("{left} {instances} still on {}", node.name))
}

/// Describes a volume that has yet to move. The leader's loop starts the moves.
fn pending_volume(state: &ClusterState, node: &Node, groups: &[Group<'_>]) -> Option<String> {
    // A move continues after its volumes have left the node, until their instances run again.
    for operation in state.active_operations() {
        if let Plan::VolumeMove(plan) = &operation.plan
            && plan.volumes.iter().any(|volume| volume.original().node == node.id)
        {
            let separator = if operation.waiting.is_empty() { "" } else { ": " };
            return Some(format!("moving volume {}{separator}{}", plan.name, operation.waiting));
        }
    }

    let next = groups.iter().find(|group| lasting_obstacle(group).is_none())?;
    let key = &next.volumes[0].key;
    Some(match &next.outlook {
        Outlook::AwaitsRetry(reason) => format!("volume {key} is waiting for its move: {reason}"),
        _ => format!("volume {key} is waiting for its move"),
    })
}

/// Describes a database that still has a member on the node, or has yet to copy its data to the new member.
fn pending_database(state: &ClusterState, plan: &NodeLeave) -> Option<String> {
    let mut moving = state.databases.values().filter(|database| plan.databases.contains(&database.id));
    moving.find_map(|database| {
        let name = database.key.qualified();
        let is_on_node = state.volumes_of(&database.key).any(|volume| volume.node == plan.node);
        let is_whole = database.roles.standbys.len() + 1 >= database.members as usize;

        match relocation::obstacle(state, database, plan.node) {
            Some(_) if plan.may_strand() || !is_on_node => None,
            Some(obstacle) => Some(format!("database {name} cannot move yet: {obstacle}")),
            None if is_on_node => Some(format!("database {name} is moving off {}", plan.name)),
            None if !is_whole => Some(format!("database {name} is copying its data to the new member")),
            None => None,
        }
    })
}

/// The replication loop copies the images of a draining node. It lets those of old releases go if disks are full.
fn await_images(attempt: &mut Attempt, node: &Node) -> Result<Progress, Error> {
    if node.status != NodeStatus::Up {
        return Ok(Progress::Done);
    }

    let planned: Vec<Digest> = attempt.query(NodeEffect::ListImageCopies)?;
    let state = &attempt.state;
    let expendable = state.expendable_images();
    let would_be_lost = |digest: &&Digest| {
        let is_planned = planned.contains(*digest);
        state.holders_of(digest).any(|holder| holder.id == node.id)
            && state.holders_of(digest).all(|holder| holder.draining || holder.status != NodeStatus::Up)
            && (is_planned || !expendable.contains(*digest))
    };

    match state.needed_images().iter().filter(would_be_lost).count() {
        0 => Ok(Progress::Done),
        1 => waiting(format!("1 image is only on {}; copying it to another server", node.name)),
        count => waiting(format!("{count} images are only on {}; copying them to another server", node.name)),
    }
}

/// Copies the node's part of the built-in store to the first node that has room for it. If none has, the next step
/// asks for consent.
fn copy_backups(attempt: &mut Attempt, plan: NodeLeave) -> Result<(), Error> {
    let state = attempt.state.clone();
    if plan.keeper.is_some() || !state.holds_backups(plan.node) {
        return Ok(());
    }

    for keeper in state.keeper_candidates(plan.node).into_iter().take(KEEPERS_TRIED_MAX) {
        if let Some(change) = state.enlist_keeper(keeper.id) {
            attempt.propose(Action::ChangeSettings(vec![change]))?;
        }
        attempt.announce(format!("copying the backups on {} to {}", plan.name, keeper.name))?;

        let effect = NodeEffect::CopyBackups { holder: plan.node, keeper: keeper.id };
        let Some(problem) = attempt.unless_cancelled::<Option<String>>(effect)? else {
            attempt.save_plan(Plan::NodeLeave(NodeLeave { keeper: Some(keeper.id), ..plan }))?;
            return Ok(());
        };
        attempt.operation.note(format!("warning: {} cannot take the backups: {problem}", keeper.name));
    }
    Ok(())
}

fn await_clients(attempt: &mut Attempt, node: &Node) -> Result<Progress, Error> {
    let departure = attempt.state.departure(node.id, attempt.now().unix_ms);
    if let Some(source) = departure.pending.first() {
        let problem = format!("{source} still sends clients to {}", node.name);
        if attempt.elapsed() < DEREGISTRATION_TIMEOUT {
            return waiting(problem);
        }
        attempt.operation.note(format!("warning: {problem}: see `nodectl ingress dns show`"));
    }

    // `linger_ms` is capped, and so is the wait for a longer TTL.
    let longest = DEREGISTRATION_TIMEOUT + Duration::from_millis(LINGER_MS_MAX);
    if departure.linger_ms > 0 && attempt.elapsed() < longest {
        return waiting(format!("{} serves until DNS caches expire", node.name));
    }
    Ok(Progress::Done)
}

/// The voters' loop sees this step, and moves the vote. The record of the step's end follows that change in the log,
/// so the change is then committed too.
fn await_vote(attempt: &mut Attempt, node: &Node) -> Result<Progress, Error> {
    let Some(own) = node.raft_id else { return Ok(Progress::Done) };
    let voters: Vec<RaftId> = attempt.query(NodeEffect::ListVoters)?;
    let staying = staying_servers(&attempt.state, node.id);
    let up = staying.iter().filter(|server| server.status == NodeStatus::Up).count();
    let zones: Vec<_> = staying.iter().map(|server| &server.zone).collect();
    if voters.contains(&own) || voters.len() < voters_wanted(up).min(voters_wanted_in(&zones)) {
        return waiting(format!("the vote of {} is moving to the other servers", node.name));
    }
    Ok(Progress::Done)
}
