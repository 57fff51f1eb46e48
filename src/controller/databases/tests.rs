//! A database in the real state machine and scheduler: its routes, the order of its restarts, and replacements.

use super::{inputs, relocation, replacement};
use nodectl_model::app::volume::{Mount, Source};
use nodectl_model::app::{AppSpec, ProcessSpec, TcpSpec};
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::command::Action;
use nodectl_model::database::members::Outlook;
use nodectl_model::database::protocol::{Member, Report, State};
use nodectl_model::database::roles::{Phase, Roles};
use nodectl_model::database::{Change, Database, Engine, Origin, VOLUME};
use nodectl_model::ids::{InstanceId, NodeId, ProcessKey, ProcessName};
use nodectl_model::project::routing_table;
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::{World, key};
use std::sync::Arc;
use std::time::Duration;

fn member(slot: u32) -> Member {
    Member { slot, disk: slot }
}

fn database(world: &World) -> Arc<Database> {
    world.state.database(&key("main")).unwrap().clone()
}

fn instance(world: &World, slot: u32) -> InstanceId {
    world.state.member_instances(&database(world))[&slot].id
}

fn node(world: &World, slot: u32) -> NodeId {
    world.state.member_node(&database(world), slot).unwrap().id
}

fn add_node(world: &mut World, name: &str) -> NodeId {
    world.add_node(name, name, Resources { cpu_milli: 4000, memory_bytes: 4 << 30, disk_bytes: 1 << 40 })
}

fn settle(world: &mut World) {
    for _ in 0..10 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();
        world.all_gone();
    }
}

fn change_roles(world: &mut World, change: impl FnOnce(&mut Roles)) {
    let database = database(world);
    let mut roles = database.roles.clone();
    change(&mut roles);
    let change = Change::SetRoles { roles: Box::new(roles), modified: database.modified, event: None };
    world.act(change.of(&database.key, Vec::new())).into_result().unwrap();
}

/// Three nodes, with the primary in slot 1.
fn serving() -> World {
    let mut world = World::new();
    for name in ["a", "b", "c"] {
        add_node(&mut world, name);
    }

    let source = Source::Volume { name: VOLUME.into(), size_bytes: None, is_separate: false };
    let mounts = vec![Mount { path: "/data".into(), read_only: false, source }];
    let mut process = ProcessSpec { count: 3, port: Some(5432), mounts, ..ProcessSpec::default() };
    process.placement.max_per.insert(nodectl_model::app::placement::Attribute::Node, 1);
    let name = Engine::Postgres.process();
    let tcp = vec![TcpSpec { process: name.clone(), port: Some(5432), public_port: None, target_port: None }];
    world.deploy("main", AppSpec { processes: [(name, process)].into(), tcp, ..AppSpec::default() }, false);
    settle(&mut world);

    let record = Database::new(key("main"), "id".into(), Engine::Postgres, 18, 3, Origin::Empty);
    world.state.databases.insert(key("main"), Arc::new(record));
    for slot in 1..=3 {
        let id = instance(&world, slot);
        world.report(id, |observed| observed.address = Some(([10, 0, 0, 1], 5432).into()));
    }
    change_roles(&mut world, |roles| {
        (roles.phase, roles.primary, roles.is_replicated) = (Phase::Serving, Some(member(1)), true);
        (roles.standbys, roles.holders) = (vec![member(2), member(3)], vec![member(2), member(3)]);
    });
    world
}

/// The instances that get new connections, and those that keep theirs.
fn routes(world: &World, process: &str) -> (Vec<InstanceId>, Vec<InstanceId>) {
    let table = routing_table(&world.state, NodeId(1));
    let service =
        &table.services[&ProcessKey { app: key("main"), process: ProcessName::new(process).unwrap() }];
    assert!(service.expected);
    (service.backends.iter().map(|backend| backend.instance).collect(), service.chosen.clone().unwrap())
}

fn replacement(world: &World, primary_state: State) -> Option<Action> {
    let database = database(world);
    let reports = [(1, Report { member: member(1), state: primary_state, ..Report::default() })].into();
    replacement::plan(
        &world.state,
        &database,
        &inputs(&world.state, &database, reports, Duration::ZERO),
        world.now,
    )
}

#[test]
fn names_follow_the_roles() {
    let mut world = serving();
    let [one, two, three] = [1, 2, 3].map(|slot| instance(&world, slot));
    assert_eq!(routes(&world, "postgres"), (vec![one], vec![one]));
    assert_eq!(routes(&world, "standby"), (vec![two, three], vec![two, three]));

    change_roles(&mut world, |roles| roles.phase = Phase::SteppingDown);
    assert_eq!(routes(&world, "postgres"), (vec![], vec![one]));
    change_roles(&mut world, |roles| roles.phase = Phase::Fencing);
    assert_eq!(routes(&world, "postgres"), (vec![], vec![]));

    change_roles(&mut world, |roles| {
        (roles.phase, roles.primary, roles.standbys) = (Phase::Serving, Some(member(2)), Vec::new());
    });
    assert_eq!(routes(&world, "postgres"), (vec![two], vec![two]));
    assert_eq!(routes(&world, "standby"), (vec![two], vec![two]));
}

