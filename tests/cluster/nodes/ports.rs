//! Firewall rules that block one port of one node in one direction, and outages of the whole cluster.

use crate::harness::{get_at, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use serde_json::Value;
use std::process::Command;
use std::time::{Duration, Instant};

const CLUSTER_PORT: u16 = 7400;
const PROXY_PORT: u16 = 7401;
/// A lease lasts 15 s.
const BEYOND_A_LEASE: Duration = Duration::from_secs(18);

fn nft(stage: &Stage, node: &str, script: &str) {
    let network = format!("--net=/proc/{}/ns/net", stage.process_of(node));
    let output = Command::new("nsenter").args([&network, "nft", script]).output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
}

/// Drops the connections to `port` that `node` accepts (`input`) or opens (`output`).
fn block(stage: &Stage, node: &str, hook: &str, port: u16) {
    let chain = format!("add chain inet fault block {{ type filter hook {hook} priority -10; }}");
    nft(
        stage,
        node,
        &format!("add table inet fault; {chain}; add rule inet fault block tcp dport {port} drop"),
    );
}

fn unblock(stage: &Stage, node: &str) {
    nft(stage, node, "delete table inet fault");
}

/// Deploys a web app. `process` continues the table of `web`.
fn deploy(stage: &Stage, app: &str, process: &str) {
    let dir = tempfile::tempdir().unwrap();
    let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
    stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);

    let manifest = dir.path().join("nodectl.toml");
    let content = format!("app = '{app}'\nimage = 'shop:1'\n[process.web]\nport = 8080\n{process}\n");
    std::fs::write(&manifest, content).unwrap();
    stage.ok_at("node-1", &["deploy", "-f", manifest.to_str().unwrap()]);
}

fn serves(stage: &Stage, node: &str, app: &str) -> Result<(), String> {
    let (network, address) = (stage.inside(), format!("{}:80", stage.addresses()[node]));
    let host = format!("{app}.localhost");
    let request = std::thread::spawn(move || {
        network.enter();
        get_at(&address, &host, "/").map(|response| response.status).map_err(|error| error.to_string())
    });

    match request.join().unwrap()? {
        200 => Ok(()),
        status => Err(format!("{app} answers {status} at {node}")),
    }
}

/// Waits until the message of a condition, as `at` knows them, contains `expected`.
fn wait_for_condition(stage: &Stage, at: &str, expected: &str) {
    wait_for(expected, SOON, || {
        let status = text(&stage.at(at, &["cluster", "show"]).stdout);
        if status.contains(expected) { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn leader_with_a_blocked_port_hands_over_and_exclusive_apps_keep_their_leases() {
    with_nodes(3, |stage| {
        let (leader, followers) = (stage.leader(), stage.followers());
        for (app, node) in [("near", &leader), ("far", &followers[0])] {
            deploy(stage, app, &format!("exclusive = true\nwhere = {{ node = '{node}' }}"));
        }

        block(stage, &leader, "input", CLUSTER_PORT);
        let blocked_at = Instant::now();
        wait_for_condition(stage, &followers[1], &format!("node {leader} cannot be reached"));
        std::thread::sleep(BEYOND_A_LEASE.saturating_sub(blocked_at.elapsed()));

        for app in ["near", "far"] {
            wait_for("a response", SOON, || serves(stage, &followers[1], app));
        }
        let events = stage.ok_at(&followers[1], &["events"]);
        assert!(!events.contains("lease expired"), "{events}\n{}", stage.logs());

        unblock(stage, &leader);
        stage.wait_for_voters(3);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn one_way_fault_of_each_port_is_reported_and_the_others_keep_serving() {
    with_nodes(3, |stage| {
        deploy(stage, "shop", "count = 3");
        let [faulty, healthy] = <[String; 2]>::try_from(stage.followers()).unwrap();

        for (hook, port, condition) in [
            ("input", CLUSTER_PORT, format!("node {faulty} cannot be reached by other nodes")),
            ("input", PROXY_PORT, format!("node {faulty} cannot be reached by other nodes")),
            ("output", PROXY_PORT, format!("cannot be reached from {faulty}")),
            ("output", CLUSTER_PORT, format!("node {faulty} is down")),
        ] {
            block(stage, &faulty, hook, port);
            wait_for_condition(stage, &healthy, &condition);
            wait_for("a response", SOON, || serves(stage, &healthy, "shop"));

            unblock(stage, &faulty);
            wait_for("the condition to end", SOON, || {
                let status = stage.ok_at(&healthy, &["cluster", "show"]);
                if status.contains("cannot be reached") || status.contains("is down") {
                    Err(status)
                } else {
                    Ok(())
                }
            });
        }

        wait_for_condition(stage, &healthy, &format!("node {faulty} is flapping"));
    });
}

/// The times of the "is up again" events.
fn return_times(stage: &Stage) -> Vec<jiff::Timestamp> {
    let events = text(&stage.at("node-1", &["events", "-o", "json"]).stdout);
    let events = events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let returns = events.filter(|event| event["message"].to_string().contains("is up again"));
    returns.map(|event| event["at"].as_str().unwrap().parse().unwrap()).collect()
}

fn assert_current_time_after_outage(stage: &Stage, running: &[&str], returning: &[&str]) {
    stage.ok_at("node-1", &["node", "label", "node-1", "last=write"]);
    let before = wait_for("the first start", SOON, || {
        Some(return_times(stage).len()).filter(|n| *n >= 2).ok_or(String::new())
    });

    stage.chaos(&format!("kill {}", running.join(" ")));
    // The length of the outage is the error that is to be ruled out.
    std::thread::sleep(Duration::from_secs(10));
    let restarted_at = jiff::Timestamp::now();
    stage.chaos(&format!("restart {}", returning.join(" ")));

    let times = wait_for("all to register", SOON, || {
        Some(return_times(stage)).filter(|times| times.len() >= before + returning.len()).ok_or(String::new())
    });
    assert!(times[before..].iter().all(|at| *at >= restarted_at), "{times:?}, {restarted_at}");
}

#[test]
fn events_after_an_outage_of_all_servers_carry_the_current_time() {
    with_nodes(3, |stage| {
        let all = ["node-1", "node-2", "node-3"];
        assert_current_time_after_outage(stage, &all, &all);

        // The returning quorum includes a server that is marked down.
        stage.chaos("kill node-3");
        wait_for("node-3 to be marked down", SOON, || {
            let nodes = stage.nodes_at("node-1")?;
            let is_down = nodes.iter().any(|(name, status, _)| name == "node-3" && status != "up");
            if is_down { Ok(()) } else { Err(format!("{nodes:?}")) }
        });
        assert_current_time_after_outage(stage, &["node-1", "node-2"], &["node-1", "node-3"]);
    });
}
