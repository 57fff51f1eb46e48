//! The disk fills up while the store runs, and the store restarts while it is full. Startup reports the full
//! disk until there is space, and no acknowledged write is lost.

use super::super::{Config, open};
use super::support::{app_key, deploy};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use std::path::Path;

const DISK: &str = "size=24m,mode=0700";

/// Mounts a small disk in a mount namespace that lasts as long as this thread and those it starts.
fn small_disk(at: &Path) -> nix::Result<()> {
    unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_FS)?;
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none)?;
    mount(Some("small"), at, Some("tmpfs"), MsFlags::empty(), Some(DISK))
}

#[test]
fn full_disk_and_restart_lose_no_acknowledged_writes() {
    if !crate::skipped::has_root() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let at = dir.path().to_owned();
    let done = std::thread::spawn(move || match small_disk(&at) {
        Err(e) => panic!("a small disk could not be mounted: {e}"),
        Ok(()) => {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
            runtime.expect("a runtime").block_on(fill_and_start_again(&at));
        }
    });
    done.join().expect("it holds");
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
            let app = app_key(&format!("round-{round}-{n}"));
            store
                .propose(
                    "test",
                    nodectl_model::command::Action::RemoveApp { app: app.clone(), volumes: false },
                )
                .await
                .expect("removed");

            let forget = nodectl_model::command::ChangeKind::ForgetApp { app };
            let changes = vec![nodectl_model::command::Change { expects: Vec::new(), kind: forget }];
            let term = store.metrics().term;
            let action = nodectl_model::command::Action::Apply { term, changes };
            store.propose("test", action).await.expect("forgotten");
        }
        store.shutdown().await;
    }
}
