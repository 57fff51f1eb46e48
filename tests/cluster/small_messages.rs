//! `exec` and `logs` wait for a reader that pauses, also when their instance is on another node.

use crate::harness::{BINARY, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::io::{BufRead, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::{Child, Command, Stdio};

/// More than h2 keeps unread on a connection, beside those that fit into a pipe.
const LINES: usize = 20_000;

fn spawn(stage: &Stage, node: &str, words: &[&str], input: impl Into<Stdio>) -> Child {
    let mut command = Command::new(BINARY);
    command.args(words).env("NODECTL_ADDR", format!("unix://{}", stage.socket(node).display()));
    command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn short_lines_wait_for_a_busy_command_and_for_a_paused_reader_of_logs() {
    with_nodes(2, |stage| {
        let dir = tempfile::tempdir().unwrap();
        let script = format!(
            "echo 0; until [ -e /print ]; do sleep 0.2; done; busybox seq {LINES}; busybox touch /printed; sleep 9999"
        );
        let archive =
            image::busybox_with_stop_signal(dir.path(), "shop:1", &["sh", "-c", &script], Some("SIGKILL"));
        stage.ok_at("node-1", &["image", "load", archive.to_str().unwrap()]);
        let manifest = dir.path().join("nodectl.toml");
        std::fs::write(&manifest, "app = 'shop'\nimage = 'shop:1'\n[process.worker]\n").unwrap();
        stage.ok_at("node-1", &["deploy", "-f", manifest.to_str().unwrap()]);

        // One of the two nodes has the instance.
        let nodes = ["node-1", "node-2"];
        for node in nodes {
            // Its reader gets one line at a time, so that each is a message.
            let (pipe, input) = UnixDatagram::pair().unwrap();
            let busy = "until [ -e /go ]; do sleep 0.2; done; busybox rm /go; busybox wc -l";
            let exec =
                spawn(stage, node, &["exec", "-i", "shop", "--", "sh", "-c", busy], OwnedFd::from(input));
            for _ in 0..LINES {
                pipe.send(b"insert into t values (1);\n").unwrap();
            }
            pipe.send(b"").unwrap();

            stage.ok_at(node, &["exec", "shop", "--", "busybox", "touch", "/go"]);
            let output = exec.wait_with_output().unwrap();
            assert_eq!(text(&output.stdout), "20000\n", "{node}: {}", text(&output.stderr));
        }

        let followers = nodes.map(|node| {
            let mut logs = spawn(stage, node, &["logs", "shop", "-f"], Stdio::null());
            let mut lines = BufReader::new(logs.stdout.take().unwrap()).lines();
            assert_eq!(lines.next().unwrap().unwrap(), "0");
            (logs, lines)
        });
        stage.ok_at("node-1", &["exec", "shop", "--", "busybox", "touch", "/print"]);
        wait_for("the last line", SOON, || {
            let output = stage.at("node-1", &["exec", "shop", "--", "ls", "/printed"]);
            if output.status.success() { Ok(()) } else { Err(text(&output.stderr)) }
        });
        for (mut logs, mut lines) in followers {
            for number in 1..=LINES {
                assert_eq!(lines.next().unwrap().unwrap(), number.to_string());
            }
            logs.kill().unwrap();
            logs.wait().unwrap();
        }
    });
}
