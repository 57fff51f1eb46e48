//! Invariants for constraints, limits, volumes, exclusive and per-node processes, drains and lost nodes, over
//! random histories of a small heterogeneous cluster. The checks are computed from the state, independently
//! of the scheduler's helpers.

use super::properties::{name, step};
use crate::plan::Plan;
use crate::testing::{World, key};
use nodectl_model::app::placement::{
    Attribute, Constraint, Extent, Packing, Pattern, Placement, Pools, Preference, Test,
};
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{AppSpec, DeployPolicy, ProcessSpec, Share};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, ChangeKind};
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::resources::Resources;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(crate) const APPS: [&str; 3] = ["blog", "db", "shop"];
const NODES: usize = 6;
/// A shim is guaranteed to kill an exclusive instance after this long without its node.
const SHIM: Duration = Duration::from_secs(15);

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Deploy { app: usize, spec: Box<ProcessSpec>, recreate: bool },
    Scale { app: usize, count: u32 },
    Restart { app: usize },
    Stop { app: usize, stopped: bool },
    Drain { node: usize, on: bool, deadline: Option<u64>, parallel: Option<u32> },
    Cordon { node: usize, on: bool },
    Down { node: usize, down: bool },
    Label { node: usize, disk: bool },
    Ready { pick: usize },
    Crash { pick: usize },
    Gone { pick: usize },
    AllReady,
    AllGone,
    Advance { seconds: u64 },
    Step,
}

fn placements() -> impl Strategy<Value = Placement> {
    let constraint = prop_oneof![
        Just(Test::Equals("ssd".into())),
        Just(Test::Not("ssd".into())),
        Just(Test::Like(Pattern::new("s.*").expect("a pattern"))),
        Just(Test::Exists(true)),
    ];
    let constraint =
        constraint.prop_map(|test| Constraint { attribute: Attribute::Label("disk".into()), test });

    let limits = prop::collection::btree_map(
        prop_oneof![Just(Attribute::Node), Just(Attribute::Zone), Just(Attribute::Label("rack".into()))],
        1..3u32,
        0..2,
    );
    let extent = prop_oneof![
        4 => Just(Extent::Count),
        1 => (1..3u32).prop_map(Extent::PerZone),
        1 => Just(Extent::Everywhere)
    ];

    (
        (prop::option::of(constraint.clone()), limits, extent, prop::option::of(constraint)),
        (any::<bool>(), any::<bool>(), prop::bool::weighted(0.2), prop::bool::weighted(0.2), 0..20u64),
    )
        .prop_map(
            |((constraint, max_per, extent, prefer), (pack, any_pool, grouped, exclusive, delay))| {
                let exclusive = exclusive && extent == Extent::Count;
                Placement {
                    constraints: constraint.into_iter().collect(),
                    max_per: if extent == Extent::Count { max_per } else { BTreeMap::new() },
                    extent,
                    prefer: prefer
                        .map(|constraint| Preference { constraint, weight: 50 })
                        .into_iter()
                        .collect(),
                    packing: if pack { Packing::Binpack } else { Packing::Spread },
                    pool: if any_pool { Pools::Any } else { Placement::default().pool },
                    group_by: (grouped && extent == Extent::Count).then(|| Attribute::Label("rack".into())),
                    exclusive,
                    reschedule: Duration::from_secs(delay),
                    ..Placement::default()
                }
            },
        )
}

fn specs() -> impl Strategy<Value = Box<ProcessSpec>> {
    (
        placements(),
        0..5u32,
        prop::bool::weighted(0.3),
        0..3u64,
        prop_oneof![Just(10_000_000u64), Just(400_000_000)],
    )
        .prop_map(|(placement, count, volume, version, memory_bytes)| {
            let volume = volume && !matches!(placement.extent, Extent::PerZone(_));
            let source = Source::Volume { name: "data".into(), size_bytes: None, is_separate: false };
            let mount = Mount { path: "/data".into(), read_only: false, source };
            Box::new(ProcessSpec {
                count: if placement.exclusive { count.min(1) } else { count },
                placement,
                mounts: if volume { vec![mount] } else { Vec::new() },
                memory_bytes,
                pids_max: 100 + version,
                ..ProcessSpec::default()
            })
        })
}

