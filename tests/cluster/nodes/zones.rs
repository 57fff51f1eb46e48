//! An app on several nodes under HTTP load, while a node and a zone are lost.

use crate::harness::{text, wait_for};
use crate::image;
use crate::people::People;
use crate::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeMap;

/// Instances on every node, though the image was loaded on one.
fn deploy(stage: &Stage, count: u32) {
    let dir = tempfile::tempdir().expect("a folder");
    let command = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    let archive = image::busybox(dir.path(), "shop:1", &command);
    stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);
    let output = stage.ok_at("node-1", &["deploy", "--image", "shop:1", "--name", "shop"]);
    assert!(output.contains("http://shop.localhost:8080/"), "people come by the stage's port: {output}");

    stage.ok_at("node-2", &["scale", &format!("web={count}"), "-a", "shop"]);
    wait_for("instances on all nodes", SOON, || {
        let placed = placed(stage, "node-3")?;
        let ready: usize = placed.values().sum();
        if ready == count as usize && placed.len() >= 3 { Ok(()) } else { Err(format!("{placed:?}")) }
    });
}

/// How many instances are ready, by node, as `at` knows.
fn placed(stage: &Stage, at: &str) -> Result<BTreeMap<String, usize>, String> {
    let output = stage.at(at, &["status", "shop", "-o", "json"]);
    if !output.status.success() {
        return Err(text(&output.stderr));
    }

    let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
    let mut placed = BTreeMap::new();
    for instance in status["apps"][0]["instances"].as_array().into_iter().flatten() {
        if instance["ready"] == true {
            *placed.entry(instance["node"].as_str().unwrap_or_default().to_owned()).or_insert(0) += 1;
        }
    }

    if placed.is_empty() { Err(status.to_string()) } else { Ok(placed) }
}

#[test]
fn zone_loss_fails_only_in_flight_requests() {
    with_nodes(3, |stage| {
        deploy(stage, 6);
        let visitors = 4;
        let clients = People::start(visitors);
        clients.wait_for_more(100);
        assert_eq!(clients.failed(), 0, "all is well");

        clients.during("kill");
        stage.chaos("kill zone-b");
        clients.wait_for_more(300);
        // Its instances come back elsewhere.
        wait_for("six instances on two nodes", SOON, || {
            let placed = placed(stage, "node-1")?;
            let alive: usize = placed.iter().filter(|(node, _)| *node != "node-2").map(|(_, n)| n).sum();
            if alive == 6 { Ok(()) } else { Err(format!("{placed:?}")) }
        });
        clients.wait_for_more(100);
        clients.during("restart");
        stage.chaos("restart zone-b");
        stage.wait_for_voters(3);
        clients.wait_for_more(200);

        let (good, bad) = clients.stop();
        // A connection that was at a proxy of the zone is lost with it: one for each visitor.
        assert!(bad.len() <= visitors, "{} of {} failed: {bad:?}", bad.len(), good + bad.len());
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_node_process_that_is_killed_fails_no_request() {
    with_nodes(3, |stage| {
        deploy(stage, 3);
        let clients = People::start(4);
        clients.wait_for_more(100);
        stage.chaos("kill --process leader");
        clients.wait_for_more(100);
        stage.chaos("kill --process node-1 node-2 node-3");
        clients.wait_for_more(200);
        stage.wait_for_voters(3);
        let (good, bad) = clients.stop();
        assert!(bad.is_empty(), "{} of {} failed: {bad:?}", bad.len(), good + bad.len());
    });
}

/// The reason for which an instance was placed to replace one on `node`.
fn replacement_reason(stage: &Stage, at: &str, node: &str) -> String {
    wait_for("a replacement", SOON, || {
        let output = stage.at(at, &["status", "shop", "-o", "json"]);
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
        let instances = status["apps"][0]["instances"].as_array().into_iter().flatten();
        // The lost instance's reason names the node too, once it has been replaced.
        let elsewhere = instances.filter(|instance| instance["node"] != node);
        let mut reasons = elsewhere.filter_map(|instance| instance["reason"].as_str());
        let reason = reasons.find(|reason| reason.contains(&format!("{node} is down")));
        reason.map(str::to_owned).ok_or_else(|| status.to_string())
    })
}

#[test]
#[ignore = "long: just test-full"]
fn a_node_that_is_cut_off_is_gone_but_a_stalled_one_is_not() {
    with_nodes(3, |stage| {
        deploy(stage, 3);
        let (lost, others) = (stage.leader(), stage.followers());
        stage.chaos(&format!("partition {lost}"));
        let reason = replacement_reason(stage, &others[0], &lost);
        assert_eq!(reason, format!("{lost} is down and confirmed gone"));
        assert!(stage.ok_at(&others[0], &["events"]).contains(&format!("node {lost} is gone")));
        stage.chaos("heal");
        stage.wait_for_voters(3);

        let stalled = &others[0];
        stage.chaos(&format!("pause {stalled}"));
        assert_eq!(replacement_reason(stage, &others[1], stalled), format!("{stalled} is down"));
        stage.chaos(&format!("resume {stalled}"));
    });
}
