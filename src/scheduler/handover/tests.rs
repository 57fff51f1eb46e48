//! Handovers on the real state machine and scheduler.

use super::*;
use crate::testing::{World, key};
use nodectl_model::app::AppSpec;
use nodectl_model::app::volume::Mount;
use nodectl_model::cluster::{Maintenance, disposable};
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::resources::Resources;
use std::time::Duration;

const CAPACITY: Resources = Resources { cpu_milli: 64_000, memory_bytes: 64 << 30, disk_bytes: 1 << 40 };
const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);

fn one_node(is_disposable: bool) -> World {
    let mut world = World::new();
    let labels = [(disposable::LABEL.to_owned(), is_disposable.to_string())].into();
    world.join("first", "a", CAPACITY, labels, "", false);
    world
}

fn deploy(world: &mut World, app: &str, web: ProcessSpec) {
    let processes = [(ProcessName::new("web").unwrap(), web)].into();
    world.deploy(app, AppSpec { processes, ..AppSpec::default() }, false);
    for _ in 0..3 {
        step(world);
        world.all_ready();
        world.advance(Duration::from_secs(30));
    }
}

fn step(world: &mut World) {
    let plan = world.plan();
    assert_eq!(world.apply(&plan).refused, 0);
}

/// One call of the stopping node. Returns the number of pending instances.
fn poll(world: &mut World, node: NodeId) -> usize {
    let Progress { handover, pending } = progress(&world.state, &world.state.nodes[&node], true, world.now);
    world
        .act(Action::Maintain(Maintenance::SetHandover { node, handover: Some(handover) }))
        .into_result()
        .unwrap();
    pending.len()
}

/// The nodes of the app's wanted instances.
fn nodes_of(world: &World, app: &str) -> Vec<u128> {
    let app = key(app);
    let wanted = world.state.instances_of(&app).filter(|instance| instance.desired == Desired::Run);
    let mut nodes: Vec<u128> = wanted.map(|instance| instance.node.0).collect();
    nodes.sort_unstable();
    nodes
}

fn with_volume() -> ProcessSpec {
    let source = Source::Volume { name: "data".into(), size_bytes: None, is_separate: false };
    ProcessSpec {
        mounts: vec![Mount { path: "/data".into(), read_only: false, source }],
        ..ProcessSpec::default()
    }
}

#[test]
fn only_instance_runs_until_its_replacement_is_ready() {
    let world = &mut one_node(false);
    deploy(world, "shop", ProcessSpec::default());
    world.add_node("second", "a", CAPACITY);

    assert_eq!(poll(world, FIRST), 1);
    step(world);
    step(world);
    assert_eq!((poll(world, FIRST), nodes_of(world, "shop")), (1, vec![1, 2]));

    world.all_ready();
    assert_eq!(poll(world, FIRST), 1);
    step(world);
    assert_eq!((poll(world, FIRST), nodes_of(world, "shop")), (1, vec![2]));
    world.all_gone();
    assert_eq!(poll(world, FIRST), 0);
}

#[test]
fn replacement_of_an_instance_that_stops_first_is_awaited_too() {
    let world = &mut one_node(false);
    let mut web = ProcessSpec::default();
    web.placement.exclusive = true;
    deploy(world, "shop", web);
    world.add_node("second", "a", CAPACITY);

    assert_eq!(poll(world, FIRST), 1);
    step(world);
    world.all_gone();
    assert_eq!((poll(world, FIRST), nodes_of(world, "shop")), (1, vec![]));
    step(world);
    assert_eq!((poll(world, FIRST), nodes_of(world, "shop")), (1, vec![2]));
    world.all_ready();
    assert_eq!(poll(world, FIRST), 0);
}

#[test]
fn volumes_and_apps_that_serve_elsewhere_stay() {
    let world = &mut one_node(false);
    deploy(world, "wiki", with_volume());
    world.add_node("second", "a", CAPACITY);
    deploy(world, "shop", ProcessSpec { count: 2, ..ProcessSpec::default() });

    assert_eq!(poll(world, FIRST), 0);
    step(world);
    assert_eq!((nodes_of(world, "wiki"), nodes_of(world, "shop")), (vec![1], vec![1, 2]));
}

#[test]
fn nothing_is_awaited_without_a_destination_or_once_that_stops_too() {
    let world = &mut one_node(false);
    deploy(world, "shop", ProcessSpec::default());
    assert_eq!(poll(world, FIRST), 0);

    world.add_node("second", "a", CAPACITY);
    assert_eq!(poll(world, FIRST), 1);
    step(world);
    assert_eq!((poll(world, SECOND), poll(world, FIRST)), (0, 0));
}

#[test]
fn node_takes_instances_again_after_its_start() {
    let world = &mut one_node(false);
    poll(world, FIRST);
    assert!(!world.state.nodes[&FIRST].accepts_instances());
    world.add_node("first", "a", CAPACITY);
    assert!(world.state.nodes[&FIRST].accepts_instances());
}

#[test]
fn disposable_worker_takes_no_volume_and_gives_up_all_its_instances() {
    let world = &mut one_node(true);
    world.add_node("second", "a", CAPACITY);
    deploy(world, "wiki", ProcessSpec { count: 2, ..with_volume() });
    deploy(world, "shop", ProcessSpec { count: 2, ..ProcessSpec::default() });
    assert_eq!((nodes_of(world, "wiki"), nodes_of(world, "shop")), (vec![2, 2], vec![1, 2]));

    assert_eq!(poll(world, FIRST), 1);
    step(world);
    world.all_ready();
    step(world);
    assert_eq!(nodes_of(world, "shop"), [2, 2]);
}
