//! The deploy from which an app's tasks mount its volumes.

use super::World;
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
