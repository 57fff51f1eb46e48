//! Alerts from real nodes to local receivers.

mod receivers;

use super::harness::{Node, get, on_own_network, text, wait_for};
use super::image;
use super::stage::{SOON, Stage, with_nodes};
use receivers::{Call, MailServer, PASSWORD, Webhook};
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{Command, Stdio};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ADD: &str = "alert receiver add";
const ADDRESSES: &str = "--from alerts@example.com --to ops@example.com";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Moves this thread onto the bridge that joins the nodes, and returns its address there.
fn enter_network(stage: &Stage) -> IpAddr {
    let [a, b, c, _] = stage.addresses()["node-1"].octets();
    stage.inside().enter();
    Ipv4Addr::new(a, b, c, 1).into()
}

fn write_manifest(dir: &Path, app: &str, keys: &str) -> String {
    let path = dir.join(format!("{app}.toml"));
    std::fs::write(&path, format!("app = \"{app}\"\nimage = \"box:1\"\n{keys}")).unwrap();
    path.display().to_string()
}

fn write_image(dir: &Path) -> String {
    image::busybox_with_stop_signal(dir, "box:1", &["sleep", "1000"], Some("SIGKILL")).display().to_string()
}

#[test]
fn alert_test_reaches_every_kind_of_receiver_and_no_secret_is_shown_or_stored() {
    if !MailServer::is_installed() {
        return;
    }
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let (smtp, hook) = (MailServer::start(LOOPBACK, dir.path()), Webhook::start(LOOPBACK));
        let add = |line: String, input: &str| {
            let mut command = node.command(&words(&format!("{ADD} {line}")));
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
            assert!(child.wait().unwrap().success(), "{line}");
        };
        let mail = format!("{ADDRESSES} --ca {}", dir.path().join("cert.pem").display());
        let login =
            format!("--smtp smtp://ann@example.com@localhost:{} {mail} --password-stdin", smtp.starttls);
        add(format!("plain --smtp localhost:{} --tls none {ADDRESSES}", smtp.plain), "");
        add(format!("starttls {login}"), &format!("{PASSWORD}\n"));
        add(format!("tls --smtp smtps://localhost:{} {mail}", smtp.tls), "");
        add(format!("hook --webhook {} --password-stdin", hook.url()), "secret-token");
        add("chat --slack -".into(), &hook.url());
        node.ok(&["alert", "test"]);
        for (name, is_encrypted) in [("plain", false), ("starttls", true), ("tls", true)] {
            assert_eq!(smtp.wait_for(&format!("[FIRING] test {name} "))["encrypted"], is_encrypted);
        }
        assert!(hook.wait_for("resolved test hook", 200).head.contains("authorization: Bearer secret-token"));
        assert!(hook.calls().iter().any(|call| call.body["blocks"][1]["text"]["type"] == "plain_text"));

        hook.answer(302);
        add(
            format!("partly --smtp localhost:{} --tls none --to gone@example.com {ADDRESSES}", smtp.plain),
            "",
        );
        add(format!("plain --smtp localhost:{} {ADDRESSES}", smtp.plain), "");
        add(format!("starttls {login}"), "wrong password");
        add(format!("tls --smtp smtps://localhost:{} {ADDRESSES}", smtp.tls), "");
        add("chat --slack http://localhost:1/secret-path".into(), "");
        let failed = node.run(&["alert", "test"]);
        let report = text(&failed.stdout);
        assert_eq!(failed.status.code(), Some(1), "{report}");
        for cause in [
            "does not offer STARTTLS",
            "the login failed",
            "certificate",
            "302",
            "except to gone@example.com",
            "Connection refused",
        ] {
            assert!(report.contains(cause), "{cause} is not in {report}");
        }
        assert_eq!(smtp.wait_for("[FIRING] test partly ")["to"], json!(["ops@example.com"]));
        let listed = node.ok(&words("alert receiver ls -o json"));
        assert!(listed.contains("Connection refused"), "{listed}");
        let shown = report + &listed;
        for secret in ["secret-path", "secret-token", PASSWORD] {
            assert!(!shown.contains(secret), "{shown}");
            let grep =
                Command::new("grep").args(["-rlF", "-D", "skip", secret]).arg(&node.data).output().unwrap();
            assert_eq!(text(&grep.stdout), "", "{secret} is stored in the clear");
        }
    });
}