#[test]
fn restart_stops_only_the_member_whose_turn_it_is() {
    let mut world = serving();
    let ids = |world: &World| [1, 2, 3].map(|slot| instance(world, slot));
    let before = ids(&world);
    world.act(Action::Restart { app: key("main"), process: None, slot: None }).into_result().unwrap();
    settle(&mut world);
    assert_eq!(ids(&world), before);

    change_roles(&mut world, |roles| roles.stoppable = Some(before[2].0));
    settle(&mut world);
    let after = ids(&world);
    assert_eq!(after[..2], before[..2]);
    assert_ne!(after[2], before[2]);

    let outdated = inputs(&world.state, &database(&world), Default::default(), Duration::ZERO).outdated;
    assert_eq!(outdated, [(1, before[0].0), (2, before[1].0)].into());
}

#[test]
fn lost_standby_is_replaced_only_while_the_primary_runs_and_a_node_is_free() {
    let (mut world, open) = (serving(), State::Primary { is_open: true });
    let lost = node(&world, 3);
    world.act(Action::SetNodeStatus { node: lost, status: NodeStatus::Down });
    world.advance(Duration::from_secs(600));
    assert_eq!(replacement(&world, open), None);

    let spare = add_node(&mut world, "d");
    assert_eq!(replacement(&world, State::Failed), None);
    let action = replacement(&world, open).unwrap();
    world.act(action.clone()).into_result().unwrap();
    settle(&mut world);
    assert_eq!(node(&world, 3), spare);
    assert_eq!(world.state.trash.len(), 1);

    assert!(world.act(action).into_result().is_err(), "a late proposal must not discard the new member");
}

#[test]
fn database_survives_the_loss_of_any_one_member() {
    let world = serving();
    for (lost, expected) in [
        (vec![1], Outlook::FailsOver),
        (vec![2], Outlook::LosesStandby),
        (vec![2, 3], Outlook::Pauses),
        (vec![1, 2], Outlook::StaysDown),
    ] {
        let nodes: Vec<NodeId> = lost.iter().map(|slot| node(&world, *slot)).collect();
        assert_eq!(
            world.state.database_outlook(&database(&world), |it| nodes.contains(&it.id)),
            Some(expected)
        );
    }
    assert!(nodectl_scheduler::simulate::survives(&world.state).any_node.is_given());
}

/// The database of [`serving`], shrunk to the member in slot 3.
fn shrunk() -> World {
    let mut world = serving();
    let incarnation = world.state.incarnation;
    change_roles(&mut world, |roles| {
        roles.primary = Some(member(3));
        roles.system_id = Some(7);
        roles.incarnation = incarnation;
    });

    let primary = instance(&world, 3);
    world.act(database(&world).keep_primary()).into_result().unwrap();
    settle(&mut world);
    assert_eq!(instance(&world, 3), primary);
    world
}

fn slots(world: &World) -> Vec<u32> {
    world.state.member_instances(&database(world)).into_keys().collect()
}

fn set_draining(world: &mut World, node: NodeId, is_draining: bool) {
    let mode = Some(is_draining);
    let action = Action::SetNodeMode {
        node,
        cordoned: mode,
        draining: mode,
        drain_deadline: None,
        drain_parallel: None,
    };
    world.act(action).into_result().unwrap();
}

/// Applies the step of a move that is due while the primary is in this state.
fn relocate(world: &mut World, state: State) {
    let database = database(world);
    let member = database.roles.primary.unwrap();
    let reports = [(member.slot, Report { member, state, ..Report::default() })].into();
    let inputs = inputs(&world.state, &database, reports, Duration::ZERO);
    if let Some(action) = relocation::plan(&world.state, &database, &inputs, Duration::from_secs(60)) {
        world.act(action).into_result().unwrap();
    }
    settle(world);
}

#[test]
fn shrunk_database_restarts_in_the_slot_of_its_primary_and_grows_again() {
    let mut world = shrunk();
    assert_eq!(database(&world).roles.holders, [member(3)]);
    assert!(!database(&world).roles.is_replicated);

    let before = instance(&world, 3);
    world.act(Action::Restart { app: key("main"), process: None, slot: None }).into_result().unwrap();
    settle(&mut world);
    assert_eq!(slots(&world), [3]);
    assert_ne!(instance(&world, 3), before);

    let scale = Action::Scale { app: key("main"), counts: [(Engine::Postgres.process(), 3)].into() };
    world.act(Change::Update { members: 3, major: 18 }.of(&key("main"), vec![scale])).into_result().unwrap();
    settle(&mut world);
    assert_eq!(slots(&world), [1, 2, 3]);
}

#[test]
fn move_of_a_single_member_ends_with_only_the_running_primary() {
    const OPEN: State = State::Primary { is_open: true };
    for (event, primary_state, expected) in [
        ("nothing", OPEN, vec![2, 3]),
        ("switchover", OPEN, vec![2]),
        ("switchover", State::Failed, vec![2, 3]),
        ("uncordon", OPEN, vec![3]),
        ("lost standby", State::Primary { is_open: false }, vec![3]),
    ] {
        let mut world = shrunk();
        let drained = node(&world, 3);
        set_draining(&mut world, drained, true);
        relocate(&mut world, OPEN);
        assert_eq!(slots(&world), [2, 3]);

        match event {
            "switchover" => change_roles(&mut world, |roles| roles.primary = Some(member(2))),
            "lost standby" => change_roles(&mut world, |roles| roles.phase = Phase::Opening),
            "uncordon" => set_draining(&mut world, drained, false),
            _ => {}
        }
        relocate(&mut world, primary_state);
        assert_eq!(slots(&world), expected, "{event}");
    }
}
