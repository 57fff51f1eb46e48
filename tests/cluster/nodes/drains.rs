//! A drain of a node with what can run nowhere else: it is told, kept until the deadline, then
//! stopped.

use crate::harness::{text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeMap;
use std::path::Path;

fn deploy(stage: &Stage, dir: &Path, name: &str, process: &str) {
    let path = dir.join(format!("{name}.toml"));
    let manifest = format!(
        "app = \"{name}\"\nimage = \"shop:1\"\n[process.main]\nstop = {{ grace = \"1s\" }}\n{process}\n"
    );
    std::fs::write(&path, manifest).expect("written");
    stage.ok_at("node-1", &["deploy", "-f", path.to_str().expect("UTF-8")]);
}

/// Instances of all apps that are ready: (app, node) to their ids and attempts.
fn placed(stage: &Stage) -> Result<BTreeMap<(String, String), String>, String> {
    let output = stage.at("node-1", &["status", "-A", "-o", "json"]);
    let status: serde_json::Value =
        serde_json::from_slice(&output.stdout).map_err(|error| format!("{error}: {output:?}"))?;

    let mut placed = BTreeMap::new();
    for app in status["apps"].as_array().into_iter().flatten() {
        for i in app["instances"].as_array().into_iter().flatten().filter(|i| i["ready"] == true) {
            let of = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
            placed
                .insert((of(&app["app"]), of(&i["node"])), format!("{}, attempt {}", i["id"], i["attempt"]));
        }
    }

    Ok(placed)
}

fn is_on(placed: &BTreeMap<(String, String), String>, app: &str, node: &str) -> Option<String> {
    placed.get(&(app.to_owned(), node.to_owned())).cloned()
}

#[test]
#[ignore = "long: just test-full"]
fn drain_reports_unmovable_instances_and_evicts_them_at_the_deadline() {
    with_nodes(2, |stage| {
        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", "while :; do sleep 1; done"]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
        stage.ok_at("node-1", &["node", "label", "node-2", "disk=ssd"]);
        deploy(stage, dir.path(), "free", "count = 1\nprefer = { disk = \"ssd\" }");
        deploy(stage, dir.path(), "picky", "count = 1\nwhere = { disk = \"ssd\" }");
        deploy(
            stage,
            dir.path(),
            "db",
            "count = 1\nwhere = { disk = \"ssd\" }\nvolumes = [{ name = \"data\", path = \"/data\", size = \"10MB\" }]",
        );
        let before = wait_for("all on one node", SOON, || {
            let placed = placed(stage)?;
            let all = ["free", "picky", "db"].iter().all(|app| is_on(&placed, app, "node-2").is_some());
            if all { Ok(placed) } else { Err(format!("{placed:?}")) }
        });

        let printed = stage.ok_at("node-1", &["node", "drain", "node-2"]);
        println!("{printed}");
        let of = |app: &str| {
            let line = printed.lines().find(|line| line.starts_with(app));
            line.unwrap_or_else(|| panic!("nothing is said of {app}: {printed}")).to_owned()
        };
        let stays = "can't move off node-2 and stays there";
        assert!(of("db/main.1").contains(stays) && of("db/main.1").contains("its data is on"), "{printed}");
        assert!(of("picky/main.1").contains(stays) && of("picky/main.1").contains("disk"), "{printed}");
        assert!(of("volume db/data.1").contains("cannot move"), "{printed}");
        assert!(!printed.contains("free/main"), "{printed}");
        assert!(printed.contains("no deadline is set") && printed.contains("--deadline"), "{printed}");

        // Movable instances move, and the others stay.
        wait_for("the move", SOON, || {
            let placed = placed(stage)?;
            let moved =
                is_on(&placed, "free", "node-1").is_some() && is_on(&placed, "free", "node-2").is_none();
            if moved { Ok(()) } else { Err(format!("{placed:?}")) }
        });
        let during = placed(stage).expect("an answer");
        for app in ["picky", "db"] {
            assert_eq!(is_on(&during, app, "node-2"), is_on(&before, app, "node-2"), "{app}: {during:?}");
        }
        let explanation = stage.ok_at("node-1", &["why", "node-2"]);
        assert!(
            explanation.contains("being drained") && explanation.matches(stays).count() == 2,
            "{explanation}"
        );

        // A deadline may be given later, and is kept.
        let printed = stage.ok_at("node-1", &["node", "drain", "node-2", "--deadline", "8s"]);
        println!("{printed}");
        assert!(printed.contains("will be stopped") && printed.contains(stays), "{printed}");
        wait_for("the end of the drain", SOON, || {
            let output = stage.at("node-1", &["node", "ls", "-o", "json"]);
            let nodes: serde_json::Value =
                serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
            let left = nodes["nodes"].as_array().into_iter().flatten().find(|node| node["name"] == "node-2");
            match left.map(|node| node["instances"].clone()) {
                Some(left) if left == 0 => Ok(()),
                left => Err(format!("{left:?} are left")),
            }
        });
        let explanation = text(&stage.at("node-1", &["why", "db"]).stdout);
        assert!(
            explanation.contains("db/main.1 can't be placed")
                && explanation.contains("node-2 is being drained"),
            "{explanation}"
        );

        // The node is taken back, and with it what waited for it.
        stage.ok_at("node-1", &["node", "uncordon", "node-2"]);
        wait_for("what waited", SOON, || {
            let placed = placed(stage)?;
            let back = ["picky", "db"].iter().all(|app| is_on(&placed, app, "node-2").is_some());
            if back { Ok(()) } else { Err(format!("{placed:?}")) }
        });
    });
}
