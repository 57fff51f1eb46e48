//! A store with a key: its files reveal no value, and it opens only with that key.

use super::super::{Config, Handle, Seed, examine, open, seed};
use super::support::{app_key, deploy, set_image, until};
use nodectl_model::ClusterState;
use nodectl_model::cluster::features::{LEVEL_8, LEVEL_9};
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_pki::StorageKey;
use std::fs;
use std::path::Path;

/// Larger than a part of a snapshot.
const VALUE_BYTES: usize = 300_000;

fn key(number: u8) -> StorageKey {
    StorageKey::derive(&[number; 32])
}

fn config(dir: &Path, key: Option<StorageKey>) -> Config {
    Config { key, segment_bytes: 1 << 20, ..Config::new(dir) }
}

/// Whether a file below `dir` has the variable of a [`deploy`].
fn reveals_value(dir: &Path) -> bool {
    // A running store may delete a file meanwhile.
    let mut paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.any(|path| match fs::read(&path) {
        Ok(bytes) => memchr::memmem::find(&bytes, &[b'x'; 64]).is_some(),
        Err(_) => reveals_value(&path),
    })
}

fn value_bytes(state: &ClusterState, app: &str) -> usize {
    state.releases_of(&app_key(app)).next().expect("a release").spec.env["PAYLOAD"].len()
}

async fn take_snapshot(store: &Handle) {
    let index = store.view().state.index;
    store.start_snapshot().await;
    until("the snapshot", || store.metrics().snapshot_index >= Some(index)).await;
}

/// Leaves `shop` in a snapshot, and `blog` only in the log.
async fn fill(config: Config) {
    let store = open(config).await.unwrap();
    store.propose("test", Action::InitCluster { cluster_id: 7, timing: Default::default() }).await.unwrap();
    store.propose("test", Action::RaiseFeatureLevel { level: LEVEL_8 }).await.unwrap();
    store.propose("test", deploy("shop", 1, VALUE_BYTES)).await.unwrap();
    take_snapshot(&store).await;
    store.propose("test", deploy("blog", 2, 100)).await.unwrap();
    store.shutdown().await;
}

#[tokio::test]
async fn files_reveal_no_value_and_open_only_with_their_key() {
    let dir = tempfile::tempdir().unwrap();
    fill(config(dir.path(), Some(key(1)))).await;
    assert!(!reveals_value(dir.path()));

    for other in [None, Some(key(2))] {
        let error = examine(dir.path(), other).map(drop).unwrap_err().to_string();
        assert!(error.contains("is encrypted with a key that is not in"), "{error}");
    }

    // The list of snapshots is rebuilt from the encrypted files.
    fs::remove_dir_all(dir.path().join("names")).unwrap();
    let store = open(config(dir.path(), Some(key(1)))).await.unwrap();
    assert!(store.metrics().snapshot_index.is_some());
    store.propose("test", deploy("wiki", 3, 200)).await.unwrap();
    let state = store.view().state;
    store.shutdown().await;

    assert_eq!(["shop", "blog", "wiki"].map(|app| value_bytes(&state, app)), [VALUE_BYTES, 100, 200]);
    assert!(!reveals_value(dir.path()));
}

#[tokio::test]
async fn plain_store_stays_readable_without_a_key_below_level_9() {
    let dir = tempfile::tempdir().unwrap();
    fill(config(dir.path(), None)).await;
    assert!(reveals_value(dir.path()));

    let store = open(config(dir.path(), Some(key(1)))).await.unwrap();
    store.propose("test", deploy("wiki", 3, 200)).await.unwrap();
    take_snapshot(&store).await;
    store.shutdown().await;

    assert_eq!(value_bytes(&examine(dir.path(), None).unwrap().view.state, "wiki"), 200);
}

#[tokio::test]
async fn plain_files_are_replaced_at_level_9() {
    let dir = tempfile::tempdir().unwrap();
    fill(config(dir.path(), None)).await;

    let store = open(config(dir.path(), Some(key(1)))).await.unwrap();
    store.propose("test", Action::RaiseFeatureLevel { level: LEVEL_9 }).await.unwrap();
    for name in ["one", "two"] {
        store.propose("test", set_image(name)).await.unwrap();
        let index = store.view().state.index;
        until("a snapshot", || store.metrics().snapshot_index >= Some(index) || !reveals_value(dir.path()))
            .await;
    }
    until("the end of the plain files", || !reveals_value(dir.path())).await;
    store.shutdown().await;

    assert!(!reveals_value(dir.path()));
    let state = examine(dir.path(), Some(key(1))).unwrap().view.state;
    assert_eq!(["shop", "blog"].map(|app| value_bytes(&state, app)), [VALUE_BYTES, 100]);
}

#[tokio::test]
async fn seeded_store_has_the_values_under_the_key_of_its_own_node() {
    let old = tempfile::tempdir().unwrap();
    fill(config(old.path(), Some(key(1)))).await;
    let view = examine(old.path(), Some(key(1))).unwrap().view;

    let new = tempfile::tempdir().unwrap();
    let at = view.state.now;
    seed(new.path(), Seed { view, node: NodeId(1), address: String::new(), after: None, at, key: key(2) })
        .unwrap();

    assert!(!reveals_value(new.path()));
    assert_eq!(value_bytes(&examine(new.path(), Some(key(2))).unwrap().view.state, "shop"), VALUE_BYTES);
}
