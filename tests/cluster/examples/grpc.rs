//! The README's cluster and the gRPC examples, with stock clients.

use crate::containers::load;
use crate::harness::{Node, on_own_network, text, wait_for};
use crate::stage::SOON;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_python_example_works_over_the_socket_and_over_tls() {
    let Some(python) = installed("grpc-python/bin/python") else { return };
    on_own_network(move || {
        let node = start(1, "init");
        load(&node, "hello:1", json!({"Entrypoint": ["sh", "-c", "echo hello; exec httpd -f -p $PORT"]}));
        let token = node.json(&["user", "token", "add", "--kind", "operator", "--role", "administrator"]);
        let stubs = tempfile::tempdir().unwrap();
        let protoc =
            "$0 -m grpc_tools.protoc -I proto --python_out $1 --grpc_python_out $1 proto/nodectl/v1/*.proto";
        stdout(Command::new("sh").args(["-c", protoc]).arg(&python).arg(stubs.path()).current_dir(ROOT));

        let socket = format!("unix://{}/api.sock", node.data.display());
        let authority = format!("--authority={}/keys/authority.pem", node.data.display());
        let example = |address: &[&str], token: &str| {
            let mut command = Command::new(&python);
            command.arg("examples/python/deploy.py").args(address).arg("hello:1").current_dir(ROOT);
            command.env_clear().env("PYTHONPATH", stubs.path()).env("NODECTL_TOKEN", token);
            command
        };

        for address in [&[socket.as_str()][..], &[&authority, "127.0.0.1:7400"]] {
            let output = stdout(&mut example(address, token["token"].as_str().unwrap()));
            assert_eq!(output, "deployed example v1\nexample/web.1 hello\nremoved example\n");
            assert_eq!(node.json(&["app", "ls"])["apps"], json!([]));
        }

        let refusal = text(&example(&[&authority, "127.0.0.1:7400"], "wrong").output().unwrap().stderr);
        assert!(refusal.contains("StatusCode.UNAUTHENTICATED"), "{refusal}");
    });
}

#[test]
fn the_readme_forms_a_cluster_of_three_and_lists_it_over_grpc() {
    let Some(grpcurl) = installed("grpcurl/bin/grpcurl") else { return };
    on_own_network(move || {
        let mut nodes = vec![start(1, &readme_commands("nodectl ")[0])];
        let token = nodes[0].json(&["user", "token", "add", "--kind", "server"]);
        for join in &readme_commands("nodectl ")[1..] {
            let join =
                join.replace("10.0.0.1", "127.0.0.1").replace("TOKEN", token["token"].as_str().unwrap());
            nodes.push(start(nodes.len() + 1, &join));
        }

        let call =
            readme_commands("grpcurl ")[0].replace("/var/lib/nodectl", nodes[0].data.to_str().unwrap());
        let reply = stdout(Command::new(&grpcurl).args(call.split_whitespace()));
        for zone in ["a", "b", "c"] {
            assert!(reply.contains(&format!("\"zone\": \"{zone}\"")), "{reply}");
        }
        wait_for("three voters", SOON, || {
            let status = nodes[0].json(&["cluster", "show"]);
            let is_voter = |server: &&Value| server["role"] == "voter";
            let voters = status["nodes"].as_array().unwrap().iter().filter(is_voter);
            (voters.count() == 3).then_some(()).ok_or_else(|| status.to_string())
        });
    });
}

/// The arguments of each line of the README that runs `program` with sudo. `tests/systemd` covers `--service`.
fn readme_commands(program: &str) -> Vec<String> {
    let readme = std::fs::read_to_string(Path::new(ROOT).join("README.md")).unwrap();
    let lines = readme.lines().filter_map(|line| line.strip_prefix("sudo ")?.strip_prefix(program));
    lines.map(|line| line.split('#').next().unwrap().replace("--service", "")).collect()
}

/// Runs `init` or `join` on a loopback address of its own.
fn start(number: usize, command: &str) -> Node {
    let ip = format!("127.0.0.{number}");
    let command = format!(
        "{command} --name node-{number} --listen {ip}:7400 --advertise {ip}:7400 --hop {ip}:7401 --http {ip}:8080"
    );
    Node::start_as(&command.split_whitespace().collect::<Vec<_>>())
}

pub(super) fn installed(program: &str) -> Option<PathBuf> {
    let path = Path::new(ROOT).join("target").join(program);
    if !path.exists() {
        crate::skipped::skipped("needs the stock clients: run .ci/install");
        return None;
    }
    Some(path)
}

pub(super) fn stdout(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    text(&output.stdout)
}
