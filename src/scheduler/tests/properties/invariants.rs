//! The invariants that every step of a random history must keep.

use super::{APPS, Op, name, step};
use crate::testing::{World, key};
use nodectl_model::app::{Stage, Strategy as Rollout};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Change, ChangeKind};
use nodectl_model::ids::{AppKey, NodeId, ProcessName, ReleaseNumber, Zone};
use nodectl_model::instance::{Desired, Instance};
use std::collections::BTreeMap;

/// `only`: count just that release.
pub(super) fn ready_and_up(
    world: &World,
    app: &AppKey,
    process: &ProcessName,
    only: Option<ReleaseNumber>,
) -> u32 {
    let up = |i: &Instance| world.state.nodes.get(&i.node).is_some_and(|n| n.status == NodeStatus::Up);
    let is_of = |i: &Instance| i.process == *process && only.is_none_or(|release| release == i.release);
    world.state.instances_of(app).filter(|i| is_of(i) && i.is_ready() && up(i)).count() as u32
}

type Floor = (AppKey, ProcessName, Option<ReleaseNumber>, u32, u32);

/// The ready count that the scheduler's stops must preserve, per rolling process of a running app. During the
/// trial stage only the previous release counts.
fn floors(world: &World) -> Vec<Floor> {
    let mut floors = Vec::new();
    for app in world.state.apps.values().filter(|app| !app.stopped && !app.removing) {
        let running = app.deployment.and_then(|id| world.state.deployments.get(&(app.key.clone(), id)));
        let before = running.filter(|d| d.stage != Stage::Rollout).map(|d| d.previous);
        let is_held = running.is_none() || running.is_some_and(|d| d.paused_at.is_some());

        // Traffic is split between releases, each with its own count.
        if running.is_none() && app.split.is_some() {
            continue;
        }
        let number = before.unwrap_or(app.target);
        let Some(release) = number.and_then(|n| world.state.release(&app.key, n)) else { continue };

        // While a failed release is held, the serving release's strategy applies.
        let serving = app.serving.and_then(|n| world.state.release(&app.key, n));
        if [Some(release), serving].into_iter().flatten().any(|r| r.spec.deploy.strategy == Rollout::Recreate)
        {
            continue;
        }

        for (process, spec) in &release.spec.processes {
            let wanted = app.count(process, spec);
            let mut most = u32::MAX;
            if before.is_none() && app.serving != app.target {
                let earlier =
                    serving.map_or(0, |r| r.spec.processes.get(process).map_or(0, |s| app.count(process, s)));
                // A deployment preserves only the previous count: new instances may need the old ones'
                // capacity.
                if is_held || earlier > 0 {
                    most = earlier;
                }
            }

            let spare = [Some(release), serving].into_iter().flatten();
            let spare =
                spare.map(|r| r.spec.deploy.max_unavailable.of_rounded_down(wanted)).max().unwrap_or(0);

            // Each release has its own count, and a failed one may want more than the serving one.
            let kept = [Some(release), serving].into_iter().flatten().filter_map(|r| {
                let wanted = app.count(process, r.spec.processes.get(process)?);
                Some(wanted.saturating_sub(r.spec.deploy.max_unavailable.of_rounded_down(wanted)))
            });
            let most = kept.fold(most, u32::min);
            let only = before.flatten().filter(|_| running.is_some_and(|d| d.stage == Stage::Trial));
            let ready = ready_and_up(world, &app.key, process, only);
            let floor = ready.min(wanted.saturating_sub(spare)).min(most);
            floors.push((app.key.clone(), process.clone(), only, ready, floor));
        }
    }

    floors
}

pub(super) fn check_capacity(world: &World) {
    for node in world.state.nodes.values() {
        let used = world.state.used_on(node.id);
        assert!(node.capacity.covers(used), "{} holds {used:?} of {:?}", node.name, node.capacity);
    }
}

