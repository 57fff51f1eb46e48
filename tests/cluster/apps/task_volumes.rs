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
fn only_a_task_that_uses_a_separate_volume_fails() {
    on_own_network(|| {
        let node = start();
        let with_command =
            |script: &str| format!("count = 2\n{DATA}\n[deploy]\nrelease_command = ['sh', '-c', '{script}']");
        deployed(&node, &with_command("mkdir -p /data"));

        let failed = deploy(&node, &with_command("echo migrating; echo 2 >/data/schema"));
        assert!(!failed.status.success(), "{failed:?}");
        assert!(format!("{failed:?}").contains("mount_volumes = false"), "{failed:?}");

        for (script, status) in [("true", 0), ("ls /data", 1), ("cat /data/schema", 1), ("touch /data/x", 1)]
        {
            let output = node.run(&["run", "-a", "shop", "--", "sh", "-c", script]);
            let names_choices = text(&output.stderr).contains("shared = true");
            assert_eq!((output.status.code(), names_choices), (Some(status), status != 0), "{output:?}");
        }
    });
}
