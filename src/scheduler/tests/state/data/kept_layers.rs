//! The layers that nodes keep: their entries in the trash, and the placement of the volumes that take their files.

use crate::testing::{World, key};
use nodectl_model::app::volume::layer_files::{DataPath, KeptLayer, LayerFiles};
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::features::{LEVEL_7, LEVEL_8};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, Command};
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::instance::Desired;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use std::time::Duration;

/// Three nodes, of which the first is the emptiest.
fn cluster() -> World {
    let mut world = World::new();
    for (name, memory_bytes) in [("node-1", 1 << 40), ("node-2", 1 << 32), ("node-3", 1 << 32)] {
        world.add_node(name, "a", Resources { cpu_milli: 8000, memory_bytes, disk_bytes: 1 << 40 });
    }
    world
}

fn layer(kept_at_ms: u64, paths: &[&str], is_used: bool) -> KeptLayer {
    let paths = paths.iter().map(|path| DataPath { path: (*path).to_owned(), directory: None }).collect();
    KeptLayer {
        kept_at: Timestamp::from_unix_ms(kept_at_ms),
        files: LayerFiles { paths, bytes: 8, is_used, ..LayerFiles::default() },
    }
}

fn deploy(world: &mut World, processes: &str) {
    let text = format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\n{processes}");
    let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
    world.deploy("shop", spec, false).into_result().unwrap();
    settle(world);
}

/// Each instance of `web` that stops leaves `/uploads`. Those of `worker` stop a step earlier.
fn settle(world: &mut World) {
    for _ in 0..40 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();

        let stopping = world.state.instances().filter(|it| it.desired == Desired::Stop);
        let Some(next) = stopping.max_by_key(|it| it.process.clone()).cloned() else { continue };
        if next.process.as_str() == "web" {
            world.report(next.id, |seen| seen.kept_layers = vec![layer(next.id.0, &["/uploads"], true)]);
        }
        world.make_gone(next.id);
    }
}

fn web(world: &World, slot: u32) -> (InstanceId, NodeId) {
    let instance =
        world.state.instances().find(|it| it.process.as_str() == "web" && it.slot == slot).unwrap();
    (instance.id, instance.node)
}

fn trash(world: &World) -> Vec<u64> {
    world.state.kept_layers(&key("shop")).map(|(_, layer)| layer.kept_at.unix_ms).collect()
}

#[test]
fn new_volume_goes_to_the_node_with_the_files() {
    let mut world = cluster();
    deploy(&mut world, "where = { node = 'node-3' }");
    deploy(&mut world, "volumes = ['uploads:/uploads']");
    assert_eq!(web(&world, 1).1, NodeId(3));
}

#[test]
fn new_shared_volume_waits_for_the_first_instance_with_the_files() {
    let mut world = cluster();
    let worker = "[process.worker]\ncommand = ['/work']";
    let shared = "volumes = [{ name = 'uploads', path = '/uploads', shared = true }]";
    deploy(&mut world, &format!("count = 2\nwhere = {{ node = {{ not = 'node-1' }} }}\n{worker}"));
    let (_, first_node) = web(&world, 1);

    deploy(&mut world, &format!("count = 2\n{shared}\n{worker}\n{shared}"));
    assert_eq!(world.state.instances().map(|it| it.node).collect::<Vec<_>>(), [first_node; 3]);
}

#[test]
fn trash_follows_the_reports_and_a_purged_layer_does_not_return() {
    let mut world = cluster();
    deploy(&mut world, "");
    let (id, _) = web(&world, 1);
    let report = |world: &mut World, layers: Vec<KeptLayer>| {
        world.report(id, |seen| seen.kept_layers = layers);
        trash(world)
    };

    assert_eq!(report(&mut world, vec![layer(1, &["/db"], true), layer(2, &["/db"], false)]), [1, 2]);
    assert_eq!(report(&mut world, vec![layer(1, &["/db"], true), layer(3, &["/db"], false)]), [1, 3]);
    assert_eq!(report(&mut world, vec![layer(1, &["/db"], true), layer(3, &[], false)]), [1]);

    let selection = Selection { app: key("shop"), name: "files@web".into(), slot: None, id: None };
    let mut change = |change| world.act(Action::Maintain(Maintenance::ChangeVolumes(change))).into_result();
    let refusal =
        change(VolumeChange::Undelete { selection: selection.clone(), replace: false }).unwrap_err();
    assert!(refusal.to_string().contains("volume export shop/files@web.1"), "{refusal}");
    change(VolumeChange::PurgeDeleted(selection)).unwrap();
    assert_eq!(report(&mut world, vec![layer(1, &["/db"], true)]), [0; 0]);
}

