//! Records from other versions: older ones stay readable, and newer ones are reported as newer.

use super::super::hub::View;
use super::super::open::open_store;
use super::super::storage::disk::{Disk, Name, Op};
use super::super::storage::envelope::{Kind, seal};
use super::super::storage::parts::Parts;
use super::super::storage::snapshot;
use super::super::types::{LeaderId, LogId, Vote, log_id_to_wire, open_entry};
use super::super::{Config, Error, open};
use super::support::deploy;
use crate::storage::watermark::{Known, Watermark};
use bytes::Bytes;
use nodectl_model::command::Action;
use nodectl_proto::v1;
use openraft::EntryPayload;
use openraft::vote::{RaftLeaderId, RaftVote};
use std::fs;
use std::path::{Path, PathBuf};

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/store-v1")
}

/// Log entries, one command of each kind among them, in the order of the log.
fn fixture_records() -> Vec<(u64, Bytes)> {
    let mut found: Vec<(u64, Bytes)> = fs::read_dir(fixtures().join("log"))
        .expect("the fixtures")
        .map(|entry| entry.expect("an entry").path())
        .map(|path| {
            let index = path.file_stem().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
            (index.expect("named by its index"), fs::read(&path).expect("readable").into())
        })
        .collect();
    found.sort();
    found
}

fn replay(records: &[(u64, Bytes)]) -> View {
    let mut view = View::default();
    for (index, record) in records {
        let entry = open_entry(*index, record).expect("readable");
        if let EntryPayload::Normal(command) = entry.payload {
            let (outcome, events) = view.state.apply(*index, &command.decode().expect("known"));
            assert_eq!((outcome.result, outcome.refused), (None, 0), "entry {index}");
            events.into_iter().for_each(|event| view.events.push(event));
        }
    }

    view
}

/// An old log must always produce the same state, even after `apply` gains features; `feature_level` ensures
/// this. The old snapshot holds that state.
#[test]
fn v1_log_and_snapshot_yield_the_same_state() {
    let view = replay(&fixture_records());
    let path = fixtures().join("state.snapshot");
    let bytes = fs::read(&path).expect("readable");
    let hash = *blake3::hash(&bytes).as_bytes();
    let file = snapshot::SnapshotFile { path, size_bytes: bytes.len() as u64, hash };
    let applied = snapshot::read(&file, &Default::default()).expect("readable");
    assert_eq!(applied.view.state, view.state);
    assert!(applied.view.events.iter().eq(view.events.iter()));

    let state = &view.state;
    let sizes = [state.apps.len(), state.releases.len(), state.nodes.len(), state.images.len()];
    assert_eq!((sizes, state.instances().count(), view.events.iter().count()), ([2, 3, 1, 1], 2, 30));
}

const STORE_ID: &str = "0000000000000000000000000000002a";

fn marked() -> Known {
    let leader = LeaderId::new(3, 1);
    Known { last: Some(LogId::new(leader, 31)), vote: Some(Vote::from_leader_id(leader, true)) }
}

#[test]
fn v1_mark_file_is_readable() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("mark");
    fs::copy(fixtures().join("mark"), &path).expect("copied");
    assert_eq!(Watermark::open(&path, STORE_ID).expect("sound").known, marked());
    assert!(Watermark::open(&path, "another").is_err());
}

#[test]
fn v1_metadata_records_are_readable() {
    let dir = tempfile::tempdir().expect("a folder");
    let disk = Parts::open(dir.path(), 1, 1 << 20, false, &Default::default()).expect("a disk").disk;
    let read = |name: &str| Bytes::from(fs::read(fixtures().join(name)).expect("readable"));
    for name in [Name::Identity, Name::Vote, Name::Committed, Name::Purged, Name::Snapshots] {
        disk.write(&[Op::Put { name, record: read(name.as_str()) }]).expect("written");
    }

    let index = |id: Option<v1::LogId>| id.map(|id| id.index);
    use super::super::storage::recover::named;

    let identity: v1::StoreIdentity =
        named(&disk, Name::Identity, Kind::Identity).expect("read").expect("there");
    assert_eq!((identity.raft_id, identity.created_at_ms), (1, 1_700_000_000_000));

    let vote: v1::Vote = named(&disk, Name::Vote, Kind::Vote).expect("read").expect("there");
    assert_eq!((vote.committed, vote.leader.map(|l| (l.term, l.raft_id))), (true, Some((3, 1))));
    let committed: v1::CommittedRecord =
        named(&disk, Name::Committed, Kind::Committed).expect("read").expect("there");
    assert_eq!(index(committed.log_id), Some(17));

    let purged: v1::PurgedRecord = named(&disk, Name::Purged, Kind::Purged).expect("read").expect("there");
    assert_eq!(index(purged.log_id), Some(5));
    let pointers: v1::SnapshotPointers =
        named(&disk, Name::Snapshots, Kind::SnapshotPointers).expect("read").expect("there");
    assert_eq!(pointers.snapshots.len(), 1);
}

fn sealed(entry: v1::StoredEntry) -> Op {
    let index = entry.id.as_ref().map_or(0, |id| id.index);
    Op::PutEntry { index, record: seal(Kind::Entry, &index.to_be_bytes(), &entry).into() }
}

/// Appends an entry from an unknown version to a closed store, and returns the error from opening it.
async fn store_with(dir: &Path, payload: Option<v1::stored_entry::Payload>) -> Error {
    let store = open(Config::new(dir)).await.expect("a new store");
    store.propose("test", deploy("shop", 1, 100)).await.expect("deployed");
    store.shutdown().await;

    let opened = open_store(&Config::new(dir)).expect("sound");
    let last = opened.recovered.index.last.expect("entries");
    let mut id = log_id_to_wire(&last);
    id.index += 1;
    opened.disk.write(&[sealed(v1::StoredEntry { id: Some(id), payload })]).expect("written");
    opened.disk.sync().expect("synced");
    drop(opened);
    match open(Config::new(dir)).await {
        Ok(_) => panic!("opened with an entry that it can't know"),
        Err(e) => e,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_command_halts_the_node_with_upgrade_advice() {
    let dir = tempfile::tempdir().expect("a folder");
    // Field 999 of `Command`: an action unknown to this version.
    let command = Bytes::from_static(&[0x08, 0x01, 0xba, 0x3e, 0x00]);
    let error = store_with(dir.path(), Some(v1::stored_entry::Payload::Command(command))).await;
    let text = error.to_string();
    assert!(matches!(error, Error::Newer { .. }), "{text}");
    assert!(text.contains("command that is not known here"), "{text}");
    assert!(text.contains("or newer with this data directory"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_kind_of_entry_halts_the_node() {
    let dir = tempfile::tempdir().expect("a folder");
    let error = store_with(dir.path(), None).await;
    assert!(matches!(error, Error::Newer { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn incompatible_store_version_is_rejected_unmodified() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open(Config::new(dir.path())).await.expect("a new store");
    store
        .propose("test", Action::InitCluster { cluster_id: 1, timing: Default::default() })
        .await
        .expect("made");
    store.shutdown().await;

    for (format, version, advice) in
        [(9, "9.1.0", "start nodectl 9.1.0 or newer"), (1, "0.0.9", "start that version")]
    {
        let other = format!("store format {format}\nwritten by nodectl {version}\n");
        fs::write(dir.path().join("version"), &other).expect("written");
        let error = match open(Config::new(dir.path())).await {
            Ok(_) => panic!("opened"),
            Err(e) => e.to_string(),
        };
        assert!(error.contains(advice), "{error}");
        assert_eq!(fs::read_to_string(dir.path().join("version")).expect("there"), other);
    }
}
