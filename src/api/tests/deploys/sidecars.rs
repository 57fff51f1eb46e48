//! The images of sidecars, and their status and logs.

use crate::tests::World;
use nodectl_model::app::sidecar::SidecarStatus;
use nodectl_model::command::{Action, Report};
use nodectl_model::ids::{Digest, ProcessName};
use nodectl_model::instance::{Exit, Phase};
use nodectl_proto::v1::{self, edits_client::EditsClient};
use nodectl_scheduler::testing::key;

const SHOP: &str = "app = 'shop'\n[[process.web.sidecar]]\nimage = 'proxy:1'";

fn move_tag(world: &World, version: &str) -> Digest {
    let digest = world.host.add_image_with_variable(&format!("VERSION={version}"));
    world.name_image("proxy:1", &digest);
    digest
}

/// The images of the serving release, besides the app's own.
fn kept_images(world: &World) -> Vec<Digest> {
    let state = world.store.state();
    let release = state.release(&key("shop"), state.app(&key("shop")).unwrap().serving.unwrap()).unwrap();
    release.runtime_images().filter(|image| **image != release.image).cloned().collect()
}

#[tokio::test]
async fn only_a_deploy_follows_a_sidecars_tag_and_a_rollback_returns_to_its_digest() {
    let world = World::new().await;
    let first = vec![move_tag(&world, "1")];
    world.deployed(SHOP).await;
    let second = vec![move_tag(&world, "2")];

    let edit = v1::EditRequest { app: "shop".into(), set: vec!["env.A=1".into()], ..Default::default() };
    EditsClient::new(world.channel.clone()).set(edit).await.unwrap();
    world.settle();
    assert_eq!(kept_images(&world), first);

    world.deployed(SHOP).await;
    assert_eq!(kept_images(&world), second);

    world.apps().rollback(v1::RollbackRequest { app: "shop".into(), ..Default::default() }).await.unwrap();
    world.settle();
    assert_eq!(kept_images(&world), first);
}

#[tokio::test]
async fn sidecar_image_that_a_node_cannot_run_is_refused() {
    let world = World::new().await;
    world.name_image("proxy:1", &world.host.add_image("linux/s390x", &[], &["/proxy"]));

    let refusal = world.deploy(SHOP).await.unwrap_err();

    assert!(refusal.message().contains("the sidecar image proxy:1 is for linux/s390x"), "{refusal}");
}

#[tokio::test]
async fn crashed_sidecar_is_a_problem_of_an_instance_that_stays_ready() {
    let world = World::new().await;
    move_tag(&world, "1");
    world.deployed(SHOP).await;
    let state = world.store.state();
    let instance = state.instances().next().unwrap();
    let mut observed = instance.observed.clone();
    observed.step += 1;
    observed.sidecars.push(SidecarStatus {
        phase: Phase::Backoff,
        last_exit: Some(Exit::Code(3)),
        ..SidecarStatus::pending(ProcessName::new("proxy").unwrap())
    });
    let reports = vec![Report { instance: instance.id, observed }];

    world.propose(Action::Observe { node: instance.node, reports });

    let mut replies = world.apps().status(v1::StatusRequest::default()).await.unwrap().into_inner();
    let status = replies.message().await.unwrap().unwrap().apps.remove(0);
    assert_eq!(status.processes[0].ready, 1);
    assert_eq!(
        status.problems,
        [
            "the sidecar proxy of shop/web.1 is not ready: exited with status 3: see `nodectl logs shop/web.1 --sidecar proxy`"
        ]
    );
}

#[tokio::test]
async fn logs_of_an_unknown_sidecar_name_the_known_ones() {
    let world = World::new().await;
    move_tag(&world, "1");
    world.deployed(SHOP).await;

    let request = v1::LogsRequest { target: "shop".into(), sidecar: "pool".into(), ..Default::default() };
    let refusal = world.instances().logs(request).await.unwrap_err();

    assert_eq!(refusal.message(), "shop has no sidecar \"pool\"; it has proxy");
}
