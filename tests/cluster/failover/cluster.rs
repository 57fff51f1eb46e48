//! A database `main` on three nodes, with a checker that writes to it all the time.

use super::checker::{Checker, Commit, check};
use crate::harness::{text, wait_for};
use crate::postgres_image;
use crate::stage::Stage;
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Long enough for a clone on a busy machine.
pub const RECOVERED: u64 = 240;

pub struct Cluster<'a> {
    pub stage: &'a Stage,
    pub nodes: Vec<String>,
    pub checker: Checker,
}

impl<'a> Cluster<'a> {
    pub fn create(stage: &'a Stage, image: &Path, members: u32) -> Self {
        let run = |words: &[&str]| stage.ok_at("node-1", words);
        run(&["image", "load", image.to_str().expect("UTF-8")]);
        let members = members.to_string();
        run(&[
            "db",
            "add",
            "postgres",
            "main",
            "--members",
            &members,
            "--image",
            postgres_image::TAG,
            "--memory",
            "1GB",
        ]);
        run(&["db", "connect", "main", "-c", "CREATE TABLE commits (id bigint PRIMARY KEY)"]);

        let status: Value = serde_json::from_str(&run(&["status", "main", "-o", "json"])).expect("JSON");
        let address = status["apps"][0]["internal"]["address"].as_str().expect("an address");
        let nodes = stage.names();
        let tagged: Vec<_> = nodes.iter().map(|name| (name.clone(), stage.tag(name))).collect();
        let url = run(&["db", "url", "main"]);
        let checker = Checker::start(url.trim(), address.parse().expect("an IPv4 address"), &tagged);
        Self { stage, nodes, checker }
    }

    /// Runs a command at the first node at which it succeeds.
    pub fn try_run(&self, words: &[&str]) -> Result<String, String> {
        run_at_any(self.stage, &self.nodes, words)
    }

    pub fn run(&self, words: &[&str]) -> String {
        self.try_run(words).unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    pub fn wait_for_status(&self, description: &str, is_reached: impl Fn(&Value) -> bool) -> Value {
        wait_for(description, RECOVERED, || {
            let status: Value =
                serde_json::from_str(&self.try_run(&["db", "show", "main", "-o", "json"])?).unwrap();
            if is_reached(&status) {
                return Ok(status);
            }
            std::thread::sleep(Duration::from_millis(250));
            Err(status.to_string())
        })
    }

    /// Waits until all members work, and returns the node of the primary.
    pub fn wait_until_whole(&self) -> String {
        self.stage.wait_for_voters(3);
        self.wait_for_commit(Instant::now());
        primary_of(&self.wait_for_status("a whole database", |status| status["state"] == "ready"))
    }

    pub fn wait_for_commit(&self, since: Instant) -> Commit {
        wait_for("a commit", RECOVERED, || self.checker.routed_commit_after(since).ok_or("none".into()))
    }

    pub fn others(&self, node: &str) -> [String; 2] {
        let others: Vec<String> = self.nodes.iter().filter(|other| *other != node).cloned().collect();
        others.try_into().expect("there are three nodes")
    }

    /// The directory of the node's volume, with its record.
    pub fn volume(&self, node: &str) -> PathBuf {
        let of_app = self.stage.data.join("nodes").join(node).join("volumes/default/main");
        let mut volumes = (1..=3).map(|slot| of_app.join(format!("data.{slot}")));
        volumes.find(|path| path.exists()).unwrap_or_else(|| panic!("{node} has no volume"))
    }

    /// Checks all commits so far against the primary's data.
    pub fn verify(&self) {
        let commits = self.checker.commits();
        let select = ["db", "connect", "main", "-Atc", "SELECT id FROM commits"];
        let rows = wait_for("the stored commits", RECOVERED, || self.try_run(&select));
        let stored: BTreeSet<u64> = rows.lines().map(|id| id.parse().expect("an id")).collect();
        assert_eq!(check(&commits, &stored), Ok(()));
    }
}

impl Drop for Cluster<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for words in [&["events", "main"][..], &["logs", "main", "-n", "60"]] {
                eprintln!("{}", self.try_run(words).unwrap_or_else(|error| error));
            }
        }
    }
}

pub fn run_at_any(stage: &Stage, nodes: &[String], words: &[&str]) -> Result<String, String> {
    let mut errors = Vec::new();
    for node in nodes {
        let output = stage.at(node, words);
        if output.status.success() {
            return Ok(text(&output.stdout));
        }
        errors.push(text(&output.stderr));
    }
    Err(errors.join(""))
}

pub fn primary_of(status: &Value) -> String {
    let members = status["members"].as_array().expect("members");
    let primary = members.iter().find(|member| member["role"] == "primary").expect("a primary");
    primary["node"].as_str().expect("a node").to_owned()
}

/// The processes in the container of the member on the node with this tag.
pub fn member_processes(tag: &str) -> Vec<i32> {
    let group = format!("nodectl-{tag}");
    let is_member = |pid: &i32| {
        Path::new(&format!("/proc/{pid}/root/.nodectl/nodectl")).exists()
            && std::fs::read_to_string(format!("/proc/{pid}/cgroup"))
                .is_ok_and(|groups| groups.contains(&group))
    };
    let entries = std::fs::read_dir("/proc").expect("/proc").flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_member).collect()
}
