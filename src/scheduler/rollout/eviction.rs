//! Tells a bad node from a bad release. An instance that keeps failing while its release is healthy
//! on another node is evicted, and the next plan places its slot elsewhere.
//!
//! `model/cluster/node/quarantine.rs` records evictions, and derives the nodes that placement avoids.

use super::process::Process;
use super::stage::Sorted;
use super::verdict::{CRASHES_TO_FAIL, is_failing};
use crate::context::Context;
use crate::placement::forecast::pool_with_reservations;
use crate::placement::pool::Pool;
use nodectl_model::app::placement::Extent;
use nodectl_model::app::{Deployment, ProcessSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::time::Timestamp;
use std::collections::BTreeSet;
use std::time::Duration;

/// A release that fails on more nodes than these is at fault itself, wherever else it runs.
const BAD_NODES_MAX: usize = 3;
/// The uptime after which an instance that has failed before counts as healthy again.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// The instances to evict now, each with the reason.
pub(crate) fn plan_evictions<'a>(
    ctx: &Context<'a>,
    (goal, processes): &Sorted<'a>,
    pool: &mut Option<Pool<'a>>,
) -> Vec<(&'a Instance, String)> {
    // A paused or held release stays as it is, for inspection.
    if goal.held.is_some() || goal.deployment.is_some_and(|deployment| deployment.paused_at.is_some()) {
        return Vec::new();
    }

    let has_failed = |instance: &Instance| match goal.deployment {
        Some(deployment) if instance.created_at >= deployment.started_at => is_failing(instance),
        _ => !instance.observed.ready && instance.observed.failures >= CRASHES_TO_FAIL,
    };

    let mut evictions = Vec::new();
    for process in processes {
        let failed = process.current.iter().copied();
        let failed: Vec<_> = failed.filter(|i| has_failed(i) && movable_spec(ctx, i).is_some()).collect();
        if !failed.is_empty() {
            let pool = pool.get_or_insert_with(|| pool_with_reservations(ctx));
            evictions.extend(evict_from(ctx, process, &failed, pool));
        }
    }

    evictions
}

fn evict_from<'a>(
    ctx: &Context<'a>,
    process: &Process<'a>,
    failed: &[&'a Instance],
    pool: &Pool<'a>,
) -> Vec<(&'a Instance, String)> {
    let Some(first) = failed.first() else { return Vec::new() };
    let mut bad_nodes = ctx.suspects().failed_release(&first.process_key(), first.release);
    bad_nodes.extend(failed.iter().map(|instance| instance.node));

    let healthy = process.current.iter().find(|i| is_healthy(ctx, i) && !bad_nodes.contains(&i.node));
    let Some(healthy) = healthy.and_then(|i| ctx.node_of(i)).filter(|_| bad_nodes.len() <= BAD_NODES_MAX)
    else {
        return Vec::new();
    };

    let failed_ids: BTreeSet<_> = failed.iter().map(|instance| instance.id).collect();
    let staying: Vec<_> = process.current.iter().copied().filter(|i| !failed_ids.contains(&i.id)).collect();
    let Some(mut requirements) = process.requirements(ctx, &staying, &pool.placed) else { return Vec::new() };
    requirements.avoided.extend(bad_nodes.into_iter().map(|node| (node, true)));
    if !pool.fits_unavoided(&requirements) {
        return Vec::new();
    }

    let eviction = |instance: &&'a Instance| {
        let exit = instance.observed.last_exit.as_ref().map(ToString::to_string).unwrap_or_default();
        let (node, release) = (&ctx.node_of(instance)?.name, instance.release);
        let reason = format!(
            "it fails on {node} ({exit:.300}) while v{release} is healthy on {}; trying another node",
            healthy.name
        );
        Some((*instance, reason))
    };

    failed.iter().filter_map(eviction).collect()
}

/// Until when a failing instance does not fail its deployment, because the same release is still on
/// its first start on another node. A failure there ends the wait, so a bad release gains no time.
pub(crate) fn undecided_until(ctx: &Context<'_>, failing: &Instance) -> Option<Timestamp> {
    let spec = movable_spec(ctx, failing)?;
    let elsewhere = ctx.state.instances_of(&failing.app).filter(|other| {
        (&other.process, other.release) == (&failing.process, failing.release)
            && other.node != failing.node
            && other.desired == Desired::Run
            && is_on_live_node(ctx, other)
    });

    let allowed = spec.health.start_time_limit()
        + spec.uptests.as_ref().map_or(Duration::ZERO, |uptests| uptests.timeout);
    let mut until = None;
    for other in elsewhere {
        if other.observed.failures > 0 || other.observed.phase == Phase::Running {
            return None;
        }
        until = until.max(Some(other.created_at.saturating_add(allowed)));
    }

    until.filter(|until| *until > ctx.now)
}

/// When the first wait of [`undecided_until`] in this deployment ends.
pub(crate) fn next_decision(ctx: &Context<'_>, deployment: &Deployment) -> Option<Timestamp> {
    let instances = ctx.state.instances_of(&deployment.app);
    let failing = instances.filter(|i| i.release == deployment.release && is_failing(i));
    failing.filter_map(|instance| undecided_until(ctx, instance)).min()
}

/// The instance's process, unless another node is impossible or would not help.
fn movable_spec<'a>(ctx: &Context<'a>, instance: &Instance) -> Option<&'a ProcessSpec> {
    let spec = ctx.state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)?;
    let is_pinned = spec.once || spec.stops_first() || spec.placement.extent == Extent::Everywhere;
    // The memory limit is the same on every node.
    let hit_limit = matches!(instance.observed.last_exit, Some(Exit::OutOfMemory { .. }));
    (!is_pinned && !hit_limit && is_on_live_node(ctx, instance)).then_some(spec)
}

fn is_on_live_node(ctx: &Context<'_>, instance: &Instance) -> bool {
    ctx.node_of(instance).is_some_and(|node| node.status == NodeStatus::Up)
}

fn is_healthy(ctx: &Context<'_>, instance: &Instance) -> bool {
    let is_stable = instance.observed.started_at.is_some_and(|at| ctx.now.since(at) >= STABLE_AFTER);
    ctx.state.serves(instance) && (instance.observed.failures == 0 || is_stable)
}
