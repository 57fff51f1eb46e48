//! The deploy from which an app's tasks mount its volumes.

use crate::tests::World;
use nodectl_proto::v1::{self, edits_client::EditsClient};
use nodectl_scheduler::testing::key;
use std::sync::Arc;

const SHOP: &str =
    "app = 'shop'\n[process.web]\nvolumes = ['data:/data']\n[[job]]\nname = 'j'\ncommand = 'x'";

/// The serving release's number, and whether its job mounts the volume.
fn serving(world: &World) -> (u64, bool) {
    let state = world.store.state();
    let release = state.base_release(state.app(&key("shop")).unwrap()).unwrap();
    (release.number.0, state.job_access(release, &release.spec.jobs[0]).is_some())
}

async fn set(world: &World, setting: &str) {
    let request = v1::EditRequest { app: "shop".into(), set: vec![setting.into()], ..Default::default() };
    EditsClient::new(world.channel.clone()).set(request).await.unwrap();
    world.settle();
}

#[tokio::test]
async fn older_release_keeps_its_behaviour_until_a_deploy_which_restarts_nothing() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    // As version 0.7 stored it.
    world.rewrite_specs(|spec| {
        let metadata = Arc::make_mut(&mut spec.metadata);
        metadata.tasks_mount_volumes = false;
        metadata.requires_task_volumes = false;
        metadata.job_processes.clear();
    });
    assert_eq!(serving(&world), (1, false));

    set(&world, "env.MODE=a").await;
    assert_eq!(serving(&world), (2, false));

    world.deployed(SHOP).await;
    assert_eq!(serving(&world), (2, true));

    set(&world, "env.MODE=b").await;
    assert_eq!(serving(&world), (3, true));
}

#[tokio::test]
async fn deploy_is_refused_until_a_task_that_can_never_have_its_volume_does_without() {
    let web = "app = 'shop'\n[process.web]\nvolumes = [{ name = 'data', path = '/data', shared = false }]";
    for (keys, refusal) in [
        (
            "exclusive = true\n[deploy]\nrelease_command = { command = 'x' OPT }",
            "the release command cannot use /data",
        ),
        ("count = 2\n[[job]]\nname = 'j'\ncommand = 'x'\nOPT", "the job j cannot use /data"),
        ("[[job]]\nname = 'j'\ncommand = 'x'\neverywhere = true\nOPT", "the job j cannot use /data"),
    ] {
        let world = World::new().await;
        let manifest = format!("{web}\n{keys}");

        let refused = world.deploy(&manifest.replace("OPT", "")).await.unwrap_err();
        assert!(refused.message().contains(refusal), "{refused}");
        assert!(refused.message().contains("mount_volumes = false"), "{refused}");

        let opted_out = manifest.replace(" OPT", ", OPT").replace("OPT", "mount_volumes = false");
        world.deploy(&opted_out).await.unwrap();
    }
}

#[tokio::test]
async fn release_of_0_8_keeps_its_stand_ins_through_edits() {
    let world = World::new().await;
    world.deployed(SHOP).await;
    let request =
        v1::EditRequest { app: "shop".into(), set: vec!["web.exclusive=true".into()], ..Default::default() };
    let refused = EditsClient::new(world.channel.clone()).set(request).await.unwrap_err();
    assert!(refused.message().contains("web is exclusive"), "{refused}");

    world.rewrite_specs(|spec| Arc::make_mut(&mut spec.metadata).requires_task_volumes = false);
    set(&world, "web.exclusive=true").await;

    let state = world.store.state();
    let release = state.base_release(state.app(&key("shop")).unwrap()).unwrap();
    let job = &release.spec.jobs[0];
    let guest = state.job_access(release, job).unwrap().apply_to(&job.process).container.guest.unwrap();
    assert!(!guest.is_refused());
    assert_eq!(guest.withheld_paths, ["/data"]);
}

#[tokio::test]
async fn obstacle_from_scale_blocks_a_deploy_but_no_change_of_a_variable() {
    let world = World::new().await;
    let manifest = SHOP.replace("'data:/data'", "{ name = 'data', path = '/data', shared = false }");
    world.deployed(&manifest).await;
    let scale =
        v1::ScaleRequest { app: "shop".into(), counts: [("web".into(), 2)].into(), ..Default::default() };
    world.apps().scale(scale).await.unwrap();
    world.settle();

    set(&world, "env.MODE=a").await;
    let refused = world.deploy(&manifest).await.unwrap_err();
    assert!(refused.message().contains("each instance of web has its own volume"), "{refused}");
}
