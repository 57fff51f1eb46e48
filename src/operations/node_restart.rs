//! Reboots machines, or restarts nodes on a new binary: one at a time, each once the cluster can spare it.
//!
//! The leader's own turn ends its term. The next leader, or the same one after its start, repeats the step and finds
//! that the restart has happened.

use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::effect::{BinaryStatus, BootStatus, DatabaseEffect, DatabaseStatus, NodeEffect};
use crate::kinds::{Declaration, STEP_TIMEOUT, Undo};
use crate::node_mode;
use crate::{Effect, Error};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::handover::TIMEOUT as HANDOVER_TIMEOUT;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::command::Action;
use nodectl_model::database::Database;
use nodectl_model::ids::NodeName;
use nodectl_model::operation::{NodeMode, NodeRestart, Plan, Step};
use nodectl_model::task::{self, job};
use nodectl_scheduler::{explain, handover};
use std::sync::Arc;
use std::time::Duration;

/// A new leader's predecessor may have crashed, and is usually back within seconds.
const SERVER_RETURN_WAIT: Duration = Duration::from_secs(20);

pub(crate) fn declarations(plan: &NodeRestart) -> [Declaration; 5] {
    [
        (Step::AwaitJobs, Undo::Steps(&[Step::Uncordon]), plan.job_timeout.unwrap_or(STEP_TIMEOUT)),
        (Step::SwitchOver, Undo::Nothing, plan.timeout),
        (Step::Restart, Undo::Nothing, plan.timeout),
        (Step::Uncordon, Undo::Nothing, STEP_TIMEOUT),
        (Step::AwaitRecovery, Undo::Nothing, plan.timeout),
    ]
}

pub(crate) fn steps(plan: &NodeRestart) -> Vec<Step> {
    use Step::*;
    match plan.sha256 {
        // Instances keep running while a node replaces its binary.
        Some(_) => vec![AwaitJobs, Restart, Uncordon],
        None => vec![AwaitJobs, SwitchOver, Restart, Uncordon, AwaitRecovery],
    }
}

pub(crate) fn next(attempt: &mut Attempt, mut plan: NodeRestart, step: Step) -> Result<Progress, Error> {
    if step != Step::Uncordon
        && let Some((name, reason)) = lost_worker(attempt, &plan)
    {
        if step == Step::Restart {
            attempt.operation.note(format!("{name}: skipped, because {reason}"));
            plan.skipped.insert(name);
            attempt.operation.plan = Plan::NodeRestart(plan);
        }
        return Ok(Progress::Done);
    }

    let node = match attempt.state.nodes.values().find(|node| node.name.as_str() == plan.node()) {
        Some(node) => node.clone(),
        None if step == Step::Uncordon => return Ok(Progress::Done),
        None => {
            return Err(Error::NotFound(format!(
                "there is no node {:?}: see `nodectl node ls`",
                plan.node()
            )));
        }
    };

    match step {
        Step::AwaitJobs => await_jobs(attempt, plan, &node),
        Step::SwitchOver => switch_over(attempt, plan, &node),
        Step::Restart => match plan.sha256.clone() {
            Some(sha256) => activate(attempt, plan, &node, sha256),
            None => reboot(attempt, plan, &node),
        },
        Step::Uncordon => {
            // A node that has started again has no handover, so this one's reboot was called off.
            if plan.sha256.is_none() && node.status == NodeStatus::Up && node.is_handing_over() {
                attempt
                    .propose(Action::Maintain(Maintenance::SetHandover { node: node.id, handover: None }))?;
            }
            if std::mem::take(&mut plan.owns_cordon) {
                node_mode::end(attempt, &node, &[NodeMode::Cordoned])?;
            }
            attempt.operation.plan = Plan::NodeRestart(plan);
            Ok(Progress::Done)
        }
        Step::AwaitRecovery => {
            let (wanted, ready) = explain::totals(&attempt.state);
            if wanted.saturating_sub(ready) > plan.unready_instances {
                return waiting(format!("{ready} of {wanted} instances are ready"));
            }
            ready_databases(attempt, &node)?;
            attempt.operation.note(format!("{}: back and healthy", node.name));
            Ok(Progress::Done)
        }
        _ => unknown_step(step),
    }
}

/// The current node and the reason to skip it, if it is a disposable worker that would hold up the upgrade.
fn lost_worker(attempt: &Attempt, plan: &NodeRestart) -> Option<(NodeName, &'static str)> {
    let (name, id) = plan.disposable.iter().find(|(name, _)| name.as_str() == plan.node())?;
    let Some(node) = attempt.state.nodes.get(id) else {
        return Some((name.clone(), "it is disposable, and has left the cluster"));
    };

    // A worker that is down for its own restart gets the time for that.
    let may_be_restarting = plan.is_requested && !node.is_gone() && attempt.elapsed() < plan.timeout / 2;
    let is_lost = node.is_handing_over() || node.status == NodeStatus::Down && !may_be_restarting;
    is_lost.then(|| (name.clone(), "it is disposable, and is down or stopping"))
}

