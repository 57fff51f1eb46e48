//! Logs that last: search across deploys and nodes, a dead node's copy, and sinks.

mod receivers;
mod sinks;

use crate::harness::{Node, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, with_nodes};
use serde_json::Value;
use std::path::Path;

/// Deploys `shop`, which runs `script` and then serves HTTP. `process` continues the table of `web`.
fn deploy(dir: &Path, script: &str, process: &str, nodectl: impl Fn(&[&str]) -> String) {
    let command = format!("{script}\nexec httpd -f -p 8080 -h /www");
    let archive = image::busybox(dir, "shop:1", &["sh", "-c", &command]);
    nodectl(&["image", "load", archive.to_str().unwrap()]);

    let manifest = dir.join("nodectl.toml");
    let content = format!("app = 'shop'\nimage = 'shop:1'\n[process.web]\nport = 8080\n{process}\n");
    std::fs::write(&manifest, content).unwrap();
    nodectl(&["deploy", "-f", manifest.to_str().unwrap()]);
}

#[test]
fn search_spans_deploys_and_a_node_restart_but_not_a_reused_name() {
    on_own_network(|| {
        let (mut node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let script = r#"echo "start of $NODECTL_RELEASE"; printf 'a\033[2Jb\033]0;title\007\n'"#;
        deploy(dir.path(), script, "", |words| node.ok(words));
        for number in 0..4 {
            node.ok(&["config", "set", &format!("N={number}"), "-a", "shop"]);
        }
        node.kill();
        node.start_again(&[]);

        let logs = |options: &[&str]| node.ok(&[&["logs", "shop"][..], options].concat());
        let starts: String = (1..=5).map(|release| format!("start of v{release}\n")).collect();
        assert_eq!(logs(&["--since", "1 hour ago", "--grep", "^START", "-i"]), starts);
        assert_eq!(logs(&["--grep", "start", "-n", "1"]), "start of v5\n");
        assert_eq!(logs(&["--release", "v2"]), "start of v2\nab\\x1b]0;title\\x07\n");
        assert_eq!(logs(&["--until", "1h"]), "");

        for (options, expected) in [
            (["--grep", "("], "unclosed group"),
            (["--release", "9"], "no release v9"),
            (["--node", "nowhere"], "there is no node nowhere"),
        ] {
            let output = node.run(&[&["logs", "shop"][..], &options[..]].concat());
            assert!(!output.status.success() && text(&output.stderr).contains(expected), "{output:?}");
        }

        node.ok(&["app", "rm", "shop"]);
        wait_for("the app to be removed", SOON, || match node.run(&["status", "shop"]).status.success() {
            true => Err("it is there".to_owned()),
            false => Ok(()),
        });
        assert_eq!(logs(&["--grep", "start"]), starts);
        deploy(dir.path(), "echo another app", "", |words| node.ok(words));
        assert_eq!(logs(&["--previous"]), "another app\n");
    });
}

#[test]
fn a_dead_nodes_last_lines_are_read_from_a_peer_and_refilled_on_its_return() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().unwrap();
        let script = "i=0; while :; do echo tick $i; i=$((i+1)); sleep 0.2; done &";
        deploy(dir.path(), script, "count = 3", |words| stage.ok_at("node-1", words));

        let search = |options: &[&str]| {
            let output = stage.at("node-1", &[&["logs", "shop", "-o", "json"][..], options].concat());
            let lines: Vec<Value> =
                text(&output.stdout).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            (lines, text(&output.stderr))
        };
        let (lines, warnings) = search(&["--since", "1h"]);
        assert!(
            lines.is_sorted_by_key(|line| line["at_unix_nanos"].as_u64()) && warnings.is_empty(),
            "{warnings}"
        );
        let victim =
            lines.iter().filter_map(|line| line["node"].as_str()).find(|node| *node != "node-1").unwrap();

        wait_for("a copy on another server", SOON, || {
            let holders = stage.names().into_iter().map(|name| stage.data.join("nodes").join(name));
            let copies =
                holders.flat_map(|data| std::fs::read_dir(data.join("log-archive/copies"))).flatten();
            let has_lines = copies.flatten().map(|copy| copy.path()).any(|path| {
                path.extension().is_some_and(|name| name == victim)
                    && std::fs::metadata(path.join("shop/open")).is_ok_and(|file| file.len() > 0)
            });
            has_lines.then_some(()).ok_or(String::new())
        });
        stage.chaos(&format!("kill {victim}"));

        for options in [&["--node", victim][..], &["--grep", "tick 0$"]] {
            let (lines, warnings) = search(options);
            assert!(
                lines.iter().any(|line| line["node"] == victim && line["line"] == "tick 0"),
                "{warnings}"
            );
            assert!(warnings.contains(&format!("lines of {victim} after ")), "{warnings}");
        }

        // As if none of its lines had reached the disk.
        for dir in ["logs", "log-archive/output"] {
            std::fs::remove_dir_all(stage.data.join("nodes").join(victim).join(dir)).unwrap();
        }
        stage.chaos(&format!("restart {victim}"));
        stage.wait_for_voters(3);
        wait_for("the refill", SOON, || {
            let (after, warnings) = search(&["--node", victim, "--since", "1h"]);
            let first = lines.iter().find(|line| line["node"] == victim);
            (after.first() == first && warnings.contains("stopped abruptly")).then_some(()).ok_or(warnings)
        });
    });
}
