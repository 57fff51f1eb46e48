//! Changes of routes alone, which restart nothing.

use crate::tests::World;
use nodectl_model::app::{App, Stage};
use nodectl_model::command::{Action, Report};
use nodectl_model::ids::{InstanceId, NodeId, ReleaseNumber};
use nodectl_model::instance::{Desired, Exit, Observed, Phase};
use nodectl_model::project::routing_table;
use nodectl_proto::v1::{self, edits_client::EditsClient};
use nodectl_scheduler::testing::key;

const SHOP: &str = "app = 'shop'\ndeploy.release_command = 'migrate'";
const ROUTE: &str = "route = [{host = 'a.test'}]";
const CLOSED_ROUTE: &str = "route = [{host = 'a.test', maintenance = true}]";

/// The app `shop`, whose release command has run.
async fn shop() -> World {
    let world = World::new().await;
    world.deploy(&format!("{SHOP}\n{ROUTE}")).await.unwrap();
    world.plan();

    let command = world.store.state().instances().next().unwrap().clone();
    let observed = Observed {
        attempt: 1,
        step: 1,
        phase: Phase::Stopped,
        last_exit: Some(Exit::Code(0)),
        ..Default::default()
    };
    let reports = vec![Report { instance: command.id, observed }];
    world.propose(Action::Observe { node: command.node, reports });
    world.settle();
    assert_eq!(app(&world).serving, Some(ReleaseNumber(1)));
    world
}

fn app(world: &World) -> App {
    App::clone(world.store.state().app(&key("shop")).unwrap())
}

/// The instances that are wanted, after the scheduler's next plans.
fn instances(world: &World) -> Vec<InstanceId> {
    world.plan();
    world.plan();
    let state = world.store.state();
    let wanted = state.instances().filter(|it| it.desired == Desired::Run);
    wanted.filter(|it| it.process.as_str() == "web").map(|it| it.id).collect()
}

fn is_closed(world: &World) -> bool {
    let table = routing_table(&world.store.state(), NodeId(1));
    table.find("a.test", "/").unwrap().options.maintenance.is_some()
}

async fn close_route(world: &World) {
    let set = vec!["route.a.test.maintenance=true".to_owned()];
    let request = v1::EditRequest { app: "shop".into(), set, ..Default::default() };
    EditsClient::new(world.channel.clone()).set(request).await.unwrap();
}

#[tokio::test]
async fn an_edit_a_manifest_and_a_rollback_take_effect_with_their_command() {
    let world = shop().await;
    let before = instances(&world);

    world.deploy(&format!("{SHOP}\n{CLOSED_ROUTE}")).await.unwrap();
    assert!(is_closed(&world) && app(&world).deployment.is_none());
    assert_eq!(app(&world).serving, Some(ReleaseNumber(2)));
    assert_eq!(world.host.awaited_proxies.lock().unwrap()[0].routes_index, world.store.state().index);

    world.apps().rollback(v1::RollbackRequest { app: "shop".into(), ..Default::default() }).await.unwrap();
    assert!(!is_closed(&world) && app(&world).deployment.is_none());

    close_route(&world).await;
    assert!(is_closed(&world) && app(&world).deployment.is_none());
    assert_eq!(instances(&world), before);
}

#[tokio::test]
async fn another_change_still_rolls_out() {
    let world = shop().await;
    world.deploy(&format!("{SHOP}\n{CLOSED_ROUTE}\nenv.A = '1'")).await.unwrap();

    let state = world.store.state();
    assert_eq!(state.deployments_of(&key("shop")).last().unwrap().stage, Stage::Preparing);
    assert!(!is_closed(&world));
}

#[tokio::test]
async fn an_edit_of_routes_leaves_pending_config_waiting() {
    let world = shop().await;
    let request = v1::ChangeConfigRequest {
        key: Some(v1::ConfigKey {
            tenant: String::new(),
            owner: Some(v1::config_key::Owner::App("shop".into())),
        }),
        set: [("LATER".to_owned(), "1".to_owned())].into(),
        ..Default::default()
    };
    v1::config_client::ConfigClient::new(world.channel.clone()).change(request).await.unwrap();

    close_route(&world).await;
    assert!(is_closed(&world) && app(&world).deployment.is_none());
    assert!(world.store.state().release(&key("shop"), ReleaseNumber(2)).unwrap().spec.env.is_empty());
}

#[tokio::test]
async fn a_stuck_deployment_goes_on_and_both_of_its_outcomes_have_the_edit() {
    let world = shop().await;
    let stuck = world.deploy(&format!("{SHOP}\n{ROUTE}\nenv.A = '1'")).await.unwrap();
    let before = instances(&world);

    close_route(&world).await;
    assert!(is_closed(&world));
    assert_eq!(app(&world).deployment.map(|id| id.0), Some(stuck.deployment));
    assert_eq!(instances(&world), before);

    let state = world.store.state();
    for release in state.releases_of(&key("shop")) {
        assert!(release.spec.routes[0].options.maintenance.is_some());
        assert_eq!(state.edits_of(release).len(), 1);
    }
}

#[tokio::test]
async fn the_manifest_of_a_stuck_deployment_with_other_routes_joins_it() {
    let world = shop().await;
    let stuck = world.deploy(&format!("{SHOP}\n{ROUTE}\nenv.A = '1'")).await.unwrap();

    world.apps().pause(v1::AppRequest { app: "shop".into(), ..Default::default() }).await.unwrap();

    let text = format!("{SHOP}\n{CLOSED_ROUTE}\nenv.A = '1'\nimage = 'shop'");
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text };
    let request = v1::DeployRequest {
        source: Some(v1::deploy_request::Source::Manifest(source)),
        ..Default::default()
    };
    world.apps().plan(request.clone()).await.unwrap();
    let joined = world.apps().deploy(request).await.unwrap().into_inner();
    assert_eq!(joined.deployment, stuck.deployment);
    assert!(is_closed(&world));
}

#[tokio::test]
async fn a_dry_run_names_no_replaced_instance() {
    let world = shop().await;
    let set = vec!["route.a.test.compress=true".to_owned()];
    let request = v1::EditRequest { app: "shop".into(), set, ..Default::default() };
    let dry_run =
        crate::tests::dry_runs::dry_run(&world, nodectl_proto::rpc::edits::SET, request).await.unwrap();
    assert_eq!(dry_run.effects, ["v2 of shop replaces v1."]);
}

#[tokio::test]
async fn a_host_at_which_the_health_check_would_fail_is_refused() {
    let world = World::new().await;
    let manifest = |hosts: &str| format!("app = 'shop'\nroute = [{hosts}]\nprocess.web.health = '/up'");
    world.deployed(&manifest("")).await;

    let refusal = world.deploy(&manifest("{host = 'rejected.test'}")).await.unwrap_err();
    assert!(refusal.message().contains("host rejected.test, at which GET /up answered 400"), "{refusal}");
    world.deploy(&manifest("{host = 'a.test'}, {host = 'rejected.test'}")).await.unwrap();
}
