//! The model's rules for projections.

use crate::testing::{World, key};
use nodectl_model::app::{AppSpec, ProcessSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::{Action, NodeFacts};
use nodectl_model::ids::Zone;
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey, ProcessName};
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::project::*;
use nodectl_model::resources::Resources;
use nodectl_model::routes::{BackendLocation, Peer};
use std::collections::BTreeMap;

/// Two nodes in two zones, and an instance of an app on each.
fn world() -> (World, [NodeId; 2]) {
    let mut world = World::new();
    let capacity = Resources { cpu_milli: 4000, memory_bytes: 8 << 30, disk_bytes: 0 };
    let nodes = [("one", "a"), ("two", "b")].map(|(name, zone)| world.add_node(name, zone, capacity));
    let web = ProcessSpec { count: 2, port: Some(8080), ..ProcessSpec::default() };
    let processes = BTreeMap::from([(ProcessName::new("web").unwrap(), web)]);
    world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, false);

    for _ in 0..5 {
        let plan = world.plan();
        world.apply(&plan);
    }

    (world, nodes)
}

fn make_ready(world: &mut World) {
    let ids: Vec<InstanceId> = world.state.instances().map(|instance| instance.id).collect();
    for id in ids {
        world.report(id, |seen| {
            (seen.attempt, seen.phase, seen.ready) = (1, Phase::Running, true);
            seen.address = Some(([10, 0, 0, id.0 as u8], 8080).into());
        });
    }
}

#[test]
fn requests_are_not_queued_for_unready_or_crash_looping_instances() {
    let is_expected = |phase, failures| {
        let (mut world, [one, _]) = world();
        for id in world.state.instances().map(|instance| instance.id).collect::<Vec<_>>() {
            world.report(id, |seen| (seen.attempt, seen.phase, seen.failures) = (1, phase, failures));
        }
        let table = routing_table(&world.state, one);
        table.services.values().any(|service| service.expected)
    };
    assert!(is_expected(Phase::Starting, 0) && is_expected(Phase::Backoff, 1));
    assert!(!is_expected(Phase::Running, 0), "it is in maintenance, or ill");
    assert!(!is_expected(Phase::Backoff, 4) && !is_expected(Phase::Starting, 4));
}

#[test]
fn release_may_be_cached_only_while_it_serves_alone() {
    let (mut world, [one, _]) = world();
    let cached =
        |world: &World| routing_table(&world.state, one).services.values().next().unwrap().cached_release;
    let settle = |world: &mut World| {
        for _ in 0..20 {
            world.all_ready();
            world.all_gone();
            let plan = world.plan();
            world.apply(&plan);
        }
    };
    assert_eq!(cached(&world), None, "the first rollout");

    settle(&mut world);
    let first = cached(&world).unwrap();
    assert_eq!([first.number.0, first.watched_until_unix_ms], [1, 0]);

    let mut spec = AppSpec::clone(&world.state.release(&key("shop"), first.number).unwrap().spec);
    spec.env.insert("A".into(), "1".into());
    world.deploy("shop", spec, false);
    assert_eq!(cached(&world), None, "a later rollout");

    settle(&mut world);
    let second = cached(&world).unwrap();
    let finished_at = world.state.deployments_of(&key("shop")).last().unwrap().finished_at.unwrap();
    assert_eq!([second.number.0, second.watched_until_unix_ms], [2, finished_at.unix_ms + 60_000]);

    world.act(Action::SetStopped { app: key("shop"), stopped: true });
    assert_eq!(cached(&world), None, "stopped");
    world.act(Action::SetStopped { app: key("shop"), stopped: false });
    assert_eq!(cached(&world), Some(second));
    world.act(Action::Scale { app: key("shop"), counts: [(ProcessName::new("web").unwrap(), 0)].into() });
    assert_eq!(cached(&world), None, "scaled to no instances");
}

#[test]
fn service_is_leaving_only_while_no_backend_is_ready() {
    let (mut world, [one, _]) = world();
    make_ready(&mut world);
    let routed = |world: &World| {
        let table = routing_table(&world.state, one);
        table.services.values().map(|service| (service.backends.len(), service.leaving)).collect::<Vec<_>>()
    };

    let stop = |world: &mut World, count: usize| {
        let ids: Vec<InstanceId> = world.state.instances().map(|instance| instance.id).collect();
        for id in ids.into_iter().take(count) {
            let mut instance = world.state.instance(id).unwrap().as_ref().clone();
            instance.desired = Desired::Stop;
            world.state.put_instance(instance);
        }
    };
    assert_eq!(routed(&world), [(2, false)]);

    stop(&mut world, 1);
    assert_eq!(routed(&world), [(1, false)]);
    stop(&mut world, 2);
    assert_eq!(routed(&world), [(0, true)]);

    for id in world.state.instances().map(|instance| instance.id).collect::<Vec<_>>() {
        world.report(id, |seen| seen.phase = Phase::Stopped);
    }
    assert_eq!(routed(&world), [(0, false)]);
}

#[test]
fn routing_table_has_addresses_only_for_local_instances() {
    let (mut world, nodes) = world();
    let of = |world: &World, node| {
        let table = routing_table(&world.state, node);
        let web = ProcessKey { app: key("shop"), process: ProcessName::new("web").unwrap() };
        (table.services[&web].clone(), table)
    };
    let (service, _) = of(&world, nodes[0]);
    assert!(service.backends.is_empty() && service.expected);

    make_ready(&mut world);
    for (own, other) in [(nodes[0], nodes[1]), (nodes[1], nodes[0])] {
        let (service, table) = of(&world, own);
        assert_eq!(service.backends.len(), 2);

        for backend in &service.backends {
            let instance = world.state.instance(backend.instance).unwrap();
            let expected = match instance.node == own {
                true => BackendLocation::Here(instance.observed.address.unwrap()),
                false => BackendLocation::On(other),
            };
            assert_eq!((backend.place, backend.attempt), (expected, 1));
            let zone = &world.state.nodes[&instance.node].zone;
            assert_eq!(table.zone_of(backend), Some(zone));
        }
        assert_eq!((table.node, table.peers.keys().collect::<Vec<_>>()), (Some(own), vec![&other]));
    }
}

