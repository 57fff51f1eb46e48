//! Scheduler invariants under arbitrary operations and failures: random histories of a small cluster, with
//! the real `apply` and `plan` and agents that report at random.

mod invariants;

use crate::plan::{Plan, plan};
use crate::testing::{World, key};
use invariants::{check_capacity, check_skew, check_step, check_zones, keeps_choice, ready_and_up};
use nodectl_model::app::canary::Judgement;
use nodectl_model::app::{AppSpec, DeployPolicy, ProcessSpec, Share, Strategy as Rollout};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::ids::{AppKey, NodeId, ProcessName, ReleaseNumber};
use nodectl_model::instance::{Desired, Exit, Instance, Phase};
use nodectl_model::resources::Resources;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const APPS: [&str; 2] = ["blog", "shop"];
const NODES: usize = 6;

#[derive(Clone, Debug)]
pub(crate) enum Op {
    Deploy { app: usize, spec: Spec, force: bool },
    Scale { app: usize, count: u32 },
    Restart { app: usize, slot: Option<u32> },
    Stop { app: usize, stopped: bool },
    Cancel { app: usize },
    Promote { app: usize },
    Pause { app: usize, paused: bool },
    Traffic { app: usize, weights: BTreeMap<u64, u32> },
    Judge { app: usize, passed: bool },
    Remove { app: usize },
    Node { node: usize, mode: Mode },
    Ready { pick: usize },
    Unready { pick: usize },
    Crash { pick: usize },
    Gone { pick: usize },
    Vanish { pick: usize },
    Late { pick: usize },
    AllReady,
    AllGone,
    Advance { seconds: u64 },
    Step,
}

