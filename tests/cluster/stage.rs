//! Several real nodes for a test: `nodectl dev --nodes` in a network namespace of the test's
//! own, harmed through `nodectl cluster chaos`. Four stages at a time: each is several nodes, which mostly wait.

use super::harness::{BINARY, HTTP, on_own_network, signal, text, wait_for};
use super::selection::{can_run_trial_nodes, uses_trial_mode};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

const AT_A_TIME: usize = 4;
static RUNNING: Mutex<usize> = Mutex::new(0);
static ENDED: Condvar = Condvar::new();

/// One of the few stages that may run; given back when it is dropped, by a failed test too.
struct Turn;

impl Turn {
    fn wait() -> Turn {
        let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
        let is_full = |running: &mut usize| *running >= AT_A_TIME;
        let mut running = ENDED.wait_while(running, is_full).unwrap_or_else(PoisonError::into_inner);
        *running += 1;
        Turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        *RUNNING.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        ENDED.notify_one();
    }
}

/// Long enough for a machine that runs other tests; what is waited for comes in a second or two.
pub const SOON: u64 = 60;

/// Runs a test with so many nodes, each in a zone of its own up to three, or says why not.
pub fn with_nodes(nodes: u8, test: impl FnOnce(&mut Stage) + Send + 'static) {
    with_nodes_on(nodes, &[], |_| (), |stage, ()| test(stage));
}

/// With further arguments for `dev`.
pub fn with_nodes_and(nodes: u8, extra: &[&str], test: impl FnOnce(&mut Stage) + Send + 'static) {
    with_nodes_on(nodes, extra, |_| (), |stage, ()| test(stage));
}

/// The same, where `prepare` makes what the nodes stand on; it is told their data folder, which is
/// empty, and what it makes goes after them.
pub fn with_nodes_on<G>(
    nodes: u8,
    extra: &[&str],
    prepare: impl FnOnce(&Path) -> G + Send + 'static,
    test: impl FnOnce(&mut Stage, &G) + Send + 'static,
) {
    let extra: Vec<String> = extra.iter().map(|word| (*word).to_owned()).collect();
    let run = move || {
        let extra: Vec<&str> = extra.iter().map(String::as_str).collect();
        let turn = Turn::wait();
        let dir = Arc::new(tempfile::tempdir().expect("a temporary folder"));
        let prepare = prepare(&dir.path().join("data"));
        let mut stage = Stage::new(dir.clone(), turn);
        stage.start_again(nodes, &extra);

        // Up is not yet taken in: whoever kills the leader before is left without a majority.
        stage.wait_for_voters(match nodes {
            0..=2 => usize::from(nodes),
            3 | 4 => 3,
            _ => 5,
        });
        test(&mut stage, &prepare);
        stage.finish();
    };
    if !uses_trial_mode() {
        on_own_network(run);
    } else if can_run_trial_nodes() {
        run();
    }
}

/// The machines' network, for a thread that is to be in it.
#[derive(Clone)]
pub struct Inside(Arc<std::fs::File>);

impl Inside {
    /// For good, and for this thread alone.
    pub fn enter(&self) {
        nix::sched::setns(&*self.0, nix::sched::CloneFlags::CLONE_NEWNET).expect("root may");
    }
}

pub struct Stage {
    child: Option<Child>,
    pub data: PathBuf,
    _dir: Arc<tempfile::TempDir>,
    _turn: Turn,
}

impl Stage {
    pub fn start(nodes: u8, extra: &[&str]) -> Stage {
        let dir = Arc::new(tempfile::tempdir().expect("a temporary folder"));
        let mut stage = Stage::new(dir, Turn::wait());
        stage.start_again(nodes, extra);
        stage
    }

    fn new(dir: Arc<tempfile::TempDir>, turn: Turn) -> Stage {
        Stage { child: None, data: dir.path().join("data"), _dir: dir, _turn: turn }
    }

    /// On the same folder; returns when all nodes are up.
    pub fn start_again(&mut self, nodes: u8, extra: &[&str]) {
        assert!(self.child.is_none(), "it runs already");
        // Without a network namespace, tests share the host's ports.
        let mode: &[&str] = if uses_trial_mode() {
            &["--trial", "--http", "127.0.0.1:0", "--https", "off"]
        } else {
            &["--http", HTTP]
        };
        let mut child = Command::new(BINARY)
            .args(["dev", "--nodes", &nodes.to_string()])
            .args(mode)
            .arg("--data-dir")
            .arg(&self.data)
            .args(extra)
            .env("NODECTL_NO_DOCKER_HUB", "1")
            .env_remove("NODECTL_ADDR")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("the binary starts");

        let mut lines = BufReader::new(child.stdout.take().expect("piped"));
        self.child = Some(child);

        let mut line = String::new();
        while !line.starts_with("ready") {
            line.clear();
            let read = lines.read_line(&mut line).expect("a line");
            assert!(read > 0, "the stage ended before it was ready\n{}", self.logs());
        }

        std::thread::spawn(move || {
            let mut rest = String::new();
            let _ = lines.read_to_string(&mut rest);
        });
    }

