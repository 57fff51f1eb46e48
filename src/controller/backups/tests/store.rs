//! Keeping the records in agreement with the content of the store.

use super::*;
use nodectl_model::cluster::records::BACKUP_STORE;

#[test]
fn backups_at_the_former_endpoint_have_not_vanished() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();

    cluster.world.advance(Duration::from_secs(60));
    cluster.snapshots.clear();
    (cluster.store.moves, cluster.store.set_at_ms) = (1, cluster.world.now.unix_ms);
    cluster.act(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &cluster.store)]));
    cluster.work();

    let series = cluster.series("data");
    assert_eq!((series.status(), series.repository.count), (Status::Ok, 1));
}

#[test]
fn a_restored_cluster_lists_the_store_again_and_drops_queued_operations() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let subject = Subject::Volume(volume("data"));
    let ids = vec![cluster.snapshots[&subject][0].id.clone()];
    cluster.queue(Task::Remove { subject, ids });

    cluster.world.state.incarnation += 1;
    assert!(crate::backups::is_reading_store(&cluster.world.state));
    assert!(cluster.choice().1.contains("may have newer backups"));

    assert_eq!(cluster.work(), ["discover", "list"]);
    assert!(!crate::backups::is_reading_store(&cluster.world.state));
    assert_eq!(cluster.series("data").repository.count, 1);
}

#[test]
fn backups_that_vanish_from_the_store_are_reported_and_made_again() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.snapshots.clear();

    let id = cluster.queue(Task::Verify(Subject::Volume(volume("data"))));

    assert_eq!(cluster.work(), ["verify", "backup"]);
    assert_eq!(Operation::get(&cluster.world.state, &id).unwrap().error, "1 backup vanished from the store");
    assert_eq!(cluster.series("data").status(), Status::Failed);
}
