//! Commands, data directories, snapshots and backups that released versions wrote still open whole.

use super::{RELEASES, Release, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6};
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

fn unpack(release: Release) -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let archive = flate2::read::GzDecoder::new(File::open(release.fixture("data.tar.gz")).unwrap());
    tar::Archive::new(archive).unpack(directory.path()).unwrap();
    directory
}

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
    for (release, kind_count) in [(V0_1, 36), (V0_2, 44), (V0_3, 47), (V0_4, 48), (V0_5, 49), (V0_6, 50)] {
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
    for (release, app_count) in [(V0_1, 3), (V0_2, 4), (V0_3, 4), (V0_4, 5), (V0_5, 4), (V0_6, 3)] {
        let directory = unpack(release);
        let state = nodectl_raft::examine(&directory.path().join("server/raft")).unwrap().view.state;

        let mut expected = backed_up(directory.path()).state;
        if matches!(release.feature_level, 2..=4 | 6) {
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
        let directory = unpack(release);
        let restored = nodectl_raft::examine(&directory.path().join("restored/raft")).unwrap().view.state;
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
    let directory = unpack(V0_5);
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
    let directory = unpack(V0_6);
    let state = nodectl_raft::examine(&directory.path().join("server/raft")).unwrap().view.state;
    let app = state.apps.keys().find(|key| key.app.as_str() == "notes-store").unwrap();

    let start = Action::SetStopped { app: app.clone(), stopped: false };
    let refusal = state.check_holds(&start, &Default::default()).unwrap_err().to_string();

    assert!(refusal.contains("operation b2c69d0be026 (project-backup of notes)"), "{refusal}");
    assert!(state.apps[app].stopped);
    assert_eq!(state.tenant_usage(&app.tenant).instances, 3, "the suspended app keeps its quota");
}

/// The fixtures' images are for amd64.
#[cfg(target_arch = "x86_64")]
mod running {
    use super::super::interfaces::assert_keeps_json_output;
    use super::super::{is_level_raised, wait_for_new_level};
    use super::*;
    use crate::harness::{Disk, HTTP, Node, get, on_own_network, text, wait_for};
    use crate::stage::SOON;
    use std::sync::{Mutex, PoisonError};

    /// The nodes of 0.2 and 0.3 have the same ids, and so the same cgroups and directories in `/run`.
    static SHARED_NODE_IDS: Mutex<()> = Mutex::new(());

    #[test]
    fn nodes_of_0_1_start_and_new_fields_wait_for_all_of_them() {
        on_own_network(|| {
            let directory = unpack(V0_1);
            let manifest = directory.path().join("nodectl.toml");
            fs::write(&manifest, "app = 'new'\nimage = 'pause:1'\n[process.main]\nuser = '1000'\n").unwrap();
            let deploy = ["deploy", "-f", manifest.to_str().unwrap()];

            let server = start(&directory.path().join("server"));
            let refusal = text(&server.run(&deploy).stderr);
            assert!(refusal.contains("worker to nodectl 0.2 or later"), "{refusal}");

            let worker = start(&directory.path().join("worker"));
            wait_for_new_level(&server);
            server.ok(&deploy);
            assert_database_is_intact(&server, &worker);
            assert_exports_change_nothing(&server, &["db", "jobs"]);
        });
    }

    #[test]
    fn nodes_of_0_2_start_and_the_feature_level_waits_for_all_of_them() {
        let _turn = SHARED_NODE_IDS.lock().unwrap_or_else(PoisonError::into_inner);
        on_own_network(|| {
            let directory = unpack(V0_2);

            let server = start(&directory.path().join("server"));
            assert_features_of_0_2_are_intact(&server);
            assert!(!is_level_raised(&server));
            let export = directory.path().join("audit.jsonl");
            fs::write(&export, server.run(&["audit", "--limit", "0", "-o", "json"]).stdout).unwrap();

            let worker = start(&directory.path().join("worker"));
            wait_for_new_level(&server);
            server.ok(&["audit", "verify", export.to_str().unwrap()]);
            assert_database_is_intact(&server, &worker);
            assert_shop_serves();
            assert_keeps_json_output(V0_2, &server);
            assert_exports_change_nothing(&server, &["db", "shop", "jobs"]);
        });
    }

    #[test]
    fn a_backup_of_0_2_restores_its_images_and_volumes() {
        on_own_network(|| {
            let directory = unpack(V0_2);
            let command = format!(
                "restore {0}/full.nodectl-backup --recovery-key-file {0}/recovery-key --name restored \
                 --listen 127.0.0.1:7400 --advertise 127.0.0.1:7400 --hop 127.0.0.1:7401 --http {HTTP}",
                directory.path().display()
            );

            let node = Node::start_as(&command.split(' ').collect::<Vec<_>>());

            assert_features_of_0_2_are_intact(&node);
            assert_database_is_intact(&node, &node);
            assert_shop_serves();
        });
    }

    #[test]
    fn nodes_of_0_3_start_with_their_edits_logs_and_backups() {
        let _turn = SHARED_NODE_IDS.lock().unwrap_or_else(PoisonError::into_inner);
        on_own_network(|| {
            let directory = unpack(V0_3);
            let server = start(&directory.path().join("server"));
            let worker = start(&directory.path().join("worker"));
            wait_for("the new feature level", SOON, || {
                let events = server.ok(&["events", "-A"]);
                events.contains("feature level raised to 7").then_some(()).ok_or(events)
            });

            assert_features_of_0_2_are_intact(&server);
            assert_database_is_intact(&server, &worker);
            assert_shop_serves();
            assert_eq!(get("edited.test", "/").unwrap().status, 200);
            assert!(server.ok(&["app", "export", "shop"]).contains("memory = \"24MB\""));
            let logs = server.ok(&["logs", "main", "--since", "2026-12-28"]);
            assert!(logs.contains("database system is ready to accept connections"), "{logs}");

            server.ok(&["backups", "set", "--store", directory.path().join("store").to_str().unwrap()]);
            server.ok(&["backups", "run"]);
            server.ok(&["backups", "run", "--cluster"]);
            server.ok(&["backups", "verify"]);
            assert_keeps_json_output(V0_3, &server);
        });
    }

    #[test]
    fn a_store_of_0_3_restores_its_cluster_volumes_and_postgres_archive() {
        let Some(postgres) = crate::postgres_image::archive() else { return };
        on_own_network(move || {
            let directory = unpack(V0_3);
            let command = format!(
                "restore --from {0}/store --recovery-key-file {0}/recovery-key --name restored \
                 --listen 127.0.0.1:7400 --advertise 127.0.0.1:7400 --hop 127.0.0.1:7401 --http {HTTP}",
                directory.path().display()
            );

            let node = Node::start_as(&command.split(' ').collect::<Vec<_>>());

            assert_features_of_0_2_are_intact(&node);
            assert_database_is_intact(&node, &node);
            assert_shop_serves();

            node.ok(&["image", "load", postgres.to_str().unwrap()]);
            let restore = ["db", "restore", "main", "--image", crate::postgres_image::TAG];
            node.ok(&[&restore[..], &["--name", "early", "--at", "2026-12-28 23:56:40.696497+00"]].concat());
            node.ok(&restore);
            let rows = |name| node.ok(&["db", "connect", name, "-Atc", "select n from rows order by n"]);
            assert_eq!((rows("early"), rows("main")), ("1\n2\n".into(), "1\n2\n3\n".into()));
        });
    }

    #[test]
    fn nodes_of_0_4_start_with_their_rotated_keys_template_synced_volume_and_database_settings() {
        on_own_network(|| {
            let directory = unpack(V0_4);
            let server = start(&directory.path().join("server"));
            assert!(!is_level_raised(&server));
            let worker = start(&directory.path().join("worker"));
            wait_for_new_level(&server);

            // The worker joined, and its secret was stored, before the rotation.
            assert_eq!(server.json(&["cluster", "rotate-keys", "--status"])["phase"], "done");
            assert_database_is_intact(&server, &worker);

            assert_eq!(server.ok(&["db", "set", "main"]), "max_connections=42\nwork_mem=16MB\n");
            assert!(server.ok(&["app", "export", "shop"]).contains("memory = \"24MB\""));
            assert_template_keeps_its_values(&server, directory.path());
            assert_synced_volume_keeps_writes(&server, directory.path());
            assert_keeps_json_output(V0_4, &server);
        });
    }

    #[test]
    fn nodes_of_0_5_finish_their_running_restore_and_keep_the_project_and_the_standby() {
        on_own_network(|| {
            let directory = unpack(V0_5);
            let _store = mount_store(directory.path());
            let operation = fs::read_to_string(directory.path().join("operation")).unwrap();

            let server = start(&directory.path().join("server"));
            let recorded_round = standby_round(&server);
            assert!(recorded_round.is_some());
            let worker = start(&directory.path().join("worker"));
            wait_for_new_level(&server);

            server.ok(&["operation", "watch", &operation]);
            let note = directory.path().join("note");
            server.ok(&["cp", "notes-store:/notes/note", note.to_str().unwrap()]);
            assert_eq!(fs::read_to_string(note).unwrap(), "before the backup\n");
            assert_template_keeps_its_values(&server, directory.path());

            assert_database_is_intact(&server, &worker);
            wait_for("a new round of the standby", SOON, || match standby_round(&server) {
                round if round > recorded_round => Ok(()),
                _ => Err(server.ok(&["why", "db"])),
            });
            assert_keeps_json_output(V0_5, &server);
        });
    }

    #[test]
    fn nodes_of_0_6_resume_their_suspended_app_and_keep_the_subnets_and_the_outside_service() {
        on_own_network(|| {
            let directory = unpack(V0_6);
            let _store = mount_store(directory.path());
            let server = start(&directory.path().join("server"));
            assert!(!is_level_raised(&server));
            let worker = start(&directory.path().join("worker"));
            wait_for_new_level(&server);

            server.ok(&["operation", "watch", "b2c69d0be026"]);
            let note = directory.path().join("note");
            server.ok(&["cp", "notes-store:/notes/note", note.to_str().unwrap()]);
            assert_eq!(fs::read_to_string(note).unwrap(), "before the backup\n");

            let subnets = server.json(&["cluster", "subnet", "ls"]);
            assert_eq!(subnets["pools"], serde_json::json!(["10.64.0.0/16"]));
            assert_eq!(subnets["subnets"]["server"], "10.64.0.0/22");
            assert_eq!(subnets["subnets"]["worker"], "10.64.4.0/22");
            wait_for_body("legacy.test", "ok\n");
            assert_database_is_intact(&server, &worker);
            assert_keeps_json_output(V0_6, &server);
        });
    }

    #[test]
    fn trial_directory_of_0_6_serves_its_site() {
        on_own_network(|| {
            let directory = unpack(V0_6);
            let mut node = Node::stopped();
            fs::rename(directory.path().join("trial"), &node.data).unwrap();

            node.start_by(&["dev", "--trial", "--http", HTTP, "--https", "off"]);

            wait_for_body("site.localhost", "trial page\n");
        });
    }

    fn wait_for_body(host: &str, expected: &str) {
        wait_for(host, SOON, || match get(host, "/") {
            Ok(response) if response.body_text() == expected => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }

    /// Puts the fixture's backup store at the absolute path that its state has.
    fn mount_store(fixture: &Path) -> Disk {
        let mnt = Disk::at(Path::new("/mnt"), 1 << 20);
        std::os::unix::fs::symlink(fixture.join("store"), mnt.path().join("store")).unwrap();
        mnt
    }

    /// The moment that the standby of `db` holds.
    fn standby_round(server: &Node) -> Option<u64> {
        let volumes = server.json(&["volume", "ls"]);
        volumes["volumes"].as_array().unwrap().iter().find_map(|volume| volume["standby_at_ms"].as_u64())
    }

    /// The project `notes` runs with its generated password, and deploying its template again changes nothing.
    fn assert_template_keeps_its_values(server: &Node, fixture: &Path) {
        let environment = wait_for("the template's container", SOON, || {
            let pids = server.processes().into_keys();
            pids.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/environ")).ok())
                .find(|environment| environment.contains("NODECTL_APP=notes-web\0"))
                .ok_or_else(|| server.ok(&["status", "notes-web"]))
        });
        let password = fs::read_to_string(fixture.join("template-password")).unwrap();
        assert!(environment.contains(&format!("PASSWORD={}\0", password.trim())), "{environment}");
        assert!(environment.contains("GREETING=hello\0"), "{environment}");

        server.ok(&["deploy", "--template", "fixtures/notes"]);

        let history = server.json(&["releases", "-a", "notes-web"]);
        assert_eq!(history["releases"].as_array().unwrap().len(), 1, "{history}");
    }

    /// A deploy of `site` replaces only the file that changed in the source.
    fn assert_synced_volume_keeps_writes(server: &Node, fixture: &Path) {
        fs::write(fixture.join("site/index.html"), "two\n").unwrap();

        server.ok(&["deploy", "-f", fixture.join("site.toml").to_str().unwrap()]);

        let copy = fixture.join("copy");
        server.ok(&["cp", "site:/site/.", copy.to_str().unwrap()]);
        for (name, expected) in
            [("index.html", "two\n"), ("edited.txt", "written\n"), ("upload.txt", "written\n")]
        {
            assert_eq!(fs::read_to_string(copy.join(name)).unwrap(), expected, "{name}");
        }
    }

    fn start(data: &Path) -> Node {
        let mut node = Node::stopped();
        fs::rename(data, &node.data).unwrap();
        node.start_by(&["node", "run"]);
        node
    }

    /// The app `db` runs on `node`, with its volume and its secret.
    fn assert_database_is_intact(server: &Node, node: &Node) {
        let root = wait_for("the database's container", SOON, || {
            let mut roots = node.processes().into_keys().map(|pid| format!("/proc/{pid}/root"));
            roots
                .find(|root| Path::new(root).join("data/table").exists())
                .ok_or_else(|| server.ok(&["status", "db"]))
        });

        assert_eq!(fs::read_to_string(format!("{root}/data/table")).unwrap(), "row\n");
        assert_eq!(fs::read_to_string(format!("{root}/run/secrets/password")).unwrap(), "fixture-value");
    }

    fn assert_exports_change_nothing(server: &Node, apps: &[&str]) {
        let manifest = server.data.with_file_name("exported.toml");
        for app in apps {
            fs::write(&manifest, server.ok(&["app", "export", app])).unwrap();
            let plan = server.ok(&["plan", "-f", manifest.to_str().unwrap()]);
            assert!(plan.contains("no changes"), "{plan}");
        }
    }

    /// The app `shop` serves, with the options of its route.
    fn assert_shop_serves() {
        let response = wait_for("the shop", SOON, || match get("shop.test", "/") {
            Ok(response) if response.status == 200 => Ok(response),
            other => Err(format!("{other:?}")),
        });

        assert!(response.head.to_lowercase().contains("x-fixture: 0.2"), "{}", response.head);
    }

    fn assert_features_of_0_2_are_intact(server: &Node) {
        for (command, expected) in [
            ("tenant ls", "billing"),
            ("job ls -a jobs", "report"),
            ("alert receiver ls", "hook"),
            ("cert ls", "secure.test"),
            ("network group ls", "192.0.2.0/24"),
            ("network ls --tenant billing", "default/shop"),
            ("key ls", "fixture-key"),
            ("config show -a shop", "BILLING_API_URL"),
        ] {
            let output = server.ok(&command.split(' ').collect::<Vec<_>>());
            assert!(output.contains(expected), "`{command}` lacks {expected}: {output}");
        }
    }
}