#[test]
fn layer_with_unnamed_files_is_listed_and_a_paused_one_does_not_expire() {
    let mut world = cluster();
    deploy(&mut world, "");
    let (id, _) = web(&world, 1);
    let mut layers = vec![layer(1, &["/db"], true), layer(2, &[], false)];
    layers[0].files.was_paused = true;
    layers[1].files.other_bytes = 8;
    world.report(id, |seen| seen.kept_layers = layers);
    assert_eq!(trash(&world), [1, 2]);

    world.advance(Duration::from_hours(8 * 24));
    world.act(Action::ChangeSettings(Vec::new()));
    assert_eq!(trash(&world), [1]);
}

#[test]
fn removed_apps_layers_stay_in_the_trash_but_not_for_the_next_app() {
    let mut world = cluster();
    deploy(&mut world, "where = { node = 'node-3' }");
    world.act(Action::RemoveApp { app: key("shop"), volumes: true }).into_result().unwrap();
    settle(&mut world);

    deploy(&mut world, "volumes = ['uploads:/uploads']");
    assert_eq!((web(&world, 1).1, trash(&world).len()), (NodeId(1), 0));
    assert_eq!(world.state.layers_under_name(&key("shop")).count(), 1);
}

#[test]
fn app_leaves_no_layer_if_it_is_purged_or_in_older_logs() {
    let purge = Action::Maintain(Maintenance::ChangeVolumes(VolumeChange::PurgeApp(key("shop"))));
    for (level, removal) in
        [(LEVEL_8, purge), (LEVEL_7, Action::RemoveApp { app: key("shop"), volumes: false })]
    {
        let mut world = cluster();
        world.state.feature_level = level;
        deploy(&mut world, "");
        deploy(&mut world, "memory = '64MB'");
        assert_eq!(trash(&world).len(), 1);

        world.act(removal).into_result().unwrap();
        settle(&mut world);
        assert_eq!(world.state.trash.len(), 0);
    }
}

#[test]
fn layer_of_a_removed_node_is_reported_as_lost_for_a_week() {
    let mut world = cluster();
    deploy(&mut world, "where = { node = 'node-3' }");
    deploy(&mut world, "where = { node = 'node-2' }");
    world.advance(Duration::from_hours(6 * 24));
    world.act(Action::SetNodeStatus { node: NodeId(3), status: NodeStatus::Down });
    world.act(Action::RemoveNode { node: NodeId(3), leaving: false }).into_result().unwrap();
    assert_eq!(trash(&world), [0; 0]);

    for (days, expected) in [(6, &["/uploads"][..]), (1, &[])] {
        world.advance(Duration::from_hours(days * 24));
        deploy(&mut world, &format!("memory = '{}MB'", 64 + days));
        let lost: Vec<String> = world.state.lost_layers(&key("shop")).map(|it| it.listed_paths()).collect();
        assert_eq!(lost, expected);
    }
}

#[test]
fn instance_that_dies_with_its_node_is_reported_unless_its_files_are_disposable() {
    for (keys, expected) in [("", 1), ("disposable = true", 0)] {
        let mut world = cluster();
        deploy(&mut world, &format!("where = {{ node = 'node-3' }}\n{keys}"));
        world.act(Action::SetNodeStatus { node: NodeId(3), status: NodeStatus::Down });
        settle(&mut world);
        let removal =
            Command::new(world.state.now, "test", Action::RemoveNode { node: NodeId(3), leaving: false });
        let (_, events) = world.state.apply(world.state.index + 1, &removal);

        let is_report = |message: &str| message.starts_with("shop/web.1 was lost with node node-3, and so");
        assert_eq!(events.iter().filter(|it| is_report(&it.message)).count(), expected, "{keys}");
    }
}
