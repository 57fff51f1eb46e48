//! Replaces the machines of a cluster that has a database, and keeps using one login.

use super::lab::{Host, Lab, assert_contains, wait_for_text, with_lab};
use crate::harness::{get_at, wait_for};
use crate::postgres_image;
use crate::stage::SOON;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

/// The manifest of the README.
const MANIFEST: &str = r#"app = "shop"
image = "shop:1.4"
databases = ["main"]   # sets DATABASE_URL

[process.web]
count = 3
health = "/healthz"

[deploy]
release_command = "bin/migrate"
"#;
const DOCKERFILE: &str = r#"FROM postgres:test
WORKDIR /app
COPY . .
ENTRYPOINT []
STOPSIGNAL SIGTERM
EXPOSE 8080
CMD ["sh", "-c", "trap exit TERM; httpd -f -p $PORT -h /app & wait"]
"#;
const MIGRATE: &str =
    "#!/bin/sh\npsql $DATABASE_URL -c 'CREATE TABLE IF NOT EXISTS orders (id int PRIMARY KEY)'\n";
/// A switchover closes the open connections, so the app reconnects once, as a connection pool does.
const ORDER: &str = r#"#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
insert() { psql $DATABASE_URL -qc "INSERT INTO orders VALUES ($QUERY_STRING) ON CONFLICT DO NOTHING" 2>&1; }
{ insert || insert; } && echo committed
"#;

#[test]
#[ignore = "long: just test-full"]
fn soak_every_machine_is_replaced_under_load() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let first = lab.init("");
        let laptop = Laptop::log_in(lab, &first);
        laptop.deploy_shop(lab, &image);
        let mut hosts = BTreeMap::from([(1, first)]);
        let load = Load::start();

        for number in [2, 3] {
            hosts.insert(number, laptop.join(lab, number, 1));
            load.add_host(number);
        }
        laptop.ok("db resize main --members 3");

        for (old, new) in [(1, 4), (2, 5), (3, 6)] {
            hosts.insert(new, laptop.join(lab, new, old));
            load.add_host(new);
            load.remove_host(old);
            laptop.ok(&format!("node leave --node m{old}"));
            hosts.remove(&old);
            assert_eq!(laptop.ok("node ls | grep -c voter"), "3\n");
        }

        load.set_paused(true);
        laptop.ok("db upgrade main --image postgres:test --keep-name --previous main-old");
        load.set_paused(false);
        laptop.ok("db rm main-old --yes --purge");
        laptop.ok("deploy -f shop.toml");

        // The remaining member is on a machine that leaves, so it has to move.
        laptop.ok("db switchover main --to m4");
        laptop.ok("db resize main --members 1");
        for old in [4, 5] {
            load.remove_host(old);
            let output = laptop.ok(&format!("node leave --node m{old} 2>&1"));
            hosts.remove(&old);
            assert_eq!(output.contains("two voters"), old == 4, "{output}");
        }

        let commits = load.finish();
        let rows = laptop.ok("db connect main -Atc 'SELECT id FROM orders'");
        let stored: BTreeSet<u32> = rows.lines().map(|row| row.parse().unwrap()).collect();
        assert!(commits.is_subset(&stored), "lost: {:?}", Vec::from_iter(commits.difference(&stored)));

        let slots = "SELECT count(*) || ' slots' FROM pg_replication_slots WHERE slot_name ~ 'member'";
        wait_for_text("0 slots", || laptop.ok(&format!("db connect main -Atc \"{slots}\"")));
    });
}

#[test]
#[ignore = "long: just test-full"]
fn database_and_login_follow_the_only_machine_to_its_successor() {
    let Some(image) = postgres_image::archive() else { return };
    with_lab(move |lab| {
        let first = lab.init("");
        let laptop = Laptop::log_in(lab, &first);
        laptop.add_database(&image);
        laptop.ok("db connect main -c 'CREATE TABLE t AS SELECT 7 AS i'");

        let _second = laptop.join(lab, 2, 1);
        laptop.ok("node cordon m2");
        assert_contains(&first.fails("node leave"), "database main cannot move off m1: no other node");
        laptop.ok("node uncordon m2");
        laptop.ok("node leave --node m1");
        drop(first);
        assert_eq!(laptop.ok("db connect main -Atqc 'UPDATE t SET i = i + 1 RETURNING i'"), "8\n");

        // The member is now in slot 2.
        laptop.ok("db rm main");
        laptop.ok("volume undelete main/data");
        laptop.ok("db add postgres main --reuse-volumes --image postgres:test --memory 128MB");
        assert_eq!(laptop.ok("db connect main -Atc 'TABLE t'"), "8\n");
    });
}

#[test]
#[ignore = "long: just test-full"]
fn soak_rotation_names_the_tokens_and_logins_that_it_outdates() {
    with_lab(|lab| {
        let first = lab.init("");
        let token = first.token("operator");
        let id = token.split('-').nth(2).unwrap();
        let log_in = |name: &str| format!("login 10.77.0.1 --token {token} --context {name} --name {name}");
        first.ok(&log_in("dormant"));
        first.ok(&log_in("active"));

        for _ in 0..4 {
            let report = first.ok("cluster rotate-keys");
            assert!(!report.contains(id) && !report.contains("dormant"), "{report}");
        }
        first.ok(&log_in("late"));
        first.ok("--context active node ls");

        let report = first.json("cluster rotate-keys");
        assert_contains(&report["outdated_tokens"].to_string(), id);
        assert_contains(&report["unrenewable_logins"].to_string(), "dormant");
        assert_eq!(report["unrenewable_logins"].as_array().unwrap().len(), 1);
        first.fails(&log_in("refused"));
        first.fails("--context dormant node ls");
        first.ok("--context active node ls");
    });
}