#[test]
fn exclusive_leases_go_only_to_up_nodes_for_desired_instances() {
    let (mut world, nodes) = world();
    let placement = nodectl_model::app::placement::Placement { exclusive: true, ..Default::default() };
    let solo = ProcessSpec { placement, ..ProcessSpec::default() };
    let processes = BTreeMap::from([(ProcessName::new("solo").unwrap(), solo)]);
    world.deploy("db", AppSpec { processes, ..AppSpec::default() }, false);

    let plan = world.plan();
    world.apply(&plan);
    let one = world.state.instances_of(&key("db")).next().expect("placed").clone();
    let other = if one.node == nodes[0] { nodes[1] } else { nodes[0] };
    let of = |world: &World, node| confirmed(&world.state, node, world.state.now);
    assert_eq!(of(&world, one.node), [one.id].into(), "and nothing of what may run twice");
    assert_eq!(of(&world, other), [].into());

    let mut again = world.state.clone();
    let mut server = nodectl_model::cluster::node::Node::clone(&again.nodes[&one.node]);
    server.raft_id = Some(nodectl_model::ids::RaftId(1));
    again.nodes.insert(one.node, server.into());

    let survivor = one.node;
    let action = Action::Reincarnate { survivor: Some(survivor) };
    let command = nodectl_model::command::Command::new(again.now, "test", action);
    again.apply(again.index + 1, &command);

    let later = again.now.saturating_add(nodectl_model::app::placement::EXCLUSIVE_DEADLINE);
    assert_eq!(confirmed(&again, one.node, again.now), [].into(), "another copy may live");
    assert_eq!(confirmed(&again, one.node, later), [one.id].into());

    world.act(Action::SetNodeStatus { node: one.node, status: NodeStatus::Down });
    assert_eq!(of(&world, one.node), [].into());
    world.act(Action::SetNodeStatus { node: one.node, status: NodeStatus::Up });
    assert_eq!(of(&world, one.node), [one.id].into());

    world.act(Action::SetStopped { app: key("db"), stopped: true });
    let plan = world.plan();
    world.apply(&plan);
    assert_eq!(of(&world, one.node), [].into(), "it is to stop");
}

#[test]
fn routing_table_peers_track_node_state() {
    let (mut world, nodes) = world();
    let seen = |world: &World| routing_table(&world.state, nodes[0]).peers.get(&nodes[1]).cloned();
    let zone = Zone::new("b").unwrap();
    assert_eq!(
        seen(&world),
        Some(Peer { hops: vec![], zone: zone.clone(), up: true, endpoints: Default::default() })
    );

    let node = world.state.nodes[&nodes[1]].clone();
    let hops = vec!["10.0.0.2:7443".to_owned()];
    world.act(Action::RegisterNode(NodeFacts {
        zone: zone.clone(),
        capacity: node.capacity,
        hops: hops.clone(),
        ..NodeFacts::plain(node.id, node.name.as_str())
    }));

    world.act(Action::SetNodeStatus { node: nodes[1], status: NodeStatus::Down });
    let expected = Some(Peer { hops, zone, up: false, endpoints: Default::default() });
    assert_eq!(seen(&world), expected);
}

/// The slots of `shop/web` that should exist, and the instance behind each name.
fn named(world: &World) -> (Vec<u32>, BTreeMap<u32, Option<InstanceId>>) {
    let slots = instances::named_slots(&world.state, &world.state.apps[&key("shop")]);
    let wanted = nodectl_model::routes::instances::wanted_slots(&slots, &ProcessName::new("web").unwrap());
    (wanted, slots.values().map(|named| (named.slot, named.instance.map(|(id, _)| id))).collect())
}

fn deploy_portless(world: &mut World, count: u32) {
    let web = ProcessSpec { count, ..ProcessSpec::default() };
    let processes = BTreeMap::from([(ProcessName::new("web").unwrap(), web)]);
    world.deploy("shop", AppSpec { processes, ..AppSpec::default() }, true).into_result().unwrap();
}

#[test]
fn slots_have_names_before_they_are_placed() {
    let mut world = World::new();
    deploy_portless(&mut world, 3);
    assert_eq!(named(&world), (vec![1, 2, 3], [(1, None), (2, None), (3, None)].into()));
}

#[test]
fn replacement_takes_the_name_when_it_starts() {
    let (mut world, _) = world();
    make_ready(&mut world);
    let plan = world.plan();
    world.apply(&plan);
    let (_, before) = named(&world);

    deploy_portless(&mut world, 2);
    for _ in 0..5 {
        let plan = world.plan();
        world.apply(&plan);
    }
    let new = world.state.instances().max_by_key(|instance| instance.id).unwrap().clone();
    assert_ne!(before[&new.slot], Some(new.id));
    assert_eq!(named(&world).1, before);

    world.report(new.id, |seen| (seen.attempt, seen.phase) = (1, Phase::Starting));
    assert_eq!(named(&world).1[&new.slot], Some(new.id));
    assert_eq!(named(&world).0, [1, 2]);
}
