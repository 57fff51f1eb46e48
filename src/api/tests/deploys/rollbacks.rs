//! The things that a rollback or a revert keeps, and the release command that it skips.

use crate::tests::World;
use nodectl_model::app::config::ConfigKey;
use nodectl_model::app::{AppSpec, DeploymentStatus, Stage};
use nodectl_model::command::{Action, Change, ChangeKind};
use nodectl_model::instance::{Exit, Observed, Phase};
use nodectl_proto::v1::{self, edits_client::EditsClient};
use nodectl_scheduler::testing::key;
use std::sync::Arc;

const OFFICE: &str = "[[route]]\nhost = 'shop.test'\nallow = ['10.1.0.0/16']";
const MIGRATION: &str = "[deploy]\nrelease_command = ['/migrate']";

/// `rest` continues `[process.web]`.
fn manifest(code: u32, rest: &str) -> String {
    format!("app = 'shop'\nenv.CODE = '{code}'\n[process.web]\nport = 80\n{rest}")
}

fn back(release: Option<u64>) -> v1::RollbackRequest {
    v1::RollbackRequest { app: "shop".into(), release, ..Default::default() }
}

async fn roll_back(world: &World, request: v1::RollbackRequest) -> Vec<String> {
    let notes = world.apps().rollback(request).await.unwrap().into_inner().notes;
    world.settle();
    notes
}

async fn send_secret(world: &World, value: &str, roll: v1::RollRequest) {
    let request = v1::SetAppSecretRequest {
        app: "shop".into(),
        variable: "KEY".into(),
        value: value.into(),
        roll: Some(roll),
        ..Default::default()
    };
    EditsClient::new(world.channel.clone()).set_secret(request).await.unwrap();
}

fn rolling(is_awaited: bool) -> v1::RollRequest {
    v1::RollRequest { deploy: true, is_awaited, ..Default::default() }
}

async fn set_secret(world: &World, value: &str) {
    send_secret(world, value, rolling(true)).await;
    world.settle();
}

fn serving(world: &World) -> Arc<AppSpec> {
    let state = world.store.state();
    state.release(&key("shop"), state.app(&key("shop")).unwrap().serving.unwrap()).unwrap().spec.clone()
}

/// The serving code, the version of its secret, and that of the next release's secret.
fn versions(world: &World) -> (u32, Option<u64>, Option<u64>) {
    let spec = serving(world);
    let state = world.store.state();
    let next = state.config(&ConfigKey::of_app(&key("shop"))).and_then(|it| it.secrets.get("KEY"));
    (
        spec.env["CODE"].parse().unwrap(),
        spec.secrets.get("KEY").map(|it| it.version),
        next.map(|it| it.version),
    )
}

/// v1 has the code 1 and the first key, and v2 the code 2.
async fn shop() -> World {
    let world = World::new().await;
    send_secret(&world, "leaked", v1::RollRequest::default()).await;
    world.deployed(&manifest(1, "")).await;
    world.deployed(&manifest(2, "")).await;
    world
}

/// Reverts the newest deployment, as the leader does in a rollout or a watch.
fn revert(world: &World) {
    let deployment = world.store.state().deployments_of(&key("shop")).last().unwrap().id;
    revert_deployment(world, deployment);
}

fn revert_deployment(world: &World, deployment: nodectl_model::ids::DeploymentId) {
    let status = DeploymentStatus::Reverted;
    let kind = ChangeKind::EndDeployment { app: key("shop"), deployment, status, message: "boom".into() };
    world.propose(Action::Apply { term: 1, changes: vec![Change { expects: Vec::new(), kind }] });
    world.settle();
}

fn is_watched(world: &World) -> bool {
    world.store.state().watched_deployment(&key("shop")).is_some()
}

fn runs_command(world: &World) -> bool {
    world.store.state().deployments_of(&key("shop")).last().unwrap().stage == Stage::Preparing
}

fn finish_migration(world: &World) {
    // `settle` reports an earlier command as running, and the next one would wait for it.
    let state = world.store.state();
    for earlier in state.instances().filter(|it| state.spec_of(it).is_some_and(|process| process.once)) {
        world.report(earlier, Phase::Stopped, false, "");
    }

    world.plan();
    let state = world.store.state();
    let id = state.deployments_of(&key("shop")).last().unwrap().command.unwrap();
    let observed = Observed {
        attempt: 1,
        step: 1,
        phase: Phase::Stopped,
        last_exit: Some(Exit::Code(0)),
        ..Default::default()
    };
    let reports = vec![nodectl_model::command::Report { instance: id, observed }];
    world.propose(Action::Observe { node: state.instance(id).unwrap().node, reports });
    world.settle();
}

