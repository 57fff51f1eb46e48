//! A node that is no server: the sixth of six. What it does is what any node does, what it holds is
//! what it runs, and it goes on when no server can be reached, as a server does that is alone.

use super::harness::{signal, text, wait_for};
use super::image;
use super::stage::{SOON, Stage, with_nodes};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::time::Duration;

/// Deploys an app of busybox's web server through `at`, with further lines for its process `web`
/// and its environment.
pub fn deploy(stage: &Stage, at: &str, app: &str, process: &str, environment: &str) {
    let dir = tempfile::tempdir().expect("a folder");
    let archive = image::busybox(dir.path(), "shop:1", &["httpd", "-f", "-p", "8080", "-h", "/www"]);
    stage.ok_at(at, &["image", "load", archive.to_str().expect("UTF-8")]);
    let manifest = dir.path().join("nodectl.toml");
    let text = format!(
        "app = \"{app}\"\nimage = \"shop:1\"\n[env]\n{environment}\n[process.web]\nport = 8080\n{process}\n"
    );
    std::fs::write(&manifest, text).expect("written");
    stage.ok_at(at, &["deploy", "-f", manifest.to_str().expect("UTF-8")]);
}

pub fn everywhere(stage: &Stage, at: &str, app: &str, process: &str) {
    deploy(stage, at, app, process, "");
}

/// One request at a node's proxy, from the thread's network.
pub fn get_at(node: Ipv4Addr, host: &str) -> Result<String, String> {
    let send_request = || -> std::io::Result<Vec<u8>> {
        let mut stream = TcpStream::connect((node, 80))?;
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        write!(stream, "GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n")?;
        let mut all = Vec::new();
        stream.read_to_end(&mut all)?;
        Ok(all)
    };
    let response = text(&send_request().map_err(|error| error.to_string())?);
    let first = response.lines().next().unwrap_or("an empty answer");
    if first.contains(" 200 ") { Ok(response) } else { Err(first.to_owned()) }
}

pub fn wait_until_it_serves(stage: &Stage, node: Ipv4Addr, host: &str) {
    wait_until_it_serves_when("", stage, node, host);
}

fn wait_until_it_serves_when(when: &str, stage: &Stage, node: Ipv4Addr, host: &str) {
    let inside = stage.inside();
    std::thread::scope(|scope| {
        let asked = scope.spawn(|| {
            inside.enter();
            wait_for(&format!("an answer of the proxy {when}"), SOON, || get_at(node, host));
        });
        asked.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// The one that there is.
pub fn worker(stage: &Stage) -> String {
    let nodes = stage.nodes_at("node-1").expect("an answer");
    let workers: Vec<_> = nodes.iter().filter(|(_, _, role)| role == "worker").collect();
    assert_eq!(workers.len(), 1, "{nodes:?}");
    workers[0].0.clone()
}

/// The host pids of the web servers on the worker.
fn containers(stage: &Stage, node: &str) -> Vec<i32> {
    let tag = stage.tag(node);
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
        let read = |file: &str| text(&std::fs::read(entry.path().join(file)).unwrap_or_default());
        if read("cmdline").starts_with("httpd\0") && read("cgroup").contains(&format!("nodectl-{tag}")) {
            found.extend(entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()));
        }
    }
    found
}

/// The key of the node whose data directory contains `path`, unless its keys are wrapped.
pub fn storage_key(path: &Path) -> Option<nodectl_pki::StorageKey> {
    let secret = path.ancestors().find_map(|dir| std::fs::read(dir.join("keys/sealing-key")).ok())?;
    Some(nodectl_pki::StorageKey::derive(&secret.try_into().ok()?))
}

/// Files below `dir` in which their node can read `wanted`, as it is or under its own key.
pub fn holders(dir: &Path, wanted: &[u8]) -> Vec<std::path::PathBuf> {
    files_where(dir, |path, bytes| {
        let mut decrypted: Vec<Vec<u8>> = Vec::new();
        let starts: Vec<usize> = memchr::memmem::find_iter(bytes, b"nenc").collect();
        if !starts.is_empty()
            && let Some(key) = storage_key(path)
        {
            decrypted = starts.iter().filter_map(|start| key.decrypt(&bytes[*start..])).collect();
        }
        [bytes, &decrypted.concat()[..]].iter().any(|text| memchr::memmem::find(text, wanted).is_some())
    })
}

/// Files below `dir` that have `wanted` unencrypted.
pub fn plain_holders(dir: &Path, wanted: &[u8]) -> Vec<std::path::PathBuf> {
    files_where(dir, |_, bytes| memchr::memmem::find(bytes, wanted).is_some())
}

fn files_where(dir: &Path, matches: impl Fn(&Path, &[u8]) -> bool) -> Vec<std::path::PathBuf> {
    let (mut found, mut dirs) = (Vec::new(), vec![dir.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let kind = entry.file_type().expect("a kind");
            if kind.is_dir() {
                dirs.push(entry.path());
            } else if kind.is_file() {
                let bytes = std::fs::read(entry.path()).unwrap_or_default();
                if matches(&entry.path(), &bytes) {
                    found.push(entry.path());
                }
            }
        }
    }

    found
}

/// Somebody who knows a worker's address alone.
pub struct Person<'a> {
    stage: &'a Stage,
    home: tempfile::TempDir,
    address: String,
}

