//! Chooses moves that even out stateless instances after a node joins or a zone returns.
//!
//! A move must improve, in this order: the process's spread over zones, its spread over nodes, or
//! the nodes' instance counts relative to their memory. Each is a sum of squares that a move
//! strictly lowers, so rebalancing ends and a second run moves nothing.

use super::context::Context;
use super::placement::filter::{self, Offer};
use super::placement::requirements::PlacementRequirements;
use super::placement::spread::{Count, Spread};
use nodectl_model::ClusterState;
use nodectl_model::app::placement::{Extent, Packing};
use nodectl_model::app::{App, ProcessSpec, Strategy};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::{Node, NodeStatus};
use nodectl_model::cluster::records::Owner;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessName};
use nodectl_model::instance::Instance;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

nodectl_model::records! {
    kept {
        pub POLICY: Policy = Policy::SETTING => Owner::Cluster;
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub automatic: bool,
    /// The set of available nodes must be unchanged for this long before automatic moves start.
    pub delay_s: u64,
    /// Moves in progress at a time, in the whole cluster.
    pub parallel: u32,
}

impl Default for Policy {
    /// Two minutes outlast the gaps of a rolling reboot.
    fn default() -> Self {
        Self { automatic: true, delay_s: 120, parallel: 2 }
    }
}

impl Policy {
    pub const SETTING: &str = "scheduler/rebalance";

    /// Nothing moves automatically while the record is unreadable.
    pub fn of(state: &ClusterState) -> Self {
        match state.read(&POLICY, Self::SETTING) {
            Ok(stored) => stored.unwrap_or_default(),
            Err(_) => Self { automatic: false, ..Self::default() },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub instance: InstanceId,
    pub name: String,
    pub from: NodeId,
    pub to: NodeId,
}

impl Move {
    pub fn action(&self) -> Action {
        Action::Maintain(Maintenance::MoveInstance { instance: self.instance, to: self.to })
    }
}

/// Instances that are being replaced one by one, by a move or a restart.
pub fn in_progress(state: &ClusterState) -> impl Iterator<Item = &Instance> {
    let is_up = |id| state.nodes.get(&id).is_some_and(|node| node.status == NodeStatus::Up);
    state.instances().map(|i| &**i).filter(move |i| i.superseded && is_up(i.node))
}

/// The next moves: none until the previous batch has finished, so a failing move stops the rest.
pub fn next_batch(state: &ClusterState) -> Vec<Move> {
    if in_progress(state).next().is_some() {
        return Vec::new();
    }
    let mut moves = plan(state, Policy::of(state).parallel as usize);
    // An instance's second move has to wait for its successor.
    let mut seen = BTreeSet::new();
    moves.retain(|one| seen.insert(one.instance));
    moves
}

/// The first `limit` moves towards balance.
pub fn plan(state: &ClusterState, limit: usize) -> Vec<Move> {
    let processes = movable_processes(state);
    let mut planned = state.clone();
    let mut loads: Loads =
        state.nodes.keys().map(|id| (*id, state.instances_on(*id).count() as i64)).collect();
    let mut moves = Vec::new();

    // Spread comes first, since it often evens out the load as well.
    for for_load in [false, true] {
        loop {
            let found_before = moves.len();
            for process in &processes {
                while moves.len() < limit
                    && let Some(next) = process.best_move(&planned, &loads, for_load)
                {
                    let old = planned.remove_instance(next.instance).expect("the move is of this state");
                    planned.put_instance(Instance { node: next.to, ..Instance::clone(&old) });
                    *loads.entry(next.from).or_default() -= 1;
                    *loads.entry(next.to).or_default() += 1;
                    moves.push(next);
                }
            }

            if moves.len() == found_before {
                break;
            }
        }
    }

    moves
}

/// The number of instances on each node.
type Loads = BTreeMap<NodeId, i64>;

struct Process<'a> {
    app: &'a App,
    name: &'a ProcessName,
    spec: &'a ProcessSpec,
}

/// Healthy, settled processes that tolerate a brief duplicate and are not the target of an affinity.
fn movable_processes(state: &ClusterState) -> Vec<Process<'_>> {
    let mut anchors = BTreeSet::new();
    for release in state.apps.values().flat_map(|app| state.current_releases(app)) {
        let affinities = release.spec.processes.values().flat_map(|spec| &spec.placement.affinities);
        let tenant = &release.app.tenant;
        anchors
            .extend(affinities.map(|affinity| AppKey { tenant: tenant.clone(), app: affinity.app.clone() }));
    }

    let mut movable = Vec::new();
    for app in state.apps.values() {
        let Some(release) = app.serving.and_then(|number| state.release(&app.key, number)) else { continue };
        let is_at_rest =
            !app.stopped && app.deployment.is_none() && app.split.is_none() && app.target == app.serving;
        if !is_at_rest || anchors.contains(&app.key) || release.spec.deploy.strategy == Strategy::Recreate {
            continue;
        }

        let is_settled = |i: &Instance| {
            state.serves(i) && !i.superseded && i.release == release.number && i.generation == app.generation
        };
        let processes = release.spec.processes.iter().map(|(name, spec)| Process { app, name, spec });
        movable.extend(
            processes
                .filter(|process| is_stateless(process.spec) && process.instances(state).all(is_settled)),
        );
    }

    movable
}

fn is_stateless(spec: &ProcessSpec) -> bool {
    let uses_disk = spec
        .mounts
        .iter()
        .any(|mount| !matches!(mount.source, nodectl_model::app::volume::Source::Tmpfs { .. }));
    !(uses_disk || spec.once || spec.stops_first())
        && spec.container.restart != nodectl_model::app::restart::Restart::NO
        && spec.placement.extent != Extent::Everywhere
        && spec.placement.packing == Packing::Spread
}

impl Process<'_> {
    fn instances<'s>(&'s self, state: &'s ClusterState) -> impl Iterator<Item = &'s Instance> {
        let all = state.instances_of(&self.app.key).map(|i| &**i);
        all.filter(|i| i.process == *self.name && i.desired == nodectl_model::instance::Desired::Run)
    }

    fn best_move(&self, state: &ClusterState, loads: &Loads, for_load: bool) -> Option<Move> {
        let ctx = Context::new(state, state.now);
        let placed: Vec<(&Instance, &Node)> =
            self.instances(state).filter_map(|i| Some((i, ctx.node_of(i)?))).collect();
        let mut spread = Spread::over(self.spec.placement.group_by.as_ref());
        placed.iter().for_each(|(_, node)| spread.add(node, true));
        let total = |count: Option<&Count>| count.map_or(0, |count| i64::from(count.total));
        // The oldest instance on each node; a cordoned node keeps what it runs.
        let sources: BTreeMap<NodeId, _> = placed
            .iter()
            .rev()
            .filter(|(_, node)| node.accepts_instances())
            .map(|one| (one.1.id, *one))
            .collect();

        let release = state.release(&self.app.key, self.app.serving?)?;
        let platforms = state.platforms_of(release);

        let mut candidates = Vec::new();
        for (instance, from) in sources.into_values() {
            for to in state.nodes.values().filter(|to| to.id != from.id && to.accepts_instances()) {
                let [left, joined] = [from, &**to].map(|node| spread.group_of(node));
                let zone_gain = if left == joined {
                    0
                } else {
                    total(spread.groups.get(left)) - total(spread.groups.get(joined)) - 1
                };
                let node_gain = total(spread.nodes.get(&from.id)) - total(spread.nodes.get(&to.id)) - 1;
                let gain = (zone_gain, node_gain);
                if gain > (0, 0) || for_load && gain == (0, 0) && evens_load(from, to, loads) {
                    candidates.push(((gain, loads[&from.id] - loads[&to.id]), instance, from, to));
                }
            }
        }
        candidates.sort_by_key(|(gain, ..)| std::cmp::Reverse(*gain));
        let (_, instance, from, to) = candidates.into_iter().find(|((gain, _), instance, from, to)| {
            let others = placed.iter().filter(|(other, _)| other.id != instance.id).map(|(_, node)| *node);
            let requirements =
                PlacementRequirements::of(&ctx, &self.app.key, self.name, self.spec, others, &[]);
            let offer = Offer { node: to, free: to.capacity.saturating_sub(state.used_on(to.id)) };
            filter::check(&requirements, &offer).is_ok()
                && platforms.include(to)
                && (*gain > (0, 0) || !requirements.companions.nodes.contains(&from.id))
                && !requirements.avoided.contains_key(&to.id)
                && requirements.points(to) >= requirements.points(from)
        })?;
        Some(Move { instance: instance.id, name: instance.qualified_name(), from: from.id, to: to.id })
    }
}

