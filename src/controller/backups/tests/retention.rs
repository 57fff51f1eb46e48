//! The backups that are kept, and the expiry of the others.

use super::*;

#[test]
fn backup_that_the_store_protects_is_pruned_a_day_later_without_an_alert() {
    let mut cluster = Cluster::new("{ name = 'data', path = '/data', backup = { retention = '2d' } }");
    cluster.work();
    cluster.is_locked = true;
    for _ in 0..4 {
        cluster.world.advance(DAY);
        cluster.work();
    }
    let series = cluster.series("data");
    assert_eq!(
        (series.status(), series.repository.count, series.repository.upkeep_failure),
        (Status::Ok, 5, None)
    );

    cluster.is_locked = false;
    cluster.world.advance(DAY);
    cluster.work();
    assert_eq!(cluster.series("data").repository.count, 2);
}

#[test]
fn the_last_backup_outlives_its_app_and_can_be_restored() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();

    cluster.act(Action::RemoveApp { app: key("shop"), volumes: true });
    cluster.schedule();
    cluster.world.advance(1000 * DAY);
    cluster.work();

    assert_eq!(
        (cluster.series("data").status(), cluster.series("data").repository.count),
        (Status::Deleted, 1)
    );
    cluster.commit(cluster.plan_restore("data").unwrap());
    assert!(cluster.world.state.volumes.contains_key(&volume("data")));
}

#[test]
fn the_backup_from_before_a_volume_shrank_stays_until_the_data_returns() {
    let mut cluster = Cluster::new("'data:/data'");
    let start_ms = cluster.world.now.unix_ms;
    let oldest_ms = |cluster: &Cluster| cluster.snapshots[&Subject::Volume(volume("data"))][0].time_ms;
    cluster.size_bytes = 5_000_000;
    cluster.work();

    cluster.size_bytes = 100;
    for _ in 0..40 {
        cluster.world.advance(DAY);
        cluster.work();
    }
    let shrinkage = cluster.series("data").repository.shrinkage.unwrap();
    assert_eq!((shrinkage.before.at_ms, shrinkage.at_ms), (start_ms, start_ms + 86_400_000));
    assert_eq!(oldest_ms(&cluster), start_ms);

    cluster.size_bytes = 4_000_000;
    cluster.world.advance(DAY);
    cluster.work();
    assert_eq!(cluster.series("data").repository.shrinkage, None);
    assert!(oldest_ms(&cluster) > start_ms);
}

#[test]
fn the_state_from_before_a_change_is_kept_for_three_days() {
    let mut cluster = Cluster::new("");
    cluster.world.state.recovery_key = Some([1; 32]);
    let change = |cluster: &mut Cluster, wait: Duration| {
        cluster.world.advance(wait);
        cluster.act(Action::ChangeSettings(vec![SettingChange::set("ingress/domain", "example.test")]));
        cluster.work();
        cluster.world.now.unix_ms
    };
    let is_kept =
        |cluster: &Cluster, ms: u64| cluster.snapshots[&Subject::Cluster].iter().any(|it| it.time_ms == ms);

    change(&mut cluster, Duration::ZERO);
    let good_ms = change(&mut cluster, Duration::from_secs(300));
    change(&mut cluster, Duration::from_secs(5 * 3600));

    change(&mut cluster, 2 * DAY);
    assert!(is_kept(&cluster, good_ms));
    change(&mut cluster, DAY);
    assert!(!is_kept(&cluster, good_ms));
}

#[test]
fn a_removed_tenants_repository_without_a_record_is_found_and_expires() {
    let mut cluster = Cluster::new("");
    let labels = [("expires_ms".to_owned(), "1".to_owned())].into();
    let snapshot = v1::StoredSnapshot { id: "a".into(), labels, ..Default::default() };
    cluster.snapshots.insert(Subject::Cluster, vec![snapshot]);

    let discovery = cluster.begin(&[]).remove(0);
    let found =
        v1::BackupJobReply { repositories: vec!["volumes/gone.1/shop/data.1".into()], ..Default::default() };
    cluster.act(
        record::finish(&cluster.world.state, &discovery, &Ok(found), cluster.world.now.unix_ms).into_action(),
    );
    cluster.work();
    assert_eq!(cluster.world.state.repository_paths().count(), 1);

    cluster.world.advance(30 * DAY);
    assert_eq!(cluster.work(), ["prune"]);
    assert_eq!(cluster.world.state.repository_paths().count(), 0);
}

#[test]
fn a_removed_tenants_last_backup_expires_after_one_more_retention() {
    let mut cluster = Cluster::new("");
    cluster.work();
    let (path, state) = ("volumes/gone.1/shop/data.1", &cluster.world.state);
    let backups = [nodectl_model::backup::Backup { id: "a".into(), expires_at_ms: 1, ..Default::default() }];
    let mut changes = state.catalogue_changes(path, &backups);
    changes.push(
        nodectl_model::backup::Repository { count: 1, ..state.repository_at(&cluster.store, path) }.write(),
    );
    cluster.act(Action::ChangeSettings(changes));
    assert!(cluster.work().is_empty());

    cluster.world.advance(Duration::from_millis(cluster.store.retention_ms) - DAY);
    assert!(cluster.work().is_empty());

    cluster.world.advance(DAY);
    cluster.is_broken = true;
    assert_eq!(cluster.work(), ["prune"]);
    cluster.world.advance(DAY);
    cluster.is_broken = false;
    assert_eq!(cluster.work(), ["prune"]);
    assert_eq!(cluster.world.state.repository_paths().count(), 0);
}
