//! Commands, data directories, snapshots and backups that released versions wrote still open whole.

use super::{RELEASES, Release, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8};
use nodectl_controller::history;
use nodectl_controller::vault;
use nodectl_model::command::{Action, Command};
use nodectl_proto::backup;
use nodectl_proto::v1;
use prost::Message;
use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;

/// The backup's state, which must encode to the same bytes again.
fn backed_up(directory: &Path) -> nodectl_raft::View {
    let key = fs::read_to_string(directory.join("recovery-key")).unwrap().trim().parse().unwrap();
    let sealed = backup::Sealed::read(File::open(directory.join("cluster.nodectl-backup")).unwrap()).unwrap();
    let (mut stored, mut rewritten) = (Vec::new(), Vec::new());
    sealed.open(&key).unwrap().body.read_to_end(&mut stored).unwrap();
    let view = nodectl_raft::read_view(&stored[..]).unwrap();
    nodectl_raft::write_view(&mut rewritten, &view).unwrap();
    assert!(rewritten == stored, "reading the backup dropped or added a field");
    view
}

fn last_command(release: Release) -> Command {
    let bytes = fs::read(release.fixture("commands.bin")).unwrap();
    let mut rest = &bytes[..];
    let commands = std::iter::from_fn(|| v1::Command::decode_length_delimited(&mut rest).ok());
    Command::try_from(commands.last().unwrap()).unwrap()
}

#[test]
fn every_command_decodes_and_encodes_to_the_same_bytes() {
    let mut kinds = HashSet::new();
    // The number of kinds up to and including each release.
    let kind_counts =
        [(V0_1, 36), (V0_2, 44), (V0_3, 47), (V0_4, 48), (V0_5, 49), (V0_6, 50), (V0_7, 50), (V0_8, 50)];
    for (release, kind_count) in kind_counts {
        let bytes = fs::read(release.fixture("commands.bin")).unwrap();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let start = rest;
            let stored = v1::Command::decode_length_delimited(&mut rest).unwrap();
            kinds.insert(std::mem::discriminant(stored.action.as_ref().unwrap()));

            let rewritten = v1::Command::from(&Command::try_from(stored.clone()).unwrap());
            assert_eq!(rewritten, stored);
            assert_eq!(rewritten.encode_length_delimited_to_vec(), start[..start.len() - rest.len()]);
        }
        assert_eq!(kinds.len(), kind_count, "{}", release.version);
    }
}

#[test]
fn the_wal_replays_to_the_state_in_the_backup() {
    for (release, app_count) in
        [(V0_1, 3), (V0_2, 4), (V0_3, 4), (V0_4, 5), (V0_5, 4), (V0_6, 3), (V0_7, 10), (V0_8, 15)]
    {
        let directory = release.unpack();
        let state = nodectl_raft::examine(&directory.path().join("server/raft"), None).unwrap().view.state;

        let mut expected = backed_up(directory.path()).state;
        if matches!(release.feature_level, 2..=4 | 6..=8) {
            // The log has one more command: the audit entry of the backup itself. 0.5 was killed before that.
            let _ = expected.apply(expected.index + 1, &last_command(release));
        }
        assert_eq!(state, expected, "{}", release.version);
        assert_eq!(state.feature_level, release.feature_level);
        assert_eq!((state.nodes.len(), state.apps.len()), (2, app_count));
        for release in state.releases.values() {
            assert_eq!(nodectl_api::content_hash(&release.image, &release.spec), release.hash);
        }

        let key =
            nodectl_pki::Keyring::open(&directory.path().join("server/keys")).unwrap().cluster_key().unwrap();
        let id = state.secrets.keys().find(|id| id.name.as_str() == "password").unwrap();
        assert_eq!(vault::Vault::new(key).open(&state, id, 1).unwrap().expose(), b"fixture-value");
    }
}

#[test]
fn the_snapshot_of_a_restored_server_holds_the_backup() {
    for release in RELEASES {
        let directory = release.unpack();
        let restored =
            nodectl_raft::examine(&directory.path().join("restored/raft"), None).unwrap().view.state;
        let original = backed_up(directory.path()).state;

        assert_eq!(restored.incarnation, original.incarnation + 1, "{}", release.version);
        assert!(restored.apps.keys().eq(original.apps.keys()));
        assert_eq!(
            (restored.releases, restored.configs, restored.secrets, restored.images),
            (original.releases, original.configs, original.secrets, original.images)
        );
    }
}

/// Reads the files directly, because a node answers only for the last 30 days.
#[test]
fn the_history_of_0_5_keeps_its_requests_and_events() {
    let directory = V0_5.unpack();
    let state = backed_up(directory.path()).state;
    let shop = state.apps.values().find(|app| app.key.app.as_str() == "shop").unwrap();
    let store = history::Store::new(directory.path().join("server/history"));

    for resolution in [history::Resolution::Fine, history::Resolution::Coarse] {
        let query = history::Query {
            subject: history::Subject::of(shop),
            from_ms: state.now.unix_ms - history::HOUR_MS,
            until_ms: state.now.unix_ms,
            resolution: Some(resolution),
            has_entries: true,
        };
        let excerpt = store.read(&query).unwrap();

        assert_eq!(excerpt.total().requests(), 25, "{resolution:?}");
        assert_eq!(excerpt.total().restarts, 1, "{resolution:?}");
        assert!(format!("{:?}", excerpt.entries).contains("SIGKILL"), "{:?}", excerpt.entries);
    }
}

#[test]
fn the_operation_of_0_6_holds_its_suspended_app() {
    let directory = V0_6.unpack();
    let state = nodectl_raft::examine(&directory.path().join("server/raft"), None).unwrap().view.state;
    let app = state.apps.keys().find(|key| key.app.as_str() == "notes-store").unwrap();

    let start = Action::SetStopped { app: app.clone(), stopped: false };
    let refusal = state.check_holds(&start, &Default::default()).unwrap_err().to_string();

    assert!(refusal.contains("operation b2c69d0be026 (project-backup of notes)"), "{refusal}");
    assert!(state.apps[app].stopped);
    assert_eq!(state.tenant_usage(&app.tenant).instances, 3, "the suspended app keeps its quota");
}

#[test]
fn the_log_and_the_snapshot_of_0_7_have_its_kept_layer() {
    let directory = V0_7.unpack();
    for store in ["server/raft", "restored/raft"] {
        let state = nodectl_raft::examine(&directory.path().join(store), None).unwrap().view.state;
        let media = state.apps.keys().find(|key| key.app.as_str() == "media").unwrap();

        // Not `kept_layers`, which leaves out those on the nodes that a restore has removed.
        let trash = state.trash.values().filter(|deleted| deleted.record.key.app == *media);
        let data = trash.flat_map(|deleted| &deleted.layer).flat_map(|layer| &layer.files.paths);
        let paths: Vec<&str> = data.map(|data| data.path.as_str()).collect();

        assert_eq!(paths, ["/app/uploads", "/var/lib/media"], "{store}");
    }
}