    /// Ctrl-C; all nodes end.
    pub fn stop(&mut self) {
        let mut child = self.child.take().expect("it runs");
        signal(child.id() as i32, libc::SIGINT);

        let deadline = Instant::now() + Duration::from_secs(90);
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait().expect("it can be waited for") {
                assert!(status.success(), "the stage ended with {status}\n{}", self.logs());
                return;
            }
            std::thread::sleep(Duration::from_millis(20));
        }

        let _ = child.kill();
        let _ = child.wait();
        panic!("the stage did not end");
    }

    /// kill -9 of the parent of all.
    pub fn kill_parent(&mut self) {
        let mut child = self.child.take().expect("it runs");
        child.kill().expect("it can be killed");
        child.wait().expect("it ends");
    }

    /// The end of a test that passed: nothing may be left.
    fn finish(&mut self) {
        if self.child.is_some() {
            self.stop();
        }
        let left = wait_for("the last trace to go", 20, || match self.traces() {
            left if left.is_empty() => Ok(left),
            left => Err(left.join("\n")),
        });
        assert!(left.is_empty());
    }

    /// Processes and control groups of this stage.
    pub fn traces(&self) -> Vec<String> {
        let data = self.data.to_str().expect("UTF-8");
        let mut tags = Vec::new();
        for node in std::fs::read_dir(self.data.join("nodes")).into_iter().flatten().flatten() {
            let identity = std::fs::read_to_string(node.path().join("identity")).unwrap_or_default();
            tags.extend(
                identity.lines().find_map(|line| Some(line.strip_prefix("node ")?.get(..6)?.to_owned())),
            );
        }

        let mut found = Vec::new();
        for entry in std::fs::read_dir("/proc").expect("/proc").flatten() {
            let read = |file: &str| std::fs::read(entry.path().join(file)).unwrap_or_default();
            let line = text(&read("cmdline")).replace('\0', " ");
            let cgroups = text(&read("cgroup"));
            if line.contains(data) || tags.iter().any(|tag| cgroups.contains(&format!("nodectl-{tag}"))) {
                found.push(format!("process {} {line}", entry.file_name().display()));
            }
        }

        for hierarchy in std::fs::read_dir("/sys/fs/cgroup").into_iter().flatten().flatten() {
            for tag in &tags {
                let group = hierarchy.path().join(format!("nodectl-{tag}"));
                if group.exists() {
                    found.push(format!("control group {}", group.display()));
                }
            }
        }

        found
    }

    pub fn socket(&self, node: &str) -> PathBuf {
        self.data.join("nodes").join(node).join("api.sock")
    }

    /// `nodectl cluster chaos WORDS`, which must do it.
    pub fn chaos(&self, words: &str) {
        let output = self.try_chaos(words);
        assert!(output.status.success(), "cluster chaos {words}: {}\n{}", text(&output.stderr), self.logs());
    }

    pub fn try_chaos(&self, words: &str) -> Output {
        let mut command = Command::new(BINARY);
        command.args(["cluster", "chaos"]).args(words.split(' ')).arg("--data-dir").arg(&self.data);
        command.env_remove("NODECTL_ADDR").stdin(Stdio::null()).output().expect("the client runs")
    }

    pub fn machines(&self) -> Vec<serde_json::Value> {
        let output = self.try_chaos("ls -o json");
        assert!(output.status.success(), "{}", text(&output.stderr));
        let list: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
        list["machines"].as_array().expect("machines").clone()
    }

    pub fn names(&self) -> Vec<String> {
        self.machines().iter().map(|machine| machine["name"].as_str().expect("a name").to_owned()).collect()
    }

    /// `nodectl` of somebody on the machines' network, who keeps a login in `home`.
    pub fn person(&self, home: &Path) -> Command {
        let process = self.child.as_ref().expect("it runs").id();
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{process}/ns/net")).arg(BINARY);
        command.env_remove("NODECTL_ADDR").env("XDG_CONFIG_HOME", home).stdin(Stdio::null());
        command
    }

    /// By name.
    pub fn addresses(&self) -> BTreeMap<String, Ipv4Addr> {
        let of =
            |machine: &serde_json::Value, key: &str| machine[key].as_str().expect("it has one").to_owned();
        let machines = self.machines();
        let address = |machine| (of(machine, "name"), of(machine, "address").parse().expect("an address"));
        machines.iter().map(address).collect()
    }

    /// The network of the machines.
    pub fn inside(&self) -> Inside {
        let process = self.child.as_ref().expect("it runs").id();
        Inside(Arc::new(std::fs::File::open(format!("/proc/{process}/ns/net")).expect("its network")))
    }

    /// The six characters that name a node's things on its machine.
    pub fn tag(&self, node: &str) -> String {
        let path = self.data.join("nodes").join(node).join("identity");
        let identity = std::fs::read_to_string(path).expect("an identity");
        let tag = identity.lines().find_map(|line| line.strip_prefix("node ")?.get(..6));
        tag.expect("an id").to_owned()
    }

    /// Those that answer on their machine: workers don't.
    pub fn servers(&self) -> Vec<String> {
        let keys = |name: &String| self.data.join("nodes").join(name).join("keys");
        self.names().into_iter().filter(|name| keys(name).join("authority-key.pem").exists()).collect()
    }

    /// Waits for a leader and returns its name.
    pub fn leader(&self) -> String {
        wait_for("a leader", SOON, || {
            let machines = self.machines();
            let leader = machines.iter().find(|machine| machine["is_leader"] == true);
            leader
                .map(|leader| leader["name"].as_str().expect("a name").to_owned())
                .ok_or("nobody leads".into())
        })
    }

    /// Some who don't lead.
    pub fn followers(&self) -> Vec<String> {
        let leader = self.leader();
        self.names().into_iter().filter(|name| *name != leader).collect()
    }

    /// `nodectl WORDS` at a node.
    pub fn at(&self, node: &str, words: &[&str]) -> Output {
        let address = format!("unix://{}", self.socket(node).display());
        let mut command = Command::new(BINARY);
        command.args(words).env("NODECTL_ADDR", address).stdin(Stdio::null());
        command.output().expect("the client runs")
    }

    pub fn ok_at(&self, node: &str, words: &[&str]) -> String {
        let output = self.at(node, words);
        assert!(output.status.success(), "{words:?} at {node}: {}\n{}", text(&output.stderr), self.logs());
        text(&output.stdout)
    }

    /// How the nodes see it at `node`: name to (state, role).
    pub fn nodes_at(&self, node: &str) -> Result<Vec<(String, String, String)>, String> {
        let output = self.at(node, &["node", "ls", "-o", "json"]);
        if !output.status.success() {
            return Err(text(&output.stderr));
        }
        let list: serde_json::Value = serde_json::from_slice(&output.stdout).map_err(|e| e.to_string())?;
        let of = |node: &serde_json::Value, key: &str| node[key].as_str().unwrap_or_default().to_owned();
        let nodes = list["nodes"].as_array().into_iter().flatten();
        Ok(nodes.map(|node| (of(node, "name"), of(node, "status"), of(node, "role"))).collect())
    }

    /// Until every node is up and so many vote, as all of them see it.
    pub fn wait_for_voters(&self, voters: usize) {
        for at in self.servers() {
            wait_for("all nodes to be well", SOON, || {
                let nodes = self.nodes_at(&at)?;
                let well = nodes.iter().filter(|(_, state, role)| state == "up" && role == "voter").count();
                if well == voters { Ok(()) } else { Err(format!("at {at}: {nodes:?}")) }
            });
        }
    }

    /// All that the node's log says so far.
    pub fn log_of(&self, node: &str) -> String {
        std::fs::read_to_string(self.data.join("logs").join(format!("{node}.log"))).unwrap_or_default()
    }

    /// The node process, as it is numbered here, as soon as there is one.
    pub fn process_of(&self, node: &str) -> i32 {
        wait_for("the node process", SOON, || {
            let machine = self.machines().into_iter().find(|machine| machine["name"] == node);
            let process = machine.and_then(|machine| machine["process"].as_i64()).unwrap_or(0);
            i32::try_from(process).ok().filter(|pid| *pid > 0).ok_or_else(|| format!("{node} has none"))
        })
    }

    /// The last lines of every node's log.
    pub fn logs(&self) -> String {
        let mut all = String::new();
        for log in std::fs::read_dir(self.data.join("logs")).into_iter().flatten().flatten() {
            let text = std::fs::read_to_string(log.path()).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            all += &format!(
                "-- {}\n{}\n",
                log.file_name().display(),
                lines[lines.len().saturating_sub(12)..].join("\n")
            );
        }

        all
    }
}

impl Drop for Stage {
    /// A test that failed leaves nothing either: the kernel ends the machines with their parent.
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            eprintln!("{}", self.logs());
            signal(child.id() as i32, libc::SIGINT);
            let deadline = Instant::now() + Duration::from_secs(30);
            while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
                std::thread::sleep(Duration::from_millis(50));
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
