//! Trial mode, as any user. The nodes share the host's loopback interface, so the kernel chooses their HTTP ports.

use crate::harness::{Node, get_at, signal, text, wait_for};
use crate::selection::can_run_trial_nodes;
use crate::skipped::{is_privileged, is_user_0};
use crate::stage::SOON;
use std::fs;

const SITE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/site");
const NOTICE: &str = "Trial mode: static sites only, without isolation or limits.";

#[test]
fn site_survives_the_loss_of_the_leader_and_leaves_no_process() {
    if !can_run_trial_nodes() {
        return;
    }
    let mut cluster = start_dev(&["--nodes", "3", SITE]);
    cluster.ok(&["scale", "web=3", "-a", "site"]);
    wait_for_sites(&cluster, 3);
    assert_refused(&cluster, &["cluster", "chaos", "partition", "leader"], "network faults");

    cluster.ok(&["cluster", "chaos", "kill", "leader"]);
    cluster.ok(&["scale", "web=4", "-a", "site"]);
    let sites = wait_for_sites(&cluster, 4);
    wait_for_page(&cluster, "/", "It runs.");

    assert!(cluster.interrupt().success());
    assert_eq!(processes_of(&cluster), [0; 0]);
    assert!(sites.iter().all(|pid| status_field(*pid, "Name").is_none()));
}

#[test]
fn sites_are_confined_and_everything_else_is_refused() {
    if !can_run_trial_nodes() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let write = |name: &str, text: &str| fs::write(dir.path().join(name), text).unwrap();
    write("index.html", "first");
    write("chart-B3xk9_Qa.js", "old asset");
    write("nodectl.toml", "app = 'site'\nenv.LD_PRELOAD = '/missing.so'");

    let mut node = start_dev(&[path]);
    wait_for_page(&node, "/", "first");
    let status = node.ok(&["status", "site"]);
    assert!(status.contains(NOTICE) && !status.contains(".internal"), "{status}");
    assert!(node.ok(&["node", "doctor", "--data-dir", node.data.to_str().unwrap()]).contains(NOTICE));

    let site = wait_for_sites(&node, 1)[0];
    assert_ne!(status_field(site, "Uid").unwrap(), "0");
    assert_eq!(status_field(site, "Seccomp").unwrap(), "2");
    wait_for("the site's first line", SOON, || {
        let log = node.ok(&["logs", "site"]);
        if log.contains("serving site on 127.") { Ok(()) } else { Err(log) }
    });
    // Only root may read the environment of a confined process.
    if is_privileged() {
        assert_eq!(
            text(&fs::read(format!("/proc/{site}/environ")).unwrap()),
            "NODECTL_APP=site\0NODECTL_PROCESS=web\0PORT=28080\0"
        );
    }

    assert_refused(&node, &["deploy", "--image", "nginx"], "container images");
    assert_refused(&node, &["deploy", path, "--volume", "data:/data"], "volumes");
    assert_refused(&node, &["app", "set", "command=sh", "-a", "site"], "commands");
    assert_refused(&node, &["run", "-a", "site", "true"], "builds and commands");
    assert!(failure(&node, &["app", "set", "command=sh", "-a", "site"]).contains("--no-isolation"));
    assert_refused(&node, &["exec", "site", "true"], "access to an instance");
    assert_refused(&node, &["db", "add", "postgres", "main"], "databases");

    signal(status_field(site, "PPid").unwrap().parse().unwrap(), libc::SIGKILL);
    wait_for("the site to end with its shim", SOON, || {
        status_field(site, "State").filter(|state| state != "Z").map_or(Ok(()), Err)
    });

    write("index.html", "second");
    fs::remove_file(dir.path().join("chart-B3xk9_Qa.js")).unwrap();
    assert!(node.ok(&["deploy", path]).contains("v2 serves"));
    wait_for_page(&node, "/", "second");
    wait_for_page(&node, "/chart-B3xk9_Qa.js", "old asset");

    assert!(node.interrupt().success());
    wait_for("the last shim to exit", SOON, || {
        processes_of(&node).first().map_or(Ok(()), |pid| Err(pid.to_string()))
    });
    assert!(
        failure(&node, &["init", "--no-run", "--data-dir", node.data.to_str().unwrap()])
            .contains("holds a node in trial mode")
    );
}