pub(crate) fn ops() -> impl Strategy<Value = Op> {
    let app = 0..APPS.len();
    let node = 0..NODES;
    prop_oneof![
        3 => (app.clone(), specs(), prop::bool::weighted(0.2))
            .prop_map(|(app, spec, recreate)| Op::Deploy { app, spec, recreate }),
        1 => (app.clone(), 0..5u32).prop_map(|(app, count)| Op::Scale { app, count }),
        1 => app.clone().prop_map(|app| Op::Restart { app }),
        1 => (app, any::<bool>()).prop_map(|(app, stopped)| Op::Stop { app, stopped }),
        2 => (node.clone(), any::<bool>(), prop::option::of(0..40u64), prop::option::of(1..3u32))
            .prop_map(|(node, on, deadline, parallel)| Op::Drain { node, on, deadline, parallel }),
        1 => (node.clone(), any::<bool>()).prop_map(|(node, on)| Op::Cordon { node, on }),
        3 => (node.clone(), any::<bool>()).prop_map(|(node, down)| Op::Down { node, down }),
        1 => (node, any::<bool>()).prop_map(|(node, disk)| Op::Label { node, disk }),
        4 => any::<usize>().prop_map(|pick| Op::Ready { pick }),
        1 => any::<usize>().prop_map(|pick| Op::Crash { pick }),
        3 => any::<usize>().prop_map(|pick| Op::Gone { pick }),
        2 => Just(Op::AllReady),
        2 => Just(Op::AllGone),
        3 => (1..25u64).prop_map(|seconds| Op::Advance { seconds }),
        12 => Just(Op::Step),
    ]
}

pub(crate) fn world() -> World {
    let mut world = World::new();
    for at in 0..NODES {
        let capacity = Resources { cpu_milli: 100_000, memory_bytes: 1_500_000_000, disk_bytes: 0 };
        let mut labels = BTreeMap::from([("rack".to_owned(), format!("r{}", at % 4))]);
        if at % 2 == 0 {
            labels.insert("disk".into(), "ssd".into());
        } else if at == 1 {
            labels.insert("disk".into(), "hdd".into());
        }
        let pool = if at == 5 { "other" } else { "" };
        world.join(&format!("node-{at}"), ["a", "b", "c"][at % 3], capacity, labels, pool, false);
    }

    world
}

/// The actual state on the nodes, which the cluster may not know.
#[derive(Default)]
pub(crate) struct Truth {
    /// Exclusive instances that their shims have killed.
    dead: BTreeSet<InstanceId>,
}

impl Truth {
    /// Kills the exclusive instances whose node has been down past the shim's deadline.
    fn pass(&mut self, world: &World) {
        for instance in world.state.instances() {
            let down = world.state.nodes.get(&instance.node).and_then(|node| node.down_since);
            if down.is_some_and(|since| since.saturating_add(SHIM) <= world.now) {
                self.dead.insert(instance.id);
            }
        }
    }

    /// A node that returns restarts its assigned instances.
    fn back(&mut self, world: &World, node: NodeId) {
        for instance in world.state.instances_on(node).filter(|i| i.desired == Desired::Run) {
            self.dead.remove(&instance.id);
        }
    }

    fn is_alive(&self, instance: &Instance) -> bool {
        instance.observed.phase != Phase::Stopped && !self.dead.contains(&instance.id)
    }
}

fn pick(world: &World, pick: usize, wanted: impl Fn(&Instance) -> bool) -> Option<InstanceId> {
    let up = |i: &Instance| world.state.nodes.get(&i.node).is_some_and(|n| n.status == NodeStatus::Up);
    let chosen: Vec<_> = world.state.instances().filter(|i| up(i) && wanted(i)).map(|i| i.id).collect();
    (!chosen.is_empty()).then(|| chosen[pick % chosen.len()])
}

