//! A Valkey `queue` on three nodes, with clients that write to it all the time.

use super::history::{Clients, History};
use crate::failover::cluster::{RECOVERED, primary_of, run_at_any};
use crate::harness::{text, wait_for};
use crate::stage::Stage;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

pub const TAG: &str = "valkey:test";

pub struct Queue<'a> {
    pub stage: &'a Stage,
    pub nodes: Vec<String>,
    clients: Clients,
    history: History,
}

/// The archive for `nodectl image load`. Reports the test as skipped without Valkey or root.
pub fn image() -> Option<PathBuf> {
    if !crate::selection::can_run_nodes() {
        return None;
    }
    let prefix = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/valkey");
    if !prefix.exists() {
        crate::skipped::skipped("needs the Valkey of .ci/install");
        return None;
    }

    let archive = Path::new(env!("CARGO_TARGET_TMPDIR")).join("valkey-image.tar");
    let mut script = Command::new("sh");
    script.args(["-c", include_str!("image.sh"), "image.sh"]).arg(&archive).arg(TAG).arg(prefix);
    let output = script.output().expect("sh runs");
    assert!(output.status.success(), "{}", text(&output.stderr));
    Some(archive)
}

impl<'a> Queue<'a> {
    pub fn create(stage: &'a Stage, image: &Path, options: &[&str]) -> Self {
        let run = |words: &[&str]| stage.ok_at("node-1", words);
        run(&["image", "load", image.to_str().expect("UTF-8")]);
        run(&[&["db", "add", "valkey", "queue", "--image", TAG], options].concat());

        let status: Value = serde_json::from_str(&run(&["status", "queue", "-o", "json"])).expect("JSON");
        let address = status["apps"][0]["internal"]["address"].as_str().expect("an address");
        let url = run(&["db", "url", "queue"]);
        let password = url.split([':', '@']).nth(2).expect("a password");

        let nodes = stage.names();
        let tags: Vec<String> = nodes.iter().map(|name| stage.tag(name)).collect();
        let clients = Clients::start(password, address.parse().expect("an IPv4 address"), &tags);
        Self { stage, nodes, clients, history: History::default() }
    }

    /// Runs a command at the first node at which it succeeds.
    pub fn try_run(&self, words: &[&str]) -> Result<String, String> {
        run_at_any(self.stage, &self.nodes, words)
    }

    pub fn run(&self, words: &[&str]) -> String {
        self.try_run(words).unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    /// Returns the time from `since` to the reply.
    pub fn wait_for_write(&self, since: Instant) -> Duration {
        let write = || self.clients.routed_write_after(since).ok_or_else(|| "none".to_owned());
        wait_for("a write", RECOVERED, write).acknowledged_at - since
    }

    /// Waits until all members work, and returns the node of the primary.
    pub fn wait_until_ready(&self) -> String {
        self.stage.wait_for_voters(3);
        wait_for("a ready database", RECOVERED, || {
            let shown = self.try_run(&["db", "show", "queue", "-o", "json"])?;
            let status: Value = serde_json::from_str(&shown).expect("JSON");
            if status["state"] == "ready" {
                return Ok(primary_of(&status));
            }
            std::thread::sleep(Duration::from_millis(250));
            Err(shown)
        })
    }

    /// Checks the writes since the last call, and returns the time that the lost ones span.
    pub fn verify(&mut self) -> Duration {
        self.wait_until_ready();
        self.wait_for_write(Instant::now());

        let writes = self.clients.take_writes();
        let read = ["db", "connect", "queue", "LRANGE", "jobs", "0", "-1"];
        let list = wait_for("the list", RECOVERED, || self.try_run(&read));
        let list = list.split_whitespace().map(|id| id.parse().expect("an id")).collect();
        self.history.check(&writes, list).unwrap_or_else(|violation| panic!("{violation}"))
    }

    /// The directory with the data of the node's member.
    pub fn data(&self, node: &str) -> PathBuf {
        let of_app = self.stage.data.join("nodes").join(node).join("volumes/default/queue");
        let mut volumes = (1..=3).map(|slot| of_app.join(format!("data.{slot}/data")));
        volumes.find(|path| path.exists()).unwrap_or_else(|| panic!("{node} has no volume"))
    }
}

impl Drop for Queue<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for words in [&["events", "queue"][..], &["logs", "queue", "-n", "80"]] {
                eprintln!("{}", self.try_run(words).unwrap_or_else(|error| error));
            }
        }
    }
}
