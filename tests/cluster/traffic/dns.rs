//! The DNS provider and the webhook for load balancers. The name server is Knot, on the nodes' private network.

use super::acme::{self, Pebble};
use super::https::{HEALTH, curl, has_tools, tool, wait_for_text};
use crate::harness::{signal, text, wait_for};
use crate::stage::{SOON, Stage, with_nodes};
use crate::workers;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

const TOOLS: &[&str] = &["knotd", "kdig"];
const SECRET: &str = "bm90LWEtcmVhbC1rZXktanVzdC1mb3ItdGhpcy10ZXN0LTAy";
const ZONE: &str = "$ORIGIN example.test.\n$TTL 3600\n@ SOA ns admin 1 60 60 600 1\n@ NS localhost.\nwww A 192.0.2.9\n* A 192.0.2.8\n";
const HOST: &str = "shop.apps.example.test";

/// The primary name server of example.test.
struct Knot {
    dir: tempfile::TempDir,
    address: Ipv4Addr,
    process: Child,
}

impl Knot {
    /// Moves this thread into the nodes' network.
    fn start(stage: &Stage) -> Self {
        Self::start_with(stage, "")
    }

    /// `records` are added to the zone.
    fn start_with(stage: &Stage, records: &str) -> Self {
        let (dir, address) = (tempfile::tempdir().unwrap(), enter(stage));
        let path = dir.path().display();
        let config = format!(
            "server:\n  listen: {address}@53\n  rundir: {path}\ndatabase:\n  storage: {path}\n\
             key:\n  - id: nodectl\n    algorithm: hmac-sha256\n    secret: {SECRET}\n\
             acl:\n  - id: update\n    key: nodectl\n    action: update\n\
             zone:\n  - domain: example.test\n    file: {path}/zone\n    acl: update\n"
        );
        fs::write(dir.path().join("knot.conf"), config).unwrap();
        fs::write(dir.path().join("zone"), format!("{ZONE}{records}")).unwrap();

        let log = File::create(dir.path().join("log")).unwrap();
        let mut command = Command::new("knotd");
        command
            .args(["-c", "knot.conf"])
            .current_dir(dir.path())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        let knot = Self { process: command.spawn().unwrap(), dir, address };
        knot.wait_for("www.example.test A", ["192.0.2.9"]);
        knot
    }

    fn connect(&self, stage: &Stage, options: &[&str]) -> String {
        // Nothing may be ordered before there is a CA.
        stage.ok_at("node-1", &["ingress", "set", "--domain=apps.example.test", "--domain-tls=off"]);
        let server = format!("--server={}", self.address);
        let key = format!("--secret-file={}", self.dir.path().join("knot.conf").display());
        let words =
            [&["ingress", "dns", "set", "rfc2136", &server, &key, "--zone=example.test"][..], options];
        stage.ok_at("node-1", &words.concat())
    }

    fn dig(&self, question: &str) -> Result<BTreeSet<String>, String> {
        let answer = tool(self.dir.path(), &format!("kdig @{} +short +retry=0 {question}", self.address))?;
        Ok(answer.lines().filter(|line| !line.is_empty()).map(str::to_owned).collect())
    }

    fn ttl(&self, question: &str) -> Result<String, String> {
        let answer = tool(self.dir.path(), &format!("kdig @{} +noall +answer {question}", self.address))?;
        Ok(answer.split_whitespace().nth(1).unwrap_or_default().to_owned())
    }

    fn wait_for(&self, question: &str, expected: impl IntoIterator<Item = impl ToString>) {
        let expected: BTreeSet<String> = expected.into_iter().map(|value| value.to_string()).collect();
        wait_for(&format!("{question} to be {expected:?}"), SOON, || match self.dig(question)? {
            found if found == expected => Ok(()),
            found => Err(format!("{found:?}")),
        });
    }

    fn signal(&self, number: i32) {
        signal(self.process.id() as i32, number);
    }
}

impl Drop for Knot {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
        let _ = (self.process.kill(), self.process.wait());
    }
}

/// Moves this thread into the nodes' network, and returns its address there.
fn enter(stage: &Stage) -> Ipv4Addr {
    let [a, b, c, _] = stage.addresses()["node-1"].octets();
    stage.inside().enter();
    tool(&std::env::temp_dir(), "ip link set lo up").unwrap();
    Ipv4Addr::new(a, b, c, 1)
}

