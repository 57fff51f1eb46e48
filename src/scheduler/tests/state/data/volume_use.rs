//! A volume without an instance stays in use while its app can start one.

use crate::testing::{World, key};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::features::{LEVEL_7, LEVEL_8};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, ProcessName};
use nodectl_model::manifest;
use nodectl_model::resources::Resources;

const IN_USE: &str = "volume shop/data.1 is in use by shop/web.1, which may start at any time: run `nodectl app stop shop` first";

fn running(level: u32, process: &str) -> World {
    let mut world = World::at_level(level);
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    deploy(&mut world, process);
    world
}

fn deploy(world: &mut World, process: &str) {
    let text = format!(
        "app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\nport = 80\nvolumes = ['data:/data']\n{process}"
    );
    let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
    world.deploy("shop", spec, false).into_result().unwrap();
    settle(world);
}

fn settle(world: &mut World) {
    for _ in 0..10 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();
        world.all_gone();
    }
}

/// The old instance of a restart has stopped, and its successor is not placed yet.
fn between_instances(level: u32, process: &str) -> World {
    let mut world = running(level, process);
    world.act(Action::Restart { app: key("shop"), process: None, slot: None });
    let plan = world.plan();
    world.apply(&plan);
    world.all_gone();
    assert_eq!(world.state.instances().count(), 0);
    world
}

fn remove(world: &mut World, slot: u32) -> Result<(), String> {
    let action = Action::RemoveVolume { app: key("shop"), name: "data".into(), slot: Some(slot) };
    world.act(action).into_result().map(drop).map_err(|rejection| rejection.to_string())
}

#[test]
fn volume_between_two_instances_is_neither_deleted_nor_replaced() {
    for process in ["", "everywhere = true"] {
        let mut world = between_instances(LEVEL_8, process);
        let record = VolumeRecord::clone(world.state.volume(&key("shop"), "data", 1).unwrap());
        let app_modified = world.state.users_modified(&record.key);
        let selection = Selection { app: key("shop"), name: "data".into(), slot: None, id: None };

        assert_eq!(remove(&mut world, 1).unwrap_err(), IN_USE);
        for change in [
            Maintenance::ChangeVolumes(VolumeChange::Purge(selection)),
            Maintenance::BindVolume { record: record.clone(), app_modified },
            Maintenance::ChangeVolumes(VolumeChange::Overwrite { record, app_modified }),
        ] {
            assert_eq!(world.act(Action::Maintain(change)).into_result().unwrap_err().to_string(), IN_USE);
        }

        world.act(Action::SetStopped { app: key("shop"), stopped: true });
        assert_eq!(remove(&mut world, 1), Ok(()));
    }
}

#[test]
fn older_log_still_removes_a_volume_between_two_instances() {
    assert_eq!(remove(&mut between_instances(LEVEL_7, ""), 1), Ok(()));
}

#[test]
fn volume_is_in_use_while_a_schedule_can_start_its_instance() {
    let mut world = running(LEVEL_8, "");
    deploy(&mut world, "count = 0\nschedule = [{ start = '09:00', end = '09:01', count = 1 }]");
    assert_eq!(world.state.instances().count(), 0);
    assert_eq!(remove(&mut world, 1).unwrap_err(), IN_USE);
}

#[test]
fn volume_of_a_slot_that_was_scaled_away_can_be_removed() {
    let mut world = running(LEVEL_8, "count = 2");
    world.act(Action::Scale { app: key("shop"), counts: [(ProcessName::new("web").unwrap(), 1)].into() });
    settle(&mut world);
    assert_eq!(remove(&mut world, 2), Ok(()));
}

#[test]
fn stranded_volume_can_be_removed_so_that_its_app_starts_empty() {
    let mut world = between_instances(LEVEL_8, "");
    world.act(Action::SetNodeStatus { node: NodeId(1), status: NodeStatus::Down });
    world.act(Action::RemoveNode { node: NodeId(1), leaving: false }).into_result().unwrap();
    assert_eq!(remove(&mut world, 1), Ok(()));
}
