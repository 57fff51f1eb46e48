//! Failures that a cluster cannot survive by itself: the loss of most or all servers.

use crate::harness::{HTTP, Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::{Dialer, Timing};
use nodectl_pki::{Keyring, Rotating};
use nodectl_proto::v1;
use std::path::Path;
use std::process::{Command, Output};

fn nodectl(arguments: &[&str]) -> Output {
    Command::new(crate::harness::BINARY).args(arguments).env_remove("NODECTL_ADDR").output().expect("it runs")
}

fn ok(arguments: &[&str]) -> String {
    let output = nodectl(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

fn serves(of: &str) {
    wait_for("the app to answer", SOON, || match get("shop.localhost", "/") {
        Ok(response) if response.status == 200 => Ok(()),
        Ok(response) => Err(format!("{of}: {} {}", response.status, response.body_text())),
        Err(error) => Err(format!("{of}: {error}")),
    });
}

fn deploy(stage: &Stage, count: u32) {
    let dir = tempfile::tempdir().expect("a folder");
    let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
    stage.ok_at("node-1", &["deploy", "--image", "shop:1", "--name", "shop"]);
    stage.ok_at("node-1", &["scale", &format!("web={count}"), "-a", "shop"]);
}

fn ready_instances(stage: &Stage, at: &str) -> Result<usize, String> {
    let output = stage.at(at, &["status", "shop", "-o", "json"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
    let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();
    Ok(instances.iter().filter(|instance| instance["ready"] == true).count())
}

#[test]
fn cluster_recovers_from_one_surviving_server() {
    with_nodes(3, |stage| {
        deploy(stage, 3);
        wait_for("three instances", SOON, || match ready_instances(stage, "node-1")? {
            3 => Ok(()),
            ready => Err(ready.to_string()),
        });
        let node_1 = stage.data.join("nodes/node-1");
        let dir = node_1.to_str().expect("UTF-8").to_owned();
        let running = nodectl(&["cluster", "recover", "--yes", "--data-dir", &dir]);
        assert!(!running.status.success() && text(&running.stderr).contains("another node is running"));

        stage.chaos("kill node-2 node-3");
        let refused = stage.at("node-1", &["scale", "web=4", "-a", "shop"]);
        assert!(!refused.status.success(), "no majority, no change");
        serves("without a majority");
        stage.stop();

        let report: serde_json::Value =
            serde_json::from_str(&ok(&["cluster", "recover", "--data-dir", &dir, "-o", "json"]))
                .expect("JSON");
        assert_eq!(
            (&report["recovered"], &report["apps"], &report["instances"]),
            (&false.into(), &1.into(), &3.into())
        );
        assert_eq!(report["voters"].as_array().map(Vec::len), Some(3), "{report}");
        assert!(!node_1.join("raft.new").exists(), "looking writes nothing");
        let output = ok(&["cluster", "recover", "--data-dir", &dir, "--yes"]);
        assert!(output.contains("lost: any writes that the other servers acknowledged"), "{output}");

        // The others' machines are gone; two new ones come.
        for node in ["node-2", "node-3"] {
            std::fs::remove_dir_all(stage.data.join("nodes").join(node)).expect("it is gone");
        }
        stage.start_again(3, &[]);
        stage.wait_for_voters(3);
        serves("recovered");
        stage.ok_at("node-2", &["scale", "web=6", "-a", "shop"]);
        wait_for("six instances", SOON, || match ready_instances(stage, "node-3")? {
            6 => Ok(()),
            ready => Err(ready.to_string()),
        });
        let again = nodectl(&["cluster", "recover", "--data-dir", &dir]);
        assert!(!again.status.success(), "it runs");
    });
}

#[test]
fn restore_from_backup_works_elsewhere_and_excludes_former_nodes() {
    on_own_network(|| {
        let mut stage = Stage::start(3, &[]);
        stage.wait_for_voters(3);
        deploy(&stage, 3);
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("all.nodectl-backup");
        let file = file.to_str().expect("UTF-8");
        stage.ok_at("node-2", &["backups", "export", file, "--with-images=false", "--with-volumes=false"]);
        let there = stage.at("node-2", &["backups", "export", file]);
        assert!(!there.status.success() && text(&there.stderr).contains("--force"));
        let key = std::fs::read_to_string(stage.data.join("recovery-key")).expect("the stage keeps it");
        let key = key.trim();
        let bytes = std::fs::read(file).expect("a backup");
        assert!(!bytes.windows(4).any(|window| window == b"shop"), "the state is sealed");
        stage.stop();

        let other = nodectl_proto::backup::RecoveryKey::generate().to_text();
        let key_file = dir.path().join("key");
        let key_path = key_file.to_str().expect("UTF-8");
        let empty = dir.path().join("refused");
        let empty = empty.to_str().expect("UTF-8");
        let half = dir.path().join("half");
        std::fs::write(&half, &bytes[..bytes.len() - 9]).expect("written");
        for (file, key, reason) in [
            (file, other.as_str(), "a different recovery key"),
            (half.to_str().expect("UTF-8"), key, "could not restore"),
            (file, &key[..30], "mistyped"),
            ("/etc/hostname", key, "not a nodectl backup"),
        ] {
            std::fs::write(&key_file, key).expect("written");
            let refused =
                nodectl(&["cluster", "restore", file, "--recovery-key-file", key_path, "--data-dir", empty]);
            assert!(
                !refused.status.success() && text(&refused.stderr).contains(reason),
                "{reason}: {refused:?}"
            );
            assert!(!Path::new(empty).exists(), "{reason}: nothing is left of it");
        }

        let place = ["--listen", "127.0.0.1:7400", "--hop", "127.0.0.1:7401", "--http", HTTP];
        std::fs::write(&key_file, key).expect("written");
        let restore =
            [&["cluster", "restore", file, "--recovery-key-file", key_path, "--zone", "x"][..], &place]
                .concat();
        let mut node = Node::start_as(&restore);
        let status = node.json(&["cluster", "show"]);
        assert_eq!(status["nodes"].as_array().map(Vec::len), Some(1), "{status}");
        assert_eq!(status["nodes"][0]["zone"], "x");
        // Its images are elsewhere: they are brought again, and the app runs as it was.
        let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        node.ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        serves("restored");
        wait_for("three instances", SOON, || {
            let status = node.json(&["status", "shop"]);
            let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();
            match instances.iter().filter(|instance| instance["ready"] == true).count() {
                3 => Ok(()),
                _ => Err(status.to_string()),
            }
        });

        // With its keys and a certificate that is still good, a former server is nobody.
        let identity = std::fs::read_to_string(node.data.join("identity")).expect("an identity");
        let id = identity.lines().find_map(|line| line.strip_prefix("node ")).expect("an id");
        let id: NodeId = id.trim().parse().expect("an id");
        let keys = Keyring::open(&stage.data.join("nodes/node-1/keys")).expect("its keys");
        let runtime = crate::load::runtime();
        let response = runtime.block_on(async {
            let dialer = Dialer::new(Rotating::new(keys.credentials().expect("a certificate")), Timing::LAN);
            dialer.know(id, vec!["127.0.0.1:7400".into()]);
            let mut agents = v1::agents_client::AgentsClient::new(dialer.channel(id));
            let message = v1::RegisterRequest { facts: None, new_incarnation: true };
            tokio::time::timeout(std::time::Duration::from_secs(20), agents.register(message)).await
        });
        assert!(!matches!(response, Ok(Ok(_))), "it was let in: {response:?}");
        // The restored cluster makes backups as any does, and starts again as any.
        node.ok(&["backups", "export", file, "--force", "--with-images=false", "--with-volumes=false"]);
        assert!(node.interrupt().success());
        node.start_by(&["node", "run"]);
        serves("restarted");
        assert!(node.interrupt().success());
    });
}
