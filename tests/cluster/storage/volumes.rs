//! Data that stays: volumes through restarts, deploys, the death of a node process, removals, and
//! the loss of a node.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::path::{Path, PathBuf};

/// Says how often it was started on this volume, and stays.
const COUNTS: &str = "n=$(cat /data/n 2>/dev/null || echo 0); echo $((n + 1)) > /data/n; \
                      echo started $((n + 1)); while :; do sleep 1; done";

fn manifest(dir: &Path, version: u32) -> PathBuf {
    let text = format!(
        "app = \"shop\"\nimage = \"shop:1\"\n[env]\nVERSION = \"{version}\"\n\
         [process.db]\nstop = {{ grace = \"1s\" }}\nvolumes = [{{ name = \"data\", path = \"/data\", size = \"10MB\" }}, \
         {{ tmpfs = \"1MB\", path = \"/scratch\" }}]\n"
    );
    let path = dir.join("nodectl.toml");
    std::fs::write(&path, text).expect("written");
    path
}

fn load(dir: &Path) -> String {
    let archive = image::busybox(dir, "shop:1", &["sh", "-c", COUNTS]);
    archive.to_str().expect("UTF-8").to_owned()
}

/// Until the newest container of the slot is the `n`-th on its volume.
fn wait_for_start(description: &str, n: u32, mut read: impl FnMut() -> Result<String, String>) {
    let line = format!("started {n}");
    wait_for(description, SOON, || {
        let log = read()?;
        if log.lines().any(|said| said.ends_with(&line)) { Ok(()) } else { Err(log) }
    });
}

#[test]
fn volume_data_survives_restarts_deploys_and_app_removal() {
    on_own_network(|| {
        let dir = tempfile::tempdir().expect("a folder");
        let mut node = Node::start();
        node.ok(&["image", "load", &load(dir.path())]);
        let deploy = |node: &Node, version| {
            let path = manifest(dir.path(), version);
            let output = node.run(&["deploy", "-f", path.to_str().expect("UTF-8")]);
            assert!(output.status.success(), "{}", text(&output.stderr));
        };
        let log = |node: &Node| {
            let output = node.run(&["logs", "shop", "-p"]);
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        };
        deploy(&node, 1);
        wait_for_start("the first start", 1, || log(&node));
        node.ok(&["restart", "shop"]);
        wait_for_start("the restart", 2, || log(&node));
        deploy(&node, 2);
        wait_for_start("the deploy", 3, || log(&node));
        // The instance keeps running under a new node process, on the same data.
        node.kill();
        node.start_again(&[]);
        assert_eq!(node.json(&["volume", "ls"])["volumes"][0]["used_by"], "shop/db.1");
        node.ok(&["restart", "shop"]);
        wait_for_start("the restart after that", 4, || log(&node));

        let inspected = node.json(&["volume", "show", "shop/data.1"]);
        let volume = &inspected["volumes"][0];
        assert_eq!((&volume["path"], &volume["reserved_bytes"]), (&"/data".into(), &10_000_000.into()));
        assert!(volume["used_bytes"].as_u64().is_some_and(|bytes| bytes > 0), "{inspected}");
        let refused = node.run(&["volume", "rm", "shop/data"]);
        assert!(!refused.status.success());
        let reason = text(&refused.stderr);
        assert!(reason.contains("in use by shop/db.1"), "{reason}");

        // The app goes, its data stays; then the data goes with the app.
        let removed = node.run(&["app", "rm", "shop"]);
        assert!(text(&removed.stderr).contains("shop/data.1"), "{}", text(&removed.stderr));
        deploy(&node, 2);
        wait_for_start("the app of that name", 5, || log(&node));
        let on_disk = node.data.join("volumes/default/shop/data.1");
        assert_eq!(std::fs::read_to_string(on_disk.join("data/n")).expect("data"), "5\n");
        node.ok(&["app", "rm", "shop", "--volumes"]);
        wait_for("the data to go", SOON, || {
            if on_disk.exists() { Err("it is there") } else { Ok(()) }.map_err(str::to_owned)
        });
        deploy(&node, 2);
        wait_for_start("a new volume", 1, || log(&node));
    });
}

fn on_node(stage: &Stage, at: &str) -> Result<(String, bool), String> {
    let output = stage.at(at, &["status", "shop", "-o", "json"]);
    if !output.status.success() {
        return Err(text(&output.stderr));
    }
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
    let instance = &status["apps"][0]["instances"][0];
    let node = instance["node"].as_str().ok_or_else(|| status.to_string())?;
    Ok((node.to_owned(), instance["ready"] == true))
}

#[test]
#[ignore = "long: just test-full"]
fn an_instance_waits_for_the_node_that_has_its_data() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        stage.ok_at("node-1", &["image", "load", &load(dir.path())]);
        let path = manifest(dir.path(), 1);
        stage.ok_at("node-1", &["deploy", "-f", path.to_str().expect("UTF-8")]);

        let (home, _) = on_node(stage, "node-1").expect("placed");
        let other = stage.names().into_iter().find(|name| *name != home).expect("another");
        stage.chaos(&format!("kill {home}"));
        wait_for("why to say what it waits for", SOON, || {
            let printed = text(&stage.at(&other, &["why", "shop/db"]).stdout);
            let says = printed.contains("data") && printed.contains(&home) && printed.contains("down");
            if says { Ok(()) } else { Err(printed) }
        });

        // Longer than anything else would wait: it is where it was, and nowhere else.
        let listed = text(&stage.at(&other, &["volume", "ls"]).stdout);
        assert!(listed.contains(&format!("{home} (down)")), "{listed}");

        let inspected = text(&stage.at(&other, &["volume", "show", "shop/data.1"]).stdout);
        assert!(inspected.contains("unknown: node"), "{inspected}");
        stage.chaos(&format!("restart {home}"));
        stage.wait_for_voters(3);
        wait_for_start("its second start, on its data", 2, || {
            let output = stage.at(&other, &["logs", "shop", "-p"]);
            if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
        });
        assert_eq!(on_node(stage, &other).map(|(node, _)| node), Ok(home.clone()));

        // A volume may be removed while its node is away; its data goes when the node is back.
        stage.ok_at(&other, &["app", "rm", "shop"]);
        stage.chaos(&format!("kill {home}"));
        wait_for("the node to be seen down", SOON, || {
            let listed = text(&stage.at(&other, &["volume", "ls"]).stdout);
            if listed.contains("(down)") { Ok(()) } else { Err(listed) }
        });
        stage.ok_at(&other, &["volume", "rm", "shop/data"]);
        let on_disk = stage.data.join("nodes").join(&home).join("volumes/default/shop/data.1");
        assert!(on_disk.exists(), "nobody was there to delete it");

        stage.chaos(&format!("restart {home}"));
        stage.wait_for_voters(3);
        wait_for("the data to go", SOON, || match on_disk.exists() {
            true => Err("it is there".to_owned()),
            false => Ok(()),
        });
    });
}