/// Rollouts at a fixed count while nodes drain. A zone's first node is never drained, so each zone has
/// capacity. (A simultaneous scale-down would stop instances on draining nodes first, regardless of balance.)
fn draining_ops() -> impl Strategy<Value = Op> {
    let app = 0..APPS.len();
    prop_oneof![
        1 => (3..NODES).prop_map(|node| Op::Node { node, mode: Mode::Drain(true) }),
        2 => (app.clone(), specs(false)).prop_map(|(app, spec)| {
            Op::Deploy { app, spec: Spec { web: 6, memory: 10_000_000, worker: None, ..spec }, force: false }
        }),
        1 => app.prop_map(|app| Op::Restart { app, slot: None }),
        6 => any::<usize>().prop_map(|pick| Op::Ready { pick }),
        3 => any::<usize>().prop_map(|pick| Op::Gone { pick }),
        1 => Just(Op::AllGone),
        8 => Just(Op::Step),
    ]
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Mode {
    Cordon(bool),
    Drain(bool),
    Down(bool),
}

#[derive(Clone, Debug)]
pub(crate) struct Spec {
    web: u32,
    worker: Option<u32>,
    memory: u64,
    surge: Share,
    unavailable: Share,
    strategy: Rollout,
    auto_promote: bool,
    /// The release has a release command.
    prepares: bool,
    auto_revert: bool,
    pub(crate) version: u32,
}

impl Spec {
    pub(crate) fn app_spec(&self) -> AppSpec {
        let process = |count| ProcessSpec { count, memory_bytes: self.memory, ..ProcessSpec::default() };
        let mut processes = BTreeMap::from([(name("web"), process(self.web))]);
        processes.extend(self.worker.map(|count| (name("worker"), process(count))));
        if self.prepares {
            processes.insert(name("release"), ProcessSpec { once: true, ..process(0) });
        }

        let deploy = DeployPolicy {
            strategy: self.strategy,
            auto_promote: self.auto_promote,
            max_surge: self.surge,
            max_unavailable: self.unavailable,
            deadline: Duration::from_secs(100),
            auto_revert: self.auto_revert,
            ..DeployPolicy::default()
        };

        let env = BTreeMap::from([("VERSION".to_owned(), self.version.to_string())]);
        AppSpec {
            processes,
            routes: vec![],
            env,
            secrets: Default::default(),
            config: None,
            deploy,
            images: Default::default(),
            stored_files: None,
            provenance: None,
            tcp: vec![],
            jobs: Vec::new(),
            alerts: None,
            network: Default::default(),
            takes_routes_from: Vec::new(),
            baselines: Default::default(),
            basis: None,
            metadata: Default::default(),
        }
    }
}

pub(crate) fn name(process: &str) -> ProcessName {
    ProcessName::new(process).expect("a process's name")
}

fn shares() -> impl Strategy<Value = Share> {
    prop_oneof![(0..3u32).prop_map(Share::Count), (0..=100u32).prop_map(Share::Percent)]
}

fn specs(any_strategy: bool) -> impl Strategy<Value = Spec> {
    let memory = prop_oneof![3 => Just(100_000_000u64), 1 => Just(700_000_000), 1 => Just(3_000_000_000)];
    let worker = prop::option::of(0..3u32);
    let strategy = prop_oneof![
        3 => Just(Rollout::Rolling),
        1 => Just(Rollout::Recreate),
        2 => Just(Rollout::BlueGreen),
        2 => Just(Rollout::Canary),
    ];
    let how = (strategy, any::<bool>(), prop::bool::weighted(0.2));

    (0..7u32, worker, memory, shares(), shares(), how, any::<bool>(), 0..4u32).prop_map(
        move |(web, worker, memory, surge, unavailable, how, auto_revert, version)| Spec {
            web,
            worker,
            memory,
            surge,
            unavailable,
            strategy: if any_strategy { how.0 } else { Rollout::Rolling },
            auto_promote: how.1,
            prepares: any_strategy && how.2,
            auto_revert,
            version,
        },
    )
}

fn quiet_ops() -> impl Strategy<Value = Op> {
    let app = 0..APPS.len();
    prop_oneof![
        2 => (app.clone(), specs(false), any::<bool>())
            .prop_map(|(app, spec, force)| {
                Op::Deploy { app, spec: Spec { memory: 10_000_000, worker: None, ..spec }, force }
            }),
        2 => (app.clone(), 0..9u32).prop_map(|(app, count)| Op::Scale { app, count }),
        1 => app.prop_map(|app| Op::Restart { app, slot: None }),
        6 => any::<usize>().prop_map(|pick| Op::Ready { pick }),
        3 => any::<usize>().prop_map(|pick| Op::Gone { pick }),
        1 => Just(Op::AllGone),
        8 => Just(Op::Step),
    ]
}

pub(crate) fn ops() -> impl Strategy<Value = Op> {
    let app = 0..APPS.len();
    let weights = prop::collection::btree_map(1..5u64, 0..4u32, 1..4);
    let modes = prop_oneof![
        any::<bool>().prop_map(Mode::Cordon),
        any::<bool>().prop_map(Mode::Drain),
        any::<bool>().prop_map(Mode::Down)
    ];
    prop_oneof![
        3 => (app.clone(), specs(true), any::<bool>())
            .prop_map(|(app, spec, force)| Op::Deploy { app, spec, force }),
        2 => (app.clone(), 0..8u32).prop_map(|(app, count)| Op::Scale { app, count }),
        2 => (app.clone(), prop::option::of(1..5u32)).prop_map(|(app, slot)| Op::Restart { app, slot }),
        1 => (app.clone(), any::<bool>()).prop_map(|(app, stopped)| Op::Stop { app, stopped }),
        1 => app.clone().prop_map(|app| Op::Cancel { app }),
        2 => app.clone().prop_map(|app| Op::Promote { app }),
        2 => (app.clone(), any::<bool>()).prop_map(|(app, paused)| Op::Pause { app, paused }),
        2 => (app.clone(), weights).prop_map(|(app, weights)| Op::Traffic { app, weights }),
        2 => (app.clone(), any::<bool>()).prop_map(|(app, passed)| Op::Judge { app, passed }),
        1 => app.prop_map(|app| Op::Remove { app }),
        3 => (0..NODES, modes).prop_map(|(node, mode)| Op::Node { node, mode }),
        6 => any::<usize>().prop_map(|pick| Op::Ready { pick }),
        2 => any::<usize>().prop_map(|pick| Op::Unready { pick }),
        4 => any::<usize>().prop_map(|pick| Op::Crash { pick }),
        3 => any::<usize>().prop_map(|pick| Op::Gone { pick }),
        1 => any::<usize>().prop_map(|pick| Op::Vanish { pick }),
        2 => any::<usize>().prop_map(|pick| Op::Late { pick }),
        1 => Just(Op::AllReady),
        2 => Just(Op::AllGone),
        1 => (1..60u64).prop_map(|seconds| Op::Advance { seconds }),
        10 => Just(Op::Step),
    ]
}

/// Six nodes in three zones.
pub(crate) fn world(memory_bytes: u64) -> World {
    let mut world = World::new();
    for at in 0..NODES {
        let zone = ["a", "b", "c"][at % 3];
        let capacity = Resources { cpu_milli: 100_000, memory_bytes, disk_bytes: 0 };
        world.add_node(&format!("node-{at}"), zone, capacity);
    }
    world
}

fn pick(
    world: &World,
    pick: usize,
    wanted: impl Fn(&Instance) -> bool,
) -> Option<nodectl_model::ids::InstanceId> {
    let chosen: Vec<_> = world.state.instances().filter(|i| wanted(i)).map(|i| i.id).collect();
    (!chosen.is_empty()).then(|| chosen[pick % chosen.len()])
}

pub(crate) fn act(world: &mut World, op: &Op) {
    let runs = |i: &Instance| i.desired == Desired::Run && i.observed.phase != Phase::Stopped;
    match op {
        Op::Deploy { app, spec, force } => {
            world.deploy(APPS[*app], spec.app_spec(), *force);
        }
        Op::Scale { app, count } => {
            let counts = BTreeMap::from([(name("web"), *count)]);
            world.act(Action::Scale { app: key(APPS[*app]), counts });
        }
        Op::Restart { app, slot } => {
            let process = slot.map(|_| name("web"));
            world.act(Action::Restart { app: key(APPS[*app]), process, slot: *slot });
        }
        Op::Stop { app, stopped } => {
            world.act(Action::SetStopped { app: key(APPS[*app]), stopped: *stopped });
        }
        Op::Cancel { app } => {
            world.act(Action::CancelDeployment { app: key(APPS[*app]) });
        }
        Op::Promote { app } => {
            world.act(Action::Promote { app: key(APPS[*app]) });
        }
        Op::Pause { app, paused } => {
            world.act(Action::SetPaused { app: key(APPS[*app]), paused: *paused });
        }
        Op::Traffic { app, weights } => {
            let weights =
                weights.iter().map(|(release, weight)| (ReleaseNumber(*release), *weight)).collect();
            world.act(Action::SetTraffic { app: key(APPS[*app]), weights });
        }
        Op::Judge { app, passed } => judge(world, &key(APPS[*app]), *passed),
        Op::Remove { app } => {
            world.act(Action::RemoveApp { app: key(APPS[*app]), volumes: false });
        }
        Op::Node { node, mode } => {
            let node = NodeId(*node as u128 + 1);
            let (cordoned, draining) = match mode {
                Mode::Cordon(on) => (Some(*on), None),
                Mode::Drain(on) => (None, Some(*on)),
                Mode::Down(down) => {
                    let status = if *down { NodeStatus::Down } else { NodeStatus::Up };
                    world.act(Action::SetNodeStatus { node, status });
                    return;
                }
            };

            world.act(Action::SetNodeMode {
                node,
                cordoned,
                draining,
                drain_deadline: None,
                drain_parallel: None,
            });
        }
        Op::Ready { pick: at } => {
            let chosen = pick(world, *at, |i| runs(i) && !i.observed.ready);
            chosen.into_iter().for_each(|id| world.make_ready(id));
        }
        Op::Unready { pick: at } => {
            let chosen = pick(world, *at, |i| runs(i) && i.observed.ready);
            chosen.into_iter().for_each(|id| world.make_unready(id, "slow"));
        }
        Op::Crash { pick: at } => {
            let chosen = pick(world, *at, runs);
            chosen.into_iter().for_each(|id| world.crash(id, Exit::Code(1), &[]));
        }
        Op::Gone { pick: at } => {
            let chosen = pick(world, *at, |i| i.desired == Desired::Stop);
            chosen.into_iter().for_each(|id| world.make_gone(id));
        }
        Op::Vanish { pick: at } => {
            let chosen = pick(world, *at, runs);
            chosen.into_iter().for_each(|id| world.make_gone(id));
        }
        Op::Late { pick } => {
            if world.reports.is_empty() {
                return;
            }
            let (node, report) = world.reports[pick % world.reports.len()].clone();
            let before: Vec<_> = world.state.instances().cloned().collect();
            world.act(Action::Observe { node, reports: vec![report] });
            let after: Vec<_> = world.state.instances().cloned().collect();
            assert_eq!(before, after, "a late report changes nothing");
        }
        Op::AllReady => {
            world.all_ready();
        }
        Op::AllGone => {
            world.all_gone();
        }
        Op::Advance { seconds } => world.advance(Duration::from_secs(*seconds)),
        Op::Step => {}
    }
}

fn judge(world: &mut World, app: &AppKey, passed: bool) {
    let Some(deployment) = world.state.app(app).and_then(|app| app.deployment) else { return };
    let judgement = Judgement { passed, ..Judgement::default() };
    let kind = ChangeKind::Judged { app: app.clone(), deployment, judgement: Box::new(judgement) };
    world.act(Action::Apply { term: 1, changes: vec![Change { expects: vec![], kind }] });
}

/// Plans the work queue, compares the result with a full plan, and applies it twice.
pub(crate) fn step(world: &mut World) -> Plan {
    world.agenda.wake(world.now);
    let planned = plan(&world.state, world.agenda.dirty(), world.now);
    let full = plan(&world.state, None, world.now);
    assert_eq!(planned.changes, full.changes, "what is on the agenda is all that there is to do");
    assert_eq!(full, plan(&world.state.clone(), None, world.now), "equal input, equal output");

    world.agenda.planned(&world.state, &planned);
    let outcome = world.apply(&planned);
    assert_eq!(outcome.refused, 0, "nothing moved meanwhile: {planned:#?}");

    let again = world.apply(&planned);
    assert_eq!(again.refused as usize, planned.changes.len(), "a second time nothing holds: {planned:#?}");
    planned
}

proptest! {
    #![proptest_config(super::proptest_config())]

    #[test]
    fn invariants_hold_for_any_operation_sequence(history in prop::collection::vec(ops(), 1..80)) {
        let mut world = world(2_000_000_000);
        for op in &history {
            act(&mut world, op);
            check_capacity(&world);
            if matches!(op, Op::Step) {
                check_step(&mut world);
            }
        }
        // Every deployment ends, whatever its instances do; each of its stages has a deadline.
        for app in APPS {
            world.act(Action::SetPaused { app: key(app), paused: false });
        }
        for _ in 0..3 {
            world.advance(Duration::from_secs(1000));
            for _ in 0..3 {
                check_step(&mut world);
            }
        }
        for app in world.state.apps.values() {
            prop_assert_eq!(app.deployment, None);
        }
    }

    #[test]
    fn zones_stay_balanced_with_ample_capacity(history in prop::collection::vec(quiet_ops(), 1..80)) {
        let mut world = world(1_000_000_000_000);
        for op in &history {
            if !keeps_choice(&world, op) {
                continue;
            }
            act(&mut world, op);
            if matches!(op, Op::Step) {
                check_step(&mut world);
                check_skew(&world);
            }
        }
    }

    #[test]
    fn zones_stay_balanced_during_drains_without_rollouts(history in prop::collection::vec(draining_ops(), 1..80)) {
        let mut world = world(1_000_000_000_000);
        let mut deployed = std::collections::BTreeSet::new();
        for op in &history {
            let again = match op {
                Op::Deploy { app, .. } => !deployed.insert(*app),
                Op::Restart { .. } => true,
                _ => false,
            };
            if again {
                continue;
            }
            act(&mut world, op);
            if matches!(op, Op::Step) {
                check_step(&mut world);
                check_zones(&world, 1);
            }
        }
    }

    /// Draining a node during a rollout may add one to the skew for a step: instances that must leave stop
    /// first, even from the emptiest zone.
    #[test]
    fn zone_skew_is_at_most_two_during_drains_in_rollouts(
        history in prop::collection::vec(draining_ops(), 1..80),
    ) {
        let mut world = world(1_000_000_000_000);
        for op in &history {
            if !keeps_choice(&world, op) {
                continue;
            }
            act(&mut world, op);
            if matches!(op, Op::Step) {
                check_step(&mut world);
                check_zones(&world, 2);
            }
        }
    }

    #[test]
    fn cluster_converges_to_the_desired_state(history in prop::collection::vec(ops(), 1..60)) {
        let mut world = world(100_000_000_000);
        for op in &history {
            act(&mut world, op);
            if matches!(op, Op::Step) {
                step(&mut world);
            }
        }
        for node in 1..=NODES as u128 {
            let node = NodeId(node);
            world.act(Action::SetNodeStatus { node, status: NodeStatus::Up });
            world.act(Action::SetNodeMode { node, cordoned: Some(false), draining: Some(false), drain_deadline: None, drain_parallel: None });
        }
        for app in APPS {
            world.act(Action::SetPaused { app: key(app), paused: false });
        }
        for _ in 0..60 {
            for app in APPS {
                world.act(Action::Promote { app: key(app) });
            }
            let runs: Vec<_> = world.state.instances().filter(|i| i.desired == Desired::Run).cloned().collect();
            runs.iter().filter(|i| !i.observed.ready && i.observed.phase != Phase::Stopped)
                .for_each(|i| world.make_ready(i.id));
            world.all_gone();
            step(&mut world);
        }
        for app in world.state.apps.values() {
            prop_assert!(app.deployment.is_none() && !app.removing);
            if let Some(split) = app.split.as_ref().filter(|_| !app.stopped) {
                prop_assert!(split.has_settled());
                for number in split.live.keys() {
                    let release = world.state.release(&app.key, *number).expect("kept");
                    for (process, spec) in &release.spec.processes {
                        let wanted = split.slots(*number, app.count(process, spec));
                        prop_assert_eq!(ready_and_up(&world, &app.key, process, Some(*number)), wanted);
                    }
                }
                continue;
            }
            let wanted: BTreeMap<ProcessName, u32> = match app.target.filter(|_| !app.stopped) {
                Some(target) if app.serving == Some(target) => {
                    let spec = &world.state.release(&app.key, target).expect("kept").spec;
                    spec.processes.iter().map(|(p, s)| (p.clone(), app.count(p, s))).collect()
                }
                // While a failed release is held, instances of both releases may remain.
                Some(_) => continue,
                None => BTreeMap::new(),
            };
            let mut there: BTreeMap<ProcessName, u32> = wanted.keys().map(|p| (p.clone(), 0)).collect();
            for instance in world.state.instances_of(&app.key) {
                prop_assert!(instance.is_ready());
                prop_assert_eq!(Some(instance.release), app.target);
                *there.entry(instance.process.clone()).or_default() += 1;
            }
            prop_assert_eq!(wanted, there);
        }
    }
}
