//! Rolling upgrades under load: no request fails and no container restarts.

use super::{PREVIOUS, deploy_shop, is_level_raised, wait_for_new_level};
use crate::direct::Pair;
use crate::harness::{BINARY, Node, on_own_network, text, wait_for};
use crate::people::People;
use crate::stage::SOON;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const RUN: [&str; 3] = ["node", "run", "--leave-running"];

/// In another process: a file that this one has open for writing leaks into the children that
/// other tests fork, and then cannot be executed.
fn install(binary: &Path, node: &Node) {
    assert!(Command::new("install").arg(binary).arg(&node.binary).status().unwrap().success());
}

/// Nodes with a copy of `binary` each. The first one is a server; `joiners` are token kinds.
pub(super) fn cluster(binary: &Path, joiners: &[&str]) -> Vec<Node> {
    let start = |n: usize, command: &str| {
        let mut node = Node::stopped();
        node.binary = node.data.with_file_name("nodectl");
        install(binary, &node);
        let (ip, data) = (format!("127.0.0.{n}"), node.data.display());
        let command = format!(
            "{command} --no-run --name node-{n} --zone z{n} --data-dir {data} \
             --listen {ip}:7400 --advertise {ip}:7400 --hop {ip}:7401 --http {ip}:8080"
        );
        node.ok(&command.split(' ').collect::<Vec<_>>());
        node.start_by(&RUN);
        node
    };

    let mut nodes = vec![start(1, "init")];
    for kind in joiners {
        let token = nodes[0].json(&["user", "token", "add", "--kind", kind]);
        nodes.push(start(
            nodes.len() + 1,
            &format!("join 127.0.0.1 --token {}", token["token"].as_str().unwrap()),
        ));
    }

    deploy_shop(&nodes[0]);
    nodes[0].ok(&["scale", &format!("web={}", nodes.len()), "-a", "shop"]);
    wait_for("all instances", SOON, || match instances(&nodes[0]) {
        ready if ready.len() == nodes.len() => Ok(()),
        ready => Err(format!("{ready:?}")),
    });

    nodes
}

/// The id and attempt of each ready instance.
fn instances(node: &Node) -> Vec<(u64, u64)> {
    let status = node.json(&["status", "shop"]);
    let ready = status["apps"][0]["instances"].as_array().unwrap().iter().filter(|one| one["ready"] == true);
    ready.map(|one| (one["id"].as_u64().unwrap(), one["attempt"].as_u64().unwrap())).collect()
}

fn proxy_pid(node: &Node) -> String {
    fs::read_to_string(format!("/run/nodectl/{}/proxy/proxy.pid", node.tag())).unwrap()
}

fn without_disruption(nodes: &mut [Node], change: impl FnOnce(&mut [Node])) {
    let (before, clients) = (instances(&nodes[0]), People::start(2));
    clients.wait_for_more(20);
    change(nodes);
    clients.wait_for_more(50);
    assert_eq!(clients.stop().1, Vec::<String>::new());
    assert_eq!(instances(&nodes[0]), before);
}

/// A program that reports a version like nodectl and otherwise runs the C statement `body`.
fn broken_binary(node: &Node, version: &str, body: &str) -> PathBuf {
    let (source, binary) = (node.data.with_file_name("broken.c"), node.data.with_file_name("broken"));
    let code = format!(
        "#include <stdio.h>\n#include <unistd.h>\n\
         int main(int n, char **v) {{ if (n == 2) return puts(\"nodectl {version}\") < 0; {body}; }}"
    );
    fs::write(&source, code).unwrap();
    assert!(Command::new("cc").arg(source).arg("-o").arg(&binary).status().unwrap().success());
    binary
}

fn assert_refused(node: &Node, binary: &Path, flags: &[&str], cause: &str) {
    let output = node.run(&[&["cluster", "upgrade", binary.to_str().unwrap()], flags].concat());
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains(cause), "{}", text(&output.stderr));
}

/// Upgrades to this binary with a byte appended, and returns the order of the nodes.
pub(super) fn upgrade_to_another_build(nodes: &[Node]) -> serde_json::Value {
    let (path, build) = (nodes[0].data.with_file_name("new"), [fs::read(BINARY).unwrap(), vec![0]].concat());
    fs::write(&path, &build).unwrap();
    let proxies: Vec<String> = nodes.iter().map(proxy_pid).collect();
    let report = nodes[0].json(&["cluster", "upgrade", path.to_str().unwrap()]);

    for (node, old_proxy) in nodes.iter().zip(proxies) {
        assert!(fs::read(&node.binary).unwrap() == build, "the new binary is installed");
        wait_for("a new proxy", SOON, || {
            (proxy_pid(node) != old_proxy).then_some(()).ok_or_else(String::new)
        });
    }
    assert_eq!(
        nodes[0].json(&["cluster", "upgrade", path.to_str().unwrap()])["upgraded"],
        serde_json::json!([])
    );

    report["upgraded"].clone()
}

