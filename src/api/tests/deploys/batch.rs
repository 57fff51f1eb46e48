//! Several deploys that are planned as a whole.

use crate::tests::World;
use nodectl_model::command::Action;
use nodectl_model::ids::{NodeId, TenantName};
use nodectl_model::project::routing_table;
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_proto::v1;
use nodectl_scheduler::testing::key;

fn request(text: &str) -> v1::DeployRequest {
    let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: text.into() };
    let source = Some(v1::deploy_request::Source::Manifest(source));
    v1::DeployRequest { source, image_override: Some("shop".into()), ..v1::DeployRequest::default() }
}

fn routed(app: &str, host: &str) -> String {
    format!("app = '{app}'\nroute = [{{ host = '{host}' }}]")
}

fn counted(app: &str, count: u32) -> String {
    format!("app = '{app}'\nprocess.web.count = {count}")
}

/// The apps in order, each with the apps whose routes it takes, or the error.
async fn plan(world: &World, manifests: &[String]) -> String {
    let batch = manifests.iter().map(|text| request(text)).collect();
    let describe = |plan: &v1::PlanReply| format!("{}({})", plan.app, plan.takes_routes_from.join(","));
    match world.apps().plan(v1::DeployRequest { batch, ..v1::DeployRequest::default() }).await {
        Ok(reply) => reply.get_ref().batch.iter().map(describe).collect::<Vec<_>>().join(" "),
        Err(status) => status.message().to_owned(),
    }
}

#[tokio::test]
async fn quota_covers_the_whole_batch_and_apps_that_shrink_come_first() {
    let world = World::new().await;
    let quota = Quota { instances: Some(4), ..Quota::default() };
    world.propose(Action::ChangeTenant(TenantChange::SetQuota {
        tenant: TenantName::default_tenant(),
        quota,
    }));
    let refusal = plan(&world, &[counted("a", 3), counted("b", 3)]).await;
    assert!(refusal.starts_with("b: app b would exceed the quota"), "{refusal}");

    world.deployed(&counted("b", 3)).await;
    assert_eq!(plan(&world, &[counted("a", 3), counted("b", 1)]).await, "b() a()");

    world.propose(Action::SetStopped { app: key("b"), stopped: true });
    assert_eq!(plan(&world, &[counted("a", 4), counted("b", 4)]).await, "a() b()");
}

#[tokio::test]
async fn routes_move_to_their_new_app_before_the_old_one_drops_them() {
    let world = World::new().await;
    world.deployed(&routed("a", "one.test")).await;
    world.deployed(&routed("b", "two.test")).await;

    assert_eq!(plan(&world, &[counted("a", 1), routed("c", "one.test")]).await, "c(a) a()");
    assert_eq!(plan(&world, &[routed("a", "two.test"), routed("b", "one.test")]).await, "a(b) b()");
    for manifests in [
        vec![routed("c", "new.test"), routed("d", "new.test")],
        vec![routed("a", "one.test"), routed("c", "one.test")],
        vec![counted("a", 1), routed("c", "one.test"), routed("d", "one.test")],
    ] {
        let refusal = plan(&world, &manifests).await;
        assert!(refusal.contains(".test/ belongs to app"), "{refusal}");
    }
}

#[tokio::test]
async fn route_stays_with_its_giver_until_a_new_app_serves() {
    let world = World::new().await;
    let targets = || {
        let table = routing_table(&world.store.state(), NodeId(1));
        let rules = table.rules.iter().filter(|rule| rule.host.as_deref() == Some("one.test"));
        rules.map(|rule| rule.to.app.to_string()).collect::<Vec<_>>()
    };
    world.deployed(&routed("b", "one.test")).await;

    let taking =
        v1::DeployRequest { takes_routes_from: vec!["b".into()], ..request(&routed("a", "one.test")) };
    world.apps().deploy(taking).await.expect("takes the route");
    assert_eq!(targets(), ["b"]);
    assert!(
        world.store.state().releases_of(&key("a")).all(|release| release.spec.takes_routes_from.is_empty())
    );

    world.settle();
    world.deployed(&format!("{}\nenv.A = 'changed'", routed("b", "one.test"))).await;
    assert_eq!(targets(), ["a", "b"]);

    world.deployed(&counted("b", 1)).await;
    assert_eq!(targets(), ["a"]);
    world.deploy(&routed("b", "one.test")).await.expect_err("the route has moved");
}

#[tokio::test]
async fn of_two_overlapping_commands_the_one_that_began_later_wins() {
    let world = World::new().await;
    let begin = || {
        let state = world.store.state();
        let deployment = state.deployments_of(&key("a")).last().map_or(0, |it| it.id.0);
        Some(v1::DeployCondition { began_at_index: state.index, deployment })
    };
    let deploy = async |count: u32, condition| {
        let message = v1::DeployRequest { condition, ..request(&counted("a", count)) };
        let reply = world.apps().deploy(message).await;
        world.settle();
        reply.map(drop).map_err(|status| status.message().to_owned())
    };
    deploy(1, None).await.unwrap();

    let first = begin();
    world.deployed(&counted("b", 1)).await;
    let second = begin();
    deploy(2, first).await.unwrap();
    deploy(3, second).await.unwrap();
    assert!(deploy(2, first).await.unwrap_err().contains("deployed a v3 after this command began"));
    // It would undo nothing.
    deploy(3, first).await.unwrap();

    let third = begin();
    let rollback = v1::RollbackRequest { app: "a".into(), ..Default::default() };
    world.apps().rollback(rollback).await.unwrap();
    world.settle();
    assert!(deploy(4, third).await.unwrap_err().contains("deployed a v2 after this command began"));
}
