//! `examples/shop` on three nodes, with backups in a real S3 server. In place of the managed database, real Postgres
//! and Redis run as ordinary apps with volumes, pulled from a registry.

use crate::harness::{BINARY, HTTP, Node, get, missing, text, wait_for};
use crate::skipped::skipped;
use crate::stage::{SOON, Stage, with_nodes};
use crate::storage::s3::{self, S3};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
const REGISTRY: &str = "127.0.0.1:5000";

#[test]
#[ignore = "long: just test-full"]
fn an_order_survives_redeploys_a_restart_and_the_loss_of_every_machine() {
    if let Some(reason) = missing() {
        return skipped(reason);
    }
    for tool in ["apt-get", "umoci", "skopeo", "docker-registry", "curl"] {
        if Command::new(tool).arg("--version").output().is_err() {
            return skipped(&format!("needs {tool}"));
        }
    }
    let dir = tempfile::tempdir().unwrap();
    run(Command::new(format!("{ROOT}/tests/cluster/examples/shop-images.sh")).arg(dir.path())).unwrap();
    with_nodes(3, move |stage| {
        let (dir, node) = (dir.path(), stage.leader());
        let registry = Registry::start(stage.process_of(&node), dir);
        fs::write(dir.join("password"), "correct horse\n").unwrap();
        let address = format!("unix://{}", stage.socket(&node).display());
        let password = fs::File::open(dir.join("password")).unwrap();
        run(Command::new(BINARY).args(["--addr", &address, "secret", "set", "db-password"]).stdin(password))
            .unwrap();

        deploy_all(stage, &node, dir, 1);
        order("teapot");
        wait_for_shipped(&["teapot"]);

        // From here on, the cluster's own copies of the images must be enough.
        drop(registry);
        deploy_all(stage, &node, dir, 2);
        order("crème brûlée");
        wait_for_shipped(&["teapot", "crème brûlée"]);

        stage.stop();
        stage.start_again(3, &[]);
        wait_for_shipped(&["teapot", "crème brûlée"]);

        if !S3::is_installed() {
            return skipped("needs seaweedfs (`weed`)");
        }
        back_up_and_destroy(stage, dir);
        restore(dir);
    });
}

/// Leaves only the bucket and the recovery key, both in `dir`.
fn back_up_and_destroy(stage: &mut Stage, dir: &Path) {
    let network = stage.inside();
    let start = || {
        network.enter();
        S3::start(&dir.join("s3"))
    };
    let bucket = std::thread::scope(|scope| scope.spawn(start).join().unwrap());
    let [a, b, c, _] = stage.addresses()["node-1"].octets();
    let endpoint = format!("http://{a}.{b}.{c}.1:{}", s3::PORT);

    let (store, credentials) = (format!("s3://{}/shop", s3::BUCKET), bucket.credentials_file());
    let set = ["backups", "set", "--store", &store, "--endpoint", &endpoint, "--credentials", &credentials];
    stage.ok_at("node-1", &set);
    stage.ok_at("node-1", &["backups", "run"]);
    stage.ok_at("node-2", &["backups", "drill", "db"]);

    // This backup is newer than the state's catalogue.
    order("umbrella");
    wait_for_shipped(&["teapot", "crème brûlée", "umbrella"]);
    stage.ok_at("node-1", &["backups", "run", "db"]);

    fs::copy(stage.data.join("recovery-key"), dir.join("recovery-key")).unwrap();
    stage.stop();
    fs::remove_dir_all(&stage.data).unwrap();
}

