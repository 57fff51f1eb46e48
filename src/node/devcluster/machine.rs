//! Controls one simulated machine: power, network and injected faults.

use super::inner::{Order, Said, Start};
use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nodectl_base::{background, trial};
use nodectl_runtime::cgroup::{self, CgroupPath};
use nodectl_runtime::network::wires::{self, Cut, Detour, Lag};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::sync::{mpsc, watch};

pub const SWITCH: &str = "ndctl-stage";
pub const PREFIX_LEN: u8 = 24;
/// Processes that take longer to exit are stuck in the kernel.
const END_WITHIN: Duration = Duration::from_secs(10);
/// By then, a machine's shims are dead and cannot record the exits of their containers.
const THAW_AFTER: Duration = Duration::from_secs(1);

/// A machine's power state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    Dead,
    Running,
    /// The node process, or the whole machine, is stopped with SIGSTOP.
    Paused {
        machine: bool,
    },
}

/// The status of a machine's node process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Process {
    pub starts: u32,
    pub is_running: bool,
    /// Why setup or enrollment failed, if it did.
    pub failure: Option<String>,
}

#[derive(Clone)]
pub struct Machine {
    pub name: String,
    pub zone: String,
    pub address: Ipv4Addr,
    pub data_dir: PathBuf,
    pub log: PathBuf,
    /// Variables that tell the node how clients on the host reach it.
    environment: Vec<(&'static str, OsString)>,
    now: Arc<Mutex<Now>>,
}

struct Now {
    state: State,
    power: Option<Power>,
    /// Peers that it cannot reach. Survives restarts.
    cuts: BTreeMap<Ipv4Addr, Cut>,
    /// Delay and loss of outgoing traffic. Survives restarts.
    lag: Lag,
    /// Counter for unique link names, because the kernel removes old links asynchronously.
    cables: u32,
}

#[derive(Clone)]
struct Power {
    init: i32,
    /// Set from the kill until the last process has exited. The proxy's port still accepts connections then.
    is_killed: bool,
    cable: String,
    /// Set once the machine has been slowed.
    detour: Option<Detour>,
    orders: mpsc::Sender<Order>,
    process: watch::Receiver<Process>,
    /// Closed when the machine's last process has exited.
    ended: watch::Receiver<()>,
}

impl Machine {
    pub fn new(
        name: String,
        zone: String,
        address: Ipv4Addr,
        data_dir: PathBuf,
        log: PathBuf,
        environment: Vec<(&'static str, OsString)>,
    ) -> Self {
        let now =
            Now { state: State::Dead, power: None, cuts: BTreeMap::new(), lag: Lag::default(), cables: 0 };
        Self { name, zone, address, data_dir, log, environment, now: Arc::new(Mutex::new(now)) }
    }

    fn now(&self) -> MutexGuard<'_, Now> {
        self.now.lock().expect("no panic while it is locked")
    }

    fn power(&self) -> anyhow::Result<Power> {
        self.now().power.clone().with_context(|| format!("{} is dead", self.name))
    }

    pub fn state(&self) -> State {
        self.now().state.clone()
    }

    pub fn is_enrolled(&self) -> bool {
        self.data_dir.join("node.toml").exists()
    }

    pub fn socket(&self) -> PathBuf {
        self.data_dir.join("api.sock")
    }

    pub fn process(&self) -> Process {
        self.now().power.as_ref().map(|power| power.process.borrow().clone()).unwrap_or_default()
    }

    pub fn cuts(&self) -> BTreeSet<Ipv4Addr> {
        self.now().cuts.keys().copied().collect()
    }

    /// Whether client connections should be forwarded to this machine.
    pub fn answers(&self) -> bool {
        self.power().is_ok_and(|power| !power.is_killed)
            && matches!(self.state(), State::Running | State::Paused { machine: false })
    }