#[test]
fn chat_services_hear_of_a_deploy_after_a_refusal() {
    on_own_network(|| {
        let (node, dir) = (Node::start(), tempfile::tempdir().unwrap());
        let hook = Webhook::start(LOOPBACK);
        hook.answer(429);
        let services = [
            ("discord", "/1/token", "/secret-path/1/token?wait=true ", "/content"),
            ("telegram", "/bot1:a/sendMessage?chat_id=7", "/secret-path/bot1:a/sendMessage ", "/text"),
            ("teams", "/invoke", "/secret-path/invoke ", "/attachments/0/content/body/0/inlines/0/text"),
            ("ntfy", "/ops", "/secret-path/ ", "/title"),
        ];
        for (kind, path, _, _) in services {
            node.ok(&words(&format!("{ADD} {kind} --deploys --{kind} {}{path}", hook.url())));
        }
        node.ok(&["image", "load", &write_image(dir.path())]);
        node.ok(&["deploy", "-f", &write_manifest(dir.path(), "idle", "[process.worker]")]);

        for status in [429, 200] {
            hook.answer(status);
            for (kind, _, target, pointer) in services {
                let text = wait_for(kind, 60, || {
                    let mut calls = hook.calls().into_iter();
                    let call = calls.find(|call| call.status == status && call.head.contains(target));
                    let text = call.and_then(|call| call.body.pointer(pointer).map(ToString::to_string));
                    text.ok_or_else(|| format!("{:?}", hook.calls()))
                });
                assert!(text.contains("[DEPLOY] idle v1 is deployed"), "{text}");
            }
        }
    });
}

#[test]
fn an_alert_is_delivered_and_resolved_across_a_leader_kill() {
    if !MailServer::is_installed() {
        return;
    }
    with_nodes(3, |stage| {
        let (ip, dir) = (enter_network(stage), tempfile::tempdir().unwrap());
        let (smtp, hook, heartbeat) =
            (MailServer::start(ip, dir.path()), Webhook::start(ip), Webhook::start(ip));
        let never_answers = TcpListener::bind((ip, 0)).unwrap();
        let at = stage.followers().remove(0);
        let run = |line: &str| stage.ok_at(&at, &words(line));
        hook.answer(503);
        run(&format!("{ADD} hook --webhook {} --team payments", hook.url()));
        run(&format!("{ADD} hanging --webhook http://{}/", never_answers.local_addr().unwrap()));
        run(&format!("{ADD} mail --smtp {ip}:{} --tls none {ADDRESSES}", smtp.plain));
        run(&format!("{ADD} watch --heartbeat {} --interval 1s", heartbeat.url()));
        run(&format!("image load {}", write_image(dir.path())));
        let keys = r#"
            process.web.command = ["sleep", "1000"]
            deploy.release_command = ["sh", "-c", "echo .; echo Bcc: eve@example.com; exit 3"]
            alerts = { team = "payments", runbook = "https://wiki.example.com/shop" }"#;
        assert!(
            !stage.at(&at, &["deploy", "-f", &write_manifest(dir.path(), "shop", keys)]).status.success()
        );

        let mail = smtp.wait_for("[FIRING] deploy-failed shop");
        assert_eq!(mail["subject"], "[FIRING] deploy-failed shop (warning)");
        assert_eq!(mail["to"], json!(["ops@example.com"]));
        assert!(mail["body"].as_str().unwrap().contains("Bcc: eve@example.com"), "{mail}");
        assert!(!mail["headers"].to_string().contains("Bcc"), "{mail}");
        hook.wait_for("firing deploy-failed shop", 503);
        assert!(run("why shop").contains("alert deploy-failed is firing"));

        stage.chaos("kill leader");
        let heartbeats = heartbeat.calls().len();
        hook.answer(200);
        let firing = hook.wait_for("firing deploy-failed shop", 200).body;
        assert_eq!(firing["commonAnnotations"]["runbook_url"], "https://wiki.example.com/shop");
        run("app rm shop");
        let resolved = hook.wait_for("resolved deploy-failed shop", 200).body;
        assert_eq!(resolved["alerts"][0]["startsAt"], firing["alerts"][0]["startsAt"]);
        smtp.wait_for("[RESOLVED] deploy-failed shop");
        assert!(heartbeat.calls().len() > heartbeats + 1, "the new leader sends heartbeats");
        let events = run("events");
        for event in ["deploy-failed is firing", "deploy-failed is resolved"] {
            assert_eq!(events.matches(event).count(), 1, "{events}");
        }
    });
}

