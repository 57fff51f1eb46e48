//! Autoscaling, sleeping and waking, and `top`, with real containers and requests.

use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::image;
use crate::stage::{SOON, with_nodes};
use crate::workers;
use serde_json::Value;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Output;
use std::time::Duration;

const HTTPD: [&str; 6] = ["httpd", "-f", "-p", "8080", "-h", "/www"];
const SLEEPY: &str = "autoscale = { min = 0, max = 1, idle_after = '1s' }";

fn deploy(node: &Node, app: &str, lines: &str) -> Output {
    let manifest = node.data.with_file_name("nodectl.toml");
    let content = format!("app = '{app}'\nimage = 'shop:1'\n[process.web]\nport = 8080\n{lines}\n");
    std::fs::write(&manifest, content).unwrap();
    node.run(&["deploy", "-f", manifest.to_str().unwrap()])
}

/// Waits longer than the proxy does: an instance may first be placed on a node that has just failed.
fn fetch(address: SocketAddr) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(SOON))).unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("hello from busybox"), "{response}");
}

/// An instance that was placed on a dead node never starts, and stays listed.
fn wait_until_asleep(status: impl Fn() -> Value) {
    let has_started = |app: &Value| app["instances"].as_array().unwrap().iter().any(|i| i["attempt"] != 0);
    wait_for("the app to sleep", SOON, || match &status()["apps"][0] {
        app if app["state"] == "asleep" && !has_started(app) => Ok(()),
        app => Err(app.to_string()),
    });
}

#[test]
fn app_autoscales_to_zero_and_wakes_on_http_and_tcp() {
    on_own_network(|| {
        let node = Node::start();
        let archive = image::busybox(node.data.parent().unwrap(), "shop:1", &HTTPD);
        node.ok(&["image", "load", archive.to_str().unwrap()]);
        let policy = "autoscale = { min = 0, max = 3, rate = 1, down_after = '1s', idle_after = '1s' }";
        for (app, lines) in [
            ("shop", format!("{policy}\nhealth = {{ http = '/', interval = '100ms' }}")),
            ("db", format!("{SLEEPY}\n[[tcp]]\nprocess = 'web'\nport = 5432\npublic_port = 15432")),
            ("client", String::new()),
        ] {
            let output = deploy(&node, app, &lines);
            assert!(output.status.success(), "{output:?}");
        }
        let status = |app| node.json(&["status", app]);
        wait_until_asleep(|| status("shop"));
        wait_until_asleep(|| status("db"));
        assert!(node.ok(&["why", "shop"]).contains("is asleep: the next request starts it"));

        fetch(([127, 0, 0, 1], 15432).into());
        let page = node.ok(&["exec", "client", "--", "wget", "-qO-", "http://shop.internal/"]);
        assert_eq!(page, "hello from busybox\n");
        wait_for("three instances", SOON, || {
            (0..5).for_each(|_| assert_eq!(get("shop.localhost", "/").unwrap().status, 200));
            let top = node.json(&["app", "top", "shop"]);
            let (app, usage) = (&top["apps"][0], &top["apps"][0]["usage"]);
            let is_measured = |name| usage[name].as_f64().is_some_and(|value| value > 0.0);
            let is_done = app["processes"][0]["ready"] == 3
                && ["cpu_milli", "memory_bytes", "requests_per_second", "latency_p95_ms"]
                    .into_iter()
                    .all(is_measured);
            is_done.then_some(()).ok_or(top.to_string())
        });
        let events = node.ok(&["events", "shop"]);
        for expected in
            ["from 1 to 0: no requests for 1s", "from 0 to 1: a request is waiting", "the request rate is"]
        {
            assert!(events.contains(expected), "{events}");
        }

        node.ok(&["scale", "web=2", "-a", "shop"]);
        assert!(node.ok(&["why", "shop"]).contains("is held at 2"));
        node.ok(&["scale", "web=auto", "-a", "shop"]);
        assert_eq!(status("shop")["apps"][0]["processes"][0]["count_from"], "autoscale");
        let refused = node.run(&["scale", "web=auto", "-a", "client"]);
        assert!(text(&refused.stderr).contains("has no autoscaling policy"), "{refused:?}");

        wait_until_asleep(|| status("db"));
        let broken =
            deploy(&node, "db", &format!("{SLEEPY}\nhealth = {{ http = '/missing', grace = '1s' }}"));
        assert!(!broken.status.success(), "a deploy while asleep was not checked: {broken:?}");
        assert_eq!(get("db.localhost", "/").unwrap().status, 200);
    });
}

