//! Requests for backups and their store, without the leader's backup loop.

use super::dry_runs::dry_run;
use super::{World, soon};
use nodectl_model::backup::STORE_KEY;
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::command::Action;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, backups_client::BackupsClient};
use tokio::sync::watch;

#[tokio::test]
async fn backup_straight_after_the_first_volume_waits_for_the_built_in_store() {
    let world = World::new().await;
    world.deployed("app = 'shop'\n[process.web]\nvolumes = ['data:/data']").await;
    let (questions, mut asked) = watch::channel(0);
    *world.host.built_in_store.lock().unwrap() = Some(questions);

    let mut backups = BackupsClient::new(world.channel.clone());
    let run = backups.run(v1::BackupSelection { volume: "shop".into(), ..Default::default() });
    let start_store = async {
        asked.changed().await.unwrap();
        let store = nodectl_controller::backups::built_in::first_store(&world.store.state(), 1);
        world.propose(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &store)]));
    };
    let (reply, ()) = soon("the backup", async { tokio::join!(run, start_store) }).await;

    assert_eq!(reply.unwrap().get_ref().operations.len(), 1);
}

const WIKI: &str = "app = 'wiki'\n[process.web]\n\
    volumes = ['data:/data', { name = 'cache', path = '/cache', backup = false }]";

/// A cluster with backups, whose app `wiki` has a volume with them and one without.
async fn wiki() -> World {
    let world = World::new().await;
    world.deployed(WIKI).await;
    let store = nodectl_controller::backups::built_in::first_store(&world.store.state(), 1);
    world.propose(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &store)]));
    world
}

async fn statuses(world: &World) -> Vec<String> {
    let request = v1::ListBackupsRequest { latest_only: true, ..Default::default() };
    let list = BackupsClient::new(world.channel.clone()).list(request).await.unwrap().into_inner();
    list.volumes.iter().map(|it| format!("{} {}", it.volume, it.status == "opted-out")).collect()
}

#[tokio::test]
async fn volume_without_backups_gets_none_after_its_app_is_removed() {
    let world = wiki().await;
    world.apps().remove(v1::AppRequest { app: "wiki".into(), ..Default::default() }).await.unwrap();
    world.settle();
    assert!(world.store.state().apps.is_empty());
    assert_eq!(statuses(&world).await, ["wiki/cache.1 true", "wiki/data.1 false"]);

    world.deployed("app = 'wiki'\n[process.web]\nvolumes = ['data:/data', 'cache:/cache']").await;
    assert_eq!(statuses(&world).await, ["wiki/cache.1 false", "wiki/data.1 false"]);
}

#[tokio::test]
async fn backup_of_one_volume_names_the_others_that_it_takes_along() {
    let world = wiki().await;
    let selection = v1::BackupSelection { volume: "wiki/cache.1".into(), ..Default::default() };
    let reply = BackupsClient::new(world.channel.clone()).run(selection).await.unwrap().into_inner();
    assert_eq!(
        reply.notes,
        ["this also backs up wiki/data.1, so that an instance's volumes are of one moment"]
    );
}

#[tokio::test]
async fn plan_of_a_store_warns_of_a_new_directory_and_refuses_a_file() {
    let world = World::new().await;
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("file"), "").unwrap();
    let plan = async |name: &str| {
        let url = directory.path().join(name).display().to_string();
        let request = v1::SetBackupStoreRequest { url, recovery_key: vec![1; 32], ..Default::default() };
        dry_run(&world, rpc::backups::SET_STORE, request).await.map(|plan| format!("{plan:?}"))
    };

    assert!(plan("typo").await.unwrap().contains("/typo is new: check its name"));
    assert!(!plan("").await.unwrap().contains("is new"));
    assert!(
        plan("file").await.unwrap_err().message().ends_with("is a file, or lies below one: name a directory")
    );
    assert!(!directory.path().join("typo").exists());
}
