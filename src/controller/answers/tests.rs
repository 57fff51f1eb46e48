//! The verdicts on a release, applied to a real state.

use super::*;
use nodectl_model::app::front_page::PageOutcome;
use nodectl_model::app::{AppSpec, DeploymentStatus};
use nodectl_model::instance::Phase;
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::{World, key};

fn web() -> ProcessName {
    ProcessName::new("web").unwrap()
}

fn spec(version: u32, rest: &str) -> AppSpec {
    let text = format!(
        "app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/v{version}', 'db.internal']\nport = 80\n{rest}"
    );
    nodectl_model::manifest::parse("f", &text).unwrap().resolve(&Default::default()).unwrap().spec
}

fn settle(world: &mut World) {
    for _ in 0..10 {
        world.apply(&world.plan());
        world.all_ready();
        world.all_gone();
    }
}

/// The app `shop` uses `db`, and its v2 is being deployed with a baseline.
fn deploying(rest: &str) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    world.deploy("db", spec(1, ""), false).into_result().unwrap();
    world.deploy("shop", spec(1, rest), false).into_result().unwrap();
    settle(&mut world);

    let baselines = [(web(), FrontPage { host: "shop.localhost".into(), is_https: false })].into();
    world.deploy("shop", AppSpec { baselines, ..spec(2, rest) }, false).into_result().unwrap();
    world.apply(&world.plan());
    world
}

fn deployment(world: &World) -> Arc<Deployment> {
    world.state.deployments_of(&key("shop")).last().unwrap().clone()
}

fn apply(world: &mut World, kind: Option<ChangeKind>) {
    let changes = kind.into_iter().map(|kind| Change { expects: Vec::new(), kind }).collect();
    assert_eq!(world.act(Action::Apply { term: 1, changes }).refused, 0);
}

#[test]
fn errors_fail_a_rollout_unless_the_old_release_fails_too() {
    use DeploymentStatus::{Failed, Reverted, Running};
    const FAILS: &str = "its front page fails: GET / answered 500";
    const STARTS: &str = "still starting: GET / answered 503";

    // The result is the deployment's status, and whether the instance still waits.
    for (rest, message, seconds, old, expected) in [
        ("", FAILS, 29, Some(200), (Running, true)),
        ("", FAILS, 30, Some(200), (Reverted, true)),
        ("health = { grace = '30m' }", FAILS, 30, Some(200), (Reverted, true)),
        ("", FAILS, 30, None, (Reverted, true)),
        ("", FAILS, 30, Some(500), (Running, false)),
        ("[deploy]\nauto_revert = false", FAILS, 30, Some(404), (Failed, true)),
        ("", STARTS, 200, Some(503), (Running, true)),
        ("", STARTS, 280, Some(200), (Running, true)),
        ("", STARTS, 280, Some(503), (Running, false)),
    ] {
        let mut world = deploying(rest);
        let id = world.state.instances().find(|it| it.awaited_page.is_some()).unwrap().id;
        world.report(id, |seen| {
            seen.phase = Phase::Starting;
            seen.message = message.into();
        });

        let mut waits = rollout::Waits::default();
        assert!(waits.find_stalled(&world.state, world.now).is_empty());
        world.advance(Duration::from_secs(seconds));
        for (deployment, stalled) in waits.find_stalled(&world.state, world.now) {
            let change = rollout::decide(&world.state, &deployment, stalled, old.map(PageOutcome::Status));
            apply(&mut world, change);
        }

        let still_waits = world.state.instance(id).unwrap().awaited_page.is_some();
        assert_eq!((deployment(&world).status, still_waits), expected, "{message}, {seconds} s, {old:?}");
    }
}

#[test]
fn rollback_and_readiness_end_the_wait_for_a_page() {
    let mut rolled_back = deploying("");
    let rollback = Action::Rollback { app: key("shop"), release: ReleaseNumber(2), force: true };
    rolled_back.act(rollback).into_result().unwrap();
    let mut ready = deploying("");
    ready.all_ready();

    for world in [rolled_back, ready] {
        assert_eq!(world.state.instances().find(|it| it.release.0 == 2).unwrap().awaited_page, None);
    }
}

