//! The verdicts on a release, applied to a real state.

use super::*;
use crate::EffectError;
use nodectl_model::app::front_page::{FrontPage, PageOutcome, PageReply};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::app::{AppSpec, DeploymentStatus, Release};
use nodectl_model::ids::{InstanceId, ReleaseNumber};
use nodectl_model::instance::Phase;
use nodectl_model::reason::{Message, Reason, Topic};
use nodectl_model::resources::Resources;
use nodectl_scheduler::testing::{World, key};

fn web() -> ProcessName {
    ProcessName::new("web").unwrap()
}

fn spec(version: u32, rest: &str) -> AppSpec {
    let text =
        format!("app = 'shop'\nimage = 'x'\n[process.web]\ncommand = ['/v{version}']\nport = 80\n{rest}");
    nodectl_model::manifest::parse("f", &text).unwrap().resolve(&Default::default()).unwrap().spec
}

fn settle(world: &mut World) {
    for _ in 0..10 {
        world.apply(&world.plan());
        world.all_ready();
        world.all_gone();
    }
}

/// The v2 of the app `shop` is being deployed with a baseline.
fn deploying(rest: &str) -> World {
    deploying_spec(rest, spec(2, rest))
}

fn deploying_spec(rest: &str, new: AppSpec) -> World {
    let mut world = World::new();
    world.add_node("node-1", "a", Resources { cpu_milli: 8000, memory_bytes: 1 << 34, disk_bytes: 1 << 40 });
    world.deploy("shop", spec(1, rest), false).into_result().unwrap();
    settle(&mut world);

    let page = FrontPage { other_paths: vec!["/api".into()], ..FrontPage::new("shop.localhost", false) };
    world.advance(Duration::from_secs(100));
    world.deploy("shop", AppSpec { baselines: [(web(), page)].into(), ..new }, false).into_result().unwrap();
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
            seen.message = Message::decode(Topic::Health, message);
        });

        let mut waits = rollout::Waits::default();
        assert!(waits.find_stalled(&world.state, world.now).is_empty());
        world.advance(Duration::from_secs(seconds));
        for (deployment, stalled) in waits.find_stalled(&world.state, world.now) {
            let change =
                rollout::decide(&world.state, &deployment, stalled, old.map(PageOutcome::Status), None);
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

/// Nodes on which the new release fails one path.
struct Nodes {
    failing_path: &'static str,
    /// The failure of the previous release's trial.
    trial: Result<Option<&'static str>, &'static str>,
    is_written: Result<bool, &'static str>,
}

const NODES: Nodes = Nodes { failing_path: "/", trial: Ok(None), is_written: Ok(false) };
const TOTALS: RequestTotals = RequestTotals { requests: 40, errors: 30 };
const DATA: &str = "volumes = ['data:/data']";

#[tonic::async_trait]
impl Inspector for Nodes {
    async fn request(&self, _: InstanceId, page: &FrontPage) -> Result<PageReply, EffectError> {
        let outcome = PageOutcome::Status(if page.path == self.failing_path { 500 } else { 200 });
        Ok(PageReply { outcome, log_tail: Vec::new(), last_status: None })
    }

    async fn try_release(
        &self,
        _: &Release,
        _: &ProcessName,
        _: &[FrontPage],
    ) -> Result<Option<String>, EffectError> {
        Ok(self.trial?.map(str::to_owned))
    }

    async fn is_written(&self, _: &VolumeRecord, _: Timestamp) -> Result<bool, EffectError> {
        Ok(self.is_written?)
    }
}

async fn failure_on(world: &World, failing_path: &'static str) -> Option<watch::Failure> {
    evidence::find_failure(&Nodes { failing_path, ..NODES }, &world.state, &deployment(world)).await
}

#[tokio::test]
async fn watch_asks_only_the_paths_of_the_baseline() {
    let mut world = deploying("");
    settle(&mut world);
    assert_eq!(failure_on(&world, "/api").await.unwrap().pages[0].path, "/api");
    assert!(failure_on(&world, "/rare").await.is_none());
}

#[test]
fn previous_release_is_not_tried_where_that_could_do_harm() {
    for (rest, expected) in [
        ("", Ok(1)),
        (DATA, Err("it may have migrated data")),
        ("exclusive = true", Err("v1 must not run beside it for a comparison")),
        ("[deploy]\nstrategy = 'recreate'", Err("v1 must not run beside it for a comparison")),
    ] {
        let mut world = deploying(rest);
        settle(&mut world);
        let tried = watch::release_to_try(&world.state, &deployment(&world)).map(|release| release.number.0);
        assert_eq!(tried, expected.map_err(str::to_owned), "{rest}");
    }
}

#[tokio::test]
async fn trial_passes_only_if_the_previous_release_serves() {
    let mut world = deploying("");
    settle(&mut world);
    let failure = failure_on(&world, "/").await.unwrap();
    let previous = world.state.release(&key("shop"), ReleaseNumber(1)).unwrap();

    for (trial, expected) in [
        (Ok(None), Trial::Passed),
        (Ok(Some("now fails too")), Trial::Failed("v1 now fails too".into())),
        (Err("no node has memory"), Trial::Impossible("v1 could not be tried: no node has memory".into())),
    ] {
        let nodes = Nodes { trial, ..NODES };
        let result = evidence::try_previous(&nodes, &world.state, previous, &web(), &failure.pages).await;
        assert_eq!(result, expected);
    }
}

#[tokio::test]
async fn passed_trial_reverts_the_same_failure_within_the_extended_watch() {
    for (latest_path, trial_seconds, serving, text) in [
        ("/", 50, 1, "30 of 40 requests failed, and GET / answered 500, but v1 serves that page"),
        (
            "/",
            61,
            2,
            "kept although 30 of 40 requests failed, and GET / answered 500, because its watch ended",
        ),
        ("/api", 5, 2, ""),
    ] {
        let mut world = deploying("");
        settle(&mut world);
        let tried = failure_on(&world, "/").await.unwrap();
        world.advance(Duration::from_secs(50));
        apply(&mut world, Some(ChangeKind::ExtendWatch { app: key("shop") }));
        world.advance(Duration::from_secs(trial_seconds));

        let latest = failure_on(&world, latest_path).await.unwrap();
        let change = watch::decide_after_trial(&deployment(&world), TOTALS, &tried, &latest, world.now);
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
        seen.message = Message::decode(Topic::Health, "still starting: GET / has no response");
    });
    assert_eq!(routed(&world), [1]);
    world.make_unready(ids[0], "nothing listens");
    assert_eq!(routed(&world), [2]);
    world.report(ids[1], |seen| {
        seen.message = Message::decode(Topic::Health, "still starting: GET / answered 503")
    });
    assert!(routed(&world).is_empty());
}

