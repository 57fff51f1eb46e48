//! Missing volumes, the trash, and commands that would leave data behind.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, with_nodes};
use std::path::Path;
use std::process::Output;

fn image_in(dir: &Path) -> String {
    let archive = image::busybox(dir, "db:1", &["sh", "-c", "trap exit TERM; sleep 9999 & wait"]);
    archive.to_str().expect("UTF-8").to_owned()
}

fn manifest(dir: &Path, volume: &str) -> String {
    let path = dir.join("nodectl.toml");
    let text = format!("app = 'db'\nimage = 'db:1'\n[process.db]\nvolumes = ['{volume}:/data']\n");
    std::fs::write(&path, text).expect("written");
    path.to_str().expect("UTF-8").to_owned()
}

fn stderr_of_success(output: Output) -> String {
    assert!(output.status.success(), "{}", text(&output.stderr));
    text(&output.stderr)
}

fn stderr_of_failure(output: Output) -> String {
    assert!(!output.status.success(), "{}", text(&output.stdout));
    text(&output.stderr)
}

/// A node that runs the app `db`, with the file `rows` in its volume.
fn node_with_data(dir: &Path) -> Node {
    let node = Node::start();
    node.ok(&["image", "load", &image_in(dir)]);
    node.ok(&["deploy", "-f", &manifest(dir, "data")]);
    node.ok(&["exec", "db/db.1", "--", "sh", "-c", "echo > /data/rows"]);
    node
}

/// The files in the volume, once the instance runs.
fn files(node: &Node) -> String {
    wait_for("the instance to run", SOON, || {
        let output = node.run(&["exec", "db/db.1", "--", "sh", "-c", "cd /data; echo *"]);
        if output.status.success() {
            Ok(text(&output.stdout).trim().to_owned())
        } else {
            Err(text(&output.stderr))
        }
    })
}

fn wait_for_missing(node: &Node) {
    wait_for("the condition", SOON, || {
        let explanation = text(&node.run(&["why", "db"]).stdout);
        if explanation.contains("volume-missing: volume db/data.1") { Ok(()) } else { Err(explanation) }
    });
}

#[test]
fn missing_volume_stops_its_instance_until_it_returns_or_is_reset() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a folder");
        let node = node_with_data(dir.path());
        let (volumes, away) = (node.data.join("volumes"), node.data.join("away"));
        assert!(stderr_of_failure(node.run(&["volume", "reset", "db/data.1"])).contains("is not missing"));

        std::fs::rename(&volumes, &away).expect("moved");
        std::fs::create_dir(&volumes).expect("an empty mount point");
        wait_for_missing(&node);
        assert!(stderr_of_failure(node.run(&["volume", "export", "db/data.1", "-"])).contains("is missing"));
        std::fs::rename(&away, &volumes).expect("still empty");
        assert_eq!(files(&node), "rows");

        std::fs::remove_dir_all(volumes.join("default/db/data.1/data")).expect("removed");
        wait_for_missing(&node);
        node.ok(&["volume", "reset", "db/data.1"]);
        assert_eq!(files(&node), "*");
    });
}

#[test]
fn deleted_volume_is_undeleted_until_it_is_purged() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a folder");
        let mut node = node_with_data(dir.path());
        let deleted =
            |node: &Node| node.json(&["volume", "ls", "--deleted"])["volumes"].as_array().map(Vec::len);

        let warning = stderr_of_success(node.run(&["app", "rm", "db", "--volumes"]));
        assert!(warning.contains("nodectl volume undelete db/data.1"), "{warning}");
        node.kill();
        node.start_again(&[]);
        node.ok(&["deploy", "-f", &manifest(dir.path(), "data")]);
        assert_eq!(files(&node), "*");

        assert!(stderr_of_failure(node.run(&["volume", "undelete", "db/data.1"])).contains("--replace"));
        node.ok(&["app", "stop", "db"]);
        node.ok(&["volume", "undelete", "db/data.1", "--replace"]);
        node.ok(&["app", "start", "db"]);
        assert_eq!((files(&node).as_str(), deleted(&node)), ("rows", Some(1)));

        node.ok(&["app", "rm", "db", "--volumes", "--purge"]);
        assert_eq!(deleted(&node), Some(1));
        node.ok(&["volume", "rm", "db/data.1", "--purge"]);
        assert_eq!(deleted(&node), Some(0));
        wait_for("the data to go", SOON, || {
            let left = std::fs::read_dir(node.data.join("volumes/.trash")).expect("a trash").count();
            if left == 0 && !node.data.join("volumes/default").exists() {
                Ok(())
            } else {
                Err(left.to_string())
            }
        });
    });
}

