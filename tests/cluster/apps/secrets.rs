//! Secrets: they reach the containers that are to have them, and lie nowhere in the clear; a worker has
//! those of what it runs, and gets no others.

use super::wire::Wire;
use crate::harness::{Node, on_own_network, signal, text, wait_for};
use crate::image;
use crate::stage::{SOON, Stage, with_nodes};
use crate::workers::{Person, holders, worker};
use nodectl_controller::vault::NodeKey;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::{Dialer, Timing};
use nodectl_pki::{Keyring, Rotating};
use nodectl_proto::backup::{RecoveryKey, Sealed};
use nodectl_proto::v1;
use sha2::{Digest, Sha256};
use std::io::{Read, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use tonic::Code;

const PLANTED: &str = "planted-7f3a91c5-the-password-of-the-shop";
const FOREIGN: &str = "planted-b20de846-the-password-of-the-bank";
/// Tells what it was given without telling it, and stays.
const TELLS: &str = "echo env $(printf %s \"$DB_PASSWORD\" | busybox sha256sum); \
                     echo file $(busybox sha256sum < /run/secrets/db); \
                     exec httpd -f -p 8080 -h /www";

fn hash(value: &str) -> String {
    hex::encode(Sha256::digest(value.as_bytes()))
}

/// The value as it may lie in a file: as it is, in hex digits, in base64 wherever its bytes begin.
fn forms(value: &str) -> Vec<Vec<u8>> {
    let mut forms =
        vec![value.as_bytes().to_vec(), hex::encode(value).into(), hex::encode_upper(value).into()];
    for before in 0..3 {
        let padded = [&vec![b' '; before][..], value.as_bytes()].concat();
        // Without what also depends on its neighbours.
        let whole = padded.len() / 3 * 3;
        let encoded = data_encoding::BASE64.encode(&padded[..whole]);
        forms.push(encoded[4..].into());
    }

    forms
}

fn is_in(bytes: &[u8], value: &str) -> bool {
    forms(value).iter().any(|form| memchr::memmem::find(bytes, form).is_some())
}

fn nowhere_below(dir: &Path, value: &str) {
    for form in forms(value) {
        let found = holders(dir, &form);
        assert!(found.is_empty(), "{} is in {found:?}", text(&form));
    }
}

fn set(stage: &Stage, at: &str, name: &str, value: &str, more: &[&str]) -> String {
    let address = format!("unix://{}", stage.socket(at).display());
    let mut command = Command::new(crate::harness::BINARY);
    command.args([&["secret", "set", name][..], more].concat()).env("NODECTL_ADDR", address);
    piped(command, value)
}

fn piped(mut command: Command, value: &str) -> String {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the client runs");
    writeln!(child.stdin.take().expect("piped"), "{value}").expect("written");
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}", text(&output.stderr));

    text(&output.stdout)
}

fn deploy(stage: &Stage, at: &str, app: &str, secret: &str, process: &str) {
    deploy_by(|words| drop(stage.ok_at(at, words)), app, secret, process);
}

fn deploy_by(run: impl Fn(&[&str]), app: &str, secret: &str, process: &str) {
    let dir = tempfile::tempdir().expect("a folder");
    let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", TELLS]);
    run(&["image", "load", archive.to_str().expect("UTF-8")]);

    let manifest = dir.path().join("nodectl.toml");
    let manifest_text = format!(
        "app = \"{app}\"\nimage = \"shop:1\"\n[env]\nDB_PASSWORD = {{ secret = \"{secret}\" }}\n\
         [process.web]\nport = 8080\nsecrets = [{{ name = \"{secret}\", path = \"/run/secrets/db\" }}]\n{process}\n"
    );
    std::fs::write(&manifest, manifest_text).expect("written");
    run(&["deploy", "-f", manifest.to_str().expect("UTF-8")]);
}