fn restore(dir: &Path) {
    let bucket = S3::start(&dir.join("s3"));
    let (store, endpoint) = (format!("s3://{}/shop", s3::BUCKET), format!("http://127.0.0.1:{}", s3::PORT));
    let (credentials, key) = (bucket.credentials_file(), dir.join("recovery-key"));

    let from = [
        "cluster",
        "restore",
        "--take-over",
        "--from",
        &store,
        "--endpoint",
        &endpoint,
        "--credentials",
        &credentials,
    ];
    let addresses = ["--listen", "127.0.0.1:7400", "--hop", "127.0.0.1:7401", "--http", HTTP];
    let node =
        Node::start_as(&[&from[..], &["--recovery-key-file", key.to_str().unwrap()], &addresses].concat());

    wait_for_shipped(&["teapot", "crème brûlée", "umbrella"]);
    wait_for("Redis", SOON, || run(&mut node.command(&["exec", "cache", "--", "redis-cli", "ping"])));

    // A sequence skips some values after crash recovery, so the new order's id is not known.
    order("kettle");
    wait_for_orders(|orders| {
        orders.len() == 4
            && orders[..3] == shipped(&["teapot", "crème brûlée", "umbrella"])[..]
            && orders[3]["item"] == "kettle"
            && orders[3]["shipped"] == true
    });
    node.ok(&["backups", "run"]);
}

/// A new `round` replaces every instance.
fn deploy_all(stage: &Stage, node: &str, dir: &Path, round: u32) {
    let own_database = "image = \"shop:1\"\n[env]\nDATABASE_URL = 'postgres://postgres@db.internal:5432/postgres'\n\
        PGPASSWORD = { secret = 'db-password' }";
    let shop =
        include_str!("../../../examples/shop/nodectl.toml").replace("databases = [\"main\"]", own_database);
    for manifest in [include_str!("shop-db.toml"), include_str!("shop-cache.toml"), &shop] {
        let path = dir.join("nodectl.toml");
        fs::write(&path, manifest.replace("image = \"", &format!("image = \"{REGISTRY}/"))).unwrap();
        let output =
            stage.ok_at(node, &["deploy", "-f", path.to_str().unwrap(), "-e", &format!("ROUND={round}")]);
        assert!(output.contains(&format!("v{round} serves")), "{output}");
    }
}

fn order(item: &str) {
    let url = format!("http://{HTTP}/orders");
    run(Command::new("curl").args([
        "-fsS",
        "--noproxy",
        "*",
        "-H",
        "Host: shop.localhost",
        "-d",
        item,
        &url,
    ]))
    .unwrap();
}

fn shipped(items: &[&str]) -> Vec<Value> {
    items.iter().zip(1..).map(|(item, id)| json!({"id": id, "item": item, "shipped": true})).collect()
}

fn wait_for_shipped(items: &[&str]) {
    wait_for_orders(|orders| orders == shipped(items));
}

fn wait_for_orders(are_right: impl Fn(&[Value]) -> bool) {
    wait_for("the shipped orders", 2 * SOON, || {
        let page = get("shop.localhost", "/orders").map_err(|error| error.to_string())?;
        let matches = serde_json::from_slice::<Vec<Value>>(&page.body).is_ok_and(|orders| are_right(&orders));
        if matches { Ok(()) } else { Err(page.body_text()) }
    });
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    if output.status.success() { Ok(()) } else { Err(format!("{command:?}: {}", text(&output.stderr))) }
}

/// A registry on the loopback of one node, so that the others must fetch from their peers.
struct Registry(Child);

impl Registry {
    fn start(node_pid: i32, dir: &Path) -> Registry {
        let on_node = |words: &[&str]| {
            let mut command = Command::new("nsenter");
            command.arg(format!("--net=/proc/{node_pid}/ns/net")).args(words).current_dir(dir);
            command
        };
        let config = json!({"version": "0.1", "http": {"addr": REGISTRY},
            "storage": {"filesystem": {"rootdirectory": dir.join("registry")}}});
        fs::write(dir.join("registry.yml"), config.to_string()).unwrap();

        let registry = Registry(
            on_node(&["docker-registry", "serve", "registry.yml"])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        wait_for("the registry", SOON, || run(&mut on_node(&["curl", "-fsS", "--noproxy", "*", REGISTRY])));

        for (name, tag) in [("postgres", 17), ("redis", 7), ("shop", 1)] {
            let (from, to) = (format!("oci:layout:{name}"), format!("docker://{REGISTRY}/{name}:{tag}"));
            run(&mut on_node(&["skopeo", "copy", "--dest-tls-verify=false", &from, &to])).unwrap();
        }

        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
