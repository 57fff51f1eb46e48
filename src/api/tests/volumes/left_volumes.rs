//! Changes after which an app would not mount one of its volumes.

use crate::tests::World;
use nodectl_proto::v1::{self, edits_client::EditsClient};
use tonic::{Code, Status};

fn manifest(volumes: &str) -> String {
    format!("app = 'shop'\nimage = 'shop'\n[process.web]\nvolumes = [{volumes}]")
}

fn request(volumes: &str, leave_volumes: bool) -> v1::DeployRequest {
    let source = v1::ManifestSource { file_name: String::new(), text: manifest(volumes) };
    let source = Some(v1::deploy_request::Source::Manifest(source));
    v1::DeployRequest { source, leave_volumes, force: true, ..Default::default() }
}

async fn shop() -> World {
    let world = World::new().await;
    world.deployed(&manifest("'data:/data'")).await;
    world
}

async fn edit(world: &World, pair: &str, leave_volumes: bool) -> Result<(), Status> {
    let options = Some(v1::EditOptions { leave_volumes, force: true, ..Default::default() });
    let request =
        v1::EditRequest { app: "shop".into(), set: vec![pair.into()], options, ..Default::default() };
    EditsClient::new(world.channel.clone()).set(request).await.map(drop)
}

#[tokio::test]
async fn deploy_needs_consent_to_drop_or_rename_a_volume() {
    for (volumes, left) in [
        ("", &["shop/data.1"][..]),
        ("'storage:/data'", &["shop/data.1"]),
        ("'data:/elsewhere'", &[]),
        ("'data:/data', 'more:/more'", &[]),
    ] {
        let world = shop().await;
        let plan = world.apps().plan(request(volumes, false)).await.unwrap().into_inner();
        assert_eq!(plan.left_volumes, left, "{volumes}");

        let refusal = world.apps().deploy(request(volumes, false)).await.err();
        let expected = (!left.is_empty()).then_some((Code::FailedPrecondition, true));
        assert_eq!(refusal.map(|it| (it.code(), it.message().contains("--yes"))), expected, "{volumes}");
        assert_eq!(world.apps().deploy(request(volumes, true)).await.unwrap().into_inner().release, 2);
    }
}

#[tokio::test]
async fn edit_needs_consent_only_for_the_volume_that_it_drops_itself() {
    let world = shop().await;
    let refusal = edit(&world, "web.volumes=storage:/data", false).await.unwrap_err();
    assert!(refusal.message().contains("volume shop/data.1"), "{refusal}");

    edit(&world, "web.volumes=storage:/data", true).await.unwrap();
    // The serving release still mounts the volume.
    edit(&world, "env.A=1", false).await.unwrap();
}

#[tokio::test]
async fn rollback_and_the_deploys_after_a_consent_need_none() {
    let world = shop().await;
    world.apps().deploy(request("'storage:/data'", true)).await.unwrap();
    world.settle();
    world.deployed(&format!("{}\nmemory = '300MB'", manifest("'storage:/data', 'more:/more'"))).await;

    let rollback = v1::RollbackRequest { app: "shop".into(), release: Some(1), ..Default::default() };
    assert_eq!(world.apps().rollback(rollback).await.unwrap().into_inner().release, 4);
}