pub(crate) fn act(world: &mut World, truth: &mut Truth, op: &Op) {
    let id = |node: usize| NodeId(node as u128 + 1);
    let runs = |i: &Instance| i.desired == Desired::Run && i.observed.phase != Phase::Stopped;
    match op {
        Op::Deploy { app, spec, recreate } => {
            let mut deploy = DeployPolicy { deadline: Duration::from_secs(100), ..DeployPolicy::default() };
            deploy.max_surge = Share::Percent(50);
            if *recreate {
                deploy.strategy = nodectl_model::app::Strategy::Recreate;
            }
            let processes = BTreeMap::from([(name("web"), ProcessSpec::clone(spec))]);
            let spec = AppSpec { processes, deploy, ..AppSpec::default() };
            world.deploy(APPS[*app], spec, true);
        }
        Op::Scale { app, count } => {
            let counts = BTreeMap::from([(name("web"), *count)]);
            world.act(Action::Scale { app: key(APPS[*app]), counts });
        }
        Op::Restart { app } => {
            world.act(Action::Restart { app: key(APPS[*app]), process: None, slot: None });
        }
        Op::Stop { app, stopped } => {
            world.act(Action::SetStopped { app: key(APPS[*app]), stopped: *stopped });
        }
        Op::Drain { node, on, deadline, parallel } => {
            let drain_deadline = deadline.map(|s| world.now.saturating_add(Duration::from_secs(s)));
            world.act(Action::SetNodeMode {
                node: id(*node),
                cordoned: None,
                draining: Some(*on),
                drain_deadline,
                drain_parallel: *parallel,
            });
        }
        Op::Cordon { node, on } => {
            world.act(Action::SetNodeMode {
                node: id(*node),
                cordoned: Some(*on),
                draining: None,
                drain_deadline: None,
                drain_parallel: None,
            });
        }
        Op::Down { node, down } => {
            truth.pass(world);
            let status = if *down { NodeStatus::Down } else { NodeStatus::Up };
            world.act(Action::SetNodeStatus { node: id(*node), status });
            if !down {
                truth.back(world, id(*node));
            }
        }
        Op::Label { node, disk } => {
            let set = BTreeMap::from([("disk".to_owned(), if *disk { "ssd" } else { "hdd" }.to_owned())]);
            world.act(Action::LabelNode { node: id(*node), set, remove: Vec::new() });
        }
        Op::Ready { pick: at } => {
            let chosen = pick(world, *at, |i| runs(i) && !i.observed.ready);
            chosen.into_iter().for_each(|id| world.make_ready(id));
        }
        Op::Crash { pick: at } => {
            let chosen = pick(world, *at, runs);
            chosen.into_iter().for_each(|id| world.crash(id, Exit::Code(1), &[]));
        }
        Op::Gone { pick: at } => {
            let chosen = pick(world, *at, |i| i.desired == Desired::Stop);
            chosen.into_iter().for_each(|id| world.make_gone(id));
        }
        Op::AllReady => {
            world.all_ready();
        }
        Op::AllGone => {
            world.all_gone();
        }
        Op::Advance { seconds } => {
            world.advance(Duration::from_secs(*seconds));
            truth.pass(world);
        }
        Op::Step => {}
    }
}

fn spec_of<'a>(world: &'a World, instance: &Instance) -> Option<&'a ProcessSpec> {
    world.state.release(&instance.app, instance.release)?.spec.processes.get(&instance.process)
}

/// Checks every placement of the plan against the state after it was applied.
fn check_places(world: &World, planned: &Plan) {
    for change in &planned.changes {
        let ChangeKind::Place { app, process, release, generation, node, slot, .. } = &change.kind else {
            continue;
        };

        let node = &world.state.nodes[node];
        let volume = world.state.volume(app, "data", *slot);
        let has_data = volume.is_some_and(|it| it.node == node.id && it.modified < world.state.index);
        let is_open = !node.draining && !node.cordoned;
        assert!(node.status == NodeStatus::Up && (is_open || has_data), "{change:#?} on {node:#?}");

        let spec = &world.state.release(app, *release).expect("it is kept").spec.processes[process];
        let p = &spec.placement;
        assert!(p.constraints.iter().all(|c| c.holds(node)), "{change:#?} against {:?}", p.constraints);
        assert!(p.pool == Pools::Any || (node.pool.is_empty() && p.pool == Placement::default().pool));

        let mut limits = p.max_per.clone();
        match p.extent {
            Extent::Count => {}
            Extent::Everywhere => drop(limits.insert(Attribute::Node, 1)),
            Extent::PerZone(n) => drop(limits.insert(Attribute::Zone, n)),
        }

        for (attribute, most) in &limits {
            let value = attribute.of(node);
            assert!(value.is_some(), "{} has no {attribute}", node.name);

            let there = world.state.instances_of(app).filter(|i| {
                i.process == *process
                    && i.release == *release
                    && i.generation >= *generation
                    && !i.superseded
                    && i.desired == Desired::Run
                    && i.observed.phase != Phase::Stopped
                    && world.state.nodes[&i.node].status == NodeStatus::Up
                    && !world.state.nodes[&i.node].draining
                    && attribute.of(&world.state.nodes[&i.node]) == value
            });
            assert!(there.count() as u32 <= *most, "more than {most} on one {attribute}: {change:#?}");
        }
    }

    for node in world.state.nodes.values() {
        assert!(node.capacity.covers(world.state.used_on(node.id)), "{} is too full", node.name);
    }
}

