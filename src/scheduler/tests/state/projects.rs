//! The model's rules for projects.

use crate::testing::{World, key};
use nodectl_model::app::volume::trash::{Selection, VolumeChange};
use nodectl_model::cluster::Maintenance;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;

const PRIVATE: &str = "volumes = ['data:/data']";
const SHARED: &str = "volumes = [{ name = 'data', path = '/data', shared = true }]";

fn world() -> World {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    world.join("node-1", "a", capacity, Default::default(), "", false);
    world
}

fn settle(world: &mut World) {
    for _ in 0..10 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_gone();
        world.all_ready();
    }
}

/// Deploys an app as `PROJECT/SERVICE`, or without a project if that is empty.
fn deploy(world: &mut World, app: &str, member: &str, keys: &str) -> Result<(), String> {
    let project = member
        .split_once('/')
        .map(|(project, service)| format!("[project]\nname = '{project}'\nnames = ['{service}']"));
    let text = format!("app = '{app}'\n{}\n[process.main]\nport = 8080\n{keys}", project.unwrap_or_default());
    let mut spec = manifest::parse("nodectl.toml", &text).unwrap().spec;

    let checked = world.state.check_not_replacing(&key(app), &spec);
    let checked = checked.and_then(|()| world.state.resolve_shared_volumes(&key(app), &mut spec));
    if let Some(rejection) = checked.err().or_else(|| world.deploy(app, spec, false).result) {
        return Err(rejection.to_string());
    }
    settle(world);
    Ok(())
}

fn remove(world: &mut World, app: &str, volumes: bool) {
    world.act(Action::RemoveApp { app: key(app), volumes });
    settle(world);
}

fn volumes(world: &World) -> Vec<String> {
    world.state.volumes.keys().map(ToString::to_string).collect()
}

#[test]
fn an_app_of_another_project_is_not_replaced() {
    let mut world = world();
    deploy(&mut world, "db", "shop/db", "").unwrap();

    for member in ["blog/db", ""] {
        assert!(deploy(&mut world, "db", member, "").unwrap_err().contains("belongs to project shop"));
    }
}

#[test]
fn a_removed_apps_data_stays_with_its_project() {
    let mut world = world();
    deploy(&mut world, "db", "shop/db", PRIVATE).unwrap();
    remove(&mut world, "db", false);

    assert!(deploy(&mut world, "db", "blog/db", PRIVATE).unwrap_err().contains("belong to project shop"));
    deploy(&mut world, "db", "shop/db", PRIVATE).unwrap();
}

#[test]
fn a_project_does_not_start_on_the_data_of_a_removed_app_that_had_none() {
    let mut world = world();
    deploy(&mut world, "shop-db", "", PRIVATE).unwrap();
    remove(&mut world, "shop-db", false);

    assert!(deploy(&mut world, "shop-db", "shop/db", PRIVATE).unwrap_err().contains("was in no project"));
    deploy(&mut world, "shop-db", "", PRIVATE).unwrap();
    deploy(&mut world, "shop-db", "shop/db", PRIVATE).unwrap();
}

#[test]
fn an_undeleted_volume_is_still_its_projects() {
    let mut world = world();
    deploy(&mut world, "db", "shop/db", PRIVATE).unwrap();
    remove(&mut world, "db", true);

    let selection = Selection { app: key("db"), name: "data".into(), slot: None, id: None };
    let undelete = VolumeChange::Undelete { selection, replace: false };
    world.act(Action::Maintain(Maintenance::ChangeVolumes(undelete))).into_result().unwrap();

    deploy(&mut world, "db", "shop/db", PRIVATE).unwrap();
}

#[test]
fn a_service_name_is_unique_only_within_its_project() {
    let mut world = world();
    deploy(&mut world, "shop-db", "shop/db", "").unwrap();
    deploy(&mut world, "blog-db", "blog/db", "").unwrap();

    assert!(deploy(&mut world, "other", "shop/db", "").unwrap_err().contains("a service named db"));
}

#[test]
fn projects_do_not_share_volumes_of_the_same_name() {
    let mut world = world();
    for (app, member) in [("a", "shop/a"), ("b", "shop/b"), ("c", "blog/c"), ("d", "")] {
        deploy(&mut world, app, member, SHARED).unwrap();
    }
    assert_eq!(volumes(&world), ["a/data.1", "c/data.1", "d/data.1"]);
}

