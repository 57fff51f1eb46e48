//! The choice of the backup that a restore uses.

use super::*;

#[test]
fn a_volume_that_starts_empty_again_is_backed_up_but_a_restore_still_finds_its_old_data() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let old_ms = cluster.world.now.unix_ms;
    cluster.world.advance(100 * DAY);

    cluster.reset_data();
    assert_eq!(cluster.series("data").status(), Status::Missing);
    assert_eq!(cluster.work(), ["backup"]);

    let (at_ms, notes) = cluster.choice();
    assert_eq!(at_ms, old_ms);
    assert!(notes.contains("is from before shop/data.1 was created again"), "{notes}");

    cluster.world.advance(DAY);
    assert_eq!(cluster.work(), ["backup", "prune"]);
    assert_eq!(cluster.choice(), (cluster.world.now.unix_ms, String::new()));
}

#[test]
fn a_lost_volume_does_not_get_the_data_of_an_earlier_one() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(DAY);
    cluster.reset_data();

    cluster.act(Action::SetNodeStatus { node: cluster.home("data"), status: NodeStatus::Down });

    assert!(cluster.plan_restore("data").unwrap_err().contains("all of an earlier volume"));
}

#[test]
fn a_restore_skips_the_backups_of_another_copy_of_the_cluster() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let (subject, own_ms) = (Subject::Volume(volume("data")), cluster.world.now.unix_ms);
    let stored = cluster.snapshots.get_mut(&subject).unwrap();
    let mut foreign = v1::StoredSnapshot { id: "f0".into(), time_ms: own_ms + 1, ..stored[0].clone() };
    foreign.labels.insert("writer".into(), "copy".into());
    stored.push(foreign);

    cluster.queue(Task::Verify(subject));
    cluster.work();

    let note = "a newer backup of shop/data.1 is from another copy of this cluster: --id f0 restores it";
    assert_eq!(cluster.choice(), (own_ms, note.to_owned()));
}

#[test]
fn torn_backup_is_reported_and_passed_over_unless_pauses_are_ruled_out() {
    for (max_pause, status, age_ms) in [("1s", Status::Torn, 86_400_000), ("0s", Status::Ok, 0)] {
        let mut cluster = Cluster::new(&format!(
            "{{ name = 'data', path = '/data', backup = {{ max_pause = '{max_pause}' }} }}"
        ));
        cluster.work();
        cluster.consistency = v1::SnapshotConsistency::Live;
        cluster.world.advance(DAY);
        cluster.work();

        let (chosen_ms, notes) = cluster.choice();
        assert_eq!(cluster.series("data").status(), status);
        assert_eq!(cluster.world.now.unix_ms - chosen_ms, age_ms);
        assert_eq!(notes.contains("is torn"), status == Status::Torn, "{notes}");
        assert_eq!(cluster.world.state.latest_backup(&volume("data")).unwrap().at_ms, chosen_ms);
    }
}

#[test]
fn torn_backup_is_preferred_to_the_data_of_an_earlier_volume() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    cluster.world.advance(DAY);
    cluster.reset_data();
    cluster.work();

    cluster.consistency = v1::SnapshotConsistency::Live;
    cluster.world.advance(DAY);
    cluster.work();

    assert_eq!(cluster.choice().0, cluster.world.now.unix_ms);
}