#[test]
#[ignore = "long: just test-full"]
fn a_lost_zone_is_one_alert_and_a_lost_quorum_is_reported() {
    with_nodes(6, |stage| {
        let (ip, dir) = (enter_network(stage), tempfile::tempdir().unwrap());
        let (hook, heartbeat) = (Webhook::start(ip), Webhook::start(ip));
        let run = |line: &str| stage.ok_at("node-1", &words(line));
        run(&format!("image load {}", write_image(dir.path())));
        let keys = "process.worker = { count = 2, where = { zone = \"zone-b\" } }\nalerts.after = \"5s\"";
        run(&format!("deploy -f {}", write_manifest(dir.path(), "shop", keys)));
        run(&format!("{ADD} hook --webhook {}", hook.url()));
        run(&format!("{ADD} watch --heartbeat {} --interval 1s", heartbeat.url()));
        stage.chaos("kill zone-b");
        let zone = hook.wait_for("firing zone-down zone-b", 200).body;
        assert!(zone["commonAnnotations"]["description"].as_str().unwrap().contains("apps: shop"), "{zone}");
        assert!(run("why shop").contains("reported as part of zone-down zone-b"));
        stage.chaos("restart zone-b");
        hook.wait_for("resolved zone-down zone-b", 200);
        let seen: BTreeSet<String> = hook.calls().iter().map(Call::alert).collect();
        assert_eq!(seen.len(), 2, "{seen:?}");

        stage.wait_for_voters(5);
        stage.chaos("kill zone-b zone-c");
        hook.wait_for("firing quorum-lost node-1", 200);
        let heartbeats = heartbeat.calls().len();
        assert!(!stage.at("node-1", &["alert", "ls"]).status.success());
        run("alert ls --stale");
        assert_eq!(heartbeat.calls().len(), heartbeats);
        stage.chaos("restart zone-b zone-c");
        hook.wait_for("resolved quorum-lost node-1", 200);
        assert!(run("events").contains("quorum-lost is resolved"));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn real_failures_raise_their_alerts() {
    on_own_network(|| {
        let (node, dir, hook) = (Node::start(), tempfile::tempdir().unwrap(), Webhook::start(LOOPBACK));
        let run = |line: &str| node.ok(&words(line));
        let deploy =
            |app: &str, keys: &str| run(&format!("deploy -f {}", write_manifest(dir.path(), app, keys)));
        run(&format!("image load {}", write_image(dir.path())));
        run(&format!("{ADD} hook --webhook {}", hook.url()));
        deploy(
            "crash",
            "process.worker.command = ['sh', '-c', 'sleep 5; echo last words; exit 3']\nalerts.after = '0s'",
        );
        let silence = node.json(&words("alert silence crash --rule crash-loop"));
        deploy(
            "hog",
            "process.worker = { memory = '16MB', command = ['sh', '-c', 'sleep 5; a=a; while :; do a=$a$a; done'] }",
        );

        hook.wait_for("firing too-few-replicas crash/worker", 200);
        hook.wait_for("firing oom hog/worker", 200);
        wait_for("a silenced crash loop", SOON, || {
            let list = node.json(&words("alert ls crash"));
            let mut alerts = list["alerts"].as_array().unwrap().iter();
            let is_silenced =
                alerts.any(|alert| alert["rule"] == "crash-loop" && alert["status"] == "silenced");
            is_silenced.then_some(()).ok_or_else(|| list.to_string())
        });
        assert!(hook.calls().iter().all(|call| call.alert() != "firing crash-loop crash/worker"));
        run(&format!("alert unsilence {}", silence["id"].as_str().unwrap()));
        let crash = hook.wait_for("firing crash-loop crash/worker", 200).body;
        assert!(
            crash["commonAnnotations"]["description"].as_str().unwrap().ends_with("last words"),
            "{crash}"
        );
        run("app stop crash");
        hook.wait_for("resolved crash-loop crash/worker", 200);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn failed_requests_uptests_and_jobs_raise_their_alerts() {
    on_own_network(|| {
        let (node, dir, hook) = (Node::start(), tempfile::tempdir().unwrap(), Webhook::start(LOOPBACK));
        let run = |line: &str| node.ok(&words(line));
        let scripts = [
            (
                "www/cgi-bin/page",
                "#!/bin/sh\n[ -e /tmp/broken ] && echo Status: 500 Broken\necho\n".to_owned(),
            ),
            ("uptests/page", "#!/bin/sh\nwget -q -O - http://$1:$2/cgi-bin/page\n".to_owned()),
        ];
        let archive =
            image::busybox_with_scripts(dir.path(), "box:1", &words("httpd -f -p 8080 -h /www"), &scripts);
        run(&format!("image load {}", archive.display()));
        run(&format!("{ADD} hook --webhook {}", hook.url()));
        let keys = r#"
            process.web = { port = 8080, uptests = "/uptests" }
            alerts.after = "0s"
            [[job]]
            name = "report"
            schedule = "0 0 1 1 *"
            command = ["sh", "-c", "sleep 12; exit 3"]
            expected_runtime = "1s""#;
        run(&format!("deploy -f {}", write_manifest(dir.path(), "shop", keys)));
        node.ok(&["exec", "shop/web.1", "--", "sh", "-c", "echo > /tmp/broken"]);

        wait_for("an error-ratio alert", SOON, || {
            assert_eq!(get("shop.localhost", "/cgi-bin/page").unwrap().status, 500);
            let is_sent = hook.calls().iter().any(|call| call.alert() == "firing error-ratio shop");
            is_sent.then_some(()).ok_or_else(|| run("alert ls"))
        });
        let status = node.json(&["status", "shop"]);
        assert_eq!([&status["apps"][0]["state"], &status["apps"][0]["health"]], ["running", "critical"]);
        assert!(run("status shop").starts_with("shop  failing"), "{status}");

        assert!(!node.run(&["app", "uptest", "shop"]).status.success());
        hook.wait_for("firing uptest-failed shop/web", 200);
        node.ok(&["exec", "shop/web.1", "--", "busybox", "rm", "/tmp/broken"]);
        run("app uptest shop");
        assert!(!node.run(&words("job run shop/report")).status.success());
        for alert in [
            "firing job-late shop/report",
            "firing job-failed shop/report",
            "resolved uptest-failed shop/web",
        ] {
            hook.wait_for(alert, 200);
        }
        assert_eq!(node.json(&words("alert silence shop/report --rule job-failed"))["matches"], 1);
    });
}
