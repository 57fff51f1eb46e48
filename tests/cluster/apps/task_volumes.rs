//! Release commands, jobs and `run` on the volume of a running instance.

use crate::harness::*;
use crate::image;
use serde_json::json;
use std::fs;
use std::process::Output;

const DATA: &str = "volumes = ['data:/data']";

/// A node with an image whose entrypoint sets `VIA`.
fn start() -> Node {
    let node = Node::start();
    let config = json!({
        "Env": ["PATH=/bin"],
        "Entrypoint": ["env", "VIA=entrypoint"],
        "Cmd": ["sleep", "1000"],
        "StopSignal": "SIGKILL",
    });
    let archive = image::busybox_with_config(node.data.parent().unwrap(), "shop:1", &config);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
    node
}

fn deploy(node: &Node, keys: &str) -> Output {
    let file = node.data.with_file_name("shop.toml");
    fs::write(&file, format!("app = 'shop'\nimage = 'shop:1'\n[process.worker]\n{keys}")).unwrap();
    node.run(&["deploy", "-f", file.to_str().unwrap()])
}

fn deployed(node: &Node, keys: &str) {
    let output = deploy(node, keys);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn tasks_share_the_volume_which_starts_with_the_files_of_the_instance() {
    on_own_network(|| {
        let node = start();
        let inside = |script: &str| node.ok(&["exec", "-a", "shop", "--", "sh", "-c", script]);
        deployed(&node, "");
        inside("mkdir /data; echo upload >/data/db.sqlite3");

        let job = "[[job]]\nname = 'j'\ncommand = ['sh', '-c', 'echo job$VIA >>/data/db.sqlite3']";
        for version in ["one", "two"] {
            let command = format!("['sh', '-c', 'echo {version}$VIA >>/data/db.sqlite3']");
            deployed(&node, &format!("{DATA}\n[deploy]\nrelease_command = {command}\n{job}"));
        }
        node.ok(&["job", "run", "shop/j"]);
        node.ok(&[
            "run",
            "-a",
            "shop",
            "--process",
            "worker",
            "--",
            "sh",
            "-c",
            "echo run$VIA >>/data/db.sqlite3",
        ]);
        assert_eq!(inside("cat /data/db.sqlite3"), "upload\none\ntwo\njob\nrun\n");

        let script = "test -e /data/db.sqlite3 || echo $VIA";
        assert_eq!(node.ok(&["run", "-a", "shop", "--no-volumes", "--", "sh", "-c", script]), "entrypoint\n");

        // A running command keeps no instance from starting.
        node.ok(&["run", "-d", "-a", "shop", "--", "sleep", "1000"]);
        node.ok(&["restart", "shop"]);
    });
}

#[test]
fn a_task_that_cannot_have_its_volume_does_not_start() {
    on_own_network(|| {
        let node = start();
        let separate = "volumes = [{ name = 'data', path = '/data', shared = false }]";
        let refused = deploy(&node, &format!("count = 2\n{separate}\n[deploy]\nrelease_command = ['true']"));
        assert!(!refused.status.success(), "{refused:?}");
        assert!(format!("{refused:?}").contains("mount_volumes = false"), "{refused:?}");

        deployed(&node, &format!("{separate}\n[[job]]\nname = 'j'\ncommand = ['true']"));
        node.ok(&["scale", "-a", "shop", "worker=2"]);
        for command in [&["run", "-a", "shop", "--", "true"][..], &["job", "run", "shop/j"]] {
            let output = node.run(command);
            assert!(!output.status.success(), "{output:?}");
            assert!(format!("{output:?}").contains("shared = true"), "{output:?}");
        }
        node.ok(&["run", "-a", "shop", "--no-volumes", "--", "true"]);
    });
}