#[test]
fn rename_does_not_wait_for_an_instance_that_has_no_node() {
    with_lab(|lab| {
        let first = lab.init("");
        first.deploy("shop", "");
        first.ok("node drain m1 --deadline 1s");
        wait_for("the instance to stop", SOON, || match first.runs_containers() {
            true => Err("it still runs".to_owned()),
            false => Ok(()),
        });
        assert_contains(&first.ok("app rename shop store 2>&1"), "still have no node");
    });
}

/// A machine that is no node, and has a login.
struct Laptop<'a>(Host<'a>);

impl<'a> Laptop<'a> {
    fn log_in(lab: &'a Lab, first: &Host) -> Self {
        let host = lab.boot(9);
        host.ok(&format!("login 10.77.0.1 --token {}", first.token("operator")));
        Self(host)
    }

    fn ok(&self, arguments: &str) -> String {
        eprintln!("$ nodectl {arguments}");
        self.0.ok(&format!("--context default {arguments}"))
    }

    fn join(&self, lab: &'a Lab, number: u8, server: u8) -> Host<'a> {
        let created: serde_json::Value =
            serde_json::from_str(&self.ok("user token add --kind server -o json")).unwrap();
        let mut host = lab.boot(number);
        host.start(&format!("join 10.77.0.{server} --token {}", created["token"]));
        host
    }

    fn add_database(&self, image: &Path) {
        self.ok(&format!("image load {}", image.display()));
        self.ok("db add postgres main --image postgres:test --memory 200MB");
    }

    fn deploy_shop(&self, lab: &Lab, image: &Path) {
        self.0.shell("mkdir -p shop/bin shop/cgi-bin; echo healthy >shop/healthz");
        fs::write(lab.path("shop.toml"), MANIFEST).unwrap();
        fs::write(lab.path("shop/Dockerfile"), DOCKERFILE).unwrap();
        fs::write(lab.path("shop/bin/migrate"), MIGRATE).unwrap();
        fs::write(lab.path("shop/cgi-bin/order"), ORDER).unwrap();
        self.0.shell("chmod +x shop/bin/migrate shop/cgi-bin/order");

        self.add_database(image);
        self.ok("image build shop -t shop:1.4");
        self.ok("deploy -f shop.toml");
    }
}

/// Two clients behind a load balancer: one reads a page, and the other commits a row with each request.
struct Load {
    log: Arc<Mutex<Log>>,
    clients: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Log {
    /// The clients stop when there is none.
    hosts: Vec<u8>,
    /// Commits may fail.
    is_paused: bool,
    requests: u32,
    commits: BTreeSet<u32>,
    failures: Vec<String>,
}

impl Load {
    fn start() -> Self {
        let log = Arc::new(Mutex::new(Log { hosts: vec![1], ..Log::default() }));
        let spawn = |commits: bool| {
            let log = log.clone();
            std::thread::spawn(move || run_client(&log, commits))
        };
        let clients = vec![spawn(false), spawn(true)];
        Self { log, clients }
    }

    fn add_host(&self, number: u8) {
        self.log.lock().unwrap().hosts.push(number);
    }

    fn remove_host(&self, number: u8) {
        self.log.lock().unwrap().hosts.retain(|host| *host != number);
        self.await_commit();
    }

    fn set_paused(&self, is_paused: bool) {
        self.log.lock().unwrap().is_paused = is_paused;
    }

    fn await_commit(&self) {
        let before = self.log.lock().unwrap().commits.len();
        wait_for("another commit", SOON, || {
            let log = self.log.lock().unwrap();
            if log.commits.len() > before { Ok(()) } else { Err(log.failures.join("\n")) }
        });
    }

    /// Checks that no request has failed, and returns the acknowledged commits.
    fn finish(mut self) -> BTreeSet<u32> {
        self.await_commit();
        self.log.lock().unwrap().hosts.clear();
        self.clients.drain(..).for_each(|client| client.join().unwrap());

        let log = std::mem::take(&mut *self.log.lock().unwrap());
        eprintln!("{} requests, {} commits", log.requests, log.commits.len());
        assert!(log.failures.is_empty(), "{}", log.failures.join("\n"));
        log.commits
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.log.lock().unwrap().hosts.clear();
    }
}

fn run_client(shared: &Mutex<Log>, commits: bool) {
    for id in 0..u32::MAX {
        std::thread::sleep(Duration::from_millis(50));
        let log = shared.lock().unwrap();
        let Some(host) = log.hosts.get(id as usize % log.hosts.len().max(1)).copied() else { return };
        let was_paused = log.is_paused;
        drop(log);

        let path = if commits { format!("/cgi-bin/order?{id}") } else { "/healthz".to_owned() };
        let response = get_at(&format!("10.77.0.{host}:80"), "shop.localhost", &path);
        let response = response.map(|page| (page.status, page.body_text()));

        let mut log = shared.lock().unwrap();
        log.requests += 1;
        match response {
            Ok((200, body)) if body.contains("committed") => _ = log.commits.insert(id),
            Ok((200, body)) if body.contains("healthy") => {}
            _ if commits && (was_paused || log.is_paused) => {}
            other => {
                eprintln!("a request has failed");
                log.failures.push(format!("{path} at m{host}: {other:?}"));
            }
        }
    }
}
