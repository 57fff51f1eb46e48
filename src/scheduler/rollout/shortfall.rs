//! Decides how many instances a rollout may go without, so that an app can be changed while nodes are down.
//!
//! Such instances are *excused*: the rollout neither waits for them nor keeps outdated instances in their
//! place. They are still wanted, so they are reported as unplaced and start once a node can take them.
//! Start with [`excuse`].

use super::goal::{Goal, Part, Why};
use super::process::Process;
use crate::context::Context;
use crate::placement::filter::{self, Offer};
use nodectl_model::app::Stage;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::ids::NodeId;
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::planted::{Bug, is_planted};
use nodectl_model::reason::SHORTFALL_SEPARATOR;
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use std::collections::{BTreeMap, BTreeSet};

/// A deployment's message is replicated, so its lists are cut.
const NAMES_MAX: usize = 5;

const UNLIMITED: Resources = Resources { cpu_milli: u64::MAX, memory_bytes: u64::MAX, disk_bytes: u64::MAX };

/// Sets [`Process::excused`] for the processes of one goal.
pub(super) fn excuse<'a>(ctx: &Context<'a>, goal: &Goal<'a>, processes: &mut [Process<'a>]) {
    if is_planted(Bug::WaitsForDownNodes) || goal.held.is_some() || matches!(goal.part, Part::Command { .. })
    {
        return;
    }

    for process in processes.iter_mut() {
        process.excused = excused(ctx, goal, process);
    }

    // A release of which nothing has run is untested.
    if processes.iter().all(|process| process.required() == 0) {
        processes.iter_mut().for_each(|process| process.excused = 0);
    }

    // The missing instances use up `max_unavailable`, or a rollout could stop all that are left.
    for process in processes.iter_mut().filter(|process| process.excused > 0) {
        process.unavailable = process.unavailable.saturating_sub(process.excused);
        process.surge = process.surge.max(1);
    }
}

/// Whether all required instances will fit once the outdated ones have stopped.
pub(super) fn fits_eventually<'a>(ctx: &Context<'a>, goal: &Goal<'a>, process: &Process<'a>) -> bool {
    Estimate::new(ctx, goal, process).attainable(process) >= process.required()
}

/// Names the missing instances and the down nodes, as the end of a deployment's message. Empty if none is missing.
pub(super) fn describe(ctx: &Context<'_>, processes: &[Process<'_>]) -> String {
    let mut missing = Vec::new();
    for process in processes {
        let ready = process.current.iter().filter(|instance| process.is_ready(instance));
        let filled: BTreeSet<u32> = ready.map(|instance| instance.slot).collect();
        let vacant = (1..=process.wanted).filter(|slot| !filled.contains(slot));
        missing.extend(vacant.take(process.excused as usize).map(|slot| format!("{}.{slot}", process.name)));
    }
    if missing.is_empty() {
        return String::new();
    }

    let down = ctx.state.nodes.values().filter(|node| node.status == NodeStatus::Down);
    let down: Vec<String> = down.map(|node| node.name.to_string()).collect();
    let cause = match down.len() {
        0 => "until another node is available".to_owned(),
        1 => format!("while {} is down", list(&down)),
        _ => format!("while {} are down", list(&down)),
    };
    format!("{SHORTFALL_SEPARATOR}{} cannot run {cause}", list(&missing))
}

fn list(names: &[String]) -> String {
    match names.len().saturating_sub(NAMES_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..NAMES_MAX].join(", ")),
    }
}

fn excused<'a>(ctx: &Context<'a>, goal: &Goal<'a>, process: &Process<'a>) -> u32 {
    let Some(spec) = process.spec else { return 0 };
    let is_changing = goal.deployment.is_some() || !process.old.is_empty() || goal.app.split.is_some();
    let is_all_or_none = spec.placement.all_zones && goal.deployment.is_some();
    if !is_changing || is_all_or_none || process.is_everywhere() || process.is_complete() {
        return 0;
    }
    // A database that lacks a member must not stop another.
    if ctx.state.database_with_roles(process.app).is_some() {
        return 0;
    }

    let estimate = Estimate::new(ctx, goal, process);
    let attainable = estimate.attainable(process);
    let is_already_down = process.had.is_some() && process.old.is_empty();
    if attainable == process.wanted || attainable == 0 && !is_already_down {
        return 0;
    }

    // A revert or a restart has no release to fall back on.
    let must_finish = goal.deployment.is_none() && !process.old.is_empty();
    let is_due_to_outage =
        || Estimate { includes_down_nodes: true, ..estimate }.attainable(process) == process.wanted;
    if must_finish || is_due_to_outage() || estimate.is_previous_as_short(process, attainable) {
        return process.wanted - attainable;
    }
    0
}

/// The assumptions under which the instances that can run are counted.
#[derive(Clone, Copy)]
struct Estimate<'e, 'a> {
    ctx: &'e Context<'a>,
    goal: &'e Goal<'a>,
    /// The process whose present instances give up their capacity.
    replaced: &'e Process<'a>,
    includes_down_nodes: bool,
    /// Counts the capacity of other processes' stopping instances as free, which takes a scan of each node.
    includes_stopping: bool,
}

impl<'e, 'a> Estimate<'e, 'a> {
    fn new(ctx: &'e Context<'a>, goal: &'e Goal<'a>, replaced: &'e Process<'a>) -> Self {
        Self { ctx, goal, replaced, includes_down_nodes: false, includes_stopping: false }
    }