#[test]
fn deploy_names_the_volume_that_it_unmounts_and_a_rollback_unmounts_none() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a folder");
        let node = node_with_data(dir.path());

        let renamed = manifest(dir.path(), "renamed");
        let directory = dir.path().to_str().expect("UTF-8");
        for command in [
            &["deploy", "-f", &renamed][..],
            &["apply", directory],
            &["app", "set", "db.volumes=renamed:/data", "-a", "db"],
        ] {
            let refusal = stderr_of_failure(node.run(command));
            assert!(refusal.contains("data of volume db/data.1") && refusal.contains("--yes"), "{refusal}");
        }
        assert_eq!(files(&node), "rows");

        let deploy = stderr_of_success(node.run(&["deploy", "-f", &renamed, "--yes"]));
        assert!(deploy.contains("does not mount volume db/data.1"), "{deploy}");

        let rollback = stderr_of_failure(node.run(&["rollback", "-a", "db"]));
        assert!(rollback.contains("only in volumes, which a rollback keeps"), "{rollback}");
        node.ok(&["deploy", "-f", &manifest(dir.path(), "data"), "--yes"]);
        assert_eq!(files(&node), "rows");
    });
}

#[test]
fn script_needs_yes_to_rename_the_volume_of_a_service() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().expect("a folder"));
        node.ok(&["image", "load", &image_in(dir.path())]);
        let file = dir.path().join("compose.yaml");
        let deploy = |service: &str, volume: &str, flag: &str| {
            let service =
                format!("{service}: {{ image: 'db:1', restart: always, volumes: ['{volume}:/data'] }}");
            std::fs::write(&file, format!("name: site\nservices: {{ {service} }}")).expect("written");
            node.run(&["deploy", "-f", file.to_str().expect("UTF-8"), flag])
        };
        stderr_of_success(deploy("db", "rows", "--remove-orphans"));

        for service in ["db", "store"] {
            let refusal = stderr_of_failure(deploy(service, "renamed", "--remove-orphans"));
            assert!(
                refusal.contains("data of volume site-db/rows") && refusal.contains("--yes"),
                "{refusal}"
            );
        }
        stderr_of_success(deploy("db", "renamed", "--yes"));
    });
}

#[test]
fn leave_strands_a_volume_only_with_force() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        stage.ok_at("node-1", &["image", "load", &image_in(dir.path())]);
        stage.ok_at("node-1", &["deploy", "-f", &manifest(dir.path(), "data")]);
        let listed = stage.at("node-1", &["volume", "ls", "-o", "json"]).stdout;
        let listed: serde_json::Value = serde_json::from_slice(&listed).expect("JSON");
        let home = listed["volumes"][0]["node"].as_str().expect("a node");
        let other = stage.names().into_iter().find(|name| name != home).expect("another");
        // The volume has nowhere to go.
        for name in stage.names().into_iter().filter(|name| name != home) {
            stage.ok_at(&other, &["node", "cordon", &name]);
        }

        let refusal = stderr_of_failure(stage.at(&other, &["node", "leave", "--node", home, "--yes"]));
        assert!(refusal.contains("only copy of volume db/data.1"), "{refusal}");
        assert!(!text(&stage.at(&other, &["node", "ls"]).stdout).contains("drain"));

        let warning = stderr_of_success(stage.at(&other, &["node", "leave", "--node", home, "--force"]));
        assert!(warning.contains("volume db/data.1 is stranded"), "{warning}");
    });
}
