//! A snapshot is built in the background, while the leader sends another, the store shuts down or the disk
//! fills.

use super::super::open::{Parts, open_store};
use super::super::storage::snapshot::{self, Applied, SnapshotFile};
use super::super::types::{LeaderId, LogId, SnapshotMeta};
use super::super::{Config, open};
use super::full::{leave_free, on_small_disk};
use super::support::{deploy, until};
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;
use openraft::vote::RaftLeaderId;
use std::path::Path;

fn new_store(dir: &Path) -> Parts {
    let config = Config { segment_bytes: 1 << 20, snapshot_every_bytes: 1 << 20, ..Config::new(dir) };
    open_store(&config).and_then(|store| store.into_parts(&config)).expect("a new store")
}

fn state_at(index: u64) -> Applied {
    Applied { last: Some(LogId::new(LeaderId::new(1, 1), index)), ..Applied::default() }
}

/// Leaves a snapshot in the directory, as a finished transfer does.
fn receive(dir: &Path, index: u64) -> (SnapshotMeta, SnapshotFile) {
    let applied = state_at(index);
    (applied.meta(), snapshot::write(&dir.join("snapshots"), &applied, &Default::default()).expect("written"))
}

fn files(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir.join("snapshots")).expect("a directory");
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn finished_build_keeps_a_received_snapshot_until_it_is_installed() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = new_store(dir.path());
    let mut builder = store.machine.get_snapshot_builder().await;
    let (meta, file) = receive(dir.path(), 100);

    builder.build_snapshot().await.expect("built");

    store.machine.install_snapshot(&meta, file).await.expect("the received file still exists");
}

#[tokio::test]
async fn late_build_does_not_replace_a_newer_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = new_store(dir.path());
    let mut builder = store.machine.get_snapshot_builder().await;
    let (meta, file) = receive(dir.path(), 100);
    store.machine.install_snapshot(&meta, file).await.expect("installed");

    builder.build_snapshot().await.expect("no failure");

    let current = store.machine.get_current_snapshot().await.unwrap().expect("a snapshot");
    assert_eq!(current.meta.last_log_id.map(|id| id.index), Some(100));
}

#[tokio::test]
async fn older_snapshots_and_abandoned_transfers_are_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = new_store(dir.path());
    let abandoned = "snapshots/00000000000000000300-0000000001-received.snapshot.7.new";
    std::fs::write(dir.path().join(abandoned), "partial").unwrap();

    for index in [100, 200, 300] {
        let (meta, file) = receive(dir.path(), index);
        store.machine.install_snapshot(&meta, file).await.expect("installed");
    }

    let kept = ["00000000000000000200-0000000001.snapshot", "00000000000000000300-0000000001.snapshot"];
    assert_eq!(files(dir.path()), kept);
}

#[tokio::test]
async fn shutdown_waits_for_the_snapshot_in_progress() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(Config::new(dir.path())).await.expect("a new store");
    for n in 0..25 {
        store.propose("test", deploy(&format!("app-{n}"), n, 1_000_000)).await.expect("deployed");
    }
    store.start_snapshot().await;
    until("the snapshot has begun", || !files(dir.path()).is_empty()).await;

    store.shutdown().await;

    assert_eq!(open_store(&Config::new(dir.path())).expect("reopened").recovered.snapshots.len(), 1);
}

#[test]
fn retry_with_ample_space_keeps_two_snapshots() {
    on_small_disk(async |at: &Path| {
        let store = new_store(at);
        store.snapshots.build(state_at(100)).await.expect("built");
        leave_free(at, 0);
        store.snapshots.build(state_at(200)).await.expect("postponed");
        assert!(store.snapshots.is_postponed());

        std::fs::remove_file(at.join("filler")).unwrap();
        store.snapshots.build(state_at(200)).await.expect("built");

        assert_eq!(files(at).len(), 2);
        assert_eq!(store.snapshots.purge_up_to().map(|id| id.index), Some(100));
    });
}

#[test]
fn full_disk_keeps_the_older_snapshot_if_the_newest_is_damaged() {
    on_small_disk(async |at: &Path| {
        let store = new_store(at);
        store.snapshots.build(state_at(100)).await.expect("built");
        let (_, newest) = store.snapshots.build(state_at(200)).await.unwrap().expect("built");
        std::fs::write(newest.path, "damaged").unwrap();
        leave_free(at, 0);

        store.snapshots.build(state_at(300)).await.expect("postponed");

        assert_eq!(files(at).len(), 2);
        assert_eq!(store.snapshots.purge_up_to().map(|id| id.index), Some(100));
    });
}
