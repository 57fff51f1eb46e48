//! Passes and starts over a real directory: the trash, and volumes that go missing.

use super::*;
use nodectl_model::ClusterState;
use nodectl_model::app::volume::trash::DeletedVolume;
use nodectl_model::ids::{AppKey, AppName, ProcessName, TenantName};
use nodectl_model::project::assignments;
use std::fs;
use std::sync::Arc;

const NODE: NodeId = NodeId(1);

fn record(name: &str, made_at: u64) -> VolumeRecord {
    let app = AppKey { tenant: TenantName::default_tenant(), app: AppName::new("shop").unwrap() };
    VolumeRecord {
        key: VolumeKey { app, name: name.into(), slot: 1 },
        process: ProcessName::new("db").unwrap(),
        node: NODE,
        created_at: Timestamp::from_unix_ms(made_at),
        modified: made_at,
        former_apps: Vec::new(),
    }
}

fn view(incarnation: u64, live: &[&VolumeRecord], deleted: &[&VolumeRecord]) -> Assignments {
    let mut state = ClusterState::default();
    (state.incarnation, state.index) = (incarnation, 100);
    for &record in live {
        state.volumes.insert(record.key.clone(), Arc::new(record.clone()));
    }
    for (id, &record) in (1..).zip(deleted) {
        let deleted = DeletedVolume {
            record: record.clone(),
            id,
            deleted_at: Timestamp::default(),
            is_protected: record.key.name == "protected",
            is_replaced: false,
            was_missing: false,
            written_until: None,
            layer: None,
            is_orphaned: false,
            removed_tenant: None,
        };
        state.trash.insert(deleted.key(), Arc::new(deleted));
    }

    assignments(&state, NODE)
}

struct Disk {
    dir: tempfile::TempDir,
    volumes: Volumes,
    now: Timestamp,
}

impl Disk {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { volumes: Volumes::new(dir.path(), NODE), dir, now: clock::now() }
    }

    /// Creates the volume as a container does, without an entry in the ledger.
    fn write(&self, record: &VolumeRecord, text: &str) {
        let content = prepare(&self.volumes, record, 1).unwrap().join("data");
        fs::create_dir_all(&content).unwrap();
        fs::write(content.join("file"), text).unwrap();
    }

    /// The content at the volume's mount source.
    fn read(&self, record: &VolumeRecord) -> Option<String> {
        fs::read_to_string(self.volumes.folder(&record.key).join("data/file")).ok()
    }

    fn pass(&self, view: &Assignments) -> BTreeSet<VolumeKey> {
        self.pass_with(view, || false)
    }

    fn pass_with(&self, view: &Assignments, needs_space: impl Fn() -> bool) -> BTreeSet<VolumeKey> {
        let unless_in_use = |_: &VolumeKey, work: Work<'_>| work().map(|()| true);
        let pass = Pass { volumes: &self.volumes, view, now: self.now, unless_in_use: &unless_in_use };
        let Outcome { missing, error } = pass.run(|_| needs_space());
        assert!(error.is_none(), "{error:?}");
        missing
    }

    fn trash(&self) -> Vec<String> {
        self.volumes.list_trash().unwrap().into_iter().map(|entry| entry.claim.name).collect()
    }
}

#[test]
fn volume_that_held_data_is_missing_however_it_vanishes() {
    let data = record("data", 5);
    let view = view(1, &[&data], &[]);
    for path in
        ["volumes", "volumes/default", "volumes/default/shop/data.1", "volumes/default/shop/data.1/data"]
    {
        let disk = Disk::new();
        assert_eq!(disk.volumes.presence(&data).unwrap(), Presence::New);
        disk.write(&data, "rows");
        assert!(disk.pass(&view).is_empty());

        let (path, away) = (disk.dir.path().join(path), disk.dir.path().join("away"));
        fs::rename(&path, &away).unwrap();
        assert_eq!(disk.pass(&view), [data.key.clone()].into(), "{path:?}");
        assert!(!path.exists(), "{path:?} was created again");

        fs::rename(&away, &path).unwrap();
        assert!(disk.pass(&view).is_empty(), "{path:?}");
    }
}

#[test]
fn volume_whose_first_start_failed_is_still_new() {
    let (disk, data) = (Disk::new(), record("data", 5));
    prepare(&disk.volumes, &data, 1).unwrap();
    disk.pass(&view(1, &[&data], &[]));
    assert_eq!(disk.volumes.presence(&data).unwrap(), Presence::New);
}

#[test]
fn absent_volume_from_before_the_ledger_is_not_new() {
    let disk = Disk::new();
    disk.volumes.begin_ledger(10, disk.now).unwrap();
    disk.volumes.begin_ledger(50, disk.now).unwrap();

    assert_eq!(disk.volumes.presence(&record("old", 10)).unwrap(), Presence::Unrecorded);
    assert_eq!(disk.volumes.presence(&record("new", 11)).unwrap(), Presence::New);
}

#[test]
fn deleted_volume_returns_from_the_trash_in_place_of_its_namesake() {
    let (disk, first, second) = (Disk::new(), record("data", 5), record("data", 9));
    disk.write(&first, "first");
    disk.pass(&view(1, &[], &[&first]));
    assert_eq!(disk.read(&first), None);
    disk.write(&second, "second");

    assert!(disk.pass(&view(1, &[&first], &[&second])).is_empty());
    assert_eq!(disk.read(&first).unwrap(), "first");

    // A start may come before the next pass.
    prepare(&disk.volumes, &second, 1).unwrap();
    assert_eq!((disk.read(&second).unwrap(), disk.trash().len()), ("second".to_owned(), 1));
}