    /// Powers the machine on. Call this on a thread that lives as long as the cluster: the kernel kills the
    /// machine when that thread exits.
    ///
    /// # Errors
    /// The namespaces or the network cannot be created.
    pub async fn switch_on(&self, enrol: Vec<String>, token: Option<String>) -> anyhow::Result<()> {
        sweep(&self.data_dir)?;
        let mut keeper = Command::new("/proc/self/exe")
            .arg(super::OUTSIDE)
            .args(trial::flag())
            .envs(self.environment.clone())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            // Ctrl-C must reach only the parent, which then stops the nodes.
            .process_group(0)
            // In trial mode it must survive to kill the machine's processes.
            .kill_on_drop(!trial::is_enabled())
            .spawn()
            .context("could not start a machine")?;

        let mut lines = BufReader::new(keeper.stdout.take().context("it has a pipe")?).lines();
        let mut stdin = keeper.stdin.take().context("it has a pipe")?;
        let init = match next(&mut lines).await {
            Some(Said::Init(init)) => init,
            Some(Said::Failed(reason)) => anyhow::bail!("could not make the machine {}: {reason}", self.name),
            other => anyhow::bail!("could not make the machine {}: it said {other:?}", self.name),
        };

        let detour = if trial::is_enabled() { None } else { self.connect(init)? };
        let cable = self.cable();
        let start = Start {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            log: self.log.clone(),
            enrol,
            token,
        };
        stdin.write_all(&line(&start)).await?;

        // Commands are rare, and each sender waits for the outcome.
        let (orders, mut given) = mpsc::channel::<Order>(8);
        let (process, seen) = watch::channel(Process::default());
        let (off, ended) = watch::channel(());

        let machine = self.clone();
        background::spawn(async move {
            loop {
                tokio::select! {
                    message = next(&mut lines) => match message {
                        Some(message) => process.send_modify(|now| take(now, message)),
                        None => break,
                    },
                    Some(order) = given.recv() => {
                        // Ignore errors: a dead machine closes its output, which ends this loop.
                        let _ = stdin.write_all(&line(&order)).await;
                    }
                }
            }

            let _ = keeper.wait().await;
            process.send_modify(|now| now.is_running = false);
            let mut now = machine.now();
            if now.power.as_ref().is_some_and(|power| power.init == init) {
                now.power = None;
                now.state = State::Dead;
            }
            drop(now);
            drop(off);
        });

        let mut now = self.now();
        now.power = Some(Power { init, is_killed: false, cable, detour, orders, process: seen, ended });
        now.state = State::Running;
        Ok(())
    }

    /// Connects the machine to the switch, with the faults that it had.
    fn connect(&self, init: i32) -> anyhow::Result<Option<Detour>> {
        // Sockets that are still closing keep a dead machine's namespace alive. Their packets carry this
        // machine's MAC address, and would draw its traffic to the old port of the switch.
        wires::unplug(&self.cable()).with_context(|| format!("could not disconnect {}", self.name))?;
        self.now().cables += 1;

        let cable = self.cable();
        wires::plug(SWITCH, &cable, init, self.address, PREFIX_LEN)
            .with_context(|| format!("could not connect {}", self.name))?;

        for (peer, how) in self.now().cuts.clone() {
            wires::cut(init, peer, how)?;
        }

        let lag = self.lag();
        (lag != Lag::default()).then(|| self.lay_detour(&cable, lag)).transpose()
    }

    /// The name of the machine's latest network link.
    fn cable(&self) -> String {
        format!("st{}x{}", self.address.octets()[3], self.now().cables)
    }

    /// Kills the machine's PID 1, which makes the kernel kill its other processes.
    ///
    /// # Errors
    /// The machine is already dead, or one of its processes does not exit.
    pub async fn kill(&self) -> anyhow::Result<()> {
        let power = self.power()?;
        if let Some(current) = &mut self.now().power {
            current.is_killed = true;
        }
        signal(power.init, Signal::SIGKILL)?;
        self.wait_until_off(power).await
    }

    /// Sends SIGINT to the node, then powers the machine off.
    ///
    /// # Errors
    /// The node did not stop in time and was killed.
    pub async fn stop(&self, within: Duration) -> anyhow::Result<()> {
        let Ok(mut power) = self.power() else { return Ok(()) };
        // A paused machine cannot handle the command.
        self.resume()?;

        let _ = power.orders.send(Order::Stop).await;
        let stopped = tokio::time::timeout(within, closed(&mut power.ended)).await;
        if stopped.is_err() {
            self.kill().await?;
            anyhow::bail!("{} did not stop within {} s and was killed", self.name, within.as_secs());
        }

        self.wait_until_off(power).await
    }