#[test]
fn a_new_leader_finishes_the_wildcard_order_and_takes_the_dead_node_out_of_dns() {
    const CHALLENGE: &str = "_acme-challenge.apps.example.test TXT";
    if !has_tools(TOOLS) || !has_tools(acme::TOOLS) {
        return;
    }
    with_nodes(3, |stage| {
        let routes = "count = 3\n[[route]]\nhosts = [\"www.example.test\", \"blog.example.test\"]";
        workers::everywhere(stage, "node-1", "shop", routes);
        let (knot, leader, mut nodes) = (Knot::start(stage), stage.leader(), stage.addresses());
        knot.connect(stage, &["--ttl=1", "--propagation-delay=2s"]);
        knot.wait_for(&format!("{HOST} A"), nodes.values());
        knot.wait_for("blog.example.test A", nodes.values());

        nodes.remove(&leader);
        let (follower, &address) = nodes.first_key_value().unwrap();
        let pebble = Pebble::start_with_resolver(stage, address, 80, false, &format!("{}:53", knot.address));
        stage.ok_at("node-1", &["ingress", "set", "--domain-tls=auto"]);
        wait_for("the challenge", SOON, || knot.dig(CHALLENGE)?.pop_first().ok_or("none".to_owned()));
        stage.chaos(&format!("kill {leader}"));

        for node in nodes.values() {
            wait_for("the certificate", SOON, || pebble.served(*node, HOST));
        }
        wait_for_text("*.apps.example.test", || Ok(stage.ok_at(follower, &["ingress", "cert", "ls"])));
        assert_eq!(pebble.log().matches("Added order").count(), 1);
        knot.wait_for(CHALLENGE, [""; 0]);
        knot.wait_for(&format!("{HOST} A"), nodes.values());

        assert_eq!(knot.dig("www.example.test A").unwrap(), ["192.0.2.9".to_owned()].into());
        assert!(stage.ok_at(follower, &["ingress", "dns", "show"]).contains("it has A 192.0.2.9"));

        stage.ok_at(follower, &["node", "drain", follower]);
        assert!(!knot.dig(&format!("{HOST} A")).unwrap().contains(&address.to_string()));
        stage.ok_at(follower, &["ingress", "dns", "rm"]);
    });
}

#[test]
fn hosts_that_other_records_hide_get_addresses_and_challenges_follow_a_cname() {
    const RECORDS: &str = "shop.apps MX 10 mail\nkey._domainkey.blog.apps TXT p=1\nown.apps A 203.0.113.7\n\
        _acme-challenge.apps CNAME proof\n_acme-challenge.eu CNAME proof.elsewhere.test.\n";
    if !has_tools(TOOLS) || !has_tools(acme::TOOLS) {
        return;
    }
    with_nodes(1, |stage| {
        let hosts = ["shop", "blog", "own", "plain"].map(|name| format!("{name}.apps.example.test"));
        let routes =
            format!("[[route]]\nhosts = {hosts:?}\n[[route]]\nhost = '*.eu.example.test'\ntls = 'auto'");
        let (knot, address) = (Knot::start_with(stage, RECORDS), stage.addresses()["node-1"]);
        let pebble = Pebble::start_with_resolver(stage, address, 80, false, &format!("{}:53", knot.address));

        stage.ok_at("node-1", &["node", "label", "node-1", "public-address=203.0.113.7"]);
        knot.connect(stage, &["--ttl=1", "--propagation-delay=1s"]);
        workers::everywhere(stage, "node-1", "shop", &routes);
        let status = || Ok(stage.ok_at("node-1", &["ingress", "dns", "show"]));
        knot.wait_for("blog.apps.example.test A", ["203.0.113.7"]);
        wait_for("the record of own", SOON, || match knot.ttl("own.apps.example.test A")?.as_str() {
            "1" => Ok(()),
            other => Err(other.to_owned()),
        });

        stage.ok_at("node-1", &["node", "label", "node-1", "public-address=203.0.113.8"]);
        for host in &hosts {
            knot.wait_for(&format!("{host} A"), ["203.0.113.8"]);
        }
        assert!(!wait_for_text("own.apps", status).contains("plain.apps"), "the wildcard answers for it");

        stage.ok_at("node-1", &["ingress", "set", "--domain-tls=auto"]);
        workers::everywhere(stage, "node-1", "other", "");
        wait_for("the certificate", SOON, || pebble.served(address, "other.apps.example.test"));
        knot.wait_for("proof.example.test TXT", [""; 0]);
        wait_for_text("is a CNAME to proof.elsewhere.test", || {
            Ok(stage.ok_at("node-1", &["ingress", "cert", "ls", "-o", "json"]))
        });
        stage.ok_at("node-1", &["ingress", "dns", "rm"]);
    });
}

