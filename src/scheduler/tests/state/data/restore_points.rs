//! A release command waits for its restore point, and only where one can be made.

use crate::testing::{World, key};
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::backup::restore_point::{Content, Missing, RestorePoint};
use nodectl_model::backup::{STORE_KEY, Store};
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::manifest;
use nodectl_model::resources::Resources;
use std::time::Duration;

const VOLUME: &str = "volumes = ['data:/data']";

/// v1 has served, and v2, which has a release command, has gone as far as it can.
fn deploying(has_backups: bool, process: &str) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    let store = Store { url: "/store".into(), is_on: has_backups, ..Store::default() };
    world.act(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &store)])).into_result().unwrap();

    for deploy in ["", "[deploy]\nrelease_command = ['/migrate']"] {
        let text =
            format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/web']\n{process}\n{deploy}");
        let spec = manifest::parse("nodectl.toml", &text).unwrap().resolve(&Default::default()).unwrap().spec;
        world.deploy("shop", spec, false).into_result().unwrap();
        settle(&mut world);
    }
    world
}

fn settle(world: &mut World) {
    for _ in 0..20 {
        let plan = world.plan();
        world.apply(&plan);
        world.all_ready();
        world.all_gone();
    }
}

fn record(world: &mut World, point: &RestorePoint) {
    let notice = Notice {
        kind: EventKind::DeploymentAdvanced,
        app: Some(key("shop")),
        target: "shop".into(),
        node: None,
        message: String::new(),
        fact: None,
    };
    let record = Action::Record { changes: vec![point.write(&key("shop"))], notices: vec![notice] };
    world.act(record).into_result().unwrap();
}

fn latest(world: &World) -> Deployment {
    Deployment::clone(world.state.deployments_of(&key("shop")).last().unwrap())
}

#[test]
fn simulation_gets_past_a_restore_point() {
    let world = deploying(true, VOLUME);
    assert!(world.state.awaits_restore_point(&latest(&world)));

    let settled = crate::simulate::settled(&world.state);
    assert_eq!(settled.app(&key("shop")).unwrap().serving, Some(ReleaseNumber(2)));
}

#[test]
fn release_command_starts_once_its_point_is_recorded_or_has_failed() {
    for content in [Ok(Content::default()), Err(Missing::Failed("the store is full".into()))] {
        let mut world = deploying(true, VOLUME);
        let deployment = latest(&world);
        assert_eq!(deployment.command, None);
        assert!(world.state.awaits_restore_point(&deployment));

        let point = RestorePoint::before_command(&deployment, world.now.unix_ms, content);
        record(&mut world, &point);
        settle(&mut world);

        assert!(latest(&world).command.is_some());
        assert_eq!(world.state.point_after(&key("shop"), ReleaseNumber(1)), Some(point));
        assert_eq!(world.state.point_after(&key("shop"), ReleaseNumber(2)), None);
        assert!(world.state.forgotten_restore_points().is_empty());
    }
}

#[test]
fn release_command_does_not_wait_for_a_point_that_cannot_be_made() {
    for (has_backups, process, missing) in [
        (false, VOLUME, Missing::BackupsOff),
        (true, "", Missing::NoData),
        (true, "volumes = [{ name = 'data', path = '/data', backup = false }]", Missing::NoBackups),
    ] {
        let world = deploying(has_backups, process);
        let point = world.state.point_before_command(&latest(&world)).expect("the command has started");
        assert_eq!(point.content, Err(missing), "{process}");
    }
}

#[test]
fn points_of_an_app_that_is_gone_are_deleted() {
    let mut world = deploying(true, VOLUME);
    let point = RestorePoint::before_command(&latest(&world), 0, Err(Missing::NotRecorded));
    world.act(Action::ChangeSettings(vec![point.write(&key("gone"))])).into_result().unwrap();

    let keys: Vec<String> = world.state.forgotten_restore_points().into_iter().map(|it| it.key).collect();
    assert_eq!(keys, ["restore-point/default/gone/2"]);
}

#[test]
fn wait_for_a_point_takes_no_time_from_the_release_command() {
    let mut world = deploying(true, VOLUME);
    world.now = world.now.saturating_add(Duration::from_mins(30));
    settle(&mut world);
    assert_eq!(latest(&world).status, DeploymentStatus::Running);

    let failure = Missing::Failed("the store is full".into());
    let point = RestorePoint::before_command(&latest(&world), world.now.unix_ms, Err(failure.clone()));
    record(&mut world, &point);

    let deployment = latest(&world);
    assert_eq!(deployment.deadline_at.since(world.now), Duration::from_mins(5));
    assert_eq!(deployment.command, None);
    assert_eq!(world.state.missing_restore_point(&deployment), Some(failure));
}