/// Until the logs of all starts say so often that the value was given, both ways.
fn told(stage: &Stage, at: &str, app: &str, value: &str, times: usize) {
    let expected = hash(value);
    wait_for(&format!("{times} starts of {app} with the value"), SOON, || {
        let output = stage.at(at, &["logs", app, "-p"]);
        let log = text(&output.stdout);
        let count = |description: &str| log.matches(&format!("{description} {expected}")).count();
        let told = (count("env"), count("file"));
        if told.0 >= times && told.1 >= times { Ok(()) } else { Err(format!("{told:?} in {log}")) }
    });
}

/// That the instance that runs now has it, both ways.
fn has(stage: &Stage, instance: &str, value: &str) {
    let script = "printf %s \"$DB_PASSWORD\" | busybox sha256sum; busybox sha256sum < /run/secrets/db";
    let output = stage.ok_at("node-1", &["exec", instance, "--", "sh", "-c", script]);
    assert_eq!(output.matches(&hash(value)).count(), 2, "{instance}: {output}");
}

/// The web servers on a node, as they are numbered outside.
fn servers(stage: &Stage, node: &str) -> Vec<i32> {
    let tag = stage.tag(node);
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let ours = processes.filter(|entry| {
        let read = |file: &str| text(&std::fs::read(entry.path().join(file)).unwrap_or_default());
        read("cmdline").starts_with("httpd\0") && read("cgroup").contains(&format!("nodectl-{tag}"))
    });
    ours.filter_map(|entry| entry.file_name().to_str().and_then(|name| name.parse().ok())).collect()
}

#[test]
fn secret_reaches_containers_and_is_never_stored_in_plaintext() {
    with_nodes(3, |stage| {
        stage.wait_for_voters(3);
        let unknown = tempfile::tempdir().expect("a folder");
        let manifest = unknown.path().join("nodectl.toml");
        std::fs::write(&manifest, "app = \"shop\"\nimage = \"x\"\n[env]\nA = { secret = \"db-password\" }\n")
            .expect("written");
        assert!(!stage.at("node-1", &["deploy", "-f", manifest.to_str().expect("UTF-8")]).status.success());
        // The servers' name, which each of them asks for in the clear, shows that it listens.
        let listened = [PLANTED, FOREIGN].iter().flat_map(|value| forms(value)).collect::<Vec<_>>();
        let wire = Wire::tap(stage.inside(), [vec![b"node.nodectl.invalid".to_vec()], listened].concat());
        set(stage, "node-2", "db-password", PLANTED, &[]);
        deploy(stage, "node-3", "shop", "db-password", "everywhere = true");
        told(stage, "node-1", "shop", PLANTED, 3);

        // Each process that could show it to others of the machine.
        let lines = std::fs::read_dir("/proc").expect("/proc").flatten();
        for line in lines.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok()) {
            assert!(!is_in(&line, PLANTED), "{}", text(&line));
        }
        // The process of a node, and then the leader's machine, die; what dies with them starts with it.
        stage.chaos("kill --process node-2");
        let [on_two] = servers(stage, "node-2")[..] else { panic!("one runs on each node") };
        stage.wait_for_voters(3);
        signal(on_two, libc::SIGKILL);
        told(stage, "node-1", "shop", PLANTED, 4);
        let leader = stage.leader();
        stage.chaos(&format!("kill {leader}"));
        let other = stage.followers().into_iter().find(|name| *name != leader).expect("two are left");
        wait_for("another leader", SOON, || match stage.machines().iter().any(|m| m["is_leader"] == true) {
            true => Ok(()),
            false => Err("none yet".to_owned()),
        });
        stage.chaos(&format!("restart {leader}"));
        stage.wait_for_voters(3);
        told(stage, &other, "shop", PLANTED, 5);

        // Sealed under another key, it is the same; and what starts afterwards has it.
        let rotated = stage.ok_at(&other, &["secret", "rotate-key"]);
        assert!(rotated.contains("re-encrypted 1 value with"), "{rotated}");
        stage.ok_at(&other, &["restart", "shop"]);
        told(stage, &other, "shop", PLANTED, 8);
        let refused = stage.at(&other, &["secret", "rm", "db-password"]);
        assert!(text(&refused.stderr).contains("in use by shop"), "{}", text(&refused.stderr));
        // Another value is another release.
        let rolled = set(stage, "node-1", "db-password", FOREIGN, &["--deploy"]);
        assert!(rolled.contains("deploying shop v2"), "{rolled}");
        told(stage, "node-1", "shop", FOREIGN, 3);
        let back = stage.ok_at("node-1", &["rollback", "-a", "shop", "--with-secrets"]);
        assert!(back.contains("v1 serves"), "{back}");
        for slot in ["shop/web.1", "shop/web.2", "shop/web.3"] {
            has(stage, slot, PLANTED);
        }

        let received = wire.heard();
        assert!(received[0] > 0 && received[1..].iter().all(|count| *count == 0), "{received:?}");
        for words in [
            &["events"][..],
            &["plan", "v1", "v2", "-a", "shop"],
            &["config", "show", "--origin", "-a", "shop"],
            &["secret", "ls", "-o", "json"],
            &["status", "shop", "-o", "json"],
            &["releases", "shop", "-o", "json"],
            &["logs", "shop", "-p"],
            &["why", "shop"],
            &["cluster", "metrics"],
        ] {
            let output = stage.at("node-1", words);
            assert!(output.status.success(), "{words:?}: {}", text(&output.stderr));
            for value in [PLANTED, FOREIGN] {
                assert!(!is_in(&output.stdout, value) && !is_in(&output.stderr, value), "{words:?}");
            }
        }
        // A backup has the same contents as a snapshot.
        let dir = tempfile::tempdir().expect("a folder");
        let file = dir.path().join("all.nodectl-backup");
        stage.ok_at("node-1", &["backups", "export", file.to_str().expect("UTF-8")]);
        let key = std::fs::read_to_string(stage.data.join("recovery-key")).expect("the stage keeps it");
        let key: RecoveryKey = key.trim().parse().expect("a key");
        let sealed = Sealed::read(std::fs::File::open(&file).expect("a backup")).expect("a backup");
        let mut opened = sealed.open(&key).expect("its key");
        let mut state = Vec::new();
        opened.body.read_to_end(&mut state).expect("whole");
        assert!(memchr::memmem::find(&state, b"db-password").is_some(), "it holds the secret's record");
        for value in [PLANTED, FOREIGN] {
            assert!(!is_in(&state, value), "the state holds it in the clear");
            nowhere_below(&stage.data, value);
        }
        assert!(!holders(&stage.data, b"db-password").is_empty(), "the search finds nothing");
        stage.stop();
        for value in [PLANTED, FOREIGN] {
            nowhere_below(&stage.data, value);
        }
    });
}

