//! Requests for backups that arrive before the leader's backup loop has caught up.

use super::{World, soon};
use nodectl_model::backup::STORE_KEY;
use nodectl_model::cluster::records::BACKUP_STORE;
use nodectl_model::command::Action;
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