    /// Whether the previous release could run no more instances either, as after the removal of a node.
    fn is_previous_as_short(&self, process: &Process<'a>, attainable: u32) -> bool {
        let previous = self.goal.deployment.and_then(|deployment| deployment.previous);
        let mut goal = self.goal.clone();
        goal.previous =
            previous.and_then(|number| self.ctx.state.release(process.app, number)).map(|it| &**it);
        goal.part = Part::Whole;

        let processes = goal.before().map(|before| Process::classify(self.ctx, &before)).unwrap_or_default();
        let previous = processes.iter().find(|previous| previous.name == process.name);
        previous.is_some_and(|it| it.wanted >= process.wanted && self.attainable(it) <= attainable)
    }

    /// The number of the process's wanted instances that can run.
    fn attainable(&self, process: &Process<'a>) -> u32 {
        match self.count(process) {
            count if count == process.wanted => count,
            _ => Self { includes_stopping: true, ..*self }.count(process),
        }
    }

    fn count(&self, process: &Process<'a>) -> u32 {
        let Some(mut requirements) = process.requirements(self.ctx, &[], &[]) else { return 0 };
        // The app's other processes are being replaced too, so their locations say nothing.
        requirements.relations.retain(|relation| relation.affinity.app != process.app.app);
        let freed = self.freed();

        let mut fixed = self.fixed_nodes(process);
        // An instance of the wanted release keeps running on a node that would not take it again.
        let movable =
            process.old.iter().filter(|(_, why)| !matches!(why, Why::Release) && !process.is_bound());
        let nodes = movable.filter_map(|(instance, _)| self.ctx.node_of(instance));
        fixed.extend(nodes.filter(|node| {
            filter::check(&requirements, &Offer { node, free: self.free_on(node, &freed) }).is_err()
        }));

        let mut count = fixed.iter().filter(|node| self.is_usable(node)).count() as u32;
        let mut open = process.wanted.saturating_sub(fixed.len() as u32);
        let mut taken: BTreeMap<NodeId, Resources> = BTreeMap::new();
        for node in fixed {
            requirements.count(node);
            let sum = taken.entry(node.id).or_default();
            *sum = sum.saturating_add(requirements.need);
        }

        for node in self.ctx.state.nodes.values().filter(|node| self.is_usable(node)) {
            if open == 0 {
                break;
            }

            let returned = (node.status == NodeStatus::Down).then(|| as_returned(node));
            let free = self.free_on(node, &freed).saturating_sub(taken.remove(&node.id).unwrap_or_default());
            let mut offer = Offer { node: returned.as_ref().unwrap_or(node), free };
            while open > 0 && filter::check(&requirements, &offer).is_ok() {
                requirements.count(node);
                offer.free = offer.free.saturating_sub(requirements.need);
                open -= 1;
                count += 1;
            }
        }

        count.min(process.wanted)
    }

    /// The node of each slot that cannot move during the rollout, whether that node is up or down.
    fn fixed_nodes(&self, process: &Process<'a>) -> Vec<&'a Node> {
        let state = self.ctx.state;
        if process.is_bound() {
            let homes = (process.first_slot..)
                .take(process.wanted as usize)
                .filter_map(|slot| process.data_of(self.ctx, slot).pop_first());
            return homes.filter_map(|id| state.nodes.get(&id)).map(|node| &**node).collect();
        }

        let is_replaced_in_time =
            self.deadline(process).zip(process.due).is_some_and(|(deadline, due)| due < deadline);
        let staying =
            process.current.iter().filter(|it| !(is_replaced_in_time && process.silent.contains(&it.id)));
        staying.filter_map(|instance| self.ctx.node_of(instance)).collect()
    }

    /// How long the rollout waits for an instance on a down node to be replaced. A restart or a move waits as long as
    /// a deployment would. A revert does not wait, because a bad release serves meanwhile.
    fn deadline(&self, process: &Process<'a>) -> Option<Timestamp> {
        if let Some(deployment) = self.goal.deployment {
            return Some(deployment.deadline_at);
        }

        let is_revert = process.old.iter().any(|(_, why)| matches!(why, Why::Release));
        let release = self.goal.place.filter(|_| !is_revert)?;
        Some(self.ctx.now.saturating_add(release.spec.deploy.deadline))
    }

    fn is_usable(&self, node: &Node) -> bool {
        self.includes_down_nodes || node.status == NodeStatus::Up
    }

    fn freed(&self) -> BTreeMap<NodeId, Resources> {
        let state = self.ctx.state;
        let mut freed: BTreeMap<NodeId, Resources> = BTreeMap::new();
        for instance in state.instances_of(self.replaced.app).filter(|it| self.is_replaced(it)) {
            let sum = freed.entry(instance.node).or_default();
            *sum = sum.saturating_add(state.need_of(instance));
        }
        freed
    }

    fn is_replaced(&self, instance: &Instance) -> bool {
        instance.app == *self.replaced.app && instance.process == *self.replaced.name
    }

    fn free_on(&self, node: &Node, freed: &BTreeMap<NodeId, Resources>) -> Resources {
        // Beside another release, a lack of capacity is no excuse: a few instances would get all the traffic.
        let is_trial = self.goal.deployment.is_some_and(|deployment| deployment.stage == Stage::Trial);
        if is_trial || matches!(self.goal.part, Part::Share(_)) {
            return UNLIMITED;
        }

        let state = self.ctx.state;
        let mut used =
            state.used_on(node.id).saturating_sub(freed.get(&node.id).copied().unwrap_or_default());
        if self.includes_stopping {
            let stopping =
                state.instances_on(node.id).filter(|it| it.desired == Desired::Stop && !self.is_replaced(it));
            used = stopping.map(|instance| state.need_of(instance)).fold(used, Resources::saturating_sub);
        }
        node.capacity.saturating_sub(used)
    }
}

/// A down node as it will be after its repair or reboot.
fn as_returned(node: &Node) -> Node {
    Node {
        status: NodeStatus::Up,
        cordoned: false,
        draining: false,
        health: Default::default(),
        ..node.clone()
    }
}