#[test]
fn closing_the_terminal_stops_the_site() {
    if !can_run_trial_nodes() {
        return;
    }
    // SAFETY: it installs no handler. Under `nohup`, the node would inherit the ignored signal.
    unsafe { libc::signal(libc::SIGHUP, libc::SIG_DFL) };
    let mut node = start_dev(&[SITE]);
    let site = wait_for_sites(&node, 1)[0];

    assert!(node.end(libc::SIGHUP).success());
    wait_for("the site to end", SOON, || {
        status_field(site, "State").filter(|state| state != "Z").map_or(Ok(()), Err)
    });
}

#[test]
fn init_needs_the_flag_and_stays_on_loopback() {
    if !can_run_trial_nodes() {
        return;
    }
    let node = Node::stopped();
    let init = |flags: &[&str]| {
        failure(&node, &[&["init", "--no-run", "--data-dir", node.data.to_str().unwrap()], flags].concat())
    };

    assert!(init(&["--trial", "--listen", "0.0.0.0:0"]).contains("with a loopback address"));
    if !is_user_0() {
        assert!(init(&[]).contains("containers need root"));
    }
    assert!(!node.data.exists());
}

/// Only root asks for the mode, so that other users test the fallback.
pub fn start_dev(arguments: &[&str]) -> Node {
    let mut all = vec!["dev", "--http", "127.0.0.1:0", "--https", "off"];
    all.extend(arguments);
    all.extend(is_user_0().then_some("--trial"));

    let node = Node::start_as(&all);
    assert!(node.ready.contains(NOTICE), "{}", node.ready);
    node
}

pub fn failure(node: &Node, arguments: &[&str]) -> String {
    let output = node.run(arguments);
    assert!(!output.status.success(), "{arguments:?}: {output:?}");
    text(&output.stderr)
}

pub fn assert_refused(node: &Node, arguments: &[&str], feature: &str) {
    let error = failure(node, arguments);
    assert!(
        error.contains(&format!("does not support {feature}")) && error.contains("sudo"),
        "{arguments:?}: {error}"
    );
}

pub fn wait_for_page(node: &Node, path: &str, expected: &str) {
    let port = node.ready.split("localhost:").nth(1).unwrap().split('/').next().unwrap();
    wait_for(expected, SOON, || match get_at(&format!("127.0.0.1:{port}"), "site.localhost", path) {
        Ok(response) if response.body_text().contains(expected) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Returns the process ids of the sites, once there are `count`.
fn wait_for_sites(node: &Node, count: usize) -> Vec<i32> {
    wait_for("the sites' processes", SOON, || {
        let parents = processes_of(node);
        let is_site = |pid: &i32| {
            status_field(*pid, "Name").is_some_and(|name| name == "nodectl-site")
                && status_field(*pid, "PPid").is_some_and(|parent| parents.contains(&parent.parse().unwrap()))
        };
        let sites: Vec<i32> = all_processes().filter(is_site).collect();
        if sites.len() == count { Ok(sites) } else { Err(format!("{sites:?}")) }
    })
}

/// Nodes, proxies and shims, whose arguments name the data directory.
pub fn processes_of(node: &Node) -> Vec<i32> {
    let data = node.data.to_str().unwrap();
    all_processes()
        .filter(|pid| fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| text(&line).contains(data)))
        .collect()
}

pub fn all_processes() -> impl Iterator<Item = i32> {
    fs::read_dir("/proc").unwrap().flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The first word of a field in /proc/PID/status; `None` if the process is gone.
pub fn status_field(pid: i32, name: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    value.split_whitespace().next().map(str::to_owned)
}