    async fn wait_until_off(&self, mut power: Power) -> anyhow::Result<()> {
        // On cgroup v1, PID 1 waits for a paused container, whose pause helper has died with the machine.
        if tokio::time::timeout(THAW_AFTER, closed(&mut power.ended)).await.is_err() && !trial::is_enabled() {
            sweep(&self.data_dir)?;
        }
        tokio::time::timeout(END_WITHIN, closed(&mut power.ended))
            .await
            .with_context(|| format!("processes of {} do not end", self.name))?;
        sweep(&self.data_dir)
    }

    /// Sends SIGKILL to the node process.
    ///
    /// # Errors
    /// The machine is dead.
    pub async fn kill_process(&self) -> anyhow::Result<()> {
        let mut power = self.power()?;
        let starts = power.process.borrow_and_update().starts;
        power.orders.send(Order::Signal(Signal::SIGKILL as i32)).await?;
        let again = power.process.wait_for(|now| now.starts > starts || !now.is_running);
        let _ = tokio::time::timeout(END_WITHIN, again).await;
        Ok(())
    }

    /// # Errors
    /// The machine is dead.
    pub async fn pause(&self, machine: bool) -> anyhow::Result<()> {
        let power = self.power()?;
        if machine {
            // Repeat until no new process appears: one that is still running may fork.
            let mut stopped = BTreeSet::new();
            loop {
                let new: Vec<i32> = tree(power.init).into_iter().filter(|pid| stopped.insert(*pid)).collect();
                if new.is_empty() {
                    break;
                }
                for pid in new {
                    let _ = signal(pid, Signal::SIGSTOP);
                }
            }
        } else {
            power.orders.send(Order::Signal(Signal::SIGSTOP as i32)).await?;
            self.wait_for_stopped(power.init).await?;
        }

        self.now().state = State::Paused { machine };
        Ok(())
    }

    /// Waits until the node process is in the stopped state.
    async fn wait_for_stopped(&self, init: i32) -> anyhow::Result<()> {
        let deadline = tokio::time::Instant::now() + END_WITHIN;
        while node_of(init).is_none_or(|pid| letter(pid) != Some('T')) {
            if tokio::time::Instant::now() > deadline {
                anyhow::bail!("the node process of {} does not stop", self.name);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// # Errors
    /// The machine is dead.
    pub fn resume(&self) -> anyhow::Result<()> {
        let power = self.power()?;
        for pid in tree(power.init) {
            let _ = signal(pid, Signal::SIGCONT);
        }
        self.now().state = State::Running;
        Ok(())
    }

    /// Blocks traffic to `peer`. Survives restarts.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn cut(&self, peer: Ipv4Addr, how: Cut) -> anyhow::Result<()> {
        self.heal(Some(peer))?;
        let mut now = self.now();
        if let Some(power) = &now.power {
            wires::cut(power.init, peer, how).with_context(|| format!("could not cut {} off", self.name))?;
        }
        now.cuts.insert(peer, how);
        Ok(())
    }

    /// Restores traffic to `peer`, or to all peers if `None`.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn heal(&self, peer: Option<Ipv4Addr>) -> anyhow::Result<()> {
        let mut now = self.now();
        let peers: Vec<Ipv4Addr> =
            now.cuts.keys().copied().filter(|cut| peer.is_none_or(|peer| peer == *cut)).collect();
        for peer in peers {
            if let Some(power) = &now.power {
                wires::mend(power.init, peer)
                    .with_context(|| format!("could not reconnect {}", self.name))?;
            }
            now.cuts.remove(&peer);
        }

        Ok(())
    }

    pub fn lag(&self) -> Lag {
        self.now().lag
    }

    /// Applies `lag` to outgoing traffic. Survives restarts.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn slow(&self, lag: Lag) -> anyhow::Result<()> {
        let mut now = self.now();
        now.lag = lag;
        let Some(power) = now.power.as_mut() else { return Ok(()) };
        match &power.detour {
            Some(detour) => detour.set(lag),
            None if lag == Lag::default() => {}
            None => power.detour = Some(self.lay_detour(&power.cable, lag)?),
        }
        Ok(())
    }