/// Whether the counts differ by two or more, and a move lowers the sum of count² / memory.
fn evens_load(from: &Node, to: &Node, loads: &Loads) -> bool {
    let (leaving, joining) = (i128::from(loads[&from.id]), i128::from(loads[&to.id]));
    let memory = |node: &Node| i128::from(node.capacity.memory_bytes);
    leaving - joining >= 2 && (2 * joining + 1) * memory(from) < (2 * leaving - 1) * memory(to)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{World, key};
    use nodectl_model::app::AppSpec;
    use nodectl_model::resources::Resources;
    use proptest::prelude::*;

    const CAPACITY: Resources = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 };

    /// Runs the scheduler and the agents to rest; returns the fewest instances that served meanwhile.
    fn settle(world: &mut World) -> usize {
        let mut fewest = usize::MAX;
        loop {
            let planned = world.plan();
            world.apply(&planned);
            fewest = fewest.min(world.state.instances().filter(|i| world.state.serves(i)).count());
            if !(world.all_ready() | world.all_gone()) && planned.changes.is_empty() {
                return fewest;
            }
        }
    }

    fn check(counts: &[u32], joining_zones: &[u8]) {
        let mut world = World::new();
        world.add_node("first", "z0", CAPACITY);
        for (number, count) in counts.iter().enumerate() {
            let web = ProcessSpec { count: *count, ..ProcessSpec::default() };
            let processes = [(ProcessName::new("web").unwrap(), web)].into();
            world.deploy(&format!("app{number}"), AppSpec { processes, ..AppSpec::default() }, false);
        }
        settle(&mut world);
        for (number, zone) in joining_zones.iter().enumerate() {
            world.add_node(&format!("n{number}"), &format!("z{zone}"), CAPACITY);
        }
        let total = counts.iter().sum::<u32>() as usize;
        for _ in 0..2 * total {
            for one in next_batch(&world.state) {
                assert_eq!(world.act(one.action()).result, None);
            }
            assert!(settle(&mut world) >= total, "an instance stopped before its successor was ready");
        }

        let state = &world.state;
        assert_eq!((plan(state, 1), state.instances().count()), (Vec::new(), total));
        for app in (0..counts.len()).map(|number| key(&format!("app{number}"))) {
            let on = |node: &Node| state.instances_of(&app).filter(|i| i.node == node.id).count();
            let in_zone = |node: &Node| {
                state.instances_of(&app).filter(|i| state.nodes[&i.node].zone == node.zone).count()
            };
            for (a, b) in state.nodes.values().flat_map(|a| state.nodes.values().map(move |b| (a, b))) {
                assert!(in_zone(a) <= in_zone(b) + 1 && (a.zone != b.zone || on(a) <= on(b) + 1));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn rebalancing_converges_without_lowering_capacity(
            counts in prop::collection::vec(1..8u32, 1..4),
            joining_zones in prop::collection::vec(0..3u8, 1..5),
        ) {
            check(&counts, &joining_zones);
        }
    }
}