/// The cordon gives the wait an end. An upgrade of an idle node needs none.
fn await_jobs(attempt: &mut Attempt, mut plan: NodeRestart, node: &Node) -> Result<Progress, Error> {
    let work = if plan.job_timeout.is_some() { running_on(attempt, node) } else { Vec::new() };
    if !node.cordoned && (plan.sha256.is_none() || !work.is_empty()) {
        plan.owns_cordon = true;
        attempt.save_plan(Plan::NodeRestart(plan.clone()))?;
        cordon(attempt, node)?;
        attempt.refresh()?;
    }

    let work = running_on(attempt, node);
    if plan.job_timeout.is_some() && !work.is_empty() {
        return waiting(work.join(", "));
    }
    if plan.sha256.is_some()
        && let Err(cause) = check_servers(attempt, node)
    {
        if attempt.elapsed() < SERVER_RETURN_WAIT.min(plan.job_timeout.unwrap_or(STEP_TIMEOUT)) {
            return Err(cause);
        }
        return Err(Error::Conflict(format!("upgrade halted before {}: {cause}", node.name)));
    }
    Ok(Progress::Done)
}

/// The work that the node's restart would end.
fn running_on(attempt: &Attempt, node: &Node) -> Vec<String> {
    let state = &attempt.state;
    let mut work = Vec::new();
    for task in state.tasks() {
        if task.node() == node.id && task.observed_state(state) == task::State::Running {
            let owner =
                if task.tenant == "default" { task.owner } else { format!("{}/{}", task.tenant, task.owner) };
            work.push(format!("{} {} of {owner}", task.kind.name(), task.id));
        }
    }
    for (key, run) in state.all_job_runs(job::ACTIVE_PREFIX) {
        if run.running_tasks().any(|task| task.node() == node.id) {
            work.push(format!("job {}/{}", key.app.qualified(), key.name));
        }
    }
    for operation in state.active_operations().filter(|it| matches!(it.plan, Plan::DatabaseReplacement(_))) {
        let has_member =
            operation.apps().iter().any(|app| state.instances_of(app).any(|it| it.node == node.id));
        if operation.is_advancing() && (has_member || attempt.leader.node == Some(node.id)) {
            work.push(format!("operation {}", operation.id));
        }
    }
    work
}

fn cordon(attempt: &mut Attempt, node: &Node) -> Result<(), Error> {
    let action = Action::SetNodeMode {
        node: node.id,
        cordoned: Some(true),
        draining: None,
        drain_deadline: None,
        drain_parallel: None,
    };
    attempt.propose(action)
}

/// Restarting a server while another is down could cost the quorum.
fn check_servers(attempt: &mut Attempt, node: &Node) -> Result<(), Error> {
    if node.raft_id.is_none() {
        return Ok(());
    }

    // The cluster marks a dead server as down only after a while, so each one is asked too.
    let servers: Vec<Arc<Node>> = attempt.state.servers().cloned().collect();
    for server in servers {
        let is_up = server.status == NodeStatus::Up;
        if !is_up || !boot_status(attempt, &server).is_ok_and(|status| status.is_settled) {
            return Err(Error::Unavailable(format!("server {} is down or restarting", server.name)));
        }
    }
    Ok(())
}

/// The running databases that have several members, one of them on the node. Unavailable until all are ready.
fn ready_databases(
    attempt: &mut Attempt,
    node: &Node,
) -> Result<Vec<(Arc<Database>, DatabaseStatus)>, Error> {
    let state = &attempt.state;
    let mut databases: Vec<_> = state.databases.values().cloned().collect();
    databases.retain(|it| it.members > 1 && state.volumes_of(&it.key).any(|volume| volume.node == node.id));

    let mut ready = Vec::new();
    for database in databases {
        let status = attempt.database_status(&database)?;
        match status.state.as_str() {
            "stopped" | "failed" | "removing" => {}
            "ready" => ready.push((database, status)),
            other => {
                let name = database.key.qualified();
                return Err(Error::Unavailable(format!("database {name} is {other} ({})", status.reason)));
            }
        }
    }
    Ok(ready)
}

