//! Nodes start on the data directories and backups of released versions.

use super::floor::{assert_accepts_changes, assert_refuses_changes};
use super::interfaces::assert_keeps_json_output;
use super::{
    RELEASES, Release, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, is_level_raised, wait_for_new_level,
};
use crate::harness::{BINARY, Disk, HTTP, Node, get, on_own_network, wait_for};
use crate::stage::SOON;
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

/// A few seconds after the last command in the log of 0.7.
const RECORDED_0_7_AT_S: i64 = 1_799_140_260;
/// The same for 0.8.
const RECORDED_0_8_AT_S: i64 = 1_799_478_028;

#[test]
fn nodes_of_0_1_start_and_changes_wait_for_all_of_them() {
    let _turn = take_turn(V0_1);
    on_own_network(|| {
        let directory = V0_1.unpack();
        let manifest = directory.path().join("nodectl.toml");
        fs::write(&manifest, "app = 'new'\nimage = 'pause:1'\n[process.main]\nuser = '1000'\n").unwrap();

        let server = start(&directory.path().join("server"));
        assert_refuses_changes(&server);

        let worker = start(&directory.path().join("worker"));
        wait_for_new_level(&server);
        server.ok(&["deploy", "-f", manifest.to_str().unwrap()]);
        assert_database_is_intact(&server, &worker);
        assert_exports_change_nothing(&server, &["db", "jobs"]);
    });
}

#[test]
fn nodes_of_0_2_start_and_the_feature_level_waits_for_all_of_them() {
    let _turn = take_turn(V0_2);
    on_own_network(|| {
        let directory = V0_2.unpack();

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
        assert_exports_change_nothing(&server, &["db", "shop", "jobs"]);
    });
}

#[test]
fn a_backup_of_0_2_restores_its_images_and_volumes() {
    on_own_network(|| {
        let directory = V0_2.unpack();

        let node = restore(directory.path(), "full.nodectl-backup");

        assert_features_of_0_2_are_intact(&node);
        assert_database_is_intact(&node, &node);
        assert_shop_serves();
    });
}

#[test]
fn nodes_of_0_3_start_with_their_edits_logs_and_backups() {
    let _turn = take_turn(V0_3);
    on_own_network(|| {
        let directory = V0_3.unpack();
        let server = start(&directory.path().join("server"));
        let worker = start(&directory.path().join("worker"));
        wait_for_new_level(&server);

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
    });
}

#[test]
fn a_store_of_0_3_restores_its_cluster_volumes_and_postgres_archive() {
    let Some(postgres) = crate::postgres_image::archive() else { return };
    on_own_network(move || {
        let directory = V0_3.unpack();

        let node = restore(directory.path(), "store");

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
        let directory = V0_4.unpack();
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
    });
}

