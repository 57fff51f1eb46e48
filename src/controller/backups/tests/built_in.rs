//! The built-in store, and the backups that a change of store leaves behind.

use super::*;
use nodectl_model::backup::restore_point::{Content, DatabasePoint, Occasion, RestorePoint};
use nodectl_model::backup::{earlier, project, source};
use nodectl_model::cluster::disposable;
use nodectl_model::cluster::node::Node;
use nodectl_model::cluster::records::BACKUP_STORE;
use std::sync::Arc;

impl Cluster {
    pub(super) fn with_built_in_store() -> Self {
        let mut cluster = Self::new("'data:/data'");
        cluster.change_store(Store::built_in("own".into()));
        cluster.work();
        cluster
    }

    /// The new store is empty.
    pub(super) fn change_store(&mut self, store: Store) {
        self.world.advance(Duration::from_secs(60));
        self.snapshots.clear();
        self.store = Store { set_at_ms: self.world.now.unix_ms, ..store };
        self.act(Action::ChangeSettings(vec![BACKUP_STORE.set(STORE_KEY, &self.store)]));
    }

    pub(super) fn holder(&self) -> NodeId {
        self.world.state.backup_holder(self.home("data")).unwrap()
    }

    pub(super) fn edit_node(&mut self, id: NodeId, change: impl FnOnce(&mut Node)) {
        change(Arc::make_mut(self.world.state.nodes.get_mut(&id).unwrap()));
    }

    /// For each backup of `data`, whether it is in the store that the volume uses now.
    fn are_in_own_store(&self) -> Vec<bool> {
        let backups = self.world.state.catalogue(&self.series("data").repository);
        backups.iter().map(|backup| backup.store.is_empty()).collect()
    }
}

#[test]
fn store_starts_only_for_data_that_wants_backups() {
    for (volumes, expected) in
        [("'data:/data'", true), ("", false), ("{ name = 'data', path = '/data', backup = false }", false)]
    {
        let mut cluster = Cluster::new(volumes);
        assert!(!cluster.world.state.needs_built_in_store(), "it has a store");

        cluster.act(Action::ChangeSettings(vec![SettingChange::remove(STORE_KEY)]));
        assert_eq!(cluster.world.state.needs_built_in_store(), expected, "{volumes}");
    }
}

#[test]
fn backups_go_to_another_node_and_start_no_drill() {
    let mut cluster = Cluster::with_built_in_store();
    assert_ne!(cluster.holder(), cluster.home("data"));
    assert_eq!(cluster.series("data").status(), Status::Ok);
    assert_eq!(cluster.world.state.same_machine_warning(&key("shop")), None);

    cluster.world.advance(60 * DAY);
    assert!(cluster.world.state.due_drills(cluster.world.now).is_empty());
}

#[test]
fn disposable_worker_holds_no_backups_and_status_says_that_they_are_on_the_same_machine() {
    let mut cluster = Cluster::new("'data:/data'");
    let home = cluster.home("data");
    let other = *cluster.world.state.nodes.keys().find(|id| **id != home).unwrap();
    cluster.edit_node(other, |node| {
        node.raft_id = None;
        node.labels.insert(disposable::LABEL.into(), "true".into());
    });
    cluster.change_store(Store::built_in("own".into()));
    cluster.work();

    assert_eq!(cluster.holder(), home);
    let warning = cluster.world.state.same_machine_warning(&key("shop")).unwrap();
    assert!(
        warning.starts_with("the only backups of volume shop/data.1 are on the same machine"),
        "{warning}"
    );

    cluster.edit_node(other, |node| node.labels.clear());
    cluster.snapshots.clear();
    assert_eq!(cluster.work(), ["list", "backup"]);
    assert_eq!(cluster.holder(), other);
    assert_eq!(cluster.are_in_own_store(), [false, true]);
    assert_eq!(cluster.series("data").status(), Status::Ok);
}

#[test]
fn holder_that_is_down_is_replaced_only_after_an_hour() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    let now = cluster.world.state.now;
    cluster.edit_node(holder, |node| {
        node.status = NodeStatus::Down;
        node.down_since = Some(now);
    });

    cluster.world.state.now = now.saturating_add(Duration::from_secs(3599));
    assert!(cluster.world.state.plan_backup_holders().is_empty());
    cluster.world.state.now = now.saturating_add(Duration::from_secs(3600));
    assert!(!cluster.world.state.plan_backup_holders().is_empty());
}

