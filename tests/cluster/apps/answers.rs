//! Apps without a health check are judged by their responses.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::people::People;
use crate::stage::with_nodes;
use std::path::Path;
use std::process::Output;

/// Runs `$HANDLER`, which may read `$path` and `$count` and set `$status`, and responds with the release.
const ANSWER: &str = r#"#!/bin/sh
read -r method path rest || exit
while read -r line && [ ${#line} -gt 1 ]; do :; done
echo "$path" >>/tmp/requests
count=$(busybox wc -l </tmp/requests) status=200
eval "$HANDLER"
printf "HTTP/1.1 $status X\r\nConnection: close\r\nContent-Length: 2\r\n\r\n$NODECTL_RELEASE"
"#;
const BROKEN: &str = "status=500; echo NameError >&2";

fn archive(dir: &Path) -> String {
    let command = ["nc", "-ll", "-p", "8080", "-e", "/bin/answer"];
    let path = image::busybox_with_scripts(dir, "shop:1", &command, &[("bin/answer", ANSWER.to_owned())]);
    path.display().to_string()
}

/// `rest` continues `[process.web]`.
fn manifest(dir: &Path, handler: &str, rest: &str) -> String {
    let path = dir.join("nodectl.toml");
    let content = format!(
        "app = 'shop'\nimage = 'shop:1'\n[env]\nHANDLER = '{handler}'\n[process.web]\nport = 8080\n{rest}"
    );
    std::fs::write(&path, content).expect("written");
    path.display().to_string()
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, parts: &[&str]) {
    let printed = text(&output.stdout) + &text(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{printed}");
    assert!(parts.iter().all(|part| printed.contains(part)), "{parts:?}: {printed}");
}

fn wait_until_served_by(release: &str, seconds: u64) {
    wait_for(release, seconds, || {
        let response = get("shop.localhost", "/").map_err(|error| error.to_string())?;
        let is_served = response.status == 200 && response.body_text() == release;
        is_served.then_some(()).ok_or_else(|| response.body_text())
    });
}

#[test]
#[ignore = "long: just test-full"]
fn broken_and_warming_releases_fail_no_request() {
    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a directory");
        stage.ok_at("node-1", &["image", "load", &archive(dir.path())]);
        let deploy = |handler: &str| {
            let file = manifest(dir.path(), handler, "count = 2\nhealth = { grace = '5s' }");
            stage.at("node-2", &["deploy", "-f", &file])
        };
        assert_ends(&deploy(""), 0, &["v1 serves"]);
        let visitors = People::start(1);
        visitors.wait_for_more(5);

        let refused = stage.at("node-3", &["config", "set", &format!("HANDLER={BROKEN}"), "-a", "shop"]);
        assert_ends(
            &refused,
            1,
            &["v1 untouched", "answered 500", "tcp = true", "HANDLER was undone", "| NameError"],
        );
        assert!(!text(&refused.stderr).contains("is saved"));
        assert_ends(&deploy("[ $count -gt 2 ] || status=503"), 0, &["still starting", "v3 serves"]);

        visitors.wait_for_more(5);
        assert_eq!(visitors.stop().1, [""; 0]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn watch_reverts_a_release_whose_requests_fail() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        let deploy = |handler: &str, rest: &str| {
            node.run(&["deploy", "--wait-for-watch", "-f", &manifest(dir, handler, rest)])
        };

        assert_ends(&deploy(BROKEN, ""), 0, &["v1 serves", "listens, but GET / answered 500"]);
        assert_ends(&deploy("", "[deploy]\nwatch = '1s'"), 0, &["watching it for 1s", "v2 serves"]);

        let visitors = People::start(1);
        let reverted = deploy(&format!("[ $count = 1 ] || {{ {BROKEN}; }}"), "");
        visitors.stop();
        assert_ends(&reverted, 1, &["its requests failed after its rollout", "| NameError"]);
        wait_until_served_by("v2", 60);

        assert_ends(&deploy(BROKEN, "health = { tcp = true }\n[deploy]\nwatch = '0s'"), 0, &["v4 serves"]);
        assert!(node.ok(&["app", "export", "shop"]).contains("tcp = true"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn outage_keeps_a_release_that_its_own_fault_reverts() {
    const NEEDS_PROVIDER: &str = "busybox wget -qO /dev/null http://provider.internal/ || status=500";

    with_nodes(3, |stage| {
        let dir = tempfile::tempdir().expect("a directory");
        stage.ok_at("node-1", &["image", "load", &archive(dir.path())]);
        let provider = manifest(dir.path(), "[ -e /tmp/down ] && status=500", "");
        let content = std::fs::read_to_string(&provider).expect("read");
        std::fs::write(&provider, content.replace("app = 'shop'", "app = 'provider'")).expect("written");
        stage.ok_at("node-1", &["deploy", "-f", &provider]);

        let deploy = |handler: &str| {
            let file = manifest(dir.path(), handler, "[deploy]\nwatch = '3m'");
            stage.ok_at("node-2", &["deploy", "-f", &file]);
        };
        let exec = |app: &str, script: &str| stage.ok_at("node-1", &["exec", app, "--", "sh", "-c", script]);
        let wait_for_event = |part: &str| {
            wait_for(part, 90, || {
                let events = stage.ok_at("node-3", &["events"]);
                if events.contains(part) { Ok(()) } else { Err(events) }
            });
        };
        deploy(NEEDS_PROVIDER);
        deploy(&format!("{NEEDS_PROVIDER}; [ -e /tmp/broken ] && status=500"));
        wait_until_served_by("v2", 60);

        exec("provider/web.1", ": >/tmp/down");
        let visitors = People::start(1);
        wait_for_event("because v1 now fails too (GET / answered 500)");
        exec("provider/web.1", "busybox rm /tmp/down");
        wait_until_served_by("v2", 60);

        exec("shop/web.1", ": >/tmp/broken");
        wait_for_event("but v1 serves that page");
        visitors.stop();
        wait_until_served_by("v1", 60);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn release_on_a_volume_stays_for_its_writes_or_its_maintenance_page() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        let deploy = |handler: &str| {
            let file = manifest(dir, handler, "volumes = ['data:/data']\nhealth = { grace = '3s' }");
            node.run(&["deploy", "-f", &file])
        };
        assert_ends(&deploy(": >/data/schema1"), 0, &["v1 serves"]);

        assert_ends(&deploy(": >/data/log; status=500"), 1, &["answered 500"]);
        wait_until_served_by("v1", 60);

        assert_ends(&deploy("status=503"), 0, &["only variables changed", "v3 serves"]);
        assert_eq!(get("shop.localhost", "/").expect("a response").body_text(), "v3");

        assert_ends(&deploy(""), 0, &["v4 serves"]);
        let command = ["nc", "-p", "8080", "-ll", "-e", "/bin/answer"];
        let newer =
            image::busybox_with_scripts(dir, "shop:1", &command, &[("bin/answer", ANSWER.to_owned())]);
        node.ok(&["image", "load", &newer.display().to_string()]);
        assert_ends(&deploy(BROKEN), 1, &["answered 500"]);
        wait_until_served_by("v4", 60);
        let migrated = deploy(": >/data/schema2; [ $path = / ] && status=500");
        assert_ends(&migrated, 0, &["kept although web does not serve GET /", "has written to volume"]);
        assert_eq!(get("shop.localhost", "/api").expect("a response").status, 200);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn release_that_fails_its_command_stays_on_a_volume_that_it_has_written() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        let deploy = |check: &str, grace: &str| {
            let health =
                format!("{{ command = ['sh', '-c', '{check}'], timeout = '30s', grace = '{grace}' }}");
            let rest = format!("volumes = ['data:/data']\nstop = {{ grace = '1s' }}\nhealth = {health}");
            node.run(&["deploy", "-f", &manifest(dir, "", &rest)])
        };
        node.ok(&["image", "load", &archive(dir)]);
        assert_ends(&deploy("exit 0", "1m"), 0, &["v1 serves"]);

        let command = ["sh", "-c", ": >/data/schema2; exec nc -ll -p 8080 -e /bin/answer"];
        let newer =
            image::busybox_with_scripts(dir, "shop:1", &command, &[("bin/answer", ANSWER.to_owned())]);
        node.ok(&["image", "load", &newer.display().to_string()]);
        let migrated = deploy("exit 1", "6s");
        assert_ends(&migrated, 0, &["kept although web fails its checks", "has written to volume"]);
        wait_until_served_by("v2", 60);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn baseline_knows_usual_paths_and_the_responses_of_a_busy_instance() {
    const API: &str = "[ $path = / ] && status=404; while [ -e /tmp/busy ]; do sleep 1; done";

    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        let deploy =
            |handler: &str| node.run(&["deploy", "-f", &manifest(dir, handler, "health = { grace = '3s' }")]);
        assert_ends(&deploy(API), 0, &["v1 serves"]);
        for _ in 0..5 {
            assert_eq!(get("shop.localhost", "/items").expect("a response").status, 200);
        }

        assert_ends(&deploy("status=400"), 1, &["GET /items answered 400, as did another path"]);
        node.ok(&["exec", "shop/web.1", "--", "sh", "-c", ": >/tmp/busy"]);
        assert_ends(&deploy("status=500; [ $path = / ] && status=404"), 1, &["GET /items answered 500"]);
        assert_ends(&deploy("status=401"), 0, &["v4 serves"]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn waiting_for_a_watch_fails_if_a_later_deployment_interrupts_it() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        node.ok(&["deploy", "-f", &manifest(dir, "", "")]);
        let file = manifest(dir, ":", "[deploy]\nwatch = '15s'");

        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| node.run(&["deploy", "--wait-for-watch", "-f", &file]));
            wait_for("the rollout to end", 60, || {
                let events = node.ok(&["events"]);
                if events.contains("deployment of v2 done") { Ok(()) } else { Err(events) }
            });
            node.ok(&["config", "set", "A=1", "-a", "shop"]);
            assert_ends(
                &waiting.join().expect("no panic"),
                1,
                &["the deployment of v3 interrupted its watch"],
            );
        });
    });
}

#[test]
#[ignore = "long: just test-full"]
fn deadlocked_instance_is_restarted() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        let route = "[[route]]\nhost = 'shop.localhost'\ntimeout = '2s'";
        node.ok(&["deploy", "-f", &manifest(dir, "[ -e /tmp/stuck ] && sleep 600", route)]);
        wait_until_served_by("v1", 60);

        node.ok(&["exec", "shop/web.1", "--", "sh", "-c", ": >/tmp/stuck"]);
        wait_until_served_by("v1", 120);
        assert!(node.ok(&["events"]).contains("it answered no request"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn command_says_why_its_instance_has_ended() {
    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        node.ok(&["deploy", "-f", &manifest(dir, "", "stop = { grace = '1s' }")]);

        std::thread::scope(|scope| {
            let command = scope
                .spawn(|| node.run(&["exec", "shop/web.1", "--", "sh", "-c", ": >/tmp/began; sleep 600"]));
            wait_for("the command to begin", 60, || {
                let files = node.ok(&["exec", "shop/web.1", "--", "ls", "/tmp"]);
                if files.contains("began") { Ok(()) } else { Err(files) }
            });
            node.ok(&["restart", "shop"]);
            assert_ends(
                &command.join().expect("no panic"),
                137,
                &["because shop/web.1 was stopped (restart)"],
            );
        });
    });
}

#[test]
#[ignore = "long: just test-full"]
fn new_release_reaches_its_own_new_endpoint() {
    const NEW: &str = "[ $path = /new ] || busybox wget -qO /dev/null http://shop.internal/new || status=500";

    on_own_network(|| {
        let node = Node::start();
        let dir = node.data.parent().expect("a directory");
        node.ok(&["image", "load", &archive(dir)]);
        let deploy =
            |handler: &str| node.run(&["deploy", "-f", &manifest(dir, handler, "health = { grace = '5s' }")]);
        assert_ends(&deploy("[ $path = / ] || status=404"), 0, &["v1 serves"]);
        assert_ends(&deploy(NEW), 0, &["v2 serves"]);
    });
}