#[test]
fn sharing_needs_the_consent_of_the_owner() {
    let mut world = world();
    deploy(&mut world, "a", "shop/a", PRIVATE).unwrap();
    assert!(deploy(&mut world, "b", "shop/b", SHARED).unwrap_err().contains("does not share it"));

    deploy(&mut world, "a", "shop/a", SHARED).unwrap();
    deploy(&mut world, "b", "shop/b", SHARED).unwrap();
    assert_eq!(volumes(&world), ["a/data.1"], "the data is kept");
    assert!(deploy(&mut world, "a", "shop/a", PRIVATE).unwrap_err().contains("is shared with app b"));
}

#[test]
fn a_shared_volume_is_removed_with_its_last_user() {
    let mut world = world();
    deploy(&mut world, "a", "shop/a", SHARED).unwrap();
    deploy(&mut world, "b", "shop/b", SHARED).unwrap();

    remove(&mut world, "a", true);
    assert_eq!(volumes(&world), ["a/data.1"]);
    remove(&mut world, "b", true);
    assert!(volumes(&world).is_empty());
}

#[test]
fn a_volume_that_was_shared_only_in_an_earlier_release_is_kept() {
    let mut world = world();
    deploy(&mut world, "a", "shop/a", SHARED).unwrap();
    deploy(&mut world, "b", "shop/b", SHARED).unwrap();
    deploy(&mut world, "b", "shop/b", "").unwrap();
    remove(&mut world, "a", false);

    assert!(world.state.volumes_removed_with(&key("b")).is_empty());
    remove(&mut world, "b", true);
    assert_eq!(volumes(&world), ["a/data.1"]);
}

#[test]
fn each_target_port_has_its_own_public_port() {
    let mut world = world();
    let services = "[[tcp]]\npublic_port = 3000\n[[tcp]]\ntarget_port = 22\npublic_port = 2222";
    deploy(&mut world, "git", "", services).unwrap();

    let ports = world.state.public_ports(&key("git"));
    let ports: Vec<(u16, u16)> = ports.iter().map(|(public, target)| (*public, target.port)).collect();
    assert_eq!(ports, [(2222, 22), (3000, 8080)]);
}

fn three_zones() -> World {
    let mut world = world();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    world.add_node("node-2", "b", capacity);
    world.add_node("node-3", "c", capacity);
    world
}

fn ready_nodes(world: &World, app: &str) -> Vec<u128> {
    let ready = world.state.instances_of(&key(app)).filter(|instance| instance.is_ready());
    let mut nodes: Vec<u128> = ready.map(|instance| instance.node.0).collect();
    nodes.sort_unstable();
    nodes
}

#[test]
fn a_project_stays_on_one_node_but_its_replicas_spread() {
    let mut world = three_zones();
    deploy(&mut world, "db", "shop/db", "").unwrap();
    for keys in ["", "env = { RELEASE = '2' }"] {
        deploy(&mut world, "cache", "shop/cache", keys).unwrap();
        assert_eq!(ready_nodes(&world, "cache"), ready_nodes(&world, "db"), "{keys}");
    }

    deploy(&mut world, "blog", "blog/web", "").unwrap();
    assert_ne!(ready_nodes(&world, "blog"), ready_nodes(&world, "db"));
    deploy(&mut world, "web", "shop/web", "count = 3").unwrap();
    assert_eq!(ready_nodes(&world, "web"), [1, 2, 3]);
}

#[test]
fn an_app_runs_beside_its_database() {
    let mut world = three_zones();
    deploy(&mut world, "main", "", "").unwrap();
    let mut spec = manifest::parse("nodectl.toml", "app = 'shop'\n[process.web]\nport = 80").unwrap().spec;
    spec.network.attached.insert("DATABASE_URL".into(), key("main").app);

    assert_eq!(world.deploy("shop", spec, false).result, None);
    settle(&mut world);
    assert_eq!(ready_nodes(&world, "shop"), ready_nodes(&world, "main"));
}

#[test]
fn a_public_udp_port_keeps_its_app_and_its_node() {
    let mut world = three_zones();
    deploy(&mut world, "dns", "", "public_udp = 53").unwrap();
    let before = ready_nodes(&world, "dns");
    deploy(&mut world, "dns", "", "public_udp = '53:5353'").unwrap();
    assert_eq!(ready_nodes(&world, "dns"), before);

    let refusal = deploy(&mut world, "other", "", "public_udp = 53").unwrap_err();
    assert_eq!(refusal, "public UDP port 53 belongs to app dns: choose another");
    deploy(&mut world, "other", "", "[[tcp]]\npublic_port = 53").unwrap();
}

