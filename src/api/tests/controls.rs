//! Maintenance mode and blocked clients, through the API.

use super::World;
use nodectl_model::command::Action;
use nodectl_model::ingress::controls::Controls;
use nodectl_proto::v1::{self, controls_client::ControlsClient};
use nodectl_scheduler::testing::key;
use tonic::{Code, Status};

async fn shop() -> World {
    let world = World::new().await;
    world.deployed("app = 'shop'").await;
    world
}

async fn set_maintenance(world: &World, on: bool) -> Result<v1::ControlReply, Status> {
    let allow = Vec::from_iter(on.then(|| "192.0.2.9/24".to_owned()));
    let request = v1::SetMaintenanceRequest { app: "shop".into(), on, allow, ..Default::default() };
    Ok(ControlsClient::new(world.channel.clone()).set_maintenance(request).await?.into_inner())
}

async fn block(world: &World, app: &str, network: &str) -> Result<v1::ControlReply, Status> {
    let request =
        v1::AddBlocksRequest { app: app.into(), networks: vec![network.into()], ..Default::default() };
    Ok(ControlsClient::new(world.channel.clone()).add_blocks(request).await?.into_inner())
}

async fn unblock(world: &World, app: &str, network: &str) -> Result<v1::ControlReply, Status> {
    let request =
        v1::RemoveBlocksRequest { app: app.into(), networks: vec![network.into()], ..Default::default() };
    Ok(ControlsClient::new(world.channel.clone()).remove_blocks(request).await?.into_inner())
}

async fn listed(world: &World) -> Vec<String> {
    let reply =
        ControlsClient::new(world.channel.clone()).list_blocks(v1::ListBlocksRequest::default()).await;
    reply.unwrap().get_ref().blocks.iter().map(|block| format!("{} {}", block.network, block.app)).collect()
}

async fn why(world: &World) -> Vec<String> {
    let request = v1::WhyRequest { target: "shop".into(), ..Default::default() };
    world.apps().why(request).await.unwrap().into_inner().lines
}

#[tokio::test]
async fn maintenance_outlasts_deploys_and_rollbacks_and_why_names_it() {
    let world = shop().await;
    let reply = set_maintenance(&world, true).await.unwrap();
    assert_eq!(reply.summary, "maintenance mode of shop is on: visitors get 503, except 192.0.2.0/24");
    assert_eq!(world.store.state().releases_of(&key("shop")).count(), 1);
    let awaited = world.host.awaited_proxies.lock().unwrap().pop().unwrap();
    assert_eq!(awaited.controls_version, world.store.state().index);
    assert!(!set_maintenance(&world, true).await.unwrap().changed);

    world.deployed("app = 'shop'\nenv.A = '1'").await;
    world.apps().rollback(v1::RollbackRequest { app: "shop".into(), ..Default::default() }).await.unwrap();
    world.settle();
    assert!(why(&world).await[0].ends_with("end it with `nodectl app maintenance off -a shop`"));

    assert!(set_maintenance(&world, false).await.unwrap().changed);
    assert!(!why(&world).await.concat().contains("maintenance"));
}

#[tokio::test]
async fn why_names_the_maintenance_of_a_route() {
    let world = World::new().await;
    world.deployed("app = 'shop'\nroute = [{host = 'a.test', maintenance = true}, {host = 'b.test'}]").await;
    assert!(why(&world).await[0].starts_with("visitors of a.test get 503"));
    assert!(
        set_maintenance(&world, false).await.unwrap().warnings[0].starts_with("visitors of a.test get 503")
    );
}

#[tokio::test]
async fn controls_follow_a_rename_and_end_with_their_app() {
    let world = shop().await;
    set_maintenance(&world, true).await.unwrap();
    block(&world, "shop", "203.0.113.7").await.unwrap();
    let before = world.store.state().controls();
    assert_eq!(before.apps.len(), 1);

    world.propose(Action::RenameApp { app: key("shop"), name: key("store").app, settings: Vec::new() });
    assert_eq!(world.store.state().controls(), before);
    assert_eq!(listed(&world).await, ["203.0.113.7 store"]);

    world.propose(Action::RemoveApp { app: key("store"), volumes: false });
    for _ in 0..3 {
        world.plan();
        for instance in world.store.state().instances() {
            world.report(instance, nodectl_model::instance::Phase::Stopped, false, "");
        }
    }
    world.deployed("app = 'store'").await;
    assert!(world.store.state().controls().apps.is_empty());
}

#[tokio::test]
async fn unblocking_names_the_entry_that_still_applies() {
    let world = shop().await;
    block(&world, "", "203.0.113.9/24").await.unwrap();
    block(&world, "shop", "203.0.113.7").await.unwrap();
    assert_eq!(listed(&world).await, ["203.0.113.0/24 ", "203.0.113.7 shop"]);

    let cover = "the entry 203.0.113.0/24 for all apps blocks 203.0.113.7";
    assert_eq!(unblock(&world, "shop", "203.0.113.7/32").await.unwrap().warnings, [cover]);
    let refusal = unblock(&world, "", "203.0.113.7").await.unwrap_err();
    assert!(refusal.code() == Code::NotFound && refusal.message().ends_with(cover), "{refusal}");

    unblock(&world, "", "203.0.113.0/24").await.unwrap();
    assert_eq!(listed(&world).await, [""; 0]);
}

#[tokio::test]
async fn mistakes_are_refused() {
    let world = shop().await;
    for (app, network, reason) in [
        ("shop", "example.com", "is not an IP address"),
        ("shop", "0.0.0.0/0", "nodectl app maintenance on"),
        ("blog", "203.0.113.7", "there is no app blog"),
    ] {
        let refusal = block(&world, app, network).await.unwrap_err();
        assert!(refusal.message().contains(reason), "{refusal}");
    }

    assert_eq!(world.store.state().controls(), Controls::default());
}
