//! `nodectl run`, and tasks across server failures.

use crate::harness::*;
use crate::image;
use crate::stage::with_nodes;
use serde_json::Value;
use std::fs;
use std::path::Path;

pub fn wait_for_state(state: &str, task: impl Fn() -> Value) {
    wait_for(state, 60, || match task() {
        task if task["state"] == state => Ok(()),
        task => Err(task.to_string()),
    });
}

/// Deploys the app `shop`, which has a variable, a secret and no instances.
fn deploy(directory: &Path, socket: &Path) {
    let file = directory.join("input");
    let nodectl = |args: &[&str]| {
        let mut command = std::process::Command::new(BINARY);
        command.env("NODECTL_ADDR", format!("unix://{}", socket.display()));
        let output = command.args(args).stdin(fs::File::open(&file).unwrap()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };

    fs::write(&file, "hidden").unwrap();
    nodectl(&["image", "load", image::busybox(directory, "shop:1", &["sh"]).to_str().unwrap()]);
    nodectl(&["secret", "set", "key"]);
    fs::write(&file, "app = 'shop'\nimage = 'shop:1'\nenv = { A = 'plain', B = { secret = 'key' } }\nprocess.web.count = 0").unwrap();
    nodectl(&["deploy", "-f", file.to_str().unwrap()]);
}

#[test]
fn a_command_gets_the_release_and_passes_its_streams_and_status_through() {
    on_own_network(|| {
        let mut node = Node::start();
        deploy(node.data.parent().unwrap(), &node.data.join("api.sock"));
        for (flags, script, status, stdout, stderr) in [
            (
                "-e C=given",
                "echo $A $B $C; echo oops >&2; echo > /left; exit 7",
                7,
                "plain hidden given\n",
                "oops",
            ),
            ("-u app -w /www", "test -e /left || id -u; pwd; cat", 0, "1000\n/www\n", ""),
            ("-t", "test -t 0 && echo tty", 0, "tty\r\n", ""),
            ("--retries 1", "echo try; exit 2", 2, "try\ntry\n", "retrying"),
            ("--timeout 1s", "sleep 1000", 124, "", "timed out"),
            ("--entrypoint nothing", "", 127, "", "has no command"),
            ("--memory 900TB", "", 1, "", "no node can run this task"),
        ] {
            let output = node
                .command(&["run", "-a", "shop"])
                .args(flags.split(' '))
                .args(["sh", "-c", script])
                .output()
                .unwrap();
            assert_eq!((output.status.code(), &*text(&output.stdout)), (Some(status), stdout), "{output:?}");
            assert!(text(&output.stderr).contains(stderr), "{output:?}");
        }
        let binary = crate::busybox::busybox().unwrap();
        let echoed = node
            .command(&["run", "-i", "-a", "shop", "cat"])
            .stdin(fs::File::open(&binary).unwrap())
            .output();
        assert!(echoed.unwrap().stdout == fs::read(&binary).unwrap());

        node.ok(&["run", "-d", "-a", "shop", "sh", "-c", "echo up; sleep 1000"]);
        wait_for("output", 30, || {
            (node.ok(&["job", "task", "logs"]) == "up\n").then_some(()).ok_or(String::new())
        });
        node.kill();
        node.start_again(&[]);
        wait_for_state("lost", || node.json(&["job", "task", "ls"])["tasks"][0].clone());
        node.ok(&["run", "-d", "-a", "shop", "sleep", "1000"]);
        assert!(node.interrupt().success());
        assert_eq!(node.traces(), Vec::<String>::new());
    });
}

#[test]
fn tasks_are_forwarded_and_outlive_the_leader() {
    with_nodes(3, |stage| {
        stage.wait_for_voters(3);
        let directory = tempfile::tempdir().unwrap();
        let (leader, followers) = (stage.leader(), stage.followers());
        let nodectl = |args: &[&str]| stage.ok_at(&followers[0], args);
        let newest = || {
            let output = stage.at(&followers[0], &["job", "task", "ls", "-o", "json"]);
            serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["tasks"][0].clone()
        };
        deploy(directory.path(), &stage.socket(&followers[0]));
        nodectl(&["node", "cordon", &leader]);
        nodectl(&["node", "cordon", &followers[0]]);
        fs::write(directory.path().join("Dockerfile"), "FROM shop:1\nCOPY input /\nRUN cat /input").unwrap();
        nodectl(&["image", "build", directory.path().to_str().unwrap(), "-t", "built"]);
        assert_eq!(newest()["node"], followers[1]);
        assert!(nodectl(&["image", "build", "logs"]).contains("app = 'shop'"));

        let script = "trap 'echo stopping; exit' TERM; echo $B; sleep 1000 & wait";
        let id = nodectl(&["run", "-d", "-a", "shop", "sh", "-c", script]);
        wait_for("output", 30, || {
            (nodectl(&["job", "task", "logs"]) == "hidden\n").then_some(()).ok_or(String::new())
        });
        stage.chaos(&format!("kill {leader}"));
        wait_for_state("running", newest);
        nodectl(&["job", "task", "cancel", id.trim()]);
        assert_eq!(
            nodectl(&["job", "task", "logs", "-f", id.trim()]),
            "hidden\nstopping\nerror: cancelled\n"
        );
        wait_for_state("cancelled", newest);
    });
}