#[test]
#[ignore = "long: just test-full"]
fn a_bad_binary_is_refused_or_rolled_back_and_a_good_one_is_installed() {
    try_bad_and_good_binaries(&[], &["node-1"]);
}

#[test]
#[ignore = "long: just test-full"]
fn a_worker_is_upgraded_first_and_its_failure_halts_the_rollout() {
    try_bad_and_good_binaries(&["worker"], &["node-2", "node-1"]);
}

fn try_bad_and_good_binaries(joiners: &'static [&str], order: &'static [&str]) {
    on_own_network(move || {
        let mut nodes = cluster(Path::new(BINARY), joiners);
        let server = &nodes[0];
        let binary = broken_binary(server, "0.1.0", "");
        assert_refused(server, &binary, &[], "a downgrade across levels");
        assert_refused(server, &binary, &["--sha256", "00"], "has digest");
        assert_refused(server, &binary.with_extension("c"), &[], "not a Linux executable");
        let mut foreign = fs::read(&binary).unwrap();
        foreign[18] = 243;
        fs::write(&binary, foreign).unwrap();
        assert_refused(server, &binary, &[], "is for ELF machine 243");

        without_disruption(&mut nodes, |nodes| {
            let crashing = broken_binary(&nodes[0], "9.0.0", "return 3");
            assert_refused(
                &nodes[0],
                &crashing,
                &[],
                &format!("{} returned to the previous binary", order[0]),
            );
            assert!(fs::read(&nodes[joiners.len()].binary).unwrap() == fs::read(BINARY).unwrap());
            assert_eq!(upgrade_to_another_build(nodes), serde_json::json!(order));
        });
        // Containers that the old process started can still be stopped.
        nodes[0].ok(&["app", "rm", "shop"]);
        nodes.reverse();
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_binary_that_hangs_is_rolled_back_after_a_minute() {
    on_own_network(|| {
        without_disruption(&mut cluster(Path::new(BINARY), &[]), |nodes| {
            let hanging = broken_binary(&nodes[0], "9.0.0", "pause()");
            assert_refused(&nodes[0], &hanging, &[], "not healthy within 60 s");
        });
    });
}

/// The binary that `tools/build-released` builds. Without it, the calling test is skipped.
pub(super) fn released_binary() -> Option<PathBuf> {
    let version = PREVIOUS.version;
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("target/released/{version}/nodectl"));
    if !path.exists() {
        crate::skipped::skipped(&format!("needs version {version}: run tools/build-released"));
        return None;
    }
    Some(path)
}

/// `.ci/run` builds the previous release, and runs the first test last. The soak is in the second tier.
mod from_release {
    use super::*;

    #[test]
    #[ignore = "long: just test-full"]
    fn servers_and_a_worker_upgrade_from_the_newest_by_restart_and_by_its_command() {
        let Some(released) = released_binary() else { return };
        on_own_network(move || {
            let mut nodes = cluster(&released, &["server", "server", "worker"]);
            without_disruption(&mut nodes, |nodes| {
                restart_on_this_version(&mut nodes[1]);

                // Each version reads what the other one wrote.
                for (writer, reader) in [(&nodes[0], &nodes[1]), (&nodes[1], &nodes[2])] {
                    writer.ok(&["config", "set", "--set", "mixed", &format!("TAG={}", writer.tag())]);
                    assert_eq!(reader.ok(&["config", "get", "--set", "mixed", "TAG"]).trim(), writer.tag());
                }
                assert!(!is_level_raised(&nodes[1]));

                // The client and the server that receives the binary are still the released ones.
                assert_eq!(upgrade_to_another_build(nodes).as_array().unwrap().len(), 4);
                wait_for_new_level(&nodes[0]);
            });

            // Shims of the released version still stop their containers.
            nodes[0].ok(&["app", "rm", "shop"]);
            nodes.reverse();
        });
    }

    #[test]
    #[ignore = "long: just test-full"]
    fn soak_open_connections_survive_upgrades_and_a_rollback() {
        let Some(released) = released_binary() else { return };
        on_own_network(move || {
            let mut nodes = cluster(&released, &["worker"]);
            nodes[0].ok(&["node", "cordon", "node-2"]);
            let pair = Pair::deploy(&nodes[0]);

            // The worker keeps the feature level down, so the server can go back.
            for binary in [Path::new(BINARY), released.as_path(), Path::new(BINARY)] {
                let open = pair.wait_for_direct_call();
                install(binary, &nodes[0]);
                assert!(nodes[0].end(libc::SIGTERM).success());
                nodes[0].start_by(&RUN);
                open.assert_open();
            }

            let open = pair.wait_for_direct_call();
            restart_on_this_version(&mut nodes[1]);
            wait_for_new_level(&nodes[0]);
            open.assert_open();

            upgrade_to_another_build(&nodes);
            open.assert_open();
            nodes.reverse();
        });
    }

    fn restart_on_this_version(node: &mut Node) {
        install(Path::new(BINARY), node);
        assert!(node.end(libc::SIGTERM).success());
        node.start_by(&RUN);
    }
}