#[test]
fn single_node_keeps_secrets_and_configs_across_a_crash() {
    on_own_network(|| {
        let mut node = Node::start();
        piped(node.command(&["secret", "set", "db-password"]), PLANTED);
        node.ok(&["config", "set", "--set", "common", "MOTTO=shared", "LOG_LEVEL=info"]);
        node.ok(&["config", "set", "-a", "shop", "LOG_LEVEL=debug"]);

        let sets = "[process.worker]\ncommand = [\"sleep\", \"1000\"]\n";
        let run = |words: &[&str]| drop(node.ok(words));
        deploy_by(run, "shop", "db-password", sets);

        let has = |node: &Node, script: &str| node.ok(&["exec", "shop/web.1", "--", "sh", "-c", script]);
        let hashes = "printf %s \"$DB_PASSWORD\" | busybox sha256sum; busybox sha256sum < /run/secrets/db";
        assert_eq!(has(&node, hashes).matches(&hash(PLANTED)).count(), 2);
        assert_eq!(has(&node, "echo $LOG_LEVEL-$MOTTO"), "debug-\n", "it names no set");

        // A process that names no file has none.
        let worker = node.run(&["exec", "shop/worker.1", "--", "ls", "/run/secrets"]);
        assert!(!worker.status.success());

        node.kill();
        node.start_again(&[]);
        node.ok(&["restart", "shop"]);

        wait_for("the restart", SOON, || {
            let log = node.ok(&["logs", "shop/web", "-p"]);
            match log.matches(&format!("file {}", hash(PLANTED))).count() {
                2.. => Ok(()),
                count => Err(format!("{count} starts")),
            }
        });

        // A change of its config is another release, and the way back is one command.
        let rolled = node.ok(&["config", "set", "-a", "shop", "LOG_LEVEL=trace"]);
        assert!(rolled.contains("v2 serves"), "{rolled}");
        assert_eq!(has(&node, "echo $LOG_LEVEL"), "trace\n");

        let compared = node.json(&["plan", "v1", "v2", "-a", "shop"]);
        assert_eq!(compared["differences"][0]["after_origin"], "config set", "{compared}");
        assert!(node.ok(&["rollback", "-a", "shop"]).contains("v1 serves"));
        assert_eq!(has(&node, "echo $LOG_LEVEL"), "debug\n");

        let releases = node.json(&["releases", "shop"]);
        let state = |at: usize| releases["releases"][at]["state"].as_str().unwrap_or_default().to_owned();
        assert_eq!((state(0), state(1)), ("served".to_owned(), "serving".to_owned()));
        nowhere_below(&node.data, PLANTED);
        assert!(!holders(&node.data, b"db-password").is_empty(), "the search finds nothing");
    });
}