#[test]
fn nodes_of_0_5_finish_their_running_restore_and_keep_the_project_and_the_standby() {
    on_own_network(|| {
        let directory = V0_5.unpack();
        let _store = mount_store(directory.path());
        let operation = fs::read_to_string(directory.path().join("operation")).unwrap();

        let server = start(&directory.path().join("server"));
        let recorded_round = standby_round(&server);
        assert!(recorded_round.is_some());
        let worker = start(&directory.path().join("worker"));
        wait_for_new_level(&server);

        server.ok(&["operation", "watch", &operation]);
        let note = directory.path().join("note");
        server.ok(&["app", "cp", "notes-store:/notes/note", note.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(note).unwrap(), "before the backup\n");
        assert_template_keeps_its_values(&server, directory.path());

        assert_database_is_intact(&server, &worker);
        wait_for("a new round of the standby", SOON, || match standby_round(&server) {
            round if round > recorded_round => Ok(()),
            _ => Err(server.ok(&["why", "db"])),
        });
    });
}

#[test]
fn nodes_of_0_6_resume_their_suspended_app_and_keep_the_subnets_and_the_outside_service() {
    let _turn = take_turn(V0_6);
    on_own_network(|| {
        let directory = V0_6.unpack();
        let _store = mount_store(directory.path());
        let server = start(&directory.path().join("server"));
        assert!(!is_level_raised(&server));
        let worker = start(&directory.path().join("worker"));
        wait_for_new_level(&server);

        server.ok(&["operation", "watch", "b2c69d0be026"]);
        let note = directory.path().join("note");
        server.ok(&["app", "cp", "notes-store:/notes/note", note.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(note).unwrap(), "before the backup\n");

        let subnets = server.json(&["cluster", "subnet", "ls"]);
        assert_eq!(subnets["pools"], serde_json::json!(["10.64.0.0/16"]));
        assert_eq!(subnets["subnets"]["server"], "10.64.0.0/22");
        assert_eq!(subnets["subnets"]["worker"], "10.64.4.0/22");
        wait_for_body("legacy.test", "ok\n");
        assert_database_is_intact(&server, &worker);
    });
}

#[test]
fn trial_directory_of_0_6_serves_its_site() {
    on_own_network(|| {
        let directory = V0_6.unpack();
        let mut node = Node::stopped();
        fs::rename(directory.path().join("trial"), &node.data).unwrap();

        node.start_by(&["dev", "--trial", "--http", HTTP, "--https", "off"]);

        wait_for_body("site.localhost", "trial page\n");
    });
}

/// The nodes run on the day of the recording, because the trash keeps a layer for only a week.
#[test]
fn nodes_of_0_7_start_with_their_kept_layer_disk_hold_and_secret_variable() {
    let _turn = take_turn(V0_7);
    on_own_network(|| {
        let directory = V0_7.unpack();
        let _store = mount_store(directory.path());
        let binary = binary_with_clock_at(RECORDED_0_7_AT_S, directory.path());

        // A hold lasts only while the disk is below its floor.
        let settings = directory.path().join("worker/node.toml");
        let recorded_settings = fs::read_to_string(&settings).unwrap();
        fs::write(&settings, format!("disk_floor = '1000TB'\n{recorded_settings}")).unwrap();

        let server = start_with(&binary, &directory.path().join("server"));
        assert!(!is_level_raised(&server));
        let recorded_attempt = hoarder(&server)["attempt"].as_u64();
        let worker = start_with(&binary, &directory.path().join("worker"));
        wait_for_new_level(&server);

        assert_database_is_intact(&server, &worker);
        wait_for_body("shop.test", "ok\n");
        let environment = environment_of(&server, "shop");
        assert!(environment.contains("API_TOKEN=fixture-token\0"), "{environment}");
        assert_layer_is_exported(&server, directory.path());

        wait_for("the hold of the hoarder", SOON, || {
            let instance = hoarder(&server);
            let is_held = instance["attempt"].as_u64() == recorded_attempt
                && instance["phase"] == "backoff"
                && instance["message"].to_string().contains("it stays stopped until there is space");
            is_held.then_some(()).ok_or_else(|| instance.to_string())
        });

        assert_keeps_json_output(V0_7, &server);
        assert_template_keeps_its_values(&server, directory.path());
        assert_exports_change_nothing(&server, &["db", "shop", "wiki", "jobs"]);

        // `media` has run on as it was, but its next deploy must choose.
        let manifest = directory.path().join("media.toml");
        fs::write(&manifest, server.ok(&["app", "export", "media"])).unwrap();
        let refusal = crate::harness::text(&server.run(&["deploy", "-f", manifest.to_str().unwrap()]).stderr);
        assert!(refusal.contains("media/web has written data to /var/lib/media"), "{refusal}");
    });
}

#[test]
fn a_store_of_0_7_restores_its_cluster_images_and_volumes() {
    on_own_network(|| {
        let directory = V0_7.unpack();
        let _store = mount_store(directory.path());

        let node = restore(directory.path(), "store");

        assert_database_is_intact(&node, &node);
        wait_for_body("shop.test", "ok\n");
        assert_template_keeps_its_values(&node, directory.path());
    });
}

/// The nodes run on the day of the recording, because a restore point lasts only a week.
#[test]
fn nodes_of_0_8_finish_their_running_deploy_and_keep_the_restore_point_and_the_split_layer() {
    let _turn = take_turn(V0_8);
    on_own_network(|| {
        let directory = V0_8.unpack();
        let _store = mount_store(directory.path());
        let binary = binary_with_clock_at(RECORDED_0_8_AT_S, directory.path());

        let server = start_with(&binary, &directory.path().join("server"));
        assert!(!is_level_raised(&server));
        let worker = start_with(&binary, &directory.path().join("worker"));
        wait_for_new_level(&server);

        server.ok(&["operation", "watch", "3be5271580cf"]);
        wait_for_body("crm-web.localhost", "ok\n");
        let environment = environment_among(&[&server, &worker], "crm-web");
        assert!(environment.contains("MODE=recorded\0"), "{environment}");
        assert!(environment.contains("CRM_PASSWORD=fixture-crm-password\0"), "{environment}");

        assert_database_is_intact(&server, &worker);
        wait_for_body("shop.test", "ok\n");
        assert_records_of_0_8_are_intact(&server);
        assert_keeps_json_output(V0_8, &server);
        assert_split_layer_is_saved_whole(&server, directory.path());
        assert_exports_change_nothing(&server, &["db", "shop", "ledger", "linked"]);

        server.ok(&["deploy", "--template", "fixtures/notes", "--project-name", "diary"]);
        let history = server.json(&["releases", "-a", "diary-web"]);
        assert_eq!(history["releases"].as_array().unwrap().len(), 1, "{history}");

        // The point's backup is in the built-in store, on the worker.
        server.ok(&["rollback", "ledger", "--with-data", "--yes"]);
        let rows = directory.path().join("rows");
        server.ok(&["app", "cp", "ledger:/data/rows", rows.to_str().unwrap()]);
        assert_eq!(fs::read_to_string(rows).unwrap(), "before the migration\n");
    });
}

#[test]
fn the_backup_of_every_release_restores_a_cluster_that_accepts_changes() {
    for release in RELEASES {
        on_own_network(move || {
            let directory = release.unpack();
            let _store = mount_store(directory.path());

            let node = restore(directory.path(), "cluster.nodectl-backup");

            wait_for_new_level(&node);
            assert_eq!(node.json(&["status", "db"])["apps"][0]["app"], "db", "{}", release.version);
            assert_accepts_changes(&node);
        });
    }
}

/// Held while nodes run on the data directories of `release`, because a node's id names its cgroups and its directory
/// in `/run`.
pub(super) fn take_turn(release: Release) -> MutexGuard<'static, ()> {
    static TURNS: [Mutex<()>; RELEASES.len()] = [const { Mutex::new(()) }; RELEASES.len()];

    // The clusters of 0.3 and 0.8 are those of the release before, upgraded.
    let first_level = match release.feature_level {
        level @ (3 | 8) => level - 1,
        level => level,
    };
    TURNS[first_level as usize - 1].lock().unwrap_or_else(PoisonError::into_inner)
}

fn wait_for_body(host: &str, expected: &str) {
    wait_for(host, SOON, || match get(host, "/") {
        Ok(response) if response.body_text() == expected => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Puts the fixture's backup store at the absolute path that its state has.
pub(super) fn mount_store(fixture: &Path) -> Disk {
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
    let environment = environment_of(server, "notes-web");
    let password = fs::read_to_string(fixture.join("template-password")).unwrap();
    assert!(environment.contains(&format!("PASSWORD={}\0", password.trim())), "{environment}");
    assert!(environment.contains("GREETING=hello\0"), "{environment}");

    server.ok(&["deploy", "--template", "fixtures/notes"]);

    let history = server.json(&["releases", "-a", "notes-web"]);
    assert_eq!(history["releases"].as_array().unwrap().len(), 1, "{history}");
}

/// The variables of a container of `app` on `server`, each with a final NUL.
fn environment_of(server: &Node, app: &str) -> String {
    environment_among(&[server], app)
}

/// As [`environment_of`], for a container on any of `nodes`. The first one is a server.
fn environment_among(nodes: &[&Node], app: &str) -> String {
    wait_for("the app's container", SOON, || {
        let pids = nodes.iter().flat_map(|node| node.processes().into_keys());
        pids.filter_map(|pid| fs::read_to_string(format!("/proc/{pid}/environ")).ok())
            .find(|environment| environment.contains(&format!("NODECTL_APP={app}\0")))
            .ok_or_else(|| nodes[0].ok(&["status", app]))
    })
}

/// The status of the instance that the disk floor has stopped.
fn hoarder(server: &Node) -> serde_json::Value {
    server.json(&["status", "hoarder"])["apps"][0]["instances"][0].take()
}

/// The trash has the files that the first container of `media` wrote.
fn assert_layer_is_exported(server: &Node, fixture: &Path) {
    let archive = fixture.join("files.tar");

    server.ok(&["volume", "export", "media/files@web.1", archive.to_str().unwrap()]);

    let files = fixture.join("files");
    tar::Archive::new(File::open(archive).unwrap()).unpack(&files).unwrap();
    assert_eq!(fs::read_to_string(files.join("app/uploads/photo.txt")).unwrap(), "photo\n");
    assert_eq!(fs::read_to_string(files.join("var/lib/media/index")).unwrap(), "first\n");
}

/// The layer of `assets-staging` that 0.8 stored without its unchanged files still has its digest.
fn assert_split_layer_is_saved_whole(server: &Node, fixture: &Path) {
    const LAYER: &str = "20161bd08bb3c96de1e87ead029397fa31ee2e2c129915e3cf6fc28e0d223289";
    assert!(server.data.join(format!("images/layers/{LAYER}.split")).exists());
    let archive = fixture.join("assets.tar");

    server.ok(&["image", "save", "assets-staging:nodectl-build", "-o", archive.to_str().unwrap()]);

    let image = fixture.join("assets");
    tar::Archive::new(File::open(archive).unwrap()).unpack(&image).unwrap();
    let layer = fs::read(image.join("blobs/sha256").join(LAYER)).unwrap();
    assert_eq!(hex::encode(Sha256::digest(layer)), LAYER);
}

/// A deploy of `site` replaces only the file that changed in the source.
fn assert_synced_volume_keeps_writes(server: &Node, fixture: &Path) {
    fs::write(fixture.join("site/index.html"), "two\n").unwrap();

    server.ok(&["deploy", "-f", fixture.join("site.toml").to_str().unwrap()]);

    let copy = fixture.join("copy");
    server.ok(&["app", "cp", "site:/site/.", copy.to_str().unwrap()]);
    for (name, expected) in
        [("index.html", "two\n"), ("edited.txt", "written\n"), ("upload.txt", "written\n")]
    {
        assert_eq!(fs::read_to_string(copy.join(name)).unwrap(), expected, "{name}");
    }
}

/// A node that has taken the data directory `data`.
pub(super) fn stopped(data: &Path) -> Node {
    let node = Node::stopped();
    fs::rename(data, &node.data).unwrap();
    node
}

pub(super) fn start(data: &Path) -> Node {
    start_with(Path::new(BINARY), data)
}

fn start_with(binary: &Path, data: &Path) -> Node {
    let mut node = stopped(data);
    node.binary = binary.to_owned();
    node.start_by(&["node", "run"]);
    node
}

/// Restores the cluster from `source`, which is a file or a store in the fixture.
fn restore(fixture: &Path, source: &str) -> Node {
    let option = if fixture.join(source).is_dir() { "--from" } else { "" };
    let command = format!(
        "cluster restore {option} {0}/{source} --recovery-key-file {0}/recovery-key --name restored --zone z1 \
         --take-over --listen 127.0.0.1:7400 --advertise 127.0.0.1:7400 --hop 127.0.0.1:7401 --http {HTTP}",
        fixture.display()
    );
    Node::start_as(&command.split_whitespace().collect::<Vec<_>>())
}

/// Builds a program in `directory` that runs nodectl on a clock which shows `unix_s` now.
fn binary_with_clock_at(unix_s: i64, directory: &Path) -> PathBuf {
    let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64;
    let binary = directory.join("nodectl");
    let mut compiler = Command::new("cc");
    compiler
        .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/compatibility/shifted_clock.c"))
        .arg(format!("-DPROGRAM=\"{BINARY}\""))
        .arg(format!("-DSHIFT_S={}", unix_s - now_s))
        .arg("-o")
        .arg(&binary);

    assert!(compiler.status().unwrap().success());
    binary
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
        ("ingress cert ls", "secure.test"),
        ("network group ls", "192.0.2.0/24"),
        ("network ls --tenant billing", "default/shop"),
        ("git key ls", "fixture-key"),
        ("config show -a shop", "BILLING_API_URL"),
    ] {
        let output = server.ok(&command.split(' ').collect::<Vec<_>>());
        assert!(output.contains(expected), "`{command}` lacks {expected}: {output}");
    }
}

fn assert_records_of_0_8_are_intact(server: &Node) {
    for (command, expected) in [
        ("user ls --tenant billing", "owner of billing, deployer of billing/api"),
        ("ingress block ls -a shop", "203.0.113.0/24"),
        ("config get SMTP_PASSWORD -a assets-staging", "fixture-password"),
        ("git repo ls", "9b4ebc3729e5"),
        ("backups show", "built-in"),
        // In the earlier store.
        ("backups ls db/data", "01f40fb0"),
    ] {
        let output = server.ok(&command.split(' ').collect::<Vec<_>>());
        assert!(output.contains(expected), "`{command}` lacks {expected}: {output}");
    }

    // Maintenance mode.
    assert_eq!(get("wiki.localhost", "/").unwrap().status, 503);
}
