//! A cluster below feature level 8 is not upgraded live, and accepts no change until all its nodes run this version.

use super::running::{mount_store, start, stopped, take_turn};
use super::{Release, V0_1, V0_7, is_level_raised, wait_for_new_level};
use crate::harness::{BINARY, Node, on_own_network, text, wait_for};
use crate::stage::SOON;
use std::fs::{self, File};
use std::process::{Command, Stdio};

const CHANGE: [&str; 5] = ["config", "set", "--set", "upgraded", "COLOUR=green"];

#[test]
fn a_server_of_0_1_serves_only_reads_until_its_lost_worker_is_removed() {
    remove_lost_worker(V0_1);
}

#[test]
fn a_server_of_0_7_serves_only_reads_until_its_lost_worker_is_removed() {
    remove_lost_worker(V0_7);
}

fn remove_lost_worker(release: Release) {
    let _turn = take_turn(release);
    on_own_network(move || {
        let directory = release.unpack();
        let _store = mount_store(directory.path());
        let server = start(&directory.path().join("server"));

        assert_eq!(server.json(&["status", "db"])["apps"][0]["app"], "db");
        assert_refuses_changes(&server);
        assert!(!is_level_raised(&server));

        // The worker counts as up until it has missed its heartbeats.
        wait_for("the removal of the worker", SOON, || {
            let output = server.run(&["node", "rm", "worker", "--yes"]);
            output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
        });

        wait_for_new_level(&server);
        assert_accepts_changes(&server);
    });
}

#[test]
fn a_test_run_fails_on_a_server_and_a_worker_of_0_7_and_a_restart_of_both_succeeds() {
    let _turn = take_turn(V0_7);
    on_own_network(|| {
        let directory = V0_7.unpack();
        let _store = mount_store(directory.path());
        let mut server = stopped(&directory.path().join("server"));
        let mut worker = stopped(&directory.path().join("worker"));

        // A server that runs 0.8 fails too, because the worker keeps the cluster's level down.
        for replaced_version in ["0.7.0", "0.8.0"] {
            assert_test_run_fails(&server, replaced_version);
            let state = nodectl_raft::examine(&server.data.join("raft"), None).unwrap().view.state;
            assert_eq!(state.feature_level, 7);
        }

        server.start_by(&["node", "run"]);
        assert_test_run_fails(&worker, "0.7.0");
        assert_refuses_changes(&server);

        worker.start_by(&["node", "run"]);
        wait_for_new_level(&server);
        assert_accepts_changes(&server);
    });
}

/// Starts this binary as the upgrade supervisor of `replaced_version` does.
fn assert_test_run_fails(node: &Node, replaced_version: &str) {
    let staging = node.data.join("upgrade");
    fs::create_dir_all(&staging).unwrap();
    // Not a pipe, which a proxy that outlives the test run would keep open.
    let log = node.data.with_file_name("test-run.log");

    let mut test_run = Command::new(BINARY)
        .args(["node", "run", "--data-dir"])
        .arg(&node.data)
        .env("NODECTL_UPGRADE_FROM", replaced_version)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap())
        .spawn()
        .unwrap();
    let status = wait_for("the end of the test run", SOON, || {
        test_run.try_wait().unwrap().ok_or_else(|| fs::read_to_string(&log).unwrap())
    });

    assert!(!status.success());
    assert!(!staging.join("healthy").exists());
    assert_names_the_way(&fs::read_to_string(&log).unwrap());
}

/// The refusal names the node `worker` as outdated.
pub(super) fn assert_refuses_changes(server: &Node) {
    let output = server.run(&CHANGE);

    let refusal = text(&output.stderr);
    assert!(!output.status.success(), "{refusal}");
    assert!(refusal.contains("worker"), "{refusal}");
    assert_names_the_way(&refusal);
}

pub(super) fn assert_accepts_changes(server: &Node) {
    server.ok(&CHANGE);

    assert_eq!(server.ok(&["config", "get", "--set", "upgraded", "COLOUR"]), "green\n");
}

fn assert_names_the_way(error: &str) {
    assert!(error.contains("upgrade to 0.8 first"), "{error}");
    assert!(error.contains("restart all nodes together"), "{error}");
}
