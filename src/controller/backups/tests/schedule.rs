//! The timing of backups, their retries, and changes of leader.

use super::*;

#[test]
fn volumes_of_an_instance_are_backed_up_together_at_once_and_then_daily() {
    let mut cluster =
        Cluster::new("'data:/data', 'wal:/wal', { name = 'cache', path = '/c', backup = false }");
    assert_eq!(cluster.series("data").status(), Status::Missing);

    assert_eq!(cluster.work(), ["discover", "list", "list", "backup"]);
    assert_eq!(["data", "wal", "cache"].map(|name| cluster.series(name).repository.count), [1, 1, 0]);
    assert_eq!(cluster.series("cache").status(), Status::OptedOut);

    for _ in 0..40 {
        cluster.world.advance(DAY);
        assert_eq!(cluster.work().iter().filter(|name| **name == "backup").count(), 1);
    }
    assert_eq!((cluster.series("data").status(), cluster.series("data").repository.count), (Status::Ok, 30));
}

#[test]
fn a_retry_takes_the_other_volumes_of_the_instance_along() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    cluster.is_broken = true;
    cluster.queue(Task::BackUp(vec![Subject::Volume(volume("wal"))]));
    cluster.work();

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(30));
    cluster.work();

    assert_eq!(["data", "wal"].map(|name| cluster.series(name).repository.count), [2, 2]);
}

#[test]
fn a_volume_that_keeps_failing_does_not_hold_back_the_others() {
    let mut cluster = Cluster::new("'data:/data', 'new:/new'");
    cluster.without_data = Some(Subject::Volume(volume("new")));

    for _ in 0..3 {
        cluster.work();
        cluster.world.advance(Duration::from_secs(60));
    }

    assert_eq!(["data", "new"].map(|name| cluster.series(name).status()), [Status::Ok, Status::Missing]);
}

#[test]
fn volumes_of_an_instance_are_copied_together_again_after_an_outage_of_the_store() {
    let mut cluster = Cluster::new("'data:/data', 'wal:/wal'");
    cluster.work();
    cluster.is_broken = true;
    for wait in [DAY, Duration::from_secs(30)] {
        cluster.world.advance(wait);
        cluster.work();
    }

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(60));
    cluster.work();

    // The snapshots of one job have the same id in this store.
    let [data, wal] = ["data", "wal"].map(|name| cluster.series(name).repository.latest.unwrap());
    assert_eq!((data.id, data.at_ms), (wal.id, cluster.world.now.unix_ms));
}

#[test]
fn failures_back_off_keep_the_last_backup_and_end_by_themselves() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.is_broken = true;
    cluster.world.advance(100 * DAY);

    assert_eq!(cluster.work(), ["backup", "list"]);
    assert_eq!(cluster.series("data").problem().as_deref(), Some("the store is full"));
    cluster.world.advance(Duration::from_secs(30));
    assert_eq!(cluster.work().len(), 2);
    cluster.world.advance(Duration::from_secs(30));
    assert!(cluster.work().is_empty());
    assert_eq!(cluster.series("data").repository.count, 1);

    cluster.is_broken = false;
    cluster.world.advance(Duration::from_secs(30));
    assert_eq!(cluster.work(), ["list", "backup", "prune"]);
    assert_eq!(cluster.series("data").status(), Status::Ok);
}

#[test]
fn a_new_leader_adopts_an_unrecorded_backup_and_repeats_the_operation() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let task = Task::BackUp(vec![Subject::Volume(volume("data"))]);
    let id = cluster.queue(task.clone());
    assert_eq!(cluster.queue(task), id);

    let running = cluster.begin(&[]);
    cluster.queue(Task::Verify(Subject::Volume(volume("data"))));
    assert!(cluster.begin(&running).is_empty(), "a repository has one job at a time");
    cluster.execute(&running[0]).unwrap();

    assert_eq!(cluster.work().len(), 3);
    assert_eq!(cluster.series("data").repository.count, 3);
    assert_eq!(Operation::get(&cluster.world.state, &id).unwrap().status(), "done");
}

#[test]
fn restored_data_is_backed_up_at_once() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(Duration::from_secs(60));

    cluster.commit(cluster.plan_restore("data").unwrap());
    cluster.schedule();

    assert_eq!(cluster.work(), ["backup"]);
    assert_eq!(cluster.choice(), (cluster.world.now.unix_ms, String::new()));
}
