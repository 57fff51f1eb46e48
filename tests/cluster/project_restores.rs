//! Restores of whole projects: from scheduled backups, on a small disk, after a failure, and with the printed advice.

use crate::containers::load;
use crate::harness::{Disk, Node, on_own_network, text, wait_for};
use crate::templates::turn_on_backups;
use serde_json::{Value, json};
use std::fs;
use std::process::Output;

const SHOP: &str = "volumes: { rows: {}, photos: {} }
services:
  db: { image: 'box:1', expose: [8080], volumes: ['rows:/data'] }
  web: { image: 'box:1', ports: ['80:8080', '2525:25'], volumes: ['photos:/data'], environment: ['TITLE=${SHOP_TITLE:-a}'] }
";

fn deploy(node: &Node, services: &str) -> Output {
    let file = node.data.with_file_name("compose.yaml");
    fs::write(&file, services).unwrap();
    node.run(&["deploy", "-p", "shop", "-f", file.to_str().unwrap()])
}

fn install(node: &Node, services: &str) {
    load(node, "box:1", json!({}));
    let output = deploy(node, services);
    assert!(output.status.success(), "{output:?}");
}

fn inside(node: &Node, app: &str, script: &str) -> String {
    node.ok(&["exec", "-a", app, "--", "sh", "-c", script])
}

fn write_both(node: &Node, word: &str) {
    for app in ["shop-db", "shop-web"] {
        inside(node, app, &format!("printf {word} >/data/word"));
    }
}

fn read_both(node: &Node) -> [String; 2] {
    ["shop-db", "shop-web"].map(|app| inside(node, app, "cat /data/word"))
}

/// Returns the command's messages.
#[track_caller]
fn run(node: &Node, command: &str, succeeds: bool) -> String {
    let output = node.run(&command.split(' ').collect::<Vec<_>>());
    assert_eq!(output.status.success(), succeeds, "{command}: {output:?}");
    text(&output.stderr)
}

/// Runs the restore that `messages` suggest.
#[track_caller]
fn follow_advice(node: &Node, messages: &str) -> String {
    let (_, rest) = messages.split_once("nodectl project restore ").expect(messages);
    run(node, &format!("project restore {}", rest.split(['`', '\n']).next().unwrap()), true)
}

fn newest_backup(node: &Node) -> Value {
    node.json(&["project", "backups", "shop"])["backups"][0].clone()
}