impl Person<'_> {
    pub fn logs_in(stage: &Stage, address: Ipv4Addr) -> Person<'_> {
        let made = stage.ok_at(
            "node-1",
            &["user", "token", "add", "--kind", "operator", "--role", "administrator", "-o", "json"],
        );
        let made: serde_json::Value = serde_json::from_str(&made).expect("JSON");
        let home = tempfile::tempdir().expect("a folder");
        let operator = Person { stage, home, address: format!("https://{address}:7400") };

        // Right after its cable was mended a worker's port was once found refused: why is not known.
        // Nothing but that is tried again.
        wait_for("a login", SOON, || {
            let mut login = stage.person(operator.home.path());
            login.args(["login", &format!("{address}:7400")]);
            login.env("NODECTL_TOKEN", made["token"].as_str().expect("a token"));
            let output = login.output().expect("it runs");
            let stderr = text(&output.stderr);
            assert!(output.status.success() || stderr.contains("Connection refused"), "{stderr}");
            if output.status.success() { Ok(()) } else { Err(stderr) }
        });

        operator
    }

    pub fn ok(&self, words: &[&str]) -> String {
        let output = self.run(words);
        assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
        text(&output.stdout)
    }

    fn run(&self, words: &[&str]) -> std::process::Output {
        let mut command = self.stage.person(self.home.path());
        command.args(words).env("NODECTL_ADDR", &self.address).output().expect("it runs")
    }
}

const OWN: &str = "the-value-of-an-app-that-runs-here";
const FOREIGN: &str = "the-value-of-an-app-that-runs-elsewhere";

#[test]
fn worker_runs_apps_and_holds_no_data_of_other_nodes() {
    with_nodes(6, |stage| {
        let worker = worker(stage);
        let address = stage.addresses()[&worker];
        stage.ok_at("node-1", &["node", "label", &worker, "only=worker"]);
        deploy(stage, "node-1", "shop", "everywhere = true", &format!("VALUE = \"{OWN}\""));
        let elsewhere = "count = 2\nwhere = { only = { exists = false } }";
        deploy(stage, "node-1", "bank", elsewhere, &format!("VALUE = \"{FOREIGN}\""));
        wait_for("an instance on the worker", SOON, || match containers(stage, &worker).len() {
            1 => Ok(()),
            count => Err(format!("{count} run")),
        });
        // Its proxy serves what runs on it, and by a hop what does not.
        wait_until_it_serves(stage, address, "shop.localhost");
        wait_until_it_serves(stage, address, "bank.localhost");
        assert_eq!(containers(stage, &worker).len(), 1);

        let operator = Person::logs_in(stage, address);
        // Whoever answers from afar is not who asks.
        let unnamed = text(&operator.run(&["node", "leave"]).stderr);
        assert!(unnamed.contains("--node is required"), "{unnamed}");
        for words in [
            &["status"][..],
            &["status", "shop"],
            &["node", "ls"],
            &["cluster", "show"],
            &["app", "ls"],
            &["image", "ls"],
            &["events"],
            &["logs", "bank"],
            &["why", "bank"],
            &["user", "token", "add", "--kind", "worker"],
            &["user", "token", "ls"],
            &["volume", "ls"],
            &["scale", "web=3", "-a", "bank"],
            &["exec", "bank/web.1", "--", "echo", "here"],
            &["exec", "shop/web.1", "--", "echo", "here"],
            &["restart", "bank"],
            &["app", "stop", "bank"],
            &["app", "start", "bank"],
            &["node", "cordon", "node-1"],
            &["node", "uncordon", "node-1"],
        ] {
            operator.ok(words);
        }
        let output = operator.ok(&["exec", "bank/web.1", "--", "env"]);
        assert!(output.contains(FOREIGN), "{output}");

        let dir = stage.data.join("nodes").join(&worker);
        assert!(!holders(&dir, OWN.as_bytes()).is_empty(), "the search finds nothing");
        for value in [OWN, FOREIGN] {
            let holds = plain_holders(&stage.data.join("nodes"), value.as_bytes());
            assert!(holds.is_empty(), "{value} is stored unencrypted in {holds:?}");
        }
        let holds = holders(&dir, FOREIGN.as_bytes());
        assert!(holds.is_empty(), "the worker has another app's environment in {holds:?}");
        let keys = secrets(&stage.data.join("nodes").join("node-1").join("keys"));
        for (name, secret) in &keys {
            let holds = holders(&dir, secret);
            assert!(holds.is_empty(), "the worker has {name} in {holds:?}");
        }
        operator.ok(&["app", "rm", "bank"]);
    });
}