#[tokio::test]
async fn code_goes_back_and_the_secret_stays_unless_the_flag_is_given() {
    for (with_secrets, expected) in [(false, (1, Some(2), Some(2))), (true, (1, Some(1), Some(1)))] {
        let world = shop().await;
        set_secret(&world, "fresh").await;

        let notes = roll_back(&world, v1::RollbackRequest { with_secrets, ..back(Some(1)) }).await;
        assert_eq!(versions(&world), expected);
        let is_told = notes.iter().any(|note| note.starts_with("keeping the present secrets: KEY"));
        assert_eq!(is_told, !with_secrets, "{notes:?}");
    }
}

#[tokio::test]
async fn rollback_after_a_change_of_secrets_prints_both_commands() {
    let world = shop().await;
    set_secret(&world, "fresh").await;

    let refusal = world.apps().rollback(back(None)).await.unwrap_err();
    assert_eq!(
        refusal.message(),
        "v2 differs from the current release only in secrets, which a rollback keeps: for the earlier code, run \
         `nodectl rollback shop v1`; for the earlier secrets, run `nodectl rollback shop v2 --with-secrets`"
    );

    roll_back(&world, v1::RollbackRequest { with_secrets: true, ..back(None) }).await;
    assert_eq!(versions(&world), (2, Some(1), Some(1)));
}

#[tokio::test]
async fn unset_secret_does_not_come_back() {
    let world = shop().await;
    let request = v1::ChangeConfigRequest {
        key: Some(v1::ConfigKey {
            owner: Some(v1::config_key::Owner::App("shop".into())),
            ..Default::default()
        }),
        unset: vec!["KEY".into()],
        roll: Some(rolling(true)),
        ..Default::default()
    };
    v1::config_client::ConfigClient::new(world.channel.clone()).change(request).await.unwrap();
    world.settle();

    roll_back(&world, back(Some(1))).await;
    assert_eq!(versions(&world), (1, None, None));
}

#[tokio::test]
async fn saved_secret_outlasts_a_rollback_that_fails() {
    let world = shop().await;
    send_secret(&world, "fresh", v1::RollRequest::default()).await;
    world.apps().rollback(back(None)).await.unwrap();

    revert(&world);
    assert_eq!(versions(&world), (2, Some(1), Some(2)));
}

#[tokio::test]
async fn restriction_stays_unless_the_flag_is_given() {
    for with_secrets in [false, true] {
        let world = shop().await;
        world.deployed(&manifest(3, OFFICE)).await;

        roll_back(&world, v1::RollbackRequest { with_secrets, ..back(None) }).await;
        assert_eq!(versions(&world).0, 2);
        assert_eq!(serving(&world).routes.iter().any(|it| it.options.restricts_access()), !with_secrets);
    }
}

#[tokio::test]
async fn volume_stays_with_its_one_instance_even_with_the_flag() {
    let world = World::new().await;
    world.deployed(&manifest(1, "count = 2")).await;
    world.deployed(&manifest(2, "volumes = ['data:/data']")).await;

    let notes = roll_back(&world, v1::RollbackRequest { with_secrets: true, ..back(None) }).await;
    assert!(notes.contains(&"keeping the present volumes: data".to_owned()), "{notes:?}");
    let spec = serving(&world);
    let web = spec.processes.values().next().unwrap();
    assert_eq!((versions(&world).0, web.count, Vec::from_iter(web.volumes())), (1, 1, vec!["data"]));
}

#[tokio::test]
async fn all_traffic_for_a_release_with_a_replaced_secret_is_refused() {
    let world = shop().await;
    let all_to = |release| v1::TrafficRequest {
        app: "shop".into(),
        weights: [(release, 100)].into(),
        ..Default::default()
    };
    set_secret(&world, "fresh").await;
    world.deployed(&manifest(3, "")).await;

    let refusal = world.apps().set_traffic(all_to(1)).await.unwrap_err();
    assert!(refusal.message().contains("`nodectl rollback shop v1`"), "{refusal}");
    world.apps().set_traffic(all_to(3)).await.unwrap();
}

