//! Commands, data directories, snapshots and backups that version 0.1.0 wrote still open whole.

use super::fixture;
use crate::harness::{Node, on_own_network, wait_for};
use crate::stage::SOON;
use nodectl::model::command::Command;
use nodectl::proto::v1;
use nodectl::{api, backup, pki, raft, vault};
use prost::Message;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

fn unpack() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let archive = flate2::read::GzDecoder::new(File::open(fixture("data.tar.gz")).unwrap());
    tar::Archive::new(archive).unpack(directory.path()).unwrap();
    directory
}

/// The backup's state, which must encode to the same bytes again.
fn backed_up(directory: &Path) -> raft::View {
    let key = fs::read_to_string(directory.join("recovery-key")).unwrap().trim().parse().unwrap();
    let sealed = backup::Sealed::read(File::open(directory.join("cluster.nodectl-backup")).unwrap()).unwrap();
    let (mut stored, mut rewritten) = (Vec::new(), Vec::new());
    sealed.open(&key).unwrap().body.read_to_end(&mut stored).unwrap();
    let view = raft::read_view(&stored[..]).unwrap();
    raft::write_view(&mut rewritten, &view).unwrap();
    assert!(rewritten == stored, "reading the backup dropped or added a field");
    view
}

#[test]
fn every_command_decodes_and_encodes_to_the_same_bytes() {
    let bytes = fs::read(fixture("commands.bin")).unwrap();
    let (mut rest, mut kinds) = (&bytes[..], HashSet::new());
    while !rest.is_empty() {
        let start = rest;
        let stored = v1::Command::decode_length_delimited(&mut rest).unwrap();
        kinds.insert(std::mem::discriminant(stored.action.as_ref().unwrap()));
        let rewritten = v1::Command::from(&Command::try_from(stored.clone()).unwrap());
        assert_eq!(rewritten, stored);
        assert_eq!(rewritten.encode_length_delimited_to_vec(), start[..start.len() - rest.len()]);
    }
    assert_eq!(kinds.len(), 36, "35 commands, one of which has two encodings");
}

#[test]
fn the_wal_replays_to_the_state_in_the_backup() {
    let directory = unpack();
    let state = raft::examine(&directory.path().join("server/raft")).unwrap().view.state;
    assert_eq!(state, backed_up(directory.path()).state);
    assert_eq!((state.feature_level, state.nodes.len(), state.apps.len()), (1, 2, 3));
    for release in state.releases.values() {
        assert_eq!(api::content_hash(&release.image, &release.spec), release.hash);
    }
    let key = pki::Keyring::open(&directory.path().join("server/keys")).unwrap().cluster_key().unwrap();
    let secret = vault::Vault::new(key).open(&state, state.secrets.keys().next().unwrap(), 1).unwrap();
    assert_eq!(secret.expose(), b"fixture-value");
}

#[test]
fn the_snapshot_of_a_restored_server_holds_the_backup() {
    let directory = unpack();
    let restored = raft::examine(&directory.path().join("restored/raft")).unwrap().view.state;
    let original = backed_up(directory.path()).state;
    assert_eq!(restored.incarnation, original.incarnation + 1);
    assert!(restored.apps.keys().eq(original.apps.keys()));
    assert_eq!(
        (restored.releases, restored.configs, restored.secrets, restored.images),
        (original.releases, original.configs, original.secrets, original.images)
    );
}

/// The fixture's image is for amd64.
#[cfg(target_arch = "x86_64")]
#[test]
fn a_server_and_a_worker_start_and_new_fields_wait_for_both() {
    on_own_network(|| {
        let directory = unpack();
        let start = |name: &str| {
            let mut node = Node::stopped();
            fs::rename(directory.path().join(name), &node.data).unwrap();
            node.start_by(&["node", "run"]);
            node
        };
        let manifest = directory.path().join("nodectl.toml");
        fs::write(&manifest, "app = 'new'\nimage = 'pause:1'\n[process.main]\nuser = '1000'\n").unwrap();
        let deploy = ["deploy", "-f", manifest.to_str().unwrap()];
        let server = start("server");
        let refusal = crate::harness::text(&server.run(&deploy).stderr);
        assert!(refusal.contains("worker to nodectl 0.2 or later"), "{refusal}");

        let worker = start("worker");
        wait_for("the new feature level", SOON, || match server.ok(&["events", "-A"]) {
            events if events.contains("feature level raised to 2") => Ok(()),
            events => Err(events),
        });
        server.ok(&deploy);
        let root = wait_for("the database's container", SOON, || {
            let mut roots = worker.processes().into_keys().map(|pid| format!("/proc/{pid}/root"));
            roots
                .find(|root| Path::new(root).join("data/table").exists())
                .ok_or_else(|| server.ok(&["status", "db"]))
        });
        assert_eq!(fs::read_to_string(format!("{root}/data/table")).unwrap(), "row\n");
        assert_eq!(fs::read_to_string(format!("{root}/run/secrets/password")).unwrap(), "fixture-value");
    });
}