/// Reports `message` for the new instance, and returns that instance once the deadline is near.
fn stall(world: &mut World, message: &str) -> rollout::Stalled {
    for _ in 0..3 {
        world.all_gone();
        world.apply(&world.plan());
    }
    let id = world.state.instances().find(|it| it.awaited_page.is_some()).unwrap().id;
    world.report(id, |seen| seen.message = Message::decode(Topic::Health, message));

    let mut waits = rollout::Waits::default();
    waits.find_stalled(&world.state, world.now);
    world.advance(Duration::from_secs(280));
    waits.find_stalled(&world.state, world.now)[0].1
}

#[test]
fn slow_old_release_does_not_excuse_errors() {
    let mut world = deploying("");
    let stalled = stall(&mut world, "its front page fails: GET / answered 500");
    let change = rollout::decide(&world.state, &deployment(&world), stalled, Some(PageOutcome::Silent), None);
    assert!(matches!(change, Some(ChangeKind::EndDeployment { .. })), "{change:?}");
}

#[test]
fn warm_up_renews_the_deadline_by_its_reason_and_not_by_its_wording() {
    for (message, seconds_left) in [
        (Message::new(Reason::PageStarting, "warming up"), 300),
        (Message::from("still starting: GET / answered 503"), 20),
    ] {
        let mut world = deploying("count = 4");
        let stalled = stall(&mut world, "still starting: GET / answered 503");
        world.report(stalled.instance, |seen| seen.message = message.clone());
        world.make_ready(stalled.instance);
        assert_eq!(deployment(&world).deadline_at.since(world.now).as_secs(), seconds_left, "{message}");
    }
}

#[test]
fn each_warm_up_gets_the_whole_deadline() {
    let mut world = deploying("count = 4");
    let stalled = stall(&mut world, "still starting: GET / answered 503");
    world.make_ready(stalled.instance);
    assert_eq!(deployment(&world).deadline_at.since(world.now), Duration::from_secs(300));
}