#[tokio::test]
async fn release_command_is_skipped_unless_the_flag_is_given() {
    for run_release_command in [false, true] {
        let world = World::new().await;
        for code in [1, 2] {
            world.deploy(&manifest(code, MIGRATION)).await.unwrap();
            finish_migration(&world);
        }

        world.apps().rollback(v1::RollbackRequest { run_release_command, ..back(None) }).await.unwrap();
        assert_eq!(runs_command(&world), run_release_command);
    }
}

#[tokio::test]
async fn release_that_never_served_runs_its_command() {
    let world = shop().await;
    world.deploy(&manifest(3, MIGRATION)).await.unwrap();
    revert(&world);

    world.apps().rollback(back(Some(3))).await.unwrap();
    assert!(runs_command(&world));
}

#[tokio::test]
async fn pipeline_skips_the_command_only_on_its_way_to_an_earlier_image() {
    let world = World::new().await;
    world.name_image("next:latest", &world.host.add_image("linux/amd64", &["80/tcp"], &["/next"]));

    for (image, expected) in [("shop", true), ("next", true), ("shop", false), ("next", true)] {
        let source = v1::ManifestSource { file_name: String::new(), text: manifest(1, MIGRATION) };
        let request = v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(source)),
            image_override: Some(image.into()),
            may_roll_back: true,
            ..Default::default()
        };
        world.apps().deploy(request).await.unwrap();

        assert_eq!(runs_command(&world), expected, "{image}");
        if expected {
            finish_migration(&world);
        }
        world.settle();
    }
}

#[tokio::test]
async fn revert_keeps_the_secret_and_is_reported_by_the_next_deploy() {
    let world = shop().await;
    send_secret(&world, "fresh", v1::RollRequest::default()).await;
    world.deployed(&manifest(3, "")).await;

    revert(&world);
    assert_eq!(versions(&world), (2, Some(2), Some(2)));

    let is_told =
        |notes: &[String]| notes.iter().any(|it| it.contains("was reverted to v4 after its rollout"));
    let reply = world.deploy(&manifest(2, "")).await.unwrap();
    assert_eq!((reply.release, is_told(&reply.notes)), (4, true), "{:?}", reply.notes);
    world.settle();
    assert!(!is_told(&world.deploy(&manifest(4, "")).await.unwrap().notes));
}

#[tokio::test]
async fn restored_release_is_not_watched() {
    let world = shop().await;
    world.deployed(&manifest(3, "")).await;
    assert!(is_watched(&world));

    revert(&world);
    assert_eq!((versions(&world).0, is_watched(&world)), (2, false));
}

async fn add_host(world: &World, host: &str) {
    let request = v1::DomainRequest { app: "shop".into(), hosts: vec![host.into()], ..Default::default() };
    EditsClient::new(world.channel.clone()).add_domain(request).await.unwrap();
}

fn hosts(world: &World) -> Vec<String> {
    serving(world).routes.iter().filter_map(|route| route.host.clone()).collect()
}

#[tokio::test]
async fn watch_outlasts_a_change_of_routes_and_its_revert_keeps_that() {
    let world = shop().await;
    let watched = world.store.state().watched_deployment(&key("shop")).unwrap().clone();
    add_host(&world, "new.localhost").await;

    let state = world.store.state();
    assert_eq!(state.watched_deployment(&key("shop")), Some(&watched));
    assert_eq!((state.running_release(&watched).0, state.watch_interrupted_by(&watched)), (3, None));

    revert_deployment(&world, watched.id);
    assert_eq!((versions(&world).0, is_watched(&world)), (1, false));
    assert_eq!(hosts(&world), ["new.localhost"]);
    let targets = world.store.state().rollback_targets(&key("shop"));
    assert!(targets.iter().all(|release| release.0 == 1), "the failed code is a target: {targets:?}");

    world.deployed(&manifest(5, "")).await;
    assert_eq!(hosts(&world), ["new.localhost"]);
}

#[tokio::test]
async fn changes_of_routes_evict_no_release_and_are_limited_themselves() {
    let world = shop().await;
    for number in 0..55 {
        world.deploy(&manifest(2, &format!("[[route]]\nhost = 'h{number}.test'"))).await.unwrap();
    }

    let state = world.store.state();
    let numbers: Vec<u64> = state.releases_of(&key("shop")).map(|release| release.number.0).collect();
    assert_eq!(numbers[..3], [1, 2, 7]);
    assert_eq!(state.code_served_before(&key("shop")).map(|release| release.0), Some(1));

    roll_back(&world, back(None)).await;
    assert_eq!((versions(&world).0, hosts(&world)), (2, vec!["h53.test".to_owned()]));
    assert!(is_watched(&world));
}

