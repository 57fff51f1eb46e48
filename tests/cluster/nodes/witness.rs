//! An honest cluster of two machines: a third one, however small, votes and runs nothing.

use crate::harness::{Node, get_at, on_own_network, wait_for};
use crate::image;
use crate::stage::SOON;

/// Nodes of one network, as three machines would be: each at a loopback address of its own.
pub fn node(n: u8, verb: &[&str]) -> Node {
    let at = |port: u16| format!("127.0.0.{n}:{port}");
    let (listen, hop, http, name) = (at(7400), at(7401), at(8080), format!("node-{n}"));
    let place =
        ["--listen", &listen, "--hop", &hop, "--http", &http, "--name", &name, "--advertise", &listen];
    Node::start_as(&[verb, &place].concat())
}

fn roles(node: &Node) -> Vec<String> {
    let nodes = node.json(&["node", "ls"]);
    let nodes = nodes["nodes"].as_array().cloned().unwrap_or_default();
    nodes.iter().map(|node| node["role"].as_str().unwrap_or_default().to_owned()).collect()
}

#[test]
fn two_nodes_and_a_witness_tolerate_losing_either_node() {
    on_own_network(|| {
        let mut first = node(1, &["init", "--zone", "a"]);
        let token = first.json(&["user", "token", "add", "--kind", "server"]);
        let token = token["token"].as_str().expect("a token");
        let join = |zone| ["join", "127.0.0.1", "--token", token, "--zone", zone];
        let mut second = node(2, &join("b"));
        let mut witness = node(3, &[&join("c")[..], &["--witness"]].concat());
        assert!(witness.ready.contains("witness"), "{}", witness.ready);

        wait_for("three votes", SOON, || match roles(&first) {
            roles if roles == ["voter", "voter", "witness"] => Ok(()),
            roles => Err(format!("{roles:?}")),
        });

        let dir = tempfile::tempdir().expect("a folder");
        let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        second.ok(&["image", "load", archive.to_str().expect("UTF-8")]);
        second.ok(&["deploy", "--image", "shop:1", "--name", "shop"]);
        second.ok(&["scale", "web=4", "-a", "shop"]);

        wait_for("four instances on two machines", SOON, || {
            let status = second.json(&["status", "shop"]);
            let instances = status["apps"][0]["instances"].as_array().cloned().unwrap_or_default();
            let ready_on = |name: &str| {
                let is_there = |i: &&serde_json::Value| i["ready"] == true && i["node"] == name;
                instances.iter().filter(is_there).count()
            };
            match (ready_on("node-1"), ready_on("node-2"), ready_on("node-3")) {
                (2, 2, 0) => Ok(()),
                spread => Err(format!("{spread:?}: {status}")),
            }
        });

        // The process of one machine is gone, and its word with it: two votes are a majority.
        first.kill();
        wait_for("a change without the first", SOON, || {
            let done = second.run(&["scale", "web=3", "-a", "shop"]);
            if done.status.success() { Ok(()) } else { Err(crate::harness::text(&done.stderr)) }
        });

        // The witness routes as every node does.
        wait_for("the app at the witness", SOON, || match get_at("127.0.0.3:8080", "shop.localhost", "/") {
            Ok(page) if page.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        first.start_by(&["node", "run"]);

        for node in [&mut witness, &mut second, &mut first] {
            assert!(node.interrupt().success());
        }
    });
}
