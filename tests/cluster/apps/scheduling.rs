//! `pre_stop`, scaling by schedule and preemption, with real containers.

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::SOON;
use std::path::PathBuf;

/// Logs its stop signal, and exits.
const WORKER: &str = "command = ['sh', '-c', 'trap \"echo signalled; exit\" TERM; sleep 600 & wait']";

fn start() -> Node {
    let node = Node::start();
    let archive = image::busybox(node.data.parent().unwrap(), "shop:1", &["sleep", "600"]);
    node.ok(&["image", "load", archive.to_str().unwrap()]);
    node
}

fn manifest(node: &Node, app: &str, lines: &str) -> PathBuf {
    let path = node.data.with_file_name("nodectl.toml");
    let content = format!("app = '{app}'\nimage = 'shop:1'\n[process.worker]\n{WORKER}\n{lines}\n");
    std::fs::write(&path, content).unwrap();
    path
}

fn deploy(node: &Node, app: &str, lines: &str) {
    node.ok(&["deploy", "-f", manifest(node, app, lines).to_str().unwrap()]);
}

fn wait_for_output(node: &Node, command: &[&str], expected: &str) -> String {
    wait_for(expected, SOON, || match node.ok(command) {
        output if output.contains(expected) => Ok(output),
        output => Err(output),
    })
}

#[test]
fn pre_stop_runs_once_before_the_signal_and_never_blocks_the_stop() {
    on_own_network(|| {
        let mut node = start();
        // The app's standard output is the container's log.
        let hook = |rest: &str| format!("stop.pre_stop = 'echo hook >/proc/1/fd/1; {rest}'");
        let cases = [
            ("failing", hook("echo no broker >&2; exit 3"), "pre_stop exited with status 3: no broker"),
            ("hanging", hook("sleep 600") + "\nstop.pre_stop_timeout = '2s'", "pre_stop was killed after 2s"),
            (
                "interrupted",
                hook("sleep 600") + "\nstop.pre_stop_timeout = '10m'",
                "interrupted by a restart",
            ),
        ];

        for (app, lines, expected) in cases {
            deploy(&node, app, &lines);
            node.ok(&["scale", "worker=0", "-a", app]);
            if app == "interrupted" {
                wait_for_output(&node, &["logs", app], "hook");
                node.kill();
                node.start_again(&[]);
            }

            wait_for_output(&node, &["events", app], expected);
            let log = wait_for_output(&node, &["logs", app], "signalled");
            assert_eq!(log.matches("hook").count(), 1, "{log}");
            assert!(log.find("hook") < log.find("signalled"), "{log}");
        }
    });
}

#[test]
fn a_window_preempts_a_lower_priority_which_returns_when_it_ends() {
    on_own_network(|| {
        let node = start();
        let capacity = node.json(&["node", "ls"])["nodes"][0]["capacity"]["memory_bytes"].as_u64().unwrap();
        let memory = format!("memory = '{}B'", capacity / 3 * 2);
        deploy(&node, "batch", &format!("{memory}\npriority = 'low'"));

        let plan = node.run(&["plan", "-f", manifest(&node, "shop", &memory).to_str().unwrap()]);
        assert!(text(&plan.stderr).contains("shop/worker would preempt batch/worker.1"), "{plan:?}");

        let window = "{ start = '*/10 * * * * *', end = '5,15,25,35,45,55 * * * * *', count = 1 }";
        deploy(&node, "shop", &format!("{memory}\ncount = 0\nschedule = [{window}]"));
        wait_for_output(&node, &["why", "batch"], "was preempted by shop/worker");
        wait_for_output(&node, &["events", "shop"], "scaled from 1 to 0: the window");
        wait_for_output(&node, &["why", "batch"], "1 of 1 ready");
    });
}
