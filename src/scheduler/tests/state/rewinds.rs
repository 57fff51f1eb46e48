//! Cluster time that is set back after clocks ran ahead.

use crate::testing::{World, key};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::ProcessName;
use nodectl_model::resources::Resources;
use std::time::Duration;

const TWO_DAYS: Duration = Duration::from_secs(2 * 86_400);

/// Runs `work` while the clocks are two days ahead, and then corrects them.
fn while_ahead(world: &mut World, work: impl FnOnce(&mut World)) {
    let true_time = world.now;
    world.advance(TWO_DAYS);
    work(world);

    let from = std::mem::replace(&mut world.now, true_time);
    world.act(Action::Maintain(Maintenance::RewindTime { from })).into_result().unwrap();
    assert_eq!(world.state.now, true_time);
}

fn deploy(world: &mut World) {
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    world.add_node("one", "a", capacity);
    world.add_node("two", "b", capacity);
    let processes = [(ProcessName::new("web").unwrap(), ProcessSpec::default())].into();
    world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);
    world.apply(&world.plan());
}

#[test]
fn node_lost_while_the_clocks_ran_ahead_is_replaced_after_the_usual_delay() {
    let mut world = World::new();
    deploy(&mut world);
    world.all_ready();
    world.apply(&world.plan());
    let node = world.state.instances().next().unwrap().node;
    while_ahead(&mut world, |world| {
        drop(world.act(Action::SetNodeStatus { node, status: NodeStatus::Down }))
    });

    let is_replaced = |world: &mut World| {
        world.apply(&world.plan());
        world.state.instances().any(|instance| instance.node != node)
    };
    assert!(!is_replaced(&mut world));
    world.advance(Duration::from_secs(120));
    assert!(is_replaced(&mut world));
}

#[test]
fn deployment_started_while_the_clocks_ran_ahead_keeps_its_deadline() {
    let mut world = World::new();
    while_ahead(&mut world, deploy);

    let shop = key("shop");
    let deployment = world.state.deployments_of(&shop).next().unwrap();
    assert_eq!(deployment.deadline_at.since(world.now), AppSpec::default().deploy.deadline);
}