#[test]
fn watch_reverts_only_a_confirmed_fault_that_a_revert_can_fix() {
    for (rest, page_fails, is_db_down, serving, text) in [
        ("", true, false, 1, "after its rollout: 30 of 40 requests failed, and GET / answered 500"),
        ("", false, false, 2, "no check confirms the fault"),
        ("", true, true, 2, "db is down"),
        ("volumes = ['data:/data']", true, false, 2, "it may have migrated data"),
    ] {
        let mut world = deploying(rest);
        settle(&mut world);
        if is_db_down {
            let db = world.state.instances_of(&key("db")).next().unwrap().id;
            world.make_unready(db, "nothing listens");
        }

        let process = web();
        let reply = PageReply { outcome: PageOutcome::Status(500), log_tail: Vec::new() };
        let totals = RequestTotals { requests: 40, errors: 30 };
        let change =
            watch::decide(&world.state, &deployment(&world), totals, page_fails.then_some((&process, reply)));
        apply(&mut world, change);

        let ended = deployment(&world);
        assert_eq!(world.state.app(&key("shop")).unwrap().serving, Some(ReleaseNumber(serving)), "{text}");
        assert!(ended.message.contains(text) || ended.warning.contains(text), "{ended:?}");
    }
}

#[test]
fn loading_instance_gets_requests_only_if_no_other_can_take_them() {
    let mut world = deploying("");
    let ids: Vec<InstanceId> = world.state.instances_of(&key("shop")).map(|it| it.id).collect();
    let routed = |world: &World| -> Vec<u64> {
        let new = world.state.instance(ids[1]).unwrap();
        let table = nodectl_model::project::routing_table(&world.state, new.node);
        table.services[&new.process_key()].backends.iter().map(|backend| backend.release.0).collect()
    };

    world.report(ids[0], |seen| seen.address = "10.209.0.8:80".parse().ok());
    world.report(ids[1], |seen| {
        seen.phase = Phase::Starting;
        seen.address = "10.209.0.9:80".parse().ok();
        seen.message = "still starting: GET / has no response".into();
    });
    assert_eq!(routed(&world), [1]);
    world.make_unready(ids[0], "nothing listens");
    assert_eq!(routed(&world), [2]);
    world.report(ids[1], |seen| seen.message = "still starting: GET / answered 503".into());
    assert!(routed(&world).is_empty());
}

/// Reports `message` for the new instance, and returns that instance once the deadline is near.
fn stall(world: &mut World, message: &str) -> rollout::Stalled {
    for _ in 0..3 {
        world.all_gone();
        world.apply(&world.plan());
    }
    let id = world.state.instances().find(|it| it.awaited_page.is_some()).unwrap().id;
    world.report(id, |seen| seen.message = message.into());

    let mut waits = rollout::Waits::default();
    waits.find_stalled(&world.state, world.now);
    world.advance(Duration::from_secs(280));
    waits.find_stalled(&world.state, world.now)[0].1
}

#[test]
fn slow_old_release_does_not_excuse_errors() {
    let mut world = deploying("");
    let stalled = stall(&mut world, "its front page fails: GET / answered 500");
    let change = rollout::decide(&world.state, &deployment(&world), stalled, Some(PageOutcome::Silent));
    assert!(matches!(change, Some(ChangeKind::EndDeployment { .. })), "{change:?}");
}

#[test]
fn each_warm_up_gets_the_whole_deadline() {
    let mut world = deploying("count = 4");
    let stalled = stall(&mut world, "still starting: GET / answered 503");
    world.make_ready(stalled.instance);
    assert_eq!(deployment(&world).deadline_at.since(world.now), Duration::from_secs(300));
}

#[test]
fn new_image_that_still_starts_on_a_volume_is_not_reverted() {
    let mut world = deploying("volumes = ['data:/data']");
    let stalled = stall(&mut world, "still starting: GET / answered 503");
    assert!(rollout::decide(&world.state, &deployment(&world), stalled, None).is_none());

    let release = world.state.releases.get_mut(&(key("shop"), ReleaseNumber(2))).unwrap();
    Arc::make_mut(release).image =
        nodectl_model::ids::Digest::new(&format!("sha256:{}", "b".repeat(64))).unwrap();
    let change = rollout::decide(&world.state, &deployment(&world), stalled, None);
    assert!(matches!(change, Some(ChangeKind::Warn { waived: Some(_), .. })), "{change:?}");
}