fn with_new_image(mut world: World) -> World {
    let release = world.state.releases.get_mut(&(key("shop"), ReleaseNumber(2))).unwrap();
    Arc::make_mut(release).image =
        nodectl_model::ids::Digest::new(&format!("sha256:{}", "b".repeat(64))).unwrap();
    world
}

#[tokio::test]
async fn release_that_has_written_to_its_volume_is_kept() {
    use DeploymentStatus::{Reverted, Running};

    for (is_written, status, is_kept) in
        [(Ok(true), Running, true), (Err("no answer"), Running, true), (Ok(false), Reverted, false)]
    {
        let mut world = with_new_image(deploying(DATA));
        let stalled = stall(&mut world, "its front page fails: GET / answered 500");
        let nodes = Nodes { is_written, ..NODES };
        let written = evidence::find_written_volume(&nodes, &world.state, &deployment(&world)).await;
        let change = rollout::decide(&world.state, &deployment(&world), stalled, None, written.as_ref());
        apply(&mut world, change);

        let ended = deployment(&world);
        assert_eq!((ended.status, ended.warning.has(Reason::Kept)), (status, is_kept), "{is_written:?}");
    }
}

#[tokio::test]
async fn release_that_responds_but_fails_its_own_check_is_kept_only_on_a_volume_that_it_has_written() {
    use DeploymentStatus::{Reverted, Running};
    const ERRORS: &str = "not healthy within 30 s: GET /up on port 80 answered 500";
    const SILENCE: &str = "not healthy within 30 s: nothing listens on port 80";
    const LISTENS: &str = "not healthy within 30 s: its port is open, but the check exited with status 1";
    const CLOSED: &str = "not healthy within 30 s: the check exited with status 1: nobody answered me";
    const UPTEST: &str = "uptest login exited with status 1";
    const PAGE: &str = "health = '/up'";
    const COMMAND: &str = "health = { command = 'check' }";

    for (check, reason, is_written, expected) in [
        (PAGE, ERRORS, true, (Running, true)),
        (PAGE, ERRORS, false, (Reverted, false)),
        (PAGE, SILENCE, true, (Reverted, false)),
        (COMMAND, LISTENS, true, (Running, true)),
        (COMMAND, LISTENS, false, (Reverted, false)),
        (COMMAND, CLOSED, true, (Reverted, false)),
        (PAGE, UPTEST, true, (Running, true)),
        (PAGE, UPTEST, false, (Reverted, false)),
    ] {
        let mut world = with_new_image(deploying(&format!("{DATA}\n{check}")));
        let running = (key("shop"), deployment(&world).id);
        Arc::make_mut(world.state.deployments.get_mut(&running).unwrap()).baselines.clear();
        for _ in 0..3 {
            world.all_gone();
            world.apply(&world.plan());
        }
        let id = world.state.instances().find(|it| it.release.0 == 2).unwrap().id;
        world.report(id, |seen| {
            seen.phase = Phase::Backoff;
            seen.last_exit =
                Some(nodectl_model::instance::Exit::Unhealthy(Message::decode(Topic::Health, reason)));
        });
        world.apply(&world.plan());

        for (deployment, instance) in own_check::find_failing(&world.state, world.now) {
            let nodes = Nodes { is_written: Ok(is_written), ..NODES };
            let written = evidence::find_written_volume(&nodes, &world.state, &deployment).await;
            let change = own_check::decide(&world.state, &deployment, instance, written.as_ref());
            apply(&mut world, change);
        }

        let is_waived = world.state.instance(id).is_some_and(|it| it.is_check_waived);
        assert_eq!((deployment(&world).status, is_waived), expected, "{reason}, {is_written}");
        assert!(own_check::find_failing(&world.state, world.now).is_empty());
    }
}

