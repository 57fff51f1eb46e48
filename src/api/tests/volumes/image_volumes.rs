//! The volumes for an image's `VOLUME`, through deploys, edits and exports.

use crate::tests::World;
use nodectl_model::app::volume::layer_files::{DataPath, LayerFiles};
use nodectl_proto::v1::{self, deploy_request::Source, edits_client::EditsClient};
use nodectl_scheduler::testing::key;

const SHOP: &str = "app = 'shop'\n[process.web]";

/// Makes `shop:latest` an image with `VOLUME /data`.
fn declare_volume(world: &World) {
    world.name_image("shop:latest", &world.host.add_image_with_volume("/data"));
}

/// Each as `NAME:PATH`.
fn volumes(world: &World) -> Vec<String> {
    let state = world.store.state();
    let release = state.base_release(state.app(&key("shop")).unwrap()).unwrap();
    let mounts = release.spec.processes.values().flat_map(|process| &process.mounts);
    mounts.map(|mount| format!("{}:{}", mount.volume_name().unwrap(), mount.path)).collect()
}

async fn set(world: &World, setting: &str) {
    let request = v1::EditRequest { app: "shop".into(), set: vec![setting.into()], ..Default::default() };
    EditsClient::new(world.channel.clone()).set(request).await.unwrap();
    world.settle();
}

fn manifest(text: &str) -> v1::DeployRequest {
    let source = Source::Manifest(v1::ManifestSource { text: text.into(), ..Default::default() });
    v1::DeployRequest { source: Some(source), image_override: Some("shop".into()), ..Default::default() }
}

fn image() -> v1::DeployRequest {
    let source = Source::Image(v1::ImageSource { image: "shop".into(), ..Default::default() });
    v1::DeployRequest { source: Some(source), ..Default::default() }
}

async fn assert_changes_nothing(world: &World, request: v1::DeployRequest) {
    let plan = world.apps().plan(request).await.unwrap().into_inner();
    assert_eq!((Some(plan.release), &plan.differences[..]), (plan.compared_with, &[][..]));
    assert!(plan.notes.iter().all(|note| !note.starts_with("warning")), "{:?}", plan.notes);
}

#[tokio::test]
async fn volume_of_a_new_app_agrees_with_its_manifest_its_image_and_its_export() {
    for first in [manifest(SHOP), image()] {
        let world = World::new().await;
        declare_volume(&world);
        let notes = world.apps().deploy(first).await.unwrap().into_inner().notes;
        assert!(notes.contains(&"web: volume anon-data at /data (the image's VOLUME)".into()), "{notes:?}");
        world.settle();
        assert_eq!(volumes(&world), ["anon-data:/data"]);

        let request = v1::AppRequest { app: "shop".into(), ..Default::default() };
        let export = EditsClient::new(world.channel.clone()).export(request).await.unwrap().into_inner();
        assert_eq!(export.notes, [""; 0]);
        for again in [manifest(SHOP), image(), manifest(&export.manifest)] {
            assert_changes_nothing(&world, again).await;
        }
    }
}

#[tokio::test]
async fn volume_and_its_edits_outlast_the_manifest() {
    let world = World::new().await;
    declare_volume(&world);
    world.deployed(SHOP).await;
    for setting in [
        "web.disposable=true",
        "web.volumes=['first:/first', 'anon-data:/data']",
        "web.volumes=['first:/first', { name = 'anon-data', path = '/data', shared = true }]",
    ] {
        set(&world, setting).await;
        assert_changes_nothing(&world, manifest(SHOP)).await;
    }
}

#[tokio::test]
async fn repeated_flags_change_nothing() {
    for flags in [&["up:/up"][..], &["up:/up", "data:/data"], &["data:/data", "up:/up"]] {
        let world = World::new().await;
        declare_volume(&world);
        let volumes = flags.iter().map(ToString::to_string).collect();
        let request = v1::DeployRequest { volumes, ..manifest(SHOP) };
        world.apps().deploy(request.clone()).await.unwrap();
        world.settle();
        assert_changes_nothing(&world, request).await;
    }
}

#[tokio::test]
async fn kept_volume_refuses_canaries_and_a_second_instance() {
    let world = World::new().await;
    declare_volume(&world);
    world.deployed(SHOP).await;
    for (keys, part) in [("[deploy]\nstrategy = 'canary'", "disposable"), ("count = 2", "shared = true")] {
        let refusal = world.deploy(&format!("{SHOP}\n{keys}")).await.unwrap_err();
        assert!(refusal.message().contains(part), "{refusal}");
    }
}

#[tokio::test]
async fn converted_file_does_without_a_volume_that_a_manifest_would_be_refused_for() {
    let converted = |keys: &str| v1::DeployRequest {
        may_ignore_image_volumes: true,
        ..manifest(&format!("{SHOP}\n{keys}"))
    };
    for keys in ["count = 2", "[deploy]\nstrategy = 'bluegreen'"] {
        let world = World::new().await;
        declare_volume(&world);
        let notes = world.apps().deploy(converted(keys)).await.unwrap().into_inner().notes;
        assert!(notes.iter().any(|note| note.contains("VOLUME /data gets no volume")), "{notes:?}");
        assert_eq!(volumes(&world), [""; 0]);
    }

    let world = World::new().await;
    declare_volume(&world);
    world.apps().deploy(converted("")).await.unwrap();
    world.settle();
    assert_eq!(volumes(&world), ["anon-data:/data"]);
    let refusal = world.apps().deploy(converted("count = 2")).await.unwrap_err();
    assert!(refusal.message().contains("to leave the data of volume shop/anon-data.1"), "{refusal}");
}

#[tokio::test]
async fn failed_scan_refuses_only_an_image_whose_volume_is_not_mounted() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    *world.host.fails_scans.lock().unwrap() = true;
    world.deployed(SHOP).await;

    declare_volume(&world);
    let refusal = world.deploy(SHOP).await.unwrap_err();
    assert!(refusal.message().starts_with("could not look for data in shop/web.1"), "{refusal}");
}

#[tokio::test]
async fn existing_app_stays_as_it_is_until_it_has_written_data_there() {
    for (index, expected) in [(1, &["anon-data:/data"][..]), (3, &[])] {
        let world = World::new().await;
        world.deployed(SHOP).await;
        declare_volume(&world);
        world.deployed(SHOP).await;
        assert_eq!(volumes(&world), [""; 0]);

        let data = DataPath { path: "/data".into(), directory: Some("/data".into()) };
        *world.host.layer.lock().unwrap() = LayerFiles { paths: vec![data], ..LayerFiles::default() };
        world.apps().deploy(image()).await.unwrap_err();
        let refusal = world.deploy(SHOP).await.unwrap_err();
        assert!(refusal.message().starts_with("shop/web has written data to /data,"), "{refusal}");

        set(&world, "env.A=1").await;
        let rollback = v1::RollbackRequest {
            app: "shop".into(),
            release: Some(2),
            discard_edits: true,
            ..Default::default()
        };
        world.apps().rollback(rollback).await.unwrap();
        world.settle();

        set(&world, refusal.message().split('\'').nth(index).unwrap()).await;
        world.deployed(SHOP).await;
        assert_eq!(volumes(&world), expected);
    }
}