#[tokio::test]
async fn release_with_other_routes_has_the_restore_point_of_its_code() {
    let world = shop().await;
    world.deploy(&manifest(3, MIGRATION)).await.unwrap();
    finish_migration(&world);
    world.settle();
    roll_back(&world, back(None)).await;
    add_host(&world, "new.localhost").await;

    let state = world.store.state();
    let serving = state.app(&key("shop")).unwrap().serving.unwrap();
    let point = state.point_after(&key("shop"), serving).unwrap();
    assert_eq!((serving.0, point.occasion.to_string().as_str()), (4, "the release command of v3"));
}

#[tokio::test]
async fn release_that_changes_only_a_secret_is_not_watched() {
    let world = shop().await;
    set_secret(&world, "fresh").await;
    assert!(!is_watched(&world));
}

#[tokio::test]
async fn failed_rollout_undoes_a_secret_only_if_its_command_fails() {
    for (is_awaited, follows_saved_value, next) in [(true, false, 1), (false, false, 2), (true, true, 3)] {
        let world = shop().await;
        if follows_saved_value {
            send_secret(&world, "saved", v1::RollRequest::default()).await;
        }
        send_secret(&world, "bad", rolling(is_awaited)).await;

        revert(&world);
        assert_eq!(versions(&world), (2, Some(1), Some(next)), "{is_awaited} {follows_saved_value}");
        let message = world.store.state().deployments_of(&key("shop")).last().unwrap().message.clone();
        assert_eq!(message.contains("the secret KEY waits for the next deploy"), next > 1, "{message}");
    }
}

#[tokio::test]
async fn rollback_names_a_host_before_it_drops_it() {
    const REMOVAL: &str = "this removes the route www.shop.test/";
    let world = World::new().await;
    world.deployed(&manifest(1, "[[route]]\nhost = 'shop.test'")).await;
    world.deployed(&manifest(2, "[[route]]\nhosts = ['shop.test', 'www.shop.test']")).await;

    let mut client = v1::volume_lifecycle_client::VolumeLifecycleClient::new(world.channel.clone());
    assert_eq!(client.preview_rollback(back(None)).await.unwrap().into_inner().warnings, [REMOVAL]);

    let notes = roll_back(&world, back(None)).await;
    assert!(notes.iter().any(|note| note == REMOVAL), "{notes:?}");
}

/// Has every instance of the serving release fail repeatedly.
fn crash(world: &World) {
    for instance in world.store.state().instances() {
        let observed = Observed {
            attempt: 1,
            step: instance.observed.step + 1,
            failures: 3,
            phase: Phase::Backoff,
            last_exit: Some(Exit::Code(1)),
            ..Default::default()
        };
        let reports = vec![nodectl_model::command::Report { instance: instance.id, observed }];
        world.propose(Action::Observe { node: instance.node, reports });
    }
}

#[tokio::test]
async fn history_remembers_that_a_replaced_release_was_crashing() {
    let world = shop().await;
    crash(&world);
    roll_back(&world, back(Some(1))).await;

    let request = v1::AppRequest { app: "shop".into(), ..Default::default() };
    let releases = world.apps().releases(request).await.unwrap().into_inner().releases;
    let problems: Vec<_> = releases.iter().map(|it| (it.number, it.problem.as_str())).collect();
    assert_eq!(problems, [(2, "it was crashing when v1 was deployed"), (1, "")]);
}

#[tokio::test]
async fn deploy_warns_of_a_secret_that_has_failed_a_rollout() {
    const WARNING: &str = "warning: v3 failed with the present value of KEY";
    for is_corrected in [false, true] {
        let world = shop().await;
        send_secret(&world, "bad", rolling(false)).await;
        revert(&world);
        if is_corrected {
            send_secret(&world, "good", v1::RollRequest::default()).await;
        }

        let notes = world.deploy(&manifest(3, "")).await.unwrap().notes;
        assert_eq!(notes.iter().any(|note| note.starts_with(WARNING)), !is_corrected, "{notes:?}");
    }
}

#[tokio::test]
async fn rollback_with_secrets_drops_a_new_secret_that_crashes_the_app() {
    let world = World::new().await;
    world.deployed(&manifest(1, "")).await;
    set_secret(&world, "bad").await;
    crash(&world);

    roll_back(&world, v1::RollbackRequest { with_secrets: true, ..back(Some(1)) }).await;
    assert_eq!(versions(&world), (1, None, None));
}