/// A project on node 1. The nodes are alike, except that node 2 lacks the label `disk`.
fn project_with_spare_nodes(stateful: &str) -> World {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    let labels = || [("disk".to_owned(), "ssd".to_owned())].into();
    world.join("node-1", "a", capacity, labels(), "", false);
    for (service, keys) in [("cache", stateful), ("db", stateful), ("web", "")] {
        deploy(&mut world, service, &format!("shop/{service}"), keys).unwrap();
    }
    world.add_node("node-2", "b", capacity);
    world.join("node-3", "c", capacity, labels(), "", false);
    world
}

fn nodes_of(world: &World, app: &str) -> Vec<NodeId> {
    world.state.instances_of(&key(app)).map(|instance| instance.node).collect()
}

#[test]
fn a_drain_sends_a_project_to_one_node_that_suits_all_its_services() {
    for (rule, expected) in [("", NodeId(2)), ("where = { disk = 'ssd' }", NodeId(3))] {
        let mut world = project_with_spare_nodes(&format!("{PRIVATE}\n{rule}"));
        drain_first_node(&mut world);
        let destination =
            |world: &World| crate::volume_drain::next_move(&world.state, world.now).unwrap().1.destination;
        assert_eq!(destination(&world), expected);

        settle(&mut world);
        assert_eq!(nodes_of(&world, "web"), [expected]);
        assert_eq!(destination(&world), expected, "although that node now has less free memory");
    }
}

#[test]
fn the_standbys_of_a_project_share_a_node() {
    let mut world = project_with_spare_nodes(&format!("{PRIVATE}\nstandby = {{ every = '1m' }}"));
    for id in [1, 2] {
        let standby = crate::standby::plan_new(&world.state, id).unwrap();
        assert_eq!(standby.node, NodeId(2));
        world.act(Action::ChangeSettings(vec![standby.write(&world.state)]));
    }
}

fn drain_first_node(world: &mut World) {
    world.act(Action::SetNodeMode {
        node: NodeId(1),
        cordoned: None,
        draining: Some(true),
        drain_deadline: None,
        drain_parallel: None,
    });
}

#[test]
fn deploys_drains_standbys_and_restores_choose_the_same_node() {
    for (rule, expected) in
        [("", NodeId(3)), ("pack = 'binpack'", NodeId(2)), ("prefer = { disk = 'ssd' }", NodeId(2))]
    {
        let mut world = world();
        deploy(&mut world, "db", "", &format!("{PRIVATE}\nstandby = {{ every = '1m' }}\n{rule}")).unwrap();
        let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
        world.join("node-2", "b", capacity, [("disk".to_owned(), "ssd".to_owned())].into(), "", false);
        world.add_node("node-3", "b", capacity);
        deploy(&mut world, "load", "", "memory = '4GB'\nwhere = { disk = 'ssd' }").unwrap();

        let standby = crate::standby::plan_new(&world.state, 1).unwrap().node;
        drain_first_node(&mut world);
        let moved = crate::volume_drain::next_move(&world.state, world.now).unwrap().1.destination;
        let volume = world.state.volumes.keys().next().unwrap();
        let restored =
            crate::volume_move::restore_candidates(&world.state, volume, &Default::default())[0].id;
        deploy(&mut world, "web", "", rule).unwrap();

        assert_eq!([nodes_of(&world, "web")[0], moved, standby, restored], [expected; 4], "{rule}");
    }
}

#[test]
fn a_drain_warns_only_if_it_must_split_a_project() {
    for (rule, load, expected) in [
        ("", "1GB", None),
        ("where = { zone = 'a' }", "1GB", Some("project shop will be split over node-1, node-2")),
        ("memory = '3GB'", "3GB", Some("project shop will be split, because it does not fit on node-2")),
    ] {
        let mut world = project_with_spare_nodes(&format!("{PRIVATE}\n{rule}"));
        for zone in ["b", "c"] {
            deploy(&mut world, zone, "", &format!("memory = '{load}'\nwhere = {{ zone = '{zone}' }}"))
                .unwrap();
        }
        drain_first_node(&mut world);

        let warnings = crate::split::drain_warnings(&world.state, NodeId(1));
        assert_eq!(warnings.first().and_then(|text| text.split(':').next()), expected, "{rule}");
    }
}

#[test]
fn a_project_is_split_if_no_node_runs_all_its_services() {
    let mut world = three_zones();
    deploy(&mut world, "db", "shop/db", "where = { zone = 'a' }").unwrap();
    deploy(&mut world, "web", "shop/web", "count = 3").unwrap();
    assert_eq!(crate::split::warning(&world.state, &key("db")), None);

    deploy(&mut world, "cache", "shop/cache", "where = { zone = 'b' }").unwrap();
    let warning = crate::split::warning(&world.state, &key("db")).unwrap();
    assert!(warning.starts_with("project shop is split over node-1, node-2, node-3: UDP"), "{warning}");
}