#[tokio::test]
async fn crashing_worker_does_not_revert_a_server_that_has_written_to_its_volume() {
    use DeploymentStatus::{Done, Reverted};

    for (is_written, expected) in [(true, Done), (false, Reverted)] {
        let rest = format!("{DATA}\n[process.worker]\ncommand = 'work'");
        let mut world = with_new_image(deploying(&rest));
        let new_instance = |world: &World, process: &str| {
            let mut instances = world.state.instances();
            instances.find(|it| it.release.0 == 2 && it.process.as_str() == process).unwrap().id
        };
        for _ in 0..3 {
            world.all_gone();
            world.apply(&world.plan());
        }
        world.make_ready(new_instance(&world, "web"));
        world.report(new_instance(&world, "worker"), |seen| {
            seen.phase = Phase::Backoff;
            seen.failures = 3;
            seen.last_exit = Some(nodectl_model::instance::Exit::Code(1));
        });
        world.apply(&world.plan());

        for (deployment, instance) in own_check::find_failing(&world.state, world.now) {
            let nodes = Nodes { is_written: Ok(is_written), ..NODES };
            let written = evidence::find_written_volume(&nodes, &world.state, &deployment).await;
            let change = own_check::decide(&world.state, &deployment, instance, written.as_ref());
            apply(&mut world, change);
        }
        for _ in 0..3 {
            world.all_gone();
            world.apply(&world.plan());
        }

        assert_eq!(deployment(&world).status, expected);
        assert_eq!(deployment(&world).warning.starts_with("kept although worker keeps crashing"), is_written);
    }
}

#[test]
fn writes_of_old_code_do_not_count() {
    let mut same_image = deploying(DATA);
    stall(&mut same_image, "still starting: GET / answered 503");
    assert!(volumes::used_by(&same_image.state, &deployment(&same_image)).is_empty());

    let mut world = with_new_image(deploying(DATA));
    assert!(volumes::used_by(&world.state, &deployment(&world)).is_empty());

    world.advance(Duration::from_secs(7));
    stall(&mut world, "still starting: GET / answered 503");
    let deployment = deployment(&world);
    let (_, since) = volumes::used_by(&world.state, &deployment)[0];
    assert_eq!(since.since(deployment.started_at), Duration::from_secs(7));
}

#[test]
fn maintenance_page_is_kept_if_only_variables_changed_and_no_old_instance_is_left() {
    const UNAVAILABLE: &str = "still starting: GET / answered 503";

    for (rest, version, message, is_kept) in [
        (DATA, 1, UNAVAILABLE, true),
        ("[deploy]\nstrategy = 'recreate'", 1, UNAVAILABLE, true),
        ("", 1, UNAVAILABLE, false),
        (DATA, 2, UNAVAILABLE, false),
        (DATA, 1, "still starting: GET / answered 502", false),
        (DATA, 1, "its front page fails: GET / answered 500", false),
    ] {
        let new = AppSpec { env: [("MAINTENANCE".into(), "1".into())].into(), ..spec(version, rest) };
        let mut world = deploying_spec(rest, new);
        for _ in 0..3 {
            world.all_gone();
            world.apply(&world.plan());
        }
        let id = world.state.instances().find(|it| it.awaited_page.is_some()).unwrap().id;
        world.report(id, |seen| seen.message = Message::decode(Topic::Health, message));

        let mut waits = rollout::Waits::default();
        assert!(waits.find_stalled(&world.state, world.now).is_empty());
        world.advance(Duration::from_secs(5));
        for (deployment, stalled) in waits.find_stalled(&world.state, world.now) {
            let change = rollout::decide(&world.state, &deployment, stalled, None, None);
            apply(&mut world, change);
        }

        assert_eq!(world.state.instance(id).unwrap().awaited_page.is_none(), is_kept, "{rest}: {message}");
        assert_eq!(deployment(&world).status, DeploymentStatus::Running);
    }
}

#[test]
fn crash_loop_waits_for_evidence_and_for_a_crash_after_the_trial() {
    let mut world = deploying("");
    settle(&mut world);
    let id = world.state.instances_of(&key("shop")).next().unwrap().id;
    let crash = |world: &mut World, attempt: u32| {
        world.report(id, |seen| {
            seen.attempt = attempt;
            seen.phase = Phase::Backoff;
            seen.ready = false;
            seen.failures = attempt;
            seen.last_exit = Some(nodectl_model::instance::Exit::Code(1));
        });
    };

    crash(&mut world, 3);
    world.apply(&world.plan());
    assert_eq!(deployment(&world).status, DeploymentStatus::Done);
    assert_eq!(find_crashing(&world.state, world.now).len(), 1);

    let before = world.state.clone();
    assert!(!watch::has_crashed_since(&before, &world.state, &deployment(&world)));
    crash(&mut world, 4);
    assert!(watch::has_crashed_since(&before, &world.state, &deployment(&world)));
}
