//! Health checks of apps that are busy, deadlocked, or redirect to HTTPS.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;

const OK: &str = "echo Content-Type: text/plain; echo; echo ok";
/// While a request sleeps for the seconds in its query, all others wait, as with one synchronous worker.
const ONE_WORKER: &str = "while [ -e /tmp/busy ]; do sleep 1; done\n\
    if [ -n \"$QUERY_STRING\" ]; then : >/tmp/busy; sleep $QUERY_STRING; busybox rm /tmp/busy; fi";
/// Three timeouts, about two seconds, restart an instance.
const QUICK_CHECK: &str = "{ http = '/cgi-bin/page', interval = '100ms', timeout = '500ms', unhealthy = 1 }";

/// Deploys an app whose only page is this script. The error is the output of a failed deploy.
fn deploy(node: &Node, script: &str, settings: &str) -> Result<(), String> {
    let dir = node.data.parent().unwrap();
    let page = [("www/cgi-bin/page", format!("#!/bin/sh\n{script}\n"))];
    let archive =
        image::busybox_with_scripts(dir, "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"], &page);
    node.ok(&["image", "load", archive.to_str().unwrap()]);

    let manifest = dir.join("nodectl.toml");
    std::fs::write(&manifest, format!("app = 'shop'\nimage = 'shop:1'\n[process.web]\n{settings}")).unwrap();
    let output = node.run(&["deploy", "-f", manifest.to_str().unwrap()]);
    if output.status.success() { Ok(()) } else { Err(text(&output.stdout) + &text(&output.stderr)) }
}

fn visit(query: &str) -> u16 {
    get("shop.localhost", &format!("/cgi-bin/page{query}")).unwrap().status
}

fn attempt(node: &Node) -> u64 {
    node.json(&["status", "shop"])["apps"][0]["instances"][0]["attempt"].as_u64().unwrap()
}

#[test]
fn slow_request_neither_unroutes_nor_restarts_the_only_instance() {
    on_own_network(|| {
        let node = Node::start();
        deploy(&node, &format!("{ONE_WORKER}\n{OK}"), &format!("health = {QUICK_CHECK}")).unwrap();

        let slow = std::thread::spawn(|| visit("?8"));
        wait_for("a timed out check", 30, || {
            let problems = node.json(&["status", "shop"])["apps"][0]["problems"].to_string();
            if problems.contains("did not answer") { Ok(()) } else { Err(problems) }
        });
        assert_eq!(visit(""), 200);
        assert_eq!(slow.join().unwrap(), 200);
        assert_eq!(attempt(&node), 1);
    });
}

#[test]
fn liveness_check_waits_for_a_slow_request() {
    on_own_network(|| {
        let node = Node::start();
        let check = QUICK_CHECK.replace("unhealthy = 1", "unhealthy = 4");
        deploy(&node, &format!("{ONE_WORKER}\n{OK}"), &format!("liveness = {check}")).unwrap();

        assert_eq!(visit("?5"), 200);
        assert_eq!(attempt(&node), 1);
    });
}

#[test]
fn download_that_outlasts_the_request_timeout_is_not_a_deadlock() {
    on_own_network(|| {
        let node = Node::start();
        let worker = ONE_WORKER.replace(
            "sleep $QUERY_STRING",
            "for n in 1 2 3 4 5 6 7 8; do echo Content-Type: text/plain; echo; sleep 1; done",
        );
        let settings = format!("health = {QUICK_CHECK}\n[[route]]\nhost = 'shop.localhost'\ntimeout = '4s'");
        deploy(&node, &format!("{worker}\n{OK}"), &settings).unwrap();

        assert_eq!(visit("?download"), 200);
        assert_eq!(visit(""), 200);
        assert_eq!(attempt(&node), 1);
    });
}

#[test]
fn deadlock_is_restarted_under_steady_traffic() {
    on_own_network(|| {
        let node = Node::start();
        let settings = format!("health = {QUICK_CHECK}\n[[route]]\nhost = 'shop.localhost'\ntimeout = '3s'");
        deploy(&node, &format!("{ONE_WORKER}\n{OK}"), &settings).unwrap();

        assert_eq!(visit("?100000"), 504);
        wait_for("a response", 60, || match visit("") {
            200 => Ok(()),
            status => Err(status.to_string()),
        });
        assert_eq!(attempt(&node), 2);
    });
}

#[test]
fn redirect_to_https_hides_no_broken_release() {
    on_own_network(|| {
        let node = Node::start();
        let redirect = r"printf 'Status: 301 Moved\r\nLocation: https://shop.test/cgi-bin/page\r\n\r\n'";
        let forces_https = format!("if [ \"$HTTP_X_FORWARDED_PROTO\" != https ]; then {redirect}; exit; fi");
        let settings = |grace: &str| {
            format!(
                "health = {{ http = '/cgi-bin/page', grace = '{grace}' }}\n[[route]]\nhost = 'shop.test'\ntls = 'manual'"
            )
        };
        deploy(&node, &format!("{forces_https}\n{OK}"), &settings("30s")).unwrap();

        let broken = format!(r"{forces_https}; printf 'Status: 500 Error\r\n\r\n'");
        for (script, expected) in [(broken.as_str(), "answered 500"), (redirect, "redirects to itself")] {
            let output = deploy(&node, script, &settings("3s")).unwrap_err();
            assert!(output.contains(expected), "{output}");
        }
    });
}