fn switch_over(attempt: &mut Attempt, mut plan: NodeRestart, node: &Node) -> Result<Progress, Error> {
    let name = node.name.as_str();
    check_servers(attempt, node)?;

    for (database, status) in ready_databases(attempt, node)? {
        let is_primary = status.members.iter().any(|member| member.node == name && member.is_primary);
        let successor = status.members.iter().find(|member| is_primary && member.node != name);
        let Some(successor) = successor else { continue };

        let qualified = database.key.qualified();
        attempt.announce(format!("{name}: switching database {qualified} over to {}", successor.node))?;
        let switch = Effect::Database(database, DatabaseEffect::SwitchOver { slot: successor.slot });
        attempt.perform(switch).map_err(|error| {
            Error::Conflict(format!("halted before {name}: could not switch {qualified} over: {error}"))
        })?;
        return waiting(format!("database {qualified} has a new primary"));
    }

    let moving = hand_over(attempt, node)?;
    if !moving.is_empty() && attempt.elapsed() < HANDOVER_TIMEOUT.min(plan.timeout / 2) {
        return waiting(format!("moving {} to other nodes", moving.join(", ")));
    }

    let (wanted, ready) = explain::totals(&attempt.state);
    plan.unready_instances = wanted.saturating_sub(ready);
    plan.boot_id = boot_status(attempt, node)?.boot_id;
    attempt.operation.plan = Plan::NodeRestart(plan);
    Ok(Progress::Done)
}

/// Returns the instances that are still moving. The node does the same at a clean shutdown, but another supervisor
/// than systemd may not give it the time.
fn hand_over(attempt: &mut Attempt, node: &Node) -> Result<Vec<String>, Error> {
    if attempt.state.nodes.len() < 2 {
        return Ok(Vec::new());
    }

    let progress = handover::progress(&attempt.state, node, false, attempt.now());
    if node.health.handover.as_ref() != Some(&progress.handover) {
        let record = Maintenance::SetHandover { node: node.id, handover: Some(progress.handover) };
        attempt.propose(Action::Maintain(record))?;
    }
    Ok(progress.pending)
}

fn reboot(attempt: &mut Attempt, mut plan: NodeRestart, node: &Node) -> Result<Progress, Error> {
    let name = node.name.as_str();
    let status = boot_status(attempt, node)?;
    if status.boot_id != plan.boot_id {
        let has_started = status.is_settled && node.status == NodeStatus::Up;
        return if has_started { Ok(Progress::Done) } else { waiting("it is starting") };
    }

    if !plan.is_requested {
        // This leader may have been elected because another server has just failed.
        check_servers(attempt, node)?;
        attempt.announce(format!("{name}: rebooting"))?;
        match attempt.perform(NodeEffect::Reboot { node: node.name.clone(), boot_id: status.boot_id }) {
            Err(Error::Conflict(cause)) => {
                return Err(Error::Conflict(format!("cannot reboot {name}: {cause}")));
            }
            result => result?,
        };
        plan.is_requested = true;
        attempt.operation.plan = Plan::NodeRestart(plan);
    }
    waiting("it has not shut down")
}

fn activate(
    attempt: &mut Attempt,
    mut plan: NodeRestart,
    node: &Node,
    sha256: String,
) -> Result<Progress, Error> {
    let name = node.name.as_str();
    let mut status = binary_status(attempt, node)?;
    let mut cause = "was interrupted and runs the previous binary".to_owned();

    if status.is_settled && status.sha256 != sha256 && !plan.is_requested {
        check_servers(attempt, node)?;
        attempt.announce(format!("{name}: restarting"))?;
        match attempt.perform(NodeEffect::Activate { node: node.name.clone(), sha256: sha256.clone() }) {
            // The previous leader's request may have used the staged binary, which the status shows.
            Err(Error::Conflict(refusal)) => cause = format!("did not restart: {refusal}"),
            result => result?,
        }
        plan.is_requested = true;
        attempt.operation.plan = Plan::NodeRestart(plan);
        status = binary_status(attempt, node)?;
    }

    if !status.is_settled || node.status != NodeStatus::Up {
        return waiting("it is starting");
    }
    if status.sha256 == sha256 {
        attempt.operation.note(format!("{name}: healthy on nodectl {}", status.version));
        return Ok(Progress::Done);
    }
    if !status.failure.is_empty() {
        cause = format!("returned to the previous binary: {}", status.failure);
    }
    Err(Error::Conflict(format!("upgrade halted: {name} {cause}")))
}

fn boot_status(attempt: &mut Attempt, node: &Node) -> Result<BootStatus, Error> {
    attempt.query(NodeEffect::BootStatus(node.name.clone()))
}

fn binary_status(attempt: &mut Attempt, node: &Node) -> Result<BinaryStatus, Error> {
    attempt.query(NodeEffect::BinaryStatus(node.name.clone()))
}