#[test]
fn purged_volume_leaves_nothing_on_disk() {
    for was_in_trash in [false, true] {
        let (disk, data) = (Disk::new(), record("data", 5));
        disk.write(&data, "rows");
        disk.pass(&view(1, &[&data], &[]));
        if was_in_trash {
            disk.pass(&view(1, &[], &[&data]));
        }

        disk.pass(&view(1, &[], &[]));

        for dir in ["volumes/.trash", "volume-ledger"] {
            assert_eq!(fs::read_dir(disk.dir.path().join(dir)).unwrap().count(), 0, "{dir}");
        }
        assert_eq!(disk.read(&data), None);
    }
}

#[test]
fn trash_expires_after_a_week() {
    let (mut disk, data) = (Disk::new(), record("data", 5));
    let view = view(1, &[], &[&data]);
    disk.write(&data, "rows");
    disk.pass(&view);

    disk.now = disk.now.saturating_add(HELD_FOR);
    disk.pass(&view);
    assert_eq!(disk.trash(), ["data"]);

    disk.now = disk.now.saturating_add(Duration::from_secs(1));
    disk.pass(&view);
    assert!(disk.trash().is_empty());
}

#[test]
fn disk_pressure_evicts_the_oldest_deleted_volumes_only() {
    let mut disk = Disk::new();
    let [unknown, older, newer] =
        [("unknown", 5), ("older", 6), ("newer", 7)].map(|(name, at)| record(name, at));
    for record in [&unknown, &older, &newer] {
        disk.write(record, "rows");
    }
    // The cluster was restored from a backup that lacks one of them.
    disk.pass(&view(2, &[&older, &newer], &[]));
    disk.now = disk.now.saturating_add(Duration::from_secs(1));
    disk.pass(&view(2, &[&newer], &[&older]));
    disk.now = disk.now.saturating_add(Duration::from_secs(1));

    disk.pass_with(&view(2, &[], &[&older, &newer]), || disk.trash().len() > 2);

    assert_eq!(disk.trash(), ["unknown", "newer"]);
    assert_eq!(disk.volumes.presence(&older).unwrap(), Presence::Missing);
}

#[test]
fn disk_pressure_takes_no_volume_whose_loss_would_not_help() {
    assert_eq!(super::useful_bytes_min(&[3], 1000), None);
    assert_eq!(super::useful_bytes_min(&[3, 4000], 1000), Some(100));
    assert_eq!(super::useful_bytes_min(&[20; 50], 1000), Some(2));
    // Only inodes are short.
    assert_eq!(super::useful_bytes_min(&[3], 0), Some(0));
}

#[test]
fn protected_volume_outlasts_pressure_and_age_until_it_is_purged() {
    let mut disk = Disk::new();
    let data = record("protected", 5);
    disk.write(&data, "rows");
    disk.pass_with(&view(1, &[], &[&data]), || true);

    disk.now = disk.now.saturating_add(HELD_FOR * 2);
    disk.pass_with(&view(1, &[], &[&data]), || true);
    disk.volumes.empty_trash(disk.now).unwrap();
    disk.volumes.purge(&disk.volumes.list_trash().unwrap()[0]).unwrap();
    assert_eq!(disk.trash(), ["protected"]);

    disk.pass(&view(1, &[], &[]));
    assert!(disk.trash().is_empty());
}

#[test]
fn only_deleted_volumes_expire_after_a_cluster_restore() {
    let mut disk = Disk::new();
    let protected = record("protected", 5);
    let deleted = record("deleted", 6);
    let live = record("live", 7);
    for record in [&protected, &deleted, &live] {
        disk.write(record, "rows");
    }
    disk.pass(&view(1, &[&live], &[&protected, &deleted]));

    for _ in 0..3 {
        disk.now = disk.now.saturating_add(HELD_FOR);
        disk.pass(&view(2, &[], &[]));
        disk.now = disk.now.saturating_add(Duration::from_secs(1));
    }

    assert_eq!(disk.trash(), ["protected", "live"]);
}

/// `record` after its app was given the name `app` at log index `index`.
fn renamed(record: &VolumeRecord, app: &str, index: u64) -> VolumeRecord {
    let mut record = record.clone();
    record.former_apps.push((record.key.app.app.clone(), record.modified));
    (record.key.app.app, record.modified) = (AppName::new(app).unwrap(), index);
    record
}

#[test]
fn volume_follows_its_renames_even_if_the_old_name_is_used_first() {
    for is_reused_first in [false, true] {
        let (disk, old, later) = (Disk::new(), record("data", 5), record("data", 30));
        disk.write(&old, "kept");
        let new = renamed(&renamed(&old, "store", 10), "mall", 20);

        if is_reused_first {
            disk.write(&later, "other");
        }
        assert_eq!(disk.pass(&view(1, &[&new, &later], &[])), BTreeSet::new());
        assert_eq!(disk.read(&new).as_deref(), Some("kept"));
        assert_eq!(disk.read(&later).as_deref(), is_reused_first.then_some("other"));
        assert_eq!(disk.volumes.claim(&new.key).unwrap(), Some(Claim::of(&new, 1)));
    }
}

#[test]
fn missing_volume_stays_missing_after_a_rename() {
    let (disk, old) = (Disk::new(), record("data", 5));
    disk.write(&old, "lost");
    disk.pass(&view(1, &[&old], &[]));
    fs::remove_dir_all(disk.volumes.folder(&old.key)).unwrap();

    let new = renamed(&old, "store", 10);
    for _ in 0..2 {
        assert_eq!(disk.pass(&view(1, &[&new], &[])), BTreeSet::from([new.key.clone()]));
    }
}