#[test]
fn worker_follows_its_command_and_finishes_its_job_when_it_is_removed() {
    const WORKER: &str = r#"
        app = "mail"
        image = "shop:1"
        alerts.after = "1s"
        [process.worker]
        command = ["sh", "-c", "trap 'sleep 2; echo finished its job; exit' TERM; echo 25 >/length; sleep 999 & wait"]
        stop = { signal = "TERM", grace = "20s" } # the image says SIGKILL
        autoscale = { max = 5, command = "cat /length", target = 25, interval = "1s", down_after = "1s" }
    "#;

    on_own_network(|| {
        let node = Node::start();
        let archive = image::busybox(node.data.parent().unwrap(), "shop:1", &HTTPD);
        node.ok(&["image", "load", archive.to_str().unwrap()]);
        let manifest = node.data.with_file_name("nodectl.toml");
        std::fs::write(&manifest, WORKER).unwrap();
        node.ok(&["deploy", "-f", manifest.to_str().unwrap()]);

        // Only the oldest instance runs the command.
        let set_length = |script| node.ok(&["exec", "mail/worker.1", "--", "sh", "-c", script]);
        let wait_until = |words: &[&str], expected: &str| {
            wait_for(expected, SOON, || {
                let output = node.ok(words).split_whitespace().collect::<Vec<_>>().join(" ");
                if output.contains(expected) { Ok(output) } else { Err(output) }
            })
        };

        set_length("echo 70 >/length");
        wait_until(
            &["status", "mail"],
            "3/3 ready (autoscaled): its command prints 70, for a target of 25 each",
        );

        set_length("echo NOAUTH >/length");
        let status = wait_until(&["status", "mail"], "alert autoscale-failing is firing");
        assert!(
            status.contains("3/3 ready") && status.contains("not a number of 0 or more: \"NOAUTH\""),
            "{status}"
        );
        wait_until(&["why", "mail"], "does not scale down while its command has printed no number");

        set_length("echo 0 >/length");
        wait_until(&["status", "mail"], "1/1 ready (autoscaled): its command prints 0");
        wait_until(&["logs", "mail", "--previous"], "finished its job");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_worker_reports_usage_and_wakes_an_app_even_during_an_election() {
    with_nodes(6, |stage| {
        stage.wait_for_voters(5);
        let (leader, worker) = (stage.leader(), workers::worker(stage));
        let follower = stage.followers().into_iter().find(|name| *name != worker).unwrap();
        let address = stage.addresses()[&worker];
        workers::deploy(stage, &follower, "shop", SLEEPY, "");

        let json = |verb| {
            serde_json::from_str::<Value>(&stage.ok_at(&follower, &[verb, "shop", "-o", "json"])).unwrap()
        };

        let burst = || {
            let inside = stage.inside();
            std::thread::scope(|scope| {
                for _ in 0..20 {
                    scope.spawn(|| {
                        inside.enter();
                        fetch((address, 80).into());
                    });
                }
            });
        };

        wait_until_asleep(|| json("status"));
        burst();
        wait_for("a follower to know the worker's requests", SOON, || match json("app top") {
            top if top["apps"][0]["usage"]["requests_per_second"].as_f64() > Some(0.0) => Ok(()),
            top => Err(top.to_string()),
        });
        wait_until_asleep(|| json("status"));
        stage.chaos(&format!("kill {leader}"));
        burst();
        wait_until_asleep(|| json("status"));
    });
}
