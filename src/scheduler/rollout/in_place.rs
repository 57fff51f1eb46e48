//! Lets a rolling deployment, or its revert, continue when no node has the capacity for an extra instance: one
//! outdated instance stops first, and the next only once its successor is ready.
//!
//! `plan/freed.rs` keeps the freed capacity for that successor.

use super::goal::{Goal, Why};
use super::process::Process;
use super::verdict::is_up;
use super::{Stop, shortfall};
use crate::context::Context;
use crate::extent;
use crate::placement::filter::{self, No, Offer};
use crate::placement::pool::Pool;
use crate::placement::requirements::PlacementRequirements;
use nodectl_model::ClusterState;
use nodectl_model::instance::{Desired, Instance};
use nodectl_model::reason::{Message, Reason};
use nodectl_model::resources::Resources;
use std::collections::BTreeMap;

/// The instance to stop so that one with `requirements` fits, if the rollout cannot continue otherwise.
pub(crate) fn plan_stop<'a>(
    ctx: &Context<'a>,
    goal: &Goal<'a>,
    process: &Process<'a>,
    requirements: &PlacementRequirements<'a>,
    pool: &Pool<'a>,
) -> Option<Stop<'a>> {
    let state = ctx.state;
    let is_rolling = !process.recreate && !process.stops_first && goal.held.is_none();
    if !is_rolling || process.old.is_empty() || pool.fits(requirements) {
        return None;
    }
    if process.stopping.iter().any(|instance| is_up(state, instance)) {
        return None;
    }

    let instance = choose(state, process, requirements, pool)?;
    if instance.is_ready() {
        let is_starting = process.current.iter().any(|it| is_up(state, it) && !process.is_ready(it));
        if is_starting
            || !shortfall::fits_eventually(ctx, goal, process)
            || is_capacity_coming(state, process, requirements, pool)
        {
            return None;
        }
    }

    let reason = Message::new(
        Reason::MakesRoom,
        "makes room for its successor, since no node can take an extra instance",
    );
    Some(Stop { instance, reason, reads_node: true })
}

/// Prefers an unready instance, and then one whose capacity suffices alone.
fn choose<'a>(
    state: &ClusterState,
    process: &Process<'a>,
    requirements: &PlacementRequirements<'a>,
    pool: &Pool<'a>,
) -> Option<&'a Instance> {
    let mut by_node: BTreeMap<usize, Vec<&Instance>> = BTreeMap::new();
    for (instance, _) in process.old.iter().filter(|(_, why)| matches!(why, Why::Release)) {
        by_node.entry(pool.at(instance.node)?).or_default().push(*instance);
    }

    let mut candidates: Vec<(&Instance, bool)> = Vec::new();
    for (at, outdated) in by_node {
        let offer = pool.nodes[at].offer();
        if fits_without(state, requirements, offer, &outdated) {
            candidates
                .extend(outdated.iter().map(|it| (*it, fits_without(state, requirements, offer, &[*it]))));
        }
    }

    let best = candidates.into_iter().min_by_key(|(it, suffices)| (it.is_ready(), !suffices, it.slot));
    best.map(|(instance, _)| instance)
}

fn fits_without(
    state: &ClusterState,
    requirements: &PlacementRequirements<'_>,
    offer: Offer<'_>,
    instances: &[&Instance],
) -> bool {
    let free =
        instances.iter().map(|instance| state.need_of(instance)).fold(offer.free, Resources::saturating_add);
    // A node whose capacity was lowered may hold more than it has.
    let excess = state.used_on(offer.node.id).saturating_sub(offer.node.capacity);
    filter::check(requirements, &Offer { free: free.saturating_sub(excess), ..offer }).is_ok()
}

/// Whether another process uses the capacity only briefly, so that waiting avoids the loss of an instance.
fn is_capacity_coming(
    state: &ClusterState,
    process: &Process<'_>,
    requirements: &PlacementRequirements<'_>,
    pool: &Pool<'_>,
) -> bool {
    let is_other = |instance: &&Instance| instance.app != *process.app || instance.process != *process.name;
    let offers = pool.nodes.iter().map(|entry| entry.offer());

    offers.filter(|offer| filter::check(requirements, offer) == Err(No::Room)).any(|offer| {
        let others = state.instances_on(offer.node.id).map(|instance| &**instance).filter(is_other);
        let leaving: Vec<&Instance> = others.filter(|instance| is_leaving(state, instance)).collect();
        // The next plan shows whether this plan's placements are extra instances.
        pool.placed.iter().any(|placed| placed.node.id == offer.node.id)
            || fits_without(state, requirements, offer, &leaving)
    })
}

/// Whether the instance is stopping, or is outdated in a rollout that runs extra instances.
fn is_leaving(state: &ClusterState, instance: &Instance) -> bool {
    if instance.desired == Desired::Stop {
        return true;
    }

    let Some(app) = state.app(&instance.app) else { return false };
    let goal = Goal::of(state, app);
    let is_rolling = goal.deployment.is_some_and(|deployment| deployment.paused_at.is_none());
    let Some(release) = goal.place.filter(|it| is_rolling && it.number != instance.release) else {
        return false;
    };

    let count = |release: &nodectl_model::app::Release| {
        let spec = release.spec.processes.get(&instance.process)?;
        Some(extent::wanted_of(state, app, &instance.process, spec, Some(release)))
    };
    let usual = count(release).max(goal.previous.and_then(count)).unwrap_or(0);
    let peers = state.instances_of(&app.key).filter(|it| it.process == instance.process);
    peers.filter(|it| it.desired == Desired::Run && is_up(state, it)).count() as u32 > usual
}