#[test]
fn leaving_holder_is_needed_until_the_next_has_a_backup() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    cluster.edit_node(holder, |node| node.draining = true);
    assert!(cluster.world.state.awaits_backups_away_from(holder));

    cluster.snapshots.clear();
    cluster.work();
    assert!(!cluster.world.state.awaits_backups_away_from(holder));
    assert_eq!(cluster.are_in_own_store(), [false, true]);
}

#[test]
fn node_may_write_only_the_backups_of_its_own_volumes() {
    let cluster = Cluster::with_built_in_store();
    let may_write = |node, path| cluster.world.state.may_write_backup_file(node, path);

    assert!(may_write(cluster.home("data"), "volumes/default/shop/data.1/data/00/00ab"));
    assert!(!may_write(cluster.holder(), "volumes/default/shop/data.1/data/00/00ab"));
    assert!(!may_write(cluster.home("data"), "volumes/default/blog/data.1/config"));
    assert!(!may_write(cluster.home("data"), "databases/default/main/1/config"));
}

/// The refusal of a store whose share is 1000 bytes.
fn over_share(volume_bytes: u64) -> v1::BackupJobFailure {
    let failure = v1::BackupJobFailure::new(Kind::StoreFull, "the store is full");
    v1::BackupJobFailure { exceeded_share_bytes: 1000, volume_bytes, ..failure }
}

/// It has daily backups from 5 to 1 days ago, each with `size_bytes` of new data. The next one is due.
fn with_five_backups(size_bytes: u64) -> Cluster {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.size_bytes = size_bytes;
    cluster.change_store(Store::built_in("own".into()));
    for _ in 0..5 {
        cluster.work();
        cluster.world.advance(DAY);
    }
    assert_eq!(cluster.series("data").repository.count, 5);
    cluster
}

/// The number of backups after each of three failures.
fn counts_after_failures(cluster: &mut Cluster, refusal: v1::BackupJobFailure) -> [u32; 3] {
    cluster.refusal = Some(refusal);
    [(); 3].map(|()| {
        cluster.work();
        cluster.world.advance(Duration::from_secs(300));
        cluster.series("data").repository.count
    })
}

#[test]
fn full_holder_gives_up_old_backups_once_and_keeps_the_newest() {
    let mut cluster = with_five_backups(200);
    cluster.refusal = Some(over_share(200));
    cluster.work();
    assert_eq!(cluster.series("data").status(), Status::Failed);

    cluster.refusal = None;
    cluster.world.advance(Duration::from_secs(30));
    cluster.work();
    let series = cluster.series("data");
    assert_eq!((series.status(), series.repository.count), (Status::Ok, 2));
    assert!(cluster.work().is_empty());
}

#[test]
fn full_holder_gives_up_recent_backups_only_for_a_volume_that_keeps_failing() {
    let mut cluster = with_five_backups(200);
    cluster.work();
    cluster.world.advance(DAY / 2);
    cluster.queue(Task::BackUp(vec![Subject::Volume(volume("data"))]));
    cluster.work();
    cluster.world.advance(DAY);
    assert_eq!(cluster.series("data").repository.count, 8);
    assert_eq!(counts_after_failures(&mut cluster, over_share(200)), [3, 1, 1]);
}

#[test]
fn no_backup_is_deleted_for_another_writer_or_in_vain() {
    let at_the_floor = v1::BackupJobFailure::new(Kind::StoreFull, "other data has filled its disk");
    for (size_bytes, refusal) in [(200, at_the_floor), (20, over_share(20)), (200, over_share(5000))] {
        let mut cluster = with_five_backups(size_bytes);
        assert_eq!(counts_after_failures(&mut cluster, refusal.clone()), [5, 5, 5], "{refusal:?}");
    }
}