#[test]
#[ignore = "long: just test-full"]
fn an_outage_of_the_provider_is_a_condition_and_a_new_leader_finishes_the_update() {
    if !has_tools(TOOLS) {
        return;
    }
    with_nodes(3, |stage| {
        let (knot, leader, mut nodes) = (Knot::start(stage), stage.leader(), stage.addresses());
        knot.connect(stage, &["--ttl=1"]);
        knot.wait_for(&format!("{HOST} A"), nodes.values());

        knot.connect(stage, &["--ttl=2"]);
        let records = format!("kdig @{} +noall +answer {HOST} A", knot.address);
        wait_for_text("\t2\tIN", || tool(knot.dir.path(), &records));

        let wrong = knot.dir.path().join("wrong.key");
        fs::write(&wrong, "nodectl:d3Jvbmc=").unwrap();
        let (server, key) =
            (format!("--server={}", knot.address), format!("--secret-file={}", wrong.display()));
        let refused = stage.at("node-1", &["ingress", "dns", "set", "rfc2136", &server, &key]);
        assert!(text(&refused.stderr).contains("NOTAUTH (BADSIG)"), "{refused:?}");

        nodes.remove(&leader);
        let [(relabelled, _), (other, address)] = [nodes.pop_first().unwrap(), nodes.pop_first().unwrap()];
        knot.signal(libc::SIGSTOP);
        stage.ok_at(&other, &["node", "label", &relabelled, "public-address=10.9.9.9,fd00::9"]);
        let conditions = || Ok::<_, String>(text(&stage.at(&other, &["cluster", "show"]).stdout));
        wait_for_text("did not respond over TCP", conditions);
        stage.chaos(&format!("kill {leader}"));
        knot.signal(libc::SIGCONT);

        knot.wait_for(&format!("{HOST} A"), ["10.9.9.9".to_owned(), address.to_string()]);
        knot.wait_for(&format!("{HOST} AAAA"), ["fd00::9"]);
        wait_for("the condition to end", SOON, || match conditions()? {
            status if status.contains("dns-failing") => Err(status),
            _ => Ok(()),
        });
        stage.ok_at(&other, &["ingress", "dns", "rm"]);
    });
}

/// A load balancer's webhook, which keeps the serving nodes of the last message that it accepted.
#[derive(Default)]
struct Balancer {
    is_failing: AtomicBool,
    serving: Mutex<Vec<String>>,
}

impl Balancer {
    fn serve(&self, listener: &TcpListener) {
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(stream.try_clone().unwrap());
            let lines = reader.by_ref().lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let message: serde_json::Value =
                serde_json::from_reader(reader.take(length.unwrap_or(0))).unwrap_or_default();

            let is_signed = head.iter().any(|line| line.starts_with("webhook-signature: v1,"));
            if self.is_failing.load(Relaxed) || !is_signed {
                let _ = stream.write_all(b"HTTP/1.1 503 X\r\ncontent-length: 12\r\n\r\npool is busy");
                continue;
            }

            let nodes =
                message["nodes"].as_array().into_iter().flatten().filter(|node| node["serving"] == true);
            *self.serving.lock().unwrap() =
                nodes.map(|node| node["name"].as_str().unwrap().to_owned()).collect();
            let _ = stream.write_all(b"HTTP/1.1 204 X\r\nconnection: close\r\n\r\n");
        }
    }

    fn wait_for(&self, count: usize) -> Vec<String> {
        wait_for("the webhook's message", SOON, || match self.serving.lock().unwrap().clone() {
            serving if serving.len() == count => Ok(serving),
            serving => Err(format!("{serving:?}")),
        })
    }
}

#[test]
fn a_planned_stop_keeps_serving_until_the_webhook_has_heard_of_it() {
    if !has_tools(&["curl"]) {
        return;
    }
    with_nodes(3, |stage| {
        let (listener, balancer) =
            (TcpListener::bind((enter(stage), 0)).unwrap(), Arc::new(Balancer::default()));
        let (url, server) =
            (format!("http://{}/hook", listener.local_addr().unwrap()), Arc::clone(&balancer));
        std::thread::spawn(move || server.serve(&listener));
        assert!(stage.ok_at("node-1", &["ingress", "dns", "notify", "set", &url]).contains("whsec_"));
        balancer.wait_for(3);

        let (leader, stopping) = (stage.leader(), stage.followers().remove(0));
        let address = stage.addresses()[&stopping];
        let health = || curl(&std::env::temp_dir(), &format!("http://{address}{HEALTH}"));
        balancer.is_failing.store(true, Relaxed);
        signal(stage.process_of(&stopping), libc::SIGINT);
        wait_for_text("pool is busy", || Ok(stage.ok_at(&leader, &["ingress", "dns", "show"])));
        wait_for_text("draining", health);

        balancer.is_failing.store(false, Relaxed);
        assert!(!balancer.wait_for(2).contains(&stopping));
        wait_for("the proxy to stop", SOON, || health().err().ok_or("it serves".to_owned()));
        stage.ok_at(&leader, &["ingress", "dns", "notify", "rm"]);
    });
}