/// Checks the invariants that must hold at every step.
fn check_always(world: &World, truth: &Truth) {
    let mut exclusive: BTreeMap<_, Vec<&Instance>> = BTreeMap::new();
    let mut slots: BTreeMap<_, Vec<&Instance>> = BTreeMap::new();
    for instance in world.state.instances() {
        let Some(spec) = spec_of(world, instance) else { continue };
        if spec.placement.exclusive && truth.is_alive(instance) {
            exclusive.entry((&instance.app, &instance.process)).or_default().push(instance);
        }
        if spec.volumes().next().is_some() && instance.observed.phase != Phase::Stopped {
            let record = world.state.volume(&instance.app, "data", instance.slot).expect("made with it");
            assert_eq!(record.node, instance.node, "{} is away from its data", instance.name());
            slots.entry((&instance.app, &instance.process, instance.slot)).or_default().push(instance);
        }
    }

    for two in exclusive.values().chain(slots.values()) {
        assert!(two.len() <= 1, "two at once: {two:#?}");
    }
}

proptest! {
    #![proptest_config(super::proptest_config())]

    #[test]
    fn placement_invariants_hold_for_any_operation_sequence(history in prop::collection::vec(ops(), 1..100)) {
        let (mut world, mut truth) = (world(), Truth::default());
        for op in &history {
            act(&mut world, &mut truth, op);
            check_always(&world, &truth);
            if matches!(op, Op::Step) {
                let planned = step(&mut world);
                check_places(&world, &planned);
                check_always(&world, &truth);
            }
        }
    }

    #[test]
    fn placement_converges_once_faults_stop(history in prop::collection::vec(ops(), 1..60)) {
        let (mut world, mut truth) = (world(), Truth::default());
        for op in &history {
            act(&mut world, &mut truth, op);
            if matches!(op, Op::Step) {
                step(&mut world);
            }
        }
        for node in 1..=NODES as u128 {
            let node = NodeId(node);
            world.act(Action::SetNodeStatus { node, status: NodeStatus::Up });
            world.act(Action::SetNodeMode {
                node, cordoned: Some(false), draining: Some(false), drain_deadline: None, drain_parallel: None,
            });
        }
        let mut last = Plan::default();
        for _ in 0..60 {
            let runs: Vec<_> = world.state.instances().filter(|i| i.desired == Desired::Run).cloned().collect();
            runs.iter().filter(|i| !i.observed.ready && i.observed.phase != Phase::Stopped)
                .for_each(|i| world.make_ready(i.id));
            world.all_gone();
            world.advance(Duration::from_secs(5));
            last = step(&mut world);
            check_always(&world, &truth);
        }
        prop_assert!(last.changes.is_empty(), "{:#?}", last);
        let last = world.plan();
        for app in world.state.apps.values() {
            let Some(target) = app.target.filter(|t| !app.stopped && app.serving == Some(*t)) else { continue };
            let spec = &world.state.release(&app.key, target).expect("kept").spec.processes[&name("web")];
            let of_target = |i: &&std::sync::Arc<Instance>| i.is_ready() && i.release == target;
            let there = world.state.instances_of(&app.key).filter(of_target).count() as u32;
            let unplaced: u32 =
                last.report.iter().filter(|u| u.app == app.key).map(|u| u.slots.len() as u32).sum();
            // While a slot is unplaced, its old instance is kept so that the serving count does not drop.
            let others = |i: &&std::sync::Arc<Instance>| i.is_ready() && i.release != target;
            let kept = world.state.instances_of(&app.key).filter(others).count() as u32;
            if spec.placement.extent == Extent::Count {
                let wanted = app.count(&name("web"), spec);
                prop_assert!(there == wanted || unplaced > 0, "{there} of {wanted}, {:#?}", last);
                prop_assert!(there + unplaced + kept >= wanted, "{there} of {wanted}, {:#?}", last);
            }
        }
    }
}
