//! `port-forward`, `cp` and `run --volumes` through a node that does not run the instance, and edits that
//! reach the proxy.

use super::harness::{BINARY, Node, get, get_at, on_own_network, text, wait_for};
use super::image;
use super::stage::{SOON, Stage, with_nodes};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Serves its volume on the loopback address only, and notes each start there.
const DATABASE: &str = "echo started >>/data/log; exec httpd -f -p 127.0.0.1:5432 -h /data";

/// A client that runs beside the test.
struct Client(Child);

impl Client {
    fn start(stage: &Stage, words: &[&str]) -> Client {
        let mut command = Command::new(BINARY);
        command.args(words).env("NODECTL_ADDR", format!("unix://{}", stage.socket("node-1").display()));
        Client(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the client starts"))
    }

    fn first_line(&mut self) -> String {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().expect("piped")).read_line(&mut line).expect("a line");
        line
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn utf8(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn files_ports_and_stopped_volumes_are_reached_from_another_node() {
    with_nodes(2, |stage| {
        let dir = tempfile::tempdir().expect("a directory");
        let ok = |words: &[&str]| stage.ok_at("node-1", words);
        ok(&["image", "load", utf8(&image::busybox(dir.path(), "db:1", &["sh", "-c", DATABASE]))]);
        let manifest = dir.path().join("nodectl.toml");
        std::fs::write(&manifest, "app = 'db'\nimage = 'db:1'\n[process.main]\nvolumes = ['data:/data']")
            .expect("written");
        ok(&["node", "cordon", "node-1"]);
        ok(&["deploy", "-f", utf8(&manifest)]);

        // Larger than every buffer on the way.
        let content: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_le_bytes).collect();
        let (sent, received) = (dir.path().join("sent"), dir.path().join("received"));
        std::fs::create_dir(&sent).expect("created");
        std::fs::write(sent.join("large"), &content).expect("written");
        ok(&["cp", utf8(&sent), "db:/data"]);
        ok(&["cp", "db:/data/sent", utf8(&received)]);
        assert!(std::fs::read(received.join("large")).expect("copied") == content);

        let mut tunnel = Client::start(stage, &["port-forward", "db", ":5432", "-o", "json"]);
        let listening: serde_json::Value = serde_json::from_str(&tunnel.first_line()).expect("JSON");
        let response = get_at(listening["local"].as_str().expect("an address"), "db", "/sent/large");
        assert!(response.expect("a response").body == content);

        let refused = stage.at("node-1", &["run", "--volumes", "-a", "db", "--", "ls"]);
        assert!(text(&refused.stderr).contains("second writer"), "{refused:?}");

        ok(&["stop", "db"]);
        let script = "echo open; read line; echo repaired >>/data/log";
        let mut shell =
            Client::start(stage, &["run", "--volumes", "-i", "-a", "db", "--", "sh", "-c", script]);
        assert_eq!(shell.first_line(), "open\n");
        ok(&["start", "db"]);
        wait_for("the instance to wait for its volume", SOON, || {
            let status = ok(&["status", "db"]);
            status.contains("run --volumes").then_some(()).ok_or(status)
        });

        shell.0.stdin.as_mut().expect("piped").write_all(b"\n").expect("sent");
        assert!(shell.0.wait().expect("it ends").success());
        wait_for("the instance to start after the command", SOON, || {
            let log = text(&stage.at("node-1", &["exec", "db", "--", "cat", "/data/log"]).stdout);
            (log == "started\nrepaired\nstarted\n").then_some(()).ok_or(log)
        });
    });
}

#[test]
fn a_private_app_becomes_public_at_a_domain() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().expect("a directory"));
        let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
        node.ok(&["image", "load", utf8(&archive)]);
        let manifest = dir.path().join("nodectl.toml");
        std::fs::write(&manifest, "app = 'shop'\nimage = 'shop:1'\npublic = false").expect("written");
        node.ok(&["deploy", "-f", utf8(&manifest)]);
        let status = |host: &str| get(host, "/cgi-bin/who").expect("a response").status;

        assert_eq!(status("shop.localhost"), 404);
        node.ok(&["run", "-a", "shop", "--", "wget", "-qO-", "http://shop.internal/cgi-bin/who"]);

        node.ok(&["app", "unset", "public", "-a", "shop"]);
        node.ok(&["domain", "add", "http://Store.localhost/", "-a", "shop"]);
        wait_for("the route", SOON, || (status("store.localhost") == 200).then_some(()).ok_or(String::new()));
    });
}
