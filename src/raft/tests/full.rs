//! The disk fills up while the store runs, and the store restarts while it is full. Startup reports the full
//! disk until there is space, and no acknowledged write is lost.

use super::super::{Config, Handle, open};
use super::support::{app_key, deploy, set_image, until};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nodectl_model::command::{Action, Change, ChangeKind};
use std::io::Read;
use std::path::Path;
use std::time::Duration;

const DISK: &str = "size=24m,mode=0700";

/// Mounts a small disk in a mount namespace that lasts as long as this thread and those it starts.
fn small_disk(at: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("small"), at, Some("tmpfs"), MsFlags::empty(), Some(DISK))
}

pub(super) fn on_small_disk(test: impl AsyncFnOnce(&Path) + Send + 'static) {
    if !crate::skipped::has_root() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let at = dir.path().to_owned();
    let done = std::thread::spawn(move || match small_disk(&at) {
        Err(e) => panic!("a small disk could not be mounted: {e}"),
        Ok(()) => {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
            runtime.expect("a runtime").block_on(test(&at));
        }
    });
    done.join().expect("it holds");
}

#[test]
fn full_disk_and_restart_lose_no_acknowledged_writes() {
    on_small_disk(fill_and_start_again);
}

#[test]
fn state_too_large_for_a_snapshot_can_still_be_deleted() {
    on_small_disk(async |at: &Path| {
        let config = Config { segment_bytes: 1 << 20, ..Config::new(at.join("raft")) };
        let store = open(config.clone()).await.expect("a new store");
        for n in 0..250 {
            store.propose("test", deploy(&format!("app-{n}"), n, 30_000)).await.expect("deployed");
        }
        store.shutdown().await;

        // The log takes 8 MiB, so less than 4 MiB are left for a snapshot of 7.5 MB.
        std::fs::write(at.join("filler"), vec![1; 12 << 20]).expect("space for it");
        let store = open(config).await.expect("the log has space");
        store.start_snapshot().await;
        for n in 0..250 {
            delete_app(&store, &format!("app-{n}")).await;
            assert!(n > 100 || store.metrics().snapshot_index.is_none());
        }

        until("the log is purged without another request", || store.metrics().log_bytes <= 2 << 20).await;
        store.shutdown().await;
    });
}

#[test]
fn older_snapshot_and_its_log_give_way_to_a_new_one() {
    on_small_disk(async |at: &Path| {
        let config = Config { segment_bytes: 1 << 20, ..Config::new(at.join("raft")) };
        let store = open(config.clone()).await.expect("a new store");
        for n in 0..5 {
            store.propose("test", deploy(&format!("app-{n}"), n, 900_000)).await.expect("deployed");
        }
        compact(&store).await;
        leave_free(at, 3 << 20);

        store_snapshot(&store).await;

        store.shutdown().await;
        let store = open(config).await.expect("reopened");
        assert_eq!(store.view().state.apps.len(), 5);
        store.shutdown().await;
    });
}

#[test]
fn store_starts_and_outgrows_a_segment_without_a_free_block() {
    on_small_disk(async |at: &Path| {
        let config = Config { segment_bytes: 1 << 20, ..Config::new(at.join("raft")) };
        open(config.clone()).await.expect("a new store").shutdown().await;

        let mut other = std::fs::File::create(at.join("other")).expect("created");
        for round in 0..3 {
            std::io::copy(&mut std::io::repeat(1), &mut other).expect_err("the disk fills");
            let store = open(config.clone()).await.expect("it starts");
            std::io::copy(&mut std::io::repeat(1), &mut other).expect_err("the disk fills");
            store.propose("test", deploy(&format!("app-{round}"), round, 450_000)).await.expect("deployed");
            store.shutdown().await;
        }

        other.set_len(0).expect("emptied");
        let store = open(config).await.expect("it starts with space");
        assert_eq!(store.view().state.apps.len(), 3);
        store.shutdown().await;
    });
}

pub(super) fn leave_free(at: &Path, free_bytes: u64) {
    let mut filler = std::fs::File::create(at.join("filler")).expect("created");
    let disk = nix::sys::statvfs::statvfs(at).expect("a disk");
    let size_bytes = disk.blocks_free() * disk.fragment_size() - free_bytes;
    std::io::copy(&mut std::io::repeat(1).take(size_bytes), &mut filler).expect("filled");
}

async fn fill_and_start_again(at: &Path) {
    let dir = at.join("raft");
    let config = Config { snapshot_every_entries: 40, segment_bytes: 1 << 20, ..Config::new(&dir) };
    let filler = at.join("filler");
    for round in 0..3u64 {
        // Each round fills the disk at a different point: between log segments, or within a snapshot.
        std::fs::write(&filler, vec![1; (9 << 20) + round as usize * 300_000]).expect("room for it");

        let store = open(config.clone()).await.expect("there is room to start");
        let mut acknowledged = 0;
        let refused = loop {
            let name = format!("round-{round}-{acknowledged}");
            match store.propose("test", deploy(&name, acknowledged, 30_000)).await {
                Ok(_) => acknowledged += 1,
                Err(e) => break e.to_string(),
            }
        };
        assert!(acknowledged > 10, "round {round}: {refused}");
        assert!(refused.contains("this server's disk is full"), "round {round}: {refused}");

        store.shutdown().await;
        for _ in 0..3 {
            match open(config.clone()).await {
                Ok(store) => store.shutdown().await,
                Err(e) => assert!(e.to_string().contains("disk is full"), "round {round}: {e}"),
            }
        }
        std::fs::remove_file(&filler).expect("removed");

        let store = open(config.clone()).await.expect("there is room again");
        for n in 0..acknowledged {
            let key = app_key(&format!("round-{round}-{n}"));
            assert!(store.view().state.app(&key).is_some(), "round {round}: {n} of {acknowledged} is gone");
        }

        for n in 0..acknowledged {
            delete_app(&store, &format!("round-{round}-{n}")).await;
        }
        compact(&store).await;
        store.shutdown().await;
    }
}

async fn delete_app(store: &Handle, name: &str) {
    let remove = Action::RemoveApp { app: app_key(name), volumes: false };
    let changes = vec![Change { expects: Vec::new(), kind: ChangeKind::ForgetApp { app: app_key(name) } }];
    for action in [remove, Action::Apply { term: store.metrics().term, changes }] {
        if let Err(error) = store.propose("test", action).await {
            let cause = store.engine().with_raft_state(|_| ()).await;
            panic!("{name} was not deleted: {error}: {cause:?}");
        }
    }
}

/// Replaces both retained snapshots, and checks that the log then gives its space back.
pub(super) async fn compact(store: &Handle) {
    store_snapshot(store).await;
    store_snapshot(store).await;
    until("the log is purged", || store.metrics().log_bytes <= 2 << 20).await;
}

async fn store_snapshot(store: &Handle) {
    store.propose("test", set_image("marker")).await.expect("written");
    let applied = store.view().state.index;
    let stored = async {
        // openraft drops the request while an earlier build runs.
        while store.metrics().snapshot_index < Some(applied) {
            store.start_snapshot().await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), stored).await.expect("a snapshot is stored");
}