    fn lay_detour(&self, cable: &str, lag: Lag) -> anyhow::Result<Detour> {
        let seed = u64::from(self.address.octets()[3]);
        wires::slow(SWITCH, cable, lag, seed).with_context(|| format!("could not slow {} down", self.name))
    }

    /// The host PID of the node process.
    pub fn node_process(&self) -> Option<i32> {
        node_of(self.now().power.as_ref()?.init)
    }
}

fn take(now: &mut Process, message: Said) {
    match message {
        Said::Init(_) => {}
        Said::Started => {
            now.starts += 1;
            now.is_running = true;
        }
        Said::Ended(_) => now.is_running = false,
        Said::Failed(reason) => now.failure = Some(reason),
    }
}

fn line(value: &impl serde::Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("a value without maps");
    line.push(b'\n');
    line
}

async fn next<R: tokio::io::AsyncBufRead + Unpin>(lines: &mut tokio::io::Lines<R>) -> Option<Said> {
    let line = lines.next_line().await.ok().flatten()?;
    Some(serde_json::from_str(&line).unwrap_or(Said::Failed(line)))
}

async fn closed(ended: &mut watch::Receiver<()>) {
    while ended.changed().await.is_ok() {}
}

fn signal(pid: i32, signal: Signal) -> nix::Result<()> {
    kill(Pid::from_raw(pid), signal)
}

/// Returns `init` and its descendants, including orphans, which are reparented to it.
pub fn tree(init: i32) -> BTreeSet<i32> {
    let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
    for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok());
        if let Some((pid, parent)) = pid.and_then(|pid| Some((pid, parent_of(pid)?))) {
            children.entry(parent).or_default().push(pid);
        }
    }

    let (mut found, mut next) = (BTreeSet::new(), vec![init]);
    while let Some(pid) = next.pop() {
        if found.insert(pid) {
            next.extend(children.get(&pid).into_iter().flatten());
        }
    }

    found
}

fn parent_of(pid: i32) -> Option<i32> {
    Some(nodectl_base::process::stat(pid)?.ppid)
}

fn letter(pid: i32) -> Option<char> {
    Some(nodectl_base::process::stat(pid)?.state)
}

/// Finds the node process among PID 1's children. The others are inherited shims and the proxy.
fn node_of(init: i32) -> Option<i32> {
    tree(init).into_iter().find(|pid| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        parent_of(*pid) == Some(init) && name.trim() == "nodectl"
    })
}

/// Removes a dead machine's cgroups, or in trial mode its run directory. The kernel cleans up the rest.
fn sweep(data_dir: &Path) -> anyhow::Result<()> {
    if trial::is_enabled() {
        return Ok(nodectl_runtime::remove_all(&crate::run::run_dir::trial_path(data_dir))?);
    }

    let Ok(identity) = std::fs::read_to_string(data_dir.join("identity")) else { return Ok(()) };
    let tag = identity.lines().find_map(|line| line.strip_prefix("node ")).and_then(|id| id.get(..6));
    if let Some(tag) = tag {
        let cgroup = CgroupPath { layout: cgroup::layout()?, path: format!("/nodectl-{tag}") };
        cgroup.destroy_tree(END_WITHIN).context("could not remove control groups")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test]
    async fn killed_machine_gets_no_connections_while_its_processes_exit() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let log = directory.path().join("log");
        let machine = Machine::new("node-1".into(), "a".into(), Ipv4Addr::LOCALHOST, data, log, Vec::new());
        let init = Command::new("sleep").arg("60").kill_on_drop(true).spawn().unwrap();
        let (_last_process, ended) = watch::channel(());
        machine.now().state = State::Running;
        machine.now().power = Some(Power {
            init: init.id().unwrap().try_into().unwrap(),
            is_killed: false,
            cable: String::new(),
            detour: None,
            orders: mpsc::channel(1).0,
            process: watch::channel(Process::default()).1,
            ended,
        });
        assert!(machine.answers());

        assert!(machine.kill().now_or_never().is_none());
        assert!(!machine.answers());
    }
}
