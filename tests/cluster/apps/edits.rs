//! `port-forward`, `cp` and `run --volumes` through a node that does not run the instance, and edits that
//! reach the proxy.

use crate::harness::{BINARY, Node, get, get_at, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Serves its volume on the loopback address only, and notes each start there.
const DATABASE: &str = "echo started >>/data/log; exec httpd -f -p 127.0.0.1:5432 -h /data";
/// Stops at once, so that no rollout waits for the grace period.
const WEB: &str = "trap exit TERM; httpd -f -p 8080 -h /www & wait";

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
        ok(&["app", "cp", utf8(&sent), "db:/data"]);
        ok(&["app", "cp", "db:/data/sent", utf8(&received)]);
        assert!(std::fs::read(received.join("large")).expect("copied") == content);

        let mut tunnel = Client::start(stage, &["app", "port-forward", "db", ":5432", "-o", "json"]);
        let listening: serde_json::Value = serde_json::from_str(&tunnel.first_line()).expect("JSON");
        let response = get_at(listening["local"].as_str().expect("an address"), "db", "/sent/large");
        assert!(response.expect("a response").body == content);

        let refused = stage.at("node-1", &["run", "--volumes", "-a", "db", "--", "ls"]);
        assert!(text(&refused.stderr).contains("second writer"), "{refused:?}");

        ok(&["app", "stop", "db"]);
        let script = "echo open; read line; echo repaired >>/data/log";
        let mut shell =
            Client::start(stage, &["run", "--volumes", "-i", "-a", "db", "--", "sh", "-c", script]);
        assert_eq!(shell.first_line(), "open\n");
        ok(&["app", "start", "db"]);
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

/// Writes a manifest for the image `shop:1`, and returns its path.
fn write_manifest(dir: &Path, app: &str, version: &str) -> String {
    let path = dir.join(format!("{app}.toml"));
    std::fs::write(&path, format!("app = '{app}'\nimage = 'shop:1'\nenv.VERSION = '{version}'"))
        .expect("written");
    utf8(&path).to_owned()
}

#[test]
fn a_domain_and_a_volume_outlast_deploys_and_rollbacks_until_discarded() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().expect("a directory"));
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", WEB]);
        node.ok(&["image", "load", utf8(&archive)]);
        node.ok(&["deploy", "-f", &write_manifest(dir.path(), "shop", "one")]);
        node.ok(&["domain", "add", "kept.localhost", "-a", "shop"]);
        node.ok(&["app", "set", "web.volumes=['up:/up']", "-a", "shop"]);
        let inside = |script: &str| node.ok(&["exec", "shop/web", "--", "sh", "-c", script]);
        let status = || get("kept.localhost", "/cgi-bin/who").expect("a response").status;
        inside("echo photo >/up/file");

        let second = write_manifest(dir.path(), "shop", "two");
        node.ok(&["deploy", "-f", &second]);
        assert_eq!((inside("echo $VERSION; cat /up/file").as_str(), status()), ("two\nphoto\n", 200));
        node.ok(&["rollback", "shop", "v1"]);
        assert_eq!((inside("echo $VERSION; cat /up/file").as_str(), status()), ("one\nphoto\n", 200));
        assert!(node.ok(&["status", "shop"]).contains("route.kept.localhost/ (added)"));

        node.ok(&["deploy", "-f", &second, "--discard-edits", "--yes"]);
        assert_eq!(status(), 404);
    });
}

#[test]
fn a_renamed_app_keeps_its_data_and_backups_from_a_later_app_of_the_old_name() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().expect("a directory"));
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", WEB]);
        node.ok(&["image", "load", utf8(&archive)]);
        let inside = |app: &str, script: &str| node.ok(&["exec", app, "--", "sh", "-c", script]);
        let create_shop = || {
            node.ok(&["deploy", "--yes", "-f", &write_manifest(dir.path(), "shop", "one")]);
            node.ok(&["app", "set", "web.volumes=['up:/up']", "-a", "shop"]);
        };
        create_shop();
        node.ok(&["domain", "add", "kept.localhost", "-a", "shop"]);
        node.ok(&["config", "set", "COLOUR=red", "-a", "shop"]);
        inside("shop", "echo saved >/up/file");
        node.ok(&["backups", "set", "--store", utf8(&dir.path().join("store"))]);
        node.ok(&["backups", "run", "shop"]);
        inside("shop", "echo newer >/up/file");

        node.ok(&["app", "rename", "shop", "store"]);
        assert_eq!(inside("store", "echo $NODECTL_APP $COLOUR; cat /up/file"), "store red\nnewer\n");
        let status = |host: &str| get(host, "/cgi-bin/who").expect("a response").status;
        assert_eq!(["kept.localhost", "store.localhost", "shop.localhost"].map(status), [200, 200, 404]);

        create_shop();
        assert_eq!(inside("shop", "echo ${COLOUR:-none}; ls /up"), "none\n");
        node.ok(&["backups", "run", "shop"]);
        node.ok(&["backups", "restore", "store/up", "--yes"]);
        wait_for("the restored data", SOON, || {
            let output = text(&node.run(&["exec", "store", "--", "cat", "/up/file"]).stdout);
            if output == "saved\n" { Ok(()) } else { Err(output) }
        });
    });
}

#[test]
fn a_rollback_gives_no_domain_that_only_a_later_manifest_had() {
    crate::operations::lab::with_lab(|lab| {
        let host = lab.init("");
        host.deploy("shop", "env.VERSION = 'one'");
        host.deploy("shop", "env.VERSION = 'two'\n[[route]]\nhost = 'one.test'");
        host.ok("domain rm one.test -a shop");
        host.ok("rollback shop v1");

        host.deploy("shop", "env.VERSION = 'three'");
        host.ok("rollback shop");

        let manifest = host.ok("app export shop");
        assert!(manifest.contains("\"one\"") && !manifest.contains("one.test"), "{manifest}");
    });
}
