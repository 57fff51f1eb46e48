//! Sidecars in real containers.

use crate::harness::*;
use crate::image;
use std::fs;
use std::process::Output;

/// Every container appends its start to /data/order, and the long-lived ones their stop too.
const SHOP: &str = r#"
app = "shop"
image = "shop:1"
env = { PRIVATE = "no", SHARED = "yes" }

[process.web]
port = 8080
command = ["/bin/serve", "app", "8080"]
volumes = ["data:/data", { tmpfs = "1MB", path = "/run/shared" }]
health = { tcp = true }
stop.signal = "TERM"

[[process.web.sidecar]]
image = "proxy:1"
command = ["/bin/serve", "proxy", "5432"]
port = 5432
inherit = ["SHARED"]
mounts = ["data", "/run/shared"]
stop.signal = "TERM"
tasks = true

[[process.web.sidecar]]
name = "step"
command = ["sh", "-c", "wget -qO- 127.0.0.1:5432/name && echo step >>/data/order"]
mounts = ["data"]
once = true
"#;

/// Serves its name on a port, and ends when /crash exists.
const SERVE: &str = r#"#!/bin/sh
trap 'echo $1-stop >>/data/order; exit' TERM
echo $1 >>/data/order
echo "$1 sees $PRIVATE$SHARED"
echo $1 >/www/name
httpd -p $2 -h /www
until [ -e /crash ]; do sleep 0.05; done
exit 3
"#;

fn start() -> Node {
    let node = Node::start();
    for name in ["shop:1", "proxy:1"] {
        let scripts = [("bin/serve", SERVE.to_owned())];
        let archive = image::busybox_with_scripts(node.data.parent().unwrap(), name, &[name], &scripts);
        node.ok(&["image", "load", archive.to_str().unwrap()]);
    }
    node
}

fn deploy(node: &Node, text: &str) -> Output {
    let file = node.data.with_file_name("shop.toml");
    fs::write(&file, text).unwrap();
    node.run(&["deploy", "-f", file.to_str().unwrap()])
}

fn in_app(node: &Node, script: &str) -> String {
    node.ok(&["exec", "shop", "--", "sh", "-c", script])
}

/// Waits until the instance and its proxy are ready, in this attempt and after so many restarts of the proxy.
fn await_ready(node: &Node, attempt: u32, restarts: u32) {
    wait_for("the instance and its sidecar", 30, || {
        let status = node.json(&["status", "shop"]);
        let instance = &status["apps"][0]["instances"][0];
        let proxy = &instance["sidecars"][0];
        let is_ready = instance["ready"] == true && proxy["ready"] == true;
        let is_current = instance["attempt"] == attempt && proxy["restarts"] == restarts;
        if is_ready && is_current { Ok(()) } else { Err(instance.to_string()) }
    });
}

#[test]
fn containers_of_an_instance_share_a_network_that_outlasts_each_of_them_and_the_node() {
    on_own_network(|| {
        let mut node = start();
        let deployed = deploy(&node, SHOP);
        assert!(deployed.status.success(), "{deployed:?}");
        assert_eq!(in_app(&node, "echo kept >/run/shared/file; cat /data/order"), "proxy\nstep\napp\n");
        assert_eq!(node.ok(&["logs", "shop", "--sidecar", "proxy"]), "proxy sees yes\n");

        node.kill();
        node.start_again(&[]);
        await_ready(&node, 1, 0);

        node.run(&["exec", "shop", "--sidecar", "proxy", "--", "sh", "-c", "echo >/crash"]);
        await_ready(&node, 1, 1);
        node.run(&["exec", "shop", "--", "sh", "-c", "echo >/crash"]);
        await_ready(&node, 2, 1);
        assert_eq!(in_app(&node, "wget -qO- 127.0.0.1:5432/name"), "proxy\n");
        assert_eq!(
            node.ok(&["exec", "shop", "--sidecar", "proxy", "--", "cat", "/run/shared/file"]),
            "kept\n"
        );
        assert_eq!(get("shop.localhost", "/name").unwrap().body_text(), "app\n");

        node.ok(&["restart", "shop"]);
        assert_eq!(
            in_app(&node, "echo $(cat /data/order)"),
            "proxy step app proxy step app app-stop proxy-stop proxy step app\n"
        );
    });
}

#[test]
fn tasks_get_their_sidecars_and_a_failed_step_fails_the_deploy() {
    on_own_network(|| {
        let node = start();
        let call = "['wget', '-qO-', '127.0.0.1:5432/name']";
        let tasks = format!("[deploy]\nrelease_command = {call}\n[[job]]\nname = 'j'\ncommand = {call}");
        let deployed = deploy(&node, &format!("{SHOP}{tasks}"));
        assert!(deployed.status.success(), "{deployed:?}");
        node.ok(&["job", "run", "shop/j"]);
        assert_eq!(node.ok(&["run", "-a", "shop", "--", "wget", "-qO-", "127.0.0.1:5432/name"]), "proxy\n");

        let failed = deploy(&node, &SHOP.replace("echo step >>/data/order", "echo no disk && exit 7"));

        let reason = "its sidecar step exited with status 7: proxy | no disk";
        assert!(!failed.status.success() && format!("{failed:?}").contains(reason), "{failed:?}");
    });
}