/// An attacker with a worker's disk, certificate and keys.
struct Thief {
    runtime: tokio::runtime::Runtime,
    dialer: Dialer,
    server: NodeId,
    keys: Keyring,
}

fn id_of(stage: &Stage, node: &str) -> NodeId {
    let identity = std::fs::read_to_string(stage.data.join("nodes").join(node).join("identity"));
    let identity = identity.expect("an identity");
    let id = identity.lines().find_map(|line| line.strip_prefix("node ")).expect("an id");
    id.trim().parse().expect("an id")
}

impl Thief {
    fn of(stage: &Stage, worker: &str) -> Thief {
        let keys = Keyring::open(&stage.data.join("nodes").join(worker).join("keys")).expect("its keys");
        let runtime = crate::load::runtime();

        let server = id_of(stage, "node-1");
        let address = format!("{}:7400", stage.addresses()["node-1"]);
        let dialer = runtime.block_on(async {
            let dialer = Dialer::new(Rotating::new(keys.credentials().expect("a certificate")), Timing::LAN);
            dialer.know(server, vec![address]);
            dialer
        });
        Thief { runtime, dialer, server, keys }
    }

    /// The names and decrypted values of the secrets that a server hands out.
    fn asks(&self) -> Vec<(String, Vec<u8>)> {
        let key = NodeKey::from_bytes(&self.keys.sealing_key().expect("a key"));
        let me = self.keys.credentials().expect("a certificate").identity();
        let part = self.runtime.block_on(async {
            let mut agents = v1::agents_client::AgentsClient::new(self.dialer.channel(self.server));
            let sealing_key = key.public().to_vec().into();
            let message = v1::ProjectRequest { sealing_key, ..Default::default() };
            let mut parts = agents.project(message).await.expect("its own part").into_inner();
            parts.message().await.expect("an answer").expect("a part")
        });
        let sealed = part.secrets.expect("a box");
        let opened = key.open(me.cluster, NodeId(me.id), &sealed).expect("sealed to it");
        opened.into_iter().map(|((id, _), value)| (id.to_string(), value.expose().to_vec())).collect()
    }

    fn is_refused_everything_else(&self) {
        let codes = self.runtime.block_on(async {
            let channel = self.dialer.channel(self.server);
            let mut secrets = v1::secrets_client::SecretsClient::new(channel.clone());

            let mut apps = v1::apps_client::AppsClient::new(channel.clone());
            let mut config = v1::config_client::ConfigClient::new(channel.clone());
            let mut cluster = v1::cluster_client::ClusterClient::new(channel);

            [
                secrets.list(v1::ListSecretsRequest::default()).await.map(drop),
                secrets.rotate_key(v1::RotateKeyRequest {}).await.map(drop),
                secrets.set(v1::SetSecretRequest { name: "x".into(), ..Default::default() }).await.map(drop),
                config.list_sets(v1::ListConfigSetsRequest::default()).await.map(drop),
                apps.list(v1::ListAppsRequest::default()).await.map(drop),
                cluster.backup(v1::BackupRequest::default()).await.map(drop),
            ]
        });

        for code in codes {
            assert_eq!(code.expect_err("it is a worker").code(), Code::PermissionDenied);
        }
    }
}

