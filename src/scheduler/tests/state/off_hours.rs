//! Deploys while a schedule has turned a process off.

use crate::testing::{World, key};
use nodectl_model::app::DeploymentStatus;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;

/// Deploys a process that is off until the next morning, and plans without any report from a node.
fn deploying(process: &str, keys: &str) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 30, disk_bytes: 1 << 40 });
    let text = format!(
        "app = 'shop'\nimage = 'x'\n[process.{process}]\ncommand = ['/run']\n{keys}\n\
         schedule = [{{ start = '10:00', end = '09:00', count = 0 }}]"
    );
    let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
    world.deploy("shop", spec, false).into_result().unwrap();
    plan(&mut world);
    world
}

fn plan(world: &mut World) {
    for _ in 0..4 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_gone();
    }
}

fn progress(world: &World) -> (DeploymentStatus, usize) {
    let status = world.state.deployments_of(&key("shop")).last().unwrap().status;
    (status, world.state.instances().count())
}

#[test]
fn web_process_gets_one_instance_until_its_deploy_is_done() {
    let mut world = deploying("web", "port = 80\ncount = 3");
    assert_eq!(progress(&world), (DeploymentStatus::Running, 1));

    world.all_ready();
    plan(&mut world);
    assert_eq!(progress(&world), (DeploymentStatus::Done, 0));
}

#[test]
fn worker_and_web_process_without_room_are_not_tried() {
    for (process, keys) in [("worker", ""), ("web", "port = 80\nmemory = '2GB'")] {
        assert_eq!(progress(&deploying(process, keys)), (DeploymentStatus::Done, 0), "{process}");
    }
}