#[test]
fn full_holder_keeps_the_newest_restore_point_of_an_app() {
    let mut cluster = with_five_backups(200);
    let state = &cluster.world.state;
    let volumes = vec![project::Volume {
        service: "shop".into(),
        name: "data".into(),
        slot: 1,
        repository: "volumes/default/shop/data.1".into(),
        backup_id: state.catalogue(&cluster.series("data").repository)[3].id.clone(),
    }];
    let app = key("shop");
    let deployment = state.deployments_of(&app).last().unwrap();
    let content = Ok(Content { databases: Vec::new(), volumes });
    let point = RestorePoint::before_command(deployment, cluster.world.now.unix_ms, content);
    cluster.act(Action::ChangeSettings(vec![point.write(&key("shop"))]));

    assert_eq!(counts_after_failures(&mut cluster, over_share(200)), [2, 2, 2]);
}

#[test]
fn restore_point_is_gone_once_its_archive_begins_after_it_or_has_lost_its_node() {
    let mut cluster = Cluster::with_built_in_store();
    let holder = cluster.holder();
    let archive = cluster.turn_into_database(holder);
    cluster.world.state.databases.clear();

    let at_ms = cluster.world.now.unix_ms;
    let name = key("shop").app;
    let databases =
        vec![DatabasePoint { name, archive: archive.path.clone(), at_us: Some(at_ms * 1000), end: None }];
    let point = RestorePoint {
        id: "undo".into(),
        occasion: Occasion::DataRollback,
        release: Some(1),
        next_deployment: u64::MAX,
        at_ms,
        content: Ok(Content { databases, volumes: Vec::new() }),
    };
    cluster.act(Action::ChangeSettings(vec![point.write(&key("shop"))]));
    let is_listed = |cluster: &Cluster| cluster.world.state.restore_points(&key("shop"))[0].content.is_ok();

    for (earliest_ms, expected) in [(Some(at_ms + 1), false), (None, false), (Some(at_ms), true)] {
        cluster.act(Action::ChangeSettings(
            cluster.world.state.note_shortened_archive(&archive.path, earliest_ms),
        ));
        assert_eq!(is_listed(&cluster), expected, "{earliest_ms:?}");
    }
    cluster.act(Action::RemoveNode { node: holder, leaving: true });
    assert!(!is_listed(&cluster));
}

#[test]
fn volume_that_never_fits_waits_for_its_schedule() {
    let mut cluster = Cluster::with_built_in_store();
    cluster.world.advance(DAY);
    cluster.refusal = Some(over_share(5000));
    for _ in 0..5 {
        cluster.world.advance(Duration::from_secs(300));
        cluster.work();
    }

    let next_ms = cluster.series("data").next_at_ms.unwrap();
    assert_eq!(next_ms % 86_400_000, 0, "midnight");
}

#[test]
fn last_backup_of_a_removed_volume_expires_after_a_week() {
    let mut cluster = Cluster::with_built_in_store();
    cluster.world.state.volumes.remove(&volume("data"));
    let count_after = |cluster: &mut Cluster, days: u32| {
        cluster.world.advance(days * DAY);
        let job = plan(&cluster.world.state, &[], cluster.world.now.unix_ms).pop();
        job.map_or(0, |job| if let Work::Prune(ids) = job.work { ids.len() } else { 0 })
    };

    assert_eq!(count_after(&mut cluster, 6), 0);
    assert_eq!(count_after(&mut cluster, 1), 1);
}

#[test]
fn backups_in_an_earlier_store_stay_restorable_until_they_expire() {
    let mut cluster = Cluster::new("'data:/data'");
    cluster.work();
    let made_ms = cluster.choice().0;
    let old = cluster.store.clone();
    let record = source::store_key(&earlier::source_id(&old.id()));
    cluster.act(Action::ChangeSettings(vec![BACKUP_STORE.set(record, &old)]));

    cluster.change_store(Store { url: "/next".into(), ..old.clone() });
    assert_eq!(cluster.choice().0, made_ms);
    assert_eq!(cluster.series("data").status(), Status::Missing);

    cluster.work();
    assert_eq!(cluster.are_in_own_store(), [false, true]);
    let repository = cluster.series("data").repository;
    let first = &cluster.world.state.catalogue(&repository)[0];
    assert_eq!(cluster.world.state.store_of_backup(&repository.path, &first.id), Some(old.id()));

    cluster.world.advance(31 * DAY);
    cluster.work();
    assert!(cluster.are_in_own_store().iter().all(|is_own| *is_own));
    assert!(cluster.world.state.earlier_stores().is_empty());
}
