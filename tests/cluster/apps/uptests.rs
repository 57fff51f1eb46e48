//! Uptests: before traffic, on request and periodically.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, with_nodes};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Output;

/// Loads `shop:1`: a web server with a directory of uptests for each case.
pub fn image_with_uptests(directory: &Path) -> String {
    let scripts = [
        ("good/1-home", "wget -qO- http://$1:$2/ && echo \"$MOTTO\" && test ! -e /tmp/instance"),
        ("good/2-page", "echo \"fetching as $KEY\"; wget -qO- http://$1:$2/cgi-bin/who >&2"),
        ("bad/login", "echo \"cannot log in with $KEY\" >&2; exit 3"),
        ("hang/forever", "echo waiting; sleep 1000"),
    ];
    let scripts = scripts.map(|(path, script)| (path, format!("#!/bin/sh\n{script}\n")));
    let command = ["sh", "-c", "echo > /tmp/instance; exec httpd -f -p 8080 -h /www"];
    image::busybox_with_scripts(directory, "shop:1", &command, &scripts).to_str().unwrap().to_owned()
}

fn manifest(directory: &Path, top: &str, process: &str) -> String {
    let path = directory.join("nodectl.toml");
    fs::write(&path, format!("app = 'shop'\nimage = 'shop:1'\n{top}\n[process.web]\nport = 8080\n{process}"))
        .unwrap();
    path.to_str().unwrap().to_owned()
}

fn failed(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    text(&output.stdout) + &text(&output.stderr)
}

#[test]
fn uptests_gate_a_deploy_and_later_failures_leave_the_app_serving() {
    on_own_network(|| {
        let node = Node::start();
        let directory = node.data.parent().unwrap();
        node.ok(&["image", "load", &image_with_uptests(directory)]);
        fs::write(directory.join("key"), "hunter2").unwrap();
        let key = fs::File::open(directory.join("key")).unwrap();
        assert!(node.command(&["secret", "set", "key"]).stdin(key).output().unwrap().status.success());
        let deploy = |uptests: &str| {
            let env = "env = { MOTTO = 'up', KEY = { secret = 'key' } }";
            node.run(&["deploy", "-f", &manifest(directory, env, &format!("uptests = {uptests}"))])
        };
        let output = deploy("{ dir = '/good', interval = '10s' }");
        assert!(output.status.success(), "{output:?}");
        for (uptests, expected) in [
            ("'/bad'", ["uptest login exited with status 3", "cannot log in with [secret key]"]),
            ("{ dir = '/hang', timeout = '1s' }", ["uptest forever timed out after 1s", "waiting"]),
            ("'/none'", ["uptest directory /none does not exist in the image", "v1 untouched"]),
            ("'/etc'", ["uptest directory /etc has no executable files", "v1 untouched"]),
        ] {
            let shown = failed(&deploy(uptests));
            assert!(
                expected.iter().all(|part| shown.contains(part)) && !shown.contains("hunter2"),
                "{shown}"
            );
        }

        let report = node.json(&["app", "uptest", "shop"]);
        assert_eq!(report["passed"], true);
        assert_eq!(report["runs"][0]["results"][0]["output"], "hello from busybox\nup");
        assert_eq!(report["runs"][0]["results"][1]["output"], "fetching as [secret key]\nshop-web-1");

        node.ok(&["exec", "shop/web.1", "--", "busybox", "rm", "/www/cgi-bin/who"]);
        wait_for("a periodic run that fails", SOON, || {
            let events = node.ok(&["events", "shop"]);
            if events.contains("uptest 2-page exited with status 1") { Ok(()) } else { Err(events) }
        });
        for command in [&["app", "uptest", "shop", "--last"][..], &["app", "uptest", "shop"]] {
            let shown = failed(&node.run(command));
            assert!(shown.contains("404 Not Found") && shown.contains("1 passed, 1 failed"), "{shown}");
        }
        assert!(node.ok(&["why", "shop"]).contains("shop/web.1: uptest 2-page exited with status 1"));
        assert_eq!(get("shop.localhost", "/").unwrap().status, 200);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn uptests_run_on_servers_and_workers() {
    with_nodes(6, |stage| {
        let directory = tempfile::tempdir().unwrap();
        stage.ok_at("node-1", &["image", "load", &image_with_uptests(directory.path())]);
        let manifest = manifest(directory.path(), "", "everywhere = true\nuptests = '/good'");
        stage.ok_at("node-1", &["deploy", "-f", &manifest]);

        // The nodes join concurrently, so any but the first may be the worker.
        let server = stage.servers().into_iter().find(|name| name != "node-1").unwrap();
        let report: Value =
            serde_json::from_str(&stage.ok_at(&server, &["app", "uptest", "shop", "-o", "json"])).unwrap();
        let runs = report["runs"].as_array().unwrap();
        assert_eq!(runs.len(), 6);

        for (slot, run) in (1..).zip(runs) {
            // Each test reached its own instance.
            assert_eq!(run["results"][1]["output"], format!("fetching as \nshop-web-{slot}"));
        }
    });
}