pub(super) fn check_step(world: &mut World) {
    let before = floors(world);
    let planned = step(world);
    check_capacity(world);

    for (app, process, only, ready, floor) in before {
        let left = ready_and_up(world, &app, &process, only);
        assert!(left >= floor, "{app}/{process} had {ready} ready, has {left}, needs {floor}: {planned:#?}");
    }

    // Only a deployment's next stage or its end may be left to the next plan, alone, or result from it.
    let is_end = |change: &Change| {
        matches!(
            change.kind,
            ChangeKind::EndDeployment { .. } | ChangeKind::Advance { .. } | ChangeKind::ShareRequests { .. }
        )
    };

    // So may the previous release's replacements for instances on a lost node.
    let makes_up = |change: &Change| match &change.kind {
        ChangeKind::Place { app, release, .. } => {
            world.state.app(app).is_some_and(|app| app.deployment.is_some() && app.target != Some(*release))
        }
        _ => false,
    };

    // An evicted instance is replaced by the next plan.
    let has_eviction = planned.changes.iter().any(|change| matches!(change.kind, ChangeKind::Evict { .. }));
    let replaces = |change: &Change| has_eviction && matches!(change.kind, ChangeKind::Place { .. });
    if !planned.changes.iter().any(is_end) {
        let next = world.plan();
        let is_rest =
            next.changes.iter().all(|change| is_end(change) || makes_up(change) || replaces(change));
        assert!(is_rest, "{planned:#?}\nwas not all: {next:#?}");
    }
}

/// Whether all instances that the operation makes old or surplus are serving. Unready ones stop first,
/// regardless of balance.
pub(super) fn keeps_choice(world: &World, op: &Op) -> bool {
    let all_ready = |app: usize| {
        world.state.instances_of(&key(APPS[app])).all(|i| i.desired == Desired::Stop || i.is_ready())
    };
    match op {
        Op::Deploy { app, .. } | Op::Restart { app, .. } => all_ready(*app),
        Op::Scale { app, count } => {
            let scaled = world.state.app(&key(APPS[*app])).and_then(|a| a.scale.get(&name("web")).copied());
            all_ready(*app) || scaled.is_some_and(|now| *count >= now)
        }
        _ => true,
    }
}

pub(super) fn check_skew(world: &World) {
    for app in APPS {
        let mut zones: BTreeMap<&Zone, u32> = world.state.nodes.values().map(|n| (&n.zone, 0)).collect();
        let mut nodes: BTreeMap<NodeId, u32> = world.state.nodes.keys().map(|id| (*id, 0)).collect();
        let Some(record) = world.state.app(&key(app)) else { continue };

        // An unready old instance stops first anyway, and its replacement takes its place.
        let counts = |i: &Instance| {
            i.is_ready()
                || i.desired == Desired::Run
                    && Some(i.release) == record.target
                    && i.generation >= record.generation
        };
        for instance in world.state.instances_of(&key(app)).filter(|i| counts(i)) {
            *zones.entry(&world.state.nodes[&instance.node].zone).or_default() += 1;
            *nodes.entry(instance.node).or_default() += 1;
        }

        let skew = zones.values().max().unwrap_or(&0) - zones.values().min().unwrap_or(&0);
        assert!(skew <= 1, "{app} is spread {zones:?}");

        for zone in zones.keys() {
            let of_zone = world.state.nodes.values().filter(|n| n.zone == **zone);
            let counts: Vec<u32> = of_zone.map(|n| nodes[&n.id]).collect();
            let (most, fewest) = (counts.iter().max().unwrap_or(&0), counts.iter().min().unwrap_or(&0));
            assert!(most - fewest <= 1, "{app} is spread {nodes:?} in zone {zone}");
        }
    }
}

/// Checks zone balance only. A leaving instance may count or not, as its replacement is elsewhere.
pub(super) fn check_zones(world: &World, skew: u32) {
    for app in APPS {
        let Some(record) = world.state.app(&key(app)) else { continue };
        let mut zones: BTreeMap<&Zone, (u32, u32)> =
            world.state.nodes.values().map(|n| (&n.zone, (0, 0))).collect();

        let counts = |i: &Instance| {
            i.is_ready()
                || i.desired == Desired::Run
                    && Some(i.release) == record.target
                    && i.generation >= record.generation
        };
        for instance in world.state.instances_of(&key(app)).filter(|i| counts(i)) {
            let node = &world.state.nodes[&instance.node];
            let (stay, leave) = zones.entry(&node.zone).or_default();
            *(if node.draining { leave } else { stay }) += 1;
        }

        let most = zones.values().map(|(stay, _)| *stay).max().unwrap_or(0);
        let fewest = zones.values().map(|(stay, leave)| stay + leave).min().unwrap_or(0);
        assert!(most <= fewest + skew, "{app} is spread {zones:?}");
    }
}