#[test]
fn restore_uses_the_backups_of_the_volumes_and_can_be_undone() {
    on_own_network(|| {
        let node = Node::start();
        turn_on_backups(&node);
        install(&node, SHOP);
        run(&node, "project backup shop", true);
        write_both(&node, "night");
        run(&node, "backups run", true);
        wait_for("the project's backup", 120, || {
            let backup = newest_backup(&node);
            if backup["kind"] == "scheduled" { Ok(()) } else { Err(backup.to_string()) }
        });
        write_both(&node, "noon");
        run(&node, "backups run shop-db", true);

        let messages = run(&node, "project restore shop", true);
        assert_eq!(read_both(&node), ["night"; 2]);
        assert!(messages.contains("nodectl backups restore shop-db/rows.1 --id "), "{messages}");
        follow_advice(&node, &messages);
        assert_eq!(read_both(&node), ["noon"; 2]);

        let id = newest_backup(&node)["id"].clone();
        run(&node, &format!("project backups shop --rm {}", id.as_str().unwrap()), true);
        assert_ne!(newest_backup(&node)["id"], id);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_data_that_does_not_fit_twice_is_restored_in_place() {
    on_own_network(|| {
        let disk = Disk::of_bytes(300_000_000);
        let store = tempfile::tempdir().unwrap();
        let node = Node::start_at(disk.path().join("data"));
        node.ok(&["backups", "set", "--store", store.path().to_str().unwrap()]);
        install(&node, SHOP);
        write_both(&node, "old");
        inside(&node, "shop-web", "yes photo | head -c 70000000 >/data/all");
        run(&node, "project backup shop", true);
        write_both(&node, "new");
        let space = nix::sys::statvfs::statvfs(disk.path()).unwrap();
        let excess = space.blocks_available() * space.fragment_size() - 75_000_000;
        fs::write(disk.path().join("other"), vec![1; usize::try_from(excess).unwrap()]).unwrap();

        let refusal = run(&node, "project restore shop", false);
        assert_eq!(read_both(&node), ["new"; 2]);
        let failure = run(&node, "project restore shop --ignore-space", false);
        assert!(failure.contains("could not restore shop-web/photos.1"), "{failure}");
        assert_eq!(read_both(&node), ["new"; 2]);

        let messages = follow_advice(&node, &refusal);
        assert_eq!(read_both(&node), ["old"; 2]);
        follow_advice(&node, &messages);
        assert_eq!(read_both(&node), ["new"; 2]);
        assert_eq!(inside(&node, "shop-web", "stat -c %s /data/all"), "70000000\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_copy_can_be_cancelled_and_takes_values_without_the_public_port() {
    on_own_network(|| {
        let node = Node::start();
        turn_on_backups(&node);
        install(&node, SHOP);
        run(&node, "project backup shop", true);

        // The second volume's restore hangs when it opens this file.
        let config = node.data.with_file_name("store").join("volumes/default/shop-web/photos.1/config");
        let saved = node.data.with_file_name("config");
        fs::rename(&config, &saved).unwrap();
        assert!(std::process::Command::new("mkfifo").arg(&config).status().unwrap().success());
        let mut restore = node.command(&["project", "restore", "shop", "--to", "stuck"]).spawn().unwrap();
        let id = wait_for("the second volume", 120, || {
            let all = node.json(&["operation", "ls"]);
            let mut operations = all["operations"].as_array().unwrap().iter();
            let found = operations.find(|it| it.to_string().contains("restoring stuck-web"));
            found.map(|it| it["id"].as_str().unwrap().to_owned()).ok_or_else(|| all.to_string())
        });
        node.ok(&["operation", "cancel", &id]);
        assert!(!restore.wait().unwrap().success());
        assert!(!node.ok(&["volume", "ls"]).contains("stuck"));
        assert!(!node.data.join("volumes/.staged/default.stuck-db.rows.1").exists());
        fs::rename(&saved, &config).unwrap();

        run(&node, "project restore shop --to copy", true);
        run(&node, "project set copy SHOP_TITLE=b", true);
        assert_eq!(inside(&node, "copy-web", "echo $TITLE"), "b\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_backup_after_a_failed_reinstall_is_partial() {
    on_own_network(|| {
        let node = Node::start();
        turn_on_backups(&node);
        install(&node, SHOP);
        write_both(&node, "old");
        run(&node, "project backup shop", true);
        let complete = newest_backup(&node);
        write_both(&node, "new");
        run(&node, "project rm shop", true);
        assert!(
            !deploy(&node, &SHOP.replace("web: {", "web: { command: sh -c 'exit 1', restart: 'no',"))
                .status
                .success()
        );

        assert!(run(&node, "project backup shop", true).contains("lacks volume shop-web/photos.1"));
        assert_eq!(newest_backup(&node)["status"], "partial");
        let messages =
            run(&node, &format!("project restore shop --id {}", complete["id"].as_str().unwrap()), true);
        assert_eq!(read_both(&node), ["old"; 2]);
        follow_advice(&node, &messages);
        assert_eq!(read_both(&node), ["new"; 2]);
    });
}

#[test]
fn rebuilt_cluster_does_not_repeat_an_import() {
    on_own_network(|| {
        let files = tempfile::tempdir().unwrap();
        let start = |verb: &str| {
            let key = files.path().join("key");
            let command = format!("{verb} --advertise 127.0.0.1 --recovery-key-file {}", key.display());
            Node::start_as(&command.split(' ').collect::<Vec<_>>())
        };
        let store = tempfile::tempdir().unwrap();
        let node = start("init");
        node.ok(&["backups", "set", "--store", store.path().to_str().unwrap()]);
        let import =
            "  import: { image: 'box:1', command: sh -c 'echo row >>/data/rows', volumes: ['rows:/data'] }";
        install(&node, &format!("{SHOP}{import}"));
        let await_state = |node: &Node, position: usize, expected: &str| {
            wait_for(expected, 120, || {
                let state = node.json(&["project", "show", "shop"])["services"][position]["state"].clone();
                if state == expected { Ok(()) } else { Err(state.to_string()) }
            });
        };
        await_state(&node, 1, "completed");
        run(&node, "backups run", true);
        run(&node, "backups run --cluster", true);
        drop(node);

        let node = start(&format!("cluster restore --take-over --from {}", store.path().display()));
        await_state(&node, 1, "stopped");
        let rows = wait_for("the database", 120, || {
            let output = node.run(&["exec", "-a", "shop-db", "--", "cat", "/data/rows"]);
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        });
        assert_eq!(rows, "row\n");
    });
}
