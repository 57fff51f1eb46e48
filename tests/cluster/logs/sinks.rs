//! Sinks deliver every line, whatever happens to the receiver or the node in between.

use super::deploy;
use super::receivers::{HttpReceiver, Rsyslog, TOKEN};
use crate::harness::{Node, get, on_own_network, text, wait_for};
use crate::stage::SOON;
use serde_json::Value;

/// Makes the app write the lines `PREFIX 0` to `PREFIX 499`.
fn write_lines(node: &Node, prefix: &str) {
    let script = format!("i=0; while [ $i -lt 500 ]; do echo {prefix} $i; i=$((i+1)); done >/proc/1/fd/1");
    node.ok(&["exec", "shop/web", "--", "sh", "-c", &script]);
}

fn wait_for_sink(node: &Node, description: &str, check: impl Fn(&Value) -> bool) {
    wait_for(description, SOON, || {
        let sinks = node.json(&["cluster", "log-sink", "ls"])["sinks"].clone();
        if sinks.as_array().unwrap().iter().all(&check) { Ok(()) } else { Err(sinks.to_string()) }
    });
}

#[test]
fn rsyslog_gets_every_line_although_it_and_the_node_are_killed() {
    if !Rsyslog::is_installed() {
        return;
    }
    on_own_network(|| {
        let (mut node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        deploy(dir.path(), "", "", |words| node.ok(words));
        let rsyslog = Rsyslog::start(dir.path());

        let add = ["cluster", "log-sink", "add", "main", "--syslog", "localhost"];
        node.ok(&add);
        wait_for_sink(&node, "a refusal", |sink| {
            sink["error"].as_str().is_some_and(|it| it.contains("--ca"))
        });
        let ca = dir.path().join("cert.pem");
        node.ok(&[&add[..], &["--ca", ca.to_str().unwrap()]].concat());
        wait_for_sink(&node, "a connection", |sink| sink["state"] == "ok");

        rsyslog.freeze();
        write_lines(&node, "line");
        get("shop.localhost", "/?marker").unwrap();
        wait_for_sink(&node, "a backlog", |sink| sink["waiting"].as_u64() >= Some(500));
        drop(rsyslog);
        node.kill();
        node.start_again(&[]);

        let rsyslog = Rsyslog::start(dir.path());
        wait_for("every line", SOON, || {
            let received = rsyslog.received();
            let is_complete = (0..500)
                .all(|number| received.contains(&format!("shop web.1 stdout line {number}\n")))
                && received
                    .lines()
                    .any(|line| line.starts_with("shop web access {") && line.contains("/?marker"));
            if is_complete { Ok(()) } else { Err(received) }
        });
        wait_for_sink(&node, "an empty backlog", |sink| sink["waiting"] == 0 && sink["dropped"] == 0);
    });
}

#[test]
fn otlp_and_loki_get_the_backlog_once_the_token_is_corrected() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        deploy(dir.path(), "", "", |words| node.ok(words));
        let receiver = HttpReceiver::start();
        let add = |token: &str| {
            for kind in ["otlp", "loki"] {
                let header = format!("Authorization: Bearer {token}");
                node.ok(&[
                    "cluster",
                    "log-sink",
                    "add",
                    kind,
                    &format!("--{kind}"),
                    &receiver.url,
                    "--header",
                    &header,
                ]);
            }
        };

        add("a-wrong-token");
        write_lines(&node, "line");
        get("shop.localhost", "/").unwrap();
        let refusal = "the server answered 401 Unauthorized: unknown credential Bearer [redacted]";
        wait_for_sink(&node, "the receiver's error", |sink| sink["error"] == refusal);
        let status = wait_for("the conditions", SOON, || match node.json(&["cluster", "show"]) {
            status if status["services"][1]["status"] == "failing" => Ok(status),
            status => Err(status.to_string()),
        });
        assert_eq!(status["services"][1]["name"], "otlp");
        assert!(status["conditions"].to_string().contains(&format!("log sink otlp are failing: {refusal}")));

        add(TOKEN);
        assert!(!node.ok(&["cluster", "show"]).contains("log-sink-failing"));
        wait_for("every line", SOON, || {
            let prefixes =
                ["otlp shop stdout line", "loki shop stdout line", "otlp shop access", "loki shop access"];
            let counts = prefixes.map(|prefix| receiver.count(prefix));
            if counts == [500, 500, 1, 1] { Ok(()) } else { Err(format!("{counts:?}")) }
        });
        wait_for_sink(&node, "the counts", |sink| sink["state"] == "ok" && sink["sent"] == 501);

        let narrower =
            node.run(&["cluster", "log-sink", "add", "loki", "--loki", &receiver.url, "-a", "shop"]);
        assert!(text(&narrower.stderr).contains("ships other apps"), "{narrower:?}");

        let mut grep = std::process::Command::new("grep");
        let found = grep.args(["-rlF", "--devices=skip", TOKEN]).arg(&node.data).output().unwrap();
        assert_eq!(text(&found.stdout), "", "the token is stored only encrypted");
    });
}