#[test]
#[ignore = "long: just test-full"]
fn worker_receives_only_the_secrets_of_its_instances() {
    with_nodes(6, |stage| {
        let worker = worker(stage);
        stage.ok_at("node-1", &["node", "label", &worker, "only=worker"]);
        set(stage, "node-1", "shop-db", PLANTED, &[]);
        // A worker has no socket of its own, and any but the first may have become it.
        let other = if worker == "node-2" { "node-3" } else { "node-2" };
        set(stage, other, "bank-db", FOREIGN, &[]);
        let here = "where = { only = \"worker\" }";
        deploy(stage, "node-1", "shop", "shop-db", here);
        deploy(stage, "node-1", "bank", "bank-db", "count = 2\nwhere = { only = { exists = false } }");
        told(stage, "node-1", "shop", PLANTED, 1);
        told(stage, "node-1", "bank", FOREIGN, 2);
        let dir = stage.data.join("nodes").join(&worker);
        for value in [PLANTED, FOREIGN] {
            nowhere_below(&dir, value);
        }
        // A worker passes a secret on, and keeps none of it.
        let address = stage.addresses()[&worker];
        Person::logs_in(stage, address).ok(&["secret", "ls"]);
        let inside = stage.inside();
        let asks = |stage: &Stage| {
            std::thread::scope(|scope| {
                let asked = scope.spawn(|| {
                    inside.enter();
                    let thief = Thief::of(stage, &worker);
                    thief.is_refused_everything_else();
                    thief.asks()
                });
                asked.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        };
        assert_eq!(asks(stage), [("shop-db".to_owned(), PLANTED.as_bytes().to_vec())]);

        // Alone, on a machine that was just switched on, it starts what it ran, with its secret.
        stage.chaos(&format!("partition {worker}"));
        stage.chaos(&format!("kill {worker}"));
        stage.chaos(&format!("restart {worker}"));
        wait_for("its container without a server", SOON, || match servers(stage, &worker).len() {
            1 => Ok(()),
            count => Err(format!("{count} run\n{}", stage.log_of(&worker))),
        });
        stage.chaos("heal");
        told(stage, "node-1", "shop", PLANTED, 2);
        nowhere_below(&stage.data, PLANTED);
        // The worker no longer receives the secrets of a stopped app.
        stage.ok_at("node-1", &["app", "stop", "shop"]);
        wait_for("the box to be empty", SOON, || match asks(stage) {
            given if given.is_empty() => Ok(()),
            given => Err(format!("{} secrets", given.len())),
        });
    });
}

/// A password in the address of a database that does not answer: the app's own log has it, what everybody may
/// see of the app does not.
#[test]
fn log_tails_redact_secret_values() {
    with_nodes(1, |stage| {
        set(stage, "node-1", "db-password", PLANTED, &[]);
        let dir = tempfile::tempdir().expect("a folder");
        let script = "echo no route to postgres://shop:$DB_PASSWORD@db; exit 1";
        let archive = image::busybox(dir.path(), "shop:1", &["sh", "-c", script]);
        stage.ok_at("node-1", &["image", "load", archive.to_str().expect("UTF-8")]);

        let manifest = dir.path().join("nodectl.toml");
        let env = "[env]\nDB_PASSWORD = { secret = \"db-password\" }";
        std::fs::write(
            &manifest,
            format!("app = \"shop\"\nimage = \"shop:1\"\n{env}\n[process.web]\nport = 8080\n"),
        )
        .expect("written");
        let deployed = stage.at("node-1", &["deploy", "-f", manifest.to_str().expect("UTF-8")]);
        assert!(!deployed.status.success(), "it exits");

        let events = stage.ok_at("node-1", &["events", "shop"]);
        for said in [text(&deployed.stderr), events] {
            assert!(said.contains("shop:[secret db-password]@db") && !said.contains(PLANTED), "{said}");
        }
        nowhere_below(&stage.data.join("nodes/node-1/raft"), PLANTED);
    });
}