/// The secrets that only servers may hold, in the encoded and the decoded form.
fn secrets(keys: &Path) -> BTreeMap<String, Vec<u8>> {
    use rustls::pki_types::pem::PemObject;

    let read = |name: &str| std::fs::read(keys.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
    let authority = read("authority-key.pem");
    let der = rustls::pki_types::PrivatePkcs8KeyDer::from_pem_slice(&authority).expect("a key");
    let line = text(&authority).lines().nth(1).expect("a line of the key").as_bytes().to_vec();
    let cluster = read("cluster-key");
    let all = [
        ("the authority's key, as text".to_owned(), line),
        ("the authority's key".to_owned(), der.secret_pkcs8_der().to_vec()),
        ("the cluster's key".to_owned(), cluster.trim_ascii().to_vec()),
    ];
    assert!(all.iter().all(|(name, secret)| secret.len() >= 16 || panic!("{name} is short")));

    BTreeMap::from(all)
}

#[test]
#[ignore = "long: just test-full"]
fn disconnected_worker_keeps_serving_and_restarts_instances() {
    with_nodes(6, |stage| {
        let worker = worker(stage);
        goes_on_alone(stage, worker);
    });
}

/// It has the state, and nobody who would take a change of it.
#[test]
#[ignore = "long: just test-full"]
fn server_without_quorum_keeps_serving_and_restarts_instances() {
    with_nodes(3, |stage| goes_on_alone(stage, "node-2".to_owned()));
}

fn goes_on_alone(stage: &mut Stage, node: String) {
    let address = stage.addresses()[&node];
    everywhere(stage, "node-1", "shop", "everywhere = true");
    wait_until_it_serves(stage, address, "shop.localhost");
    stage.chaos(&format!("partition {node}"));

    // One that the others would answer says nothing about it: only it is here.
    let dies_and_comes_back = |when: &str| {
        let before = wait_for("its container", SOON, || match containers(stage, &node)[..] {
            [one] => Ok(one),
            ref others => Err(format!("{when}: {others:?}")),
        });
        signal(before, libc::SIGKILL);
        wait_for("its container's successor", SOON, || match containers(stage, &node)[..] {
            [one] if one != before => Ok(()),
            ref others => Err(format!("{when}: {others:?} after {before}")),
        });
        wait_until_it_serves_when(when, stage, address, "shop.localhost");
    };

    dies_and_comes_back("cut off");
    // A new process, with the containers of the old one.
    stage.chaos(&format!("kill --process {node}"));
    wait_until_it_serves(stage, address, "shop.localhost");
    dies_and_comes_back("cut off, and its process started again");

    // A new machine, with the disk of the old one.
    stage.chaos(&format!("kill {node}"));
    stage.chaos(&format!("restart {node}"));
    wait_until_it_serves(stage, address, "shop.localhost");
    dies_and_comes_back("cut off, and its machine started again");
    stage.chaos("heal");
    wait_for("the node to be back", SOON, || {
        let nodes = stage.nodes_at("node-1")?;
        let is_up = nodes.iter().any(|(name, status, _)| *name == node && status == "up");
        if is_up { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    let before = containers(stage, &node);
    Person::logs_in(stage, address).ok(&["restart", "shop"]);

    // To its end: what is stopped in the midst of it is another test's.
    wait_for("the restart at its command", SOON, || match containers(stage, &node) {
        now if now.len() == 1 && now != before => Ok(()),
        now => Err(format!("{now:?} after {before:?}")),
    });
}
