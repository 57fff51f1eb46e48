//! `cluster upgrade` when the server loses its connection to a node.

use crate::fixtures::node_view;
use crate::golden::Run;
use crate::node::Node;
use nodectl_proto::v1::*;
use tonic::Status;

/// From `printf abc | sha256sum`.
const SHA256: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

fn cluster() -> Node {
    cluster_at_level(8)
}

fn cluster_at_level(feature_level: u32) -> Node {
    let node = Node::start();
    node.scripts.apps.answer(ListAppsReply { feature_level, ..Default::default() });
    node.write("binary", "abc");
    node.scripts.nodes.answer(ListNodesReply { nodes: vec![node_view()] });
    node.scripts.cluster.answer(ClusterStatusReply::default());
    node
}

fn running(sha256: &str) -> UpgradeStatus {
    UpgradeStatus { sha256: sha256.into(), is_settled: true, ..Default::default() }
}

fn upgrade(node: &Node) -> Run {
    node.run(&["cluster", "upgrade", "binary", "--interrupt-jobs"])
}

#[test]
fn upgrade_finishes_although_each_step_loses_its_connection_once() {
    let node = cluster();
    let scripts = &node.scripts;
    scripts.upgrade_status.fail(Status::unavailable("http2 error"));
    scripts.upgrade_status.answer(running("old"));
    scripts.upload_binary.fail(Status::cancelled("operation was canceled"));
    scripts.upload_binary.answer(UploadBinaryReply { sha256: SHA256.into() });
    scripts.stage.fail(Status::unknown("transport error"));
    scripts.stage.answer(running("old"));

    let run = upgrade(&node);
    assert_eq!(run.code, Some(0), "{}", run.stderr);
    assert!(run.stdout.ends_with("1 upgraded, 0 already up to date\n"), "{}", run.stdout);
    assert_eq!(scripts.upload_binary.requests(), [b"abc", b"abc"]);
    assert_eq!(scripts.stage.requests().len(), 2);
    // The leader restarts the nodes.
    assert_eq!(scripts.activate.requests(), []);
}

#[test]
fn refused_binary_is_sent_once_and_restarts_no_node() {
    let node = cluster();
    node.scripts.upgrade_status.answer(running("old"));
    node.scripts.upload_binary.answer(UploadBinaryReply { sha256: SHA256.into() });
    node.scripts.stage.fail(Status::failed_precondition("not a Linux executable"));

    let run = upgrade(&node);
    assert_eq!(run.code, Some(1));
    assert!(run.stderr.contains("cannot upgrade node-1: not a Linux executable"), "{}", run.stderr);
    assert_eq!(node.scripts.stage.requests().len(), 1);
    assert_eq!(node.scripts.activate.requests(), []);
}

#[test]
fn cluster_older_than_the_previous_release_is_refused_with_the_way() {
    let node = cluster_at_level(7);

    let run = upgrade(&node);
    assert_eq!(run.code, Some(1));
    assert!(run.stderr.contains("upgrade to 0.8 first"), "{}", run.stderr);
    assert!(run.stderr.contains("all nodes"), "{}", run.stderr);
    assert!(node.scripts.upload_binary.requests().is_empty());
}
