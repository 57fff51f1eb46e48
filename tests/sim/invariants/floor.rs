//! The controller never takes a serving process below its floor: the wanted count less what
//! its policy says may be unavailable; while a deployment has not earned its place, the count
//! of what served before. A deployment that fails costs nothing. From feature level 5, instances that
//! no node could run do not count, and `in_place.rs` judges the stops on full nodes.

use super::Invariant;
use super::in_place::makes_room;
use super::placement::preemption::is_victim;
use crate::world::{Fact, World};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, DeploymentStatus, Release, Stage, Strategy};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::ids::ProcessName;
use nodectl_model::instance::{Desired, Instance};
use std::collections::BTreeSet;

#[derive(Default)]
pub struct Floor;

impl Invariant for Floor {
    fn name(&self) -> &'static str {
        "floor"
    }

    fn check(&mut self, world: &World, fact: &Fact) -> Result<(), String> {
        let Fact::Committed { index, before, after } = fact else { return Ok(()) };
        let entry = &world.log.entries[*index as usize - 1];
        // Judge a plan by the state that it was made from, since reports continue while it is proposed.
        let Some(known) = &entry.planned_from else { return Ok(()) };

        let runs = |state: &ClusterState, id| state.instance(id).is_some_and(|i| i.desired == Desired::Run);
        let is_stopped = |i: &Instance| {
            runs(before, i.id)
                && !runs(after, i.id)
                && !is_victim(&entry.command.action, i.id)
                && !makes_room(after, i.id)
        };
        for key in &entry.outcome.touched.apps {
            let Some(app) = known.app(key) else { continue };
            if !app.stopped && !app.removing {
                check_app(known, app, &is_stopped)?;
            }
        }

        Ok(())
    }
}

fn check_app(known: &ClusterState, app: &App, is_stopped: &impl Fn(&Instance) -> bool) -> Result<(), String> {
    // A release that failed and was not taken back is neither rolled out further nor judged.
    let running = app.deployment.and_then(|id| known.deployments.get(&(app.key.clone(), id)));
    // Parts of several releases, each with a count of its own: `serving` looks at these.
    if running.is_none() && app.split.is_some() {
        return Ok(());
    }

    // While a release is on trial the one before counts alone.
    let is_canary = running.is_some_and(|d| d.stage == Stage::Trial);
    let before = running.filter(|d| d.stage != Stage::Rollout).map(|d| d.previous);
    let is_held = running.is_none_or(|d| d.paused_at.is_some()) && app.serving.is_some();
    let number = before.unwrap_or(if is_held { app.serving } else { app.target });
    let Some(release) = number.and_then(|number| known.release(&app.key, number)) else { return Ok(()) };
    if release.spec.deploy.strategy == Strategy::Recreate {
        return Ok(());
    }

    // A process that allows no second copy stops before its successor starts.
    for (name, spec) in release.spec.processes.iter().filter(|(_, spec)| !spec.stops_first()) {
        let ready: Vec<_> = known
            .instances_of(&app.key)
            .filter(|i| i.process == *name && i.is_ready() && is_up(known, i))
            .filter(|i| !is_canary || Some(i.release) == number)
            .collect();

        // One of two in the same place costs nothing: a node that was thought lost came back.
        // While a failed release is held, also one of each release.
        let same = |a: &Instance, b: &Instance| a.slot == b.slot && (is_held || a.release == b.release);
        let is_double = |i: &Instance| ready.iter().any(|j| same(i, j) && !is_stopped(j));
        let lost = ready.iter().filter(|i| is_stopped(i) && !is_double(i)).count();
        if lost == 0 {
            continue;
        }

        let has = (ready.len() - lost) as u32;
        let wanted = app.count(name, spec);
        let spare = release.spec.deploy.max_unavailable.of_rounded_down(wanted);
        let earlier = if before.is_some() { 0 } else { served_before(known, app, name) };
        let floor = wanted.max(earlier).saturating_sub(spare);
        // Where more are wanted than there were, those that are new need no room beside all of the old.
        let floor = if earlier > 0 { floor.min(earlier) } else { floor };
        let runnable = runnable(known, app, name, release);
        let floor =
            if runnable < wanted { floor.min(runnable).min(wanted.saturating_sub(spare)) } else { floor };
        if has < floor {
            return Err(format!(
                "{}/{name} went from {} to {has} ready, its floor is {floor}; before: {}",
                app.key,
                ready.len(),
                listed(known, app, name)
            ));
        }
    }

    Ok(())
}

/// The wanted instances of the release that the open nodes could run, if the process had no others. It knows only
/// the rules that the simulator uses: memory and `unique`.
fn runnable(state: &ClusterState, app: &App, name: &ProcessName, release: &Release) -> u32 {
    let spec = &release.spec.processes[name];
    let wanted = app.count(name, spec);

    let is_own = |i: &Instance| i.app == app.key && i.process == *name;
    let open = || state.nodes.values().filter(|node| node.accepts_instances());
    let by_memory = open().map(|node| {
        let others = state.instances_on(node.id).filter(|i| !is_own(i) && i.desired == Desired::Run);
        let used: u64 = others.map(|i| state.need_of(i).memory_bytes).sum();
        (node.capacity.memory_bytes.saturating_sub(used) / spec.need().memory_bytes) as u32
    });
    let by_limits =
        spec.placement.max_per.keys().map(|attribute| {
            open().filter_map(|node| attribute.of(node)).collect::<BTreeSet<_>>().len() as u32
        });
    let running = state.instances_of(&app.key).filter(|i| is_own(i) && i.desired == Desired::Run);
    let away = running.filter(|i| i.release == release.number && !is_up(state, i)).count() as u32;

    by_limits.chain([by_memory.sum()]).fold(wanted.saturating_sub(away), u32::min).max(1).min(wanted)
}

fn is_up(state: &ClusterState, instance: &Instance) -> bool {
    state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up)
}

fn listed(state: &ClusterState, app: &App, name: &ProcessName) -> String {
    let all = state.instances_of(&app.key).filter(|i| i.process == *name).map(|i| {
        let up = if is_up(state, i) { "" } else { " on a lost node" };
        let ready = if i.is_ready() { " ready" } else { "" };
        format!(
            "{} is {}.{} of v{} gen {} {:?}{ready}{up}",
            i.id, i.process, i.slot, i.release, i.generation, i.desired
        )
    });
    all.collect::<Vec<_>>().join("; ")
}

/// The previous release's count, while the new deployment is incomplete.
fn served_before(state: &ClusterState, app: &App, name: &ProcessName) -> u32 {
    let deployment = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)));
    let Some(deployment) = deployment.filter(|d| d.status == DeploymentStatus::Running) else { return 0 };
    let count = |number| {
        let release = state.release(&app.key, number)?;
        Some(app.count(name, release.spec.processes.get(name)?))
    };

    let new = state.instances_of(&app.key).filter(|i| {
        i.process == *name
            && i.release == deployment.release
            && i.is_ready()
            && is_up(state, i)
            && !i.superseded
            && i.generation >= app.generation
    });
    let is_complete = count(deployment.release).is_some_and(|wanted| new.count() as u32 >= wanted);
    if is_complete { 0 } else { deployment.previous.and_then(count).unwrap_or(0) }
}
