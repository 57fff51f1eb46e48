//! Manages all simulated machines: enrollment, readiness and fault injection.

use super::machine::{Machine, State};
use super::run::Options;
use super::trial::port;
use super::{chaos, client, forward};
use anyhow::{Context, bail};
use nodectl_base::trial;
use nodectl_model::cluster::trial::Unsupported;
use nodectl_model::edge::HttpsListen;
use nodectl_proto::v1;
use nodectl_proto::v1::chaos_request::What;
use nodectl_runtime::network::wires::{Cut, Lag};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The file in the data directory with the key that decrypts the cluster's backups.
const RECOVERY_KEY: &str = "recovery-key";
/// The first machine's address is `.11`.
const FIRST: u8 = 11;
const MESH_PORT: u16 = 7400;
const HOP_PORT: u16 = 7401;
/// Generous, because the host may be busy starting other nodes.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// A node that needs more attempts to come up has a lasting fault. These take about seven seconds.
const MAX_STARTS: u32 = 5;
const LOOK_EVERY: Duration = Duration::from_millis(30);
/// A few heartbeat intervals, to exclude heartbeats from before the cluster was last stopped.
const HEARD_WITHIN_MS: u64 = 5000;
/// Longer than a leader election plus failure detection.
const MISSED_WITHIN: Duration = Duration::from_secs(20);
/// Long enough for a node to stop its containers.
const STOP_WITHIN: Duration = Duration::from_secs(45);

#[derive(Clone)]
pub struct Machines {
    pub all: Arc<Vec<Machine>>,
    options: Arc<Options>,
}

impl Machines {
    /// # Errors
    /// The directories cannot be created, or contain more nodes than requested.
    pub fn new(options: Options) -> anyhow::Result<Self> {
        let mut all = Vec::new();
        let logs = options.data_dir.join("logs");
        for dir in [&logs, &options.data_dir.join("nodes")] {
            std::fs::create_dir_all(dir).with_context(|| format!("could not create {}", dir.display()))?;
        }

        let extra = super::node_dir(&options.data_dir, &format!("node-{}", options.nodes + 1));
        if extra.join("node.toml").exists() {
            bail!(
                "{} has more than {} nodes: set --nodes to match, or use another --data-dir",
                options.data_dir.display(),
                options.nodes
            );
        }

        let mut environment = vec![
            (super::PEOPLE_PORT, options.http.port().to_string().into()),
            (super::LOCAL_CA_DIR, options.data_dir.clone().into_os_string()),
            // Always set, so that a value from the user's shell never counts.
            (super::HOST_DIRECTORY, trial::host_directory().unwrap_or_default().into()),
        ];
        if let HttpsListen::At(address) = options.https {
            environment.push((super::PUBLIC_HTTPS_PORT, address.port().to_string().into()));
        }

        let subnet =
            if trial::is_enabled() { super::trial::subnet(&options.data_dir)? } else { options.subnet };
        for at in 0..options.nodes {
            let name = format!("node-{}", at + 1);
            let zone = format!("zone-{}", char::from(b'a' + at % options.zones));
            let [a, b, c, _] = subnet.octets();
            let address = Ipv4Addr::new(a, b, c, FIRST + at);
            let data_dir = super::node_dir(&options.data_dir, &name);
            crate::trial::check_same_mode(&data_dir)?;
            let log = logs.join(format!("{name}.log"));
            all.push(Machine::new(name, zone, address, data_dir, log, environment.clone()));
        }

        Ok(Self { all: Arc::new(all), options: Arc::new(options) })
    }

    /// Starts all machines, enrolling the new ones.
    ///
    /// # Errors
    /// A node does not start. The error names it and its log file.
    pub async fn start(&self) -> anyhow::Result<()> {
        let (known, new): (Vec<usize>, Vec<usize>) =
            (0..self.all.len()).partition(|at| self.all[*at].is_enrolled());
        let mut new = new.into_iter();
        if known.is_empty()
            && let Some(first) = new.next()
        {
            self.all[first].switch_on(self.init_arguments(first), None).await?;
            self.ready(first).await?;
        }

        for at in known.iter().copied() {
            self.all[at].switch_on(Vec::new(), None).await?;
        }
        futures_util::future::try_join_all(known.into_iter().map(|at| self.ready(at))).await?;
        futures_util::future::try_join_all(new.map(|at| self.join(at))).await?;

        tokio::time::timeout(READY_WITHIN, self.wait_for_votes()).await.with_context(|| {
            format!(
                "not all servers had a vote within {} s; their logs are in {}",
                READY_WITHIN.as_secs(),
                self.options.data_dir.join("logs").display()
            )
        })
    }

    /// Waits until every server has its final role, so that the cluster survives an immediate failure.
    async fn wait_for_votes(&self) {
        // A worker has no socket.
        for socket in self.all.iter().map(Machine::socket).filter(|socket| socket.exists()) {
            while !client::status(&socket).await.is_ok_and(|status| !status.awaits_vote) {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
    }

    async fn join(&self, at: usize) -> anyhow::Result<()> {
        let (through, token) = self.token(at).await?;
        let arguments = self.join_arguments(at, through);
        self.all[at].switch_on(arguments, Some(token)).await?;
        self.ready(at).await
    }

    /// Gets a join token from any other node, and returns it with that node's address.
    async fn token(&self, joining: usize) -> anyhow::Result<(Ipv4Addr, String)> {
        let mut last = anyhow::anyhow!("no other node runs");
        for other in self.all.iter().filter(|other| other.name != self.all[joining].name) {
            match client::token(&other.socket()).await {
                Ok(token) => return Ok((other.address, token)),
                Err(error) => last = error.context(format!("{} gave no token", other.name)),
            }
        }
        Err(last.context(format!("{} cannot join", self.all[joining].name)))
    }

    fn init_arguments(&self, at: usize) -> Vec<String> {
        let timing = if self.options.wide { "wan" } else { "lan" };
        // The node's output goes to its log, so it must print no token or key.
        let mut arguments: Vec<String> =
            ["init", "--timing", timing, "--no-tokens"].map(str::to_owned).into();
        let key = self.options.data_dir.join(RECOVERY_KEY);

        // Remove a key left by a failed start, whose cluster was never created.
        let _ = std::fs::remove_file(&key);
        arguments.extend(["--recovery-key-file".to_owned(), key.display().to_string()]);
        arguments.extend(self.arguments(at));

        arguments
    }

    fn join_arguments(&self, at: usize, through: Ipv4Addr) -> Vec<String> {
        let server = format!("{through}:{}", port(MESH_PORT));
        // Pass the token on standard input: arguments are visible to all users.
        let mut arguments = vec!["join".to_owned(), server, "--token".into(), "-".into()];
        // A machine whose disk was emptied keeps its name.
        arguments.push("--replace".into());
        arguments.extend(self.arguments(at));
        arguments
    }

    fn arguments(&self, at: usize) -> Vec<String> {
        let machine = &self.all[at];
        let mut all: Vec<String> = vec!["--zone".into(), machine.zone.clone()];
        let ip = if trial::is_enabled() { machine.address } else { Ipv4Addr::UNSPECIFIED };
        all.extend(["--listen".to_owned(), format!("{ip}:{}", port(MESH_PORT))]);
        all.extend(["--advertise".to_owned(), format!("{}:{}", machine.address, port(MESH_PORT))]);
        all.extend(["--http".to_owned(), format!("{ip}:{}", port(forward::HTTP_PORT))]);
        all.extend(["--hop".to_owned(), format!("{ip}:{}", port(HOP_PORT))]);
        if trial::is_enabled() {
            all.extend([trial::FLAG.to_owned(), "--name".to_owned(), machine.name.clone()]);
            all.extend(["--https".to_owned(), format!("{ip}:{}", port(HttpsListen::PORT))]);
        }
        if let Some(lifetime) = self.options.certificate_life {
            all.extend(["--certificate-life".to_owned(), format!("{}s", lifetime.as_secs())]);
        }

        all
    }

    /// Waits until the node responds, knows a leader and sees itself in the cluster.
    async fn ready(&self, at: usize) -> anyhow::Result<()> {
        let machine = &self.all[at];
        let log = || format!("its log is {}{}", machine.log.display(), last_line(&machine.log));
        let up = async {
            loop {
                if let Some(reason) = machine.process().failure {
                    bail!("{} did not start: {reason}; {}", machine.name, log());
                }
                if machine.state() == State::Dead {
                    bail!("{} died while it started; {}", machine.name, log());
                }
                if self.is_up(machine).await {
                    return Ok(());
                }
                if machine.process().starts > MAX_STARTS {
                    bail!("{} keeps exiting; {}", machine.name, log());
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };

        match tokio::time::timeout(READY_WITHIN, up).await {
            Ok(ended) => ended,
            Err(_) => {
                bail!("{} was not up within {} s; {}", machine.name, READY_WITHIN.as_secs(), log())
            }
        }
    }

    async fn is_up(&self, machine: &Machine) -> bool {
        let socket = machine.socket();
        if socket.exists() {
            let Ok(status) = client::status(&socket).await else { return false };
            let knows_itself = status.nodes.iter().any(|view| is_called(view, &status.answered_by));
            return !status.leader.is_empty() && knows_itself;
        }

        // A worker has no local API socket, so ask a server about its heartbeats.
        for other in self.all.iter().filter(|other| other.name != machine.name && other.socket().exists()) {
            let Ok(status) = client::status(&other.socket()).await else { continue };
            let is_heard = |view: &&v1::NodeView| {
                let up = view.node.as_ref().is_some_and(|node| node.status == v1::NodeStatus::Up as i32);
                up && view.heartbeat_age_ms.is_some_and(|age| age < HEARD_WITHIN_MS)
            };
            let view = status.nodes.iter().find(|view| is_called(view, &machine.name));
            return view.filter(is_heard).is_some_and(|view| view.role == "worker");
        }

        false
    }

    /// Stops all nodes concurrently with SIGINT.
    ///
    /// # Errors
    /// A node had to be killed.
    pub async fn stop(&self) -> anyhow::Result<()> {
        let stops = self.all.iter().map(|machine| machine.stop(STOP_WITHIN));
        let ended = futures_util::future::join_all(stops).await;
        ended.into_iter().collect::<Result<Vec<()>, _>>().map(drop)
    }

    /// Asks the running nodes for the leader. The response with the highest term wins.
    async fn leader(&self) -> Option<String> {
        let calls = self.all.iter().filter(|machine| machine.state() == State::Running);
        let calls = calls.map(|machine| async move { client::status(&machine.socket()).await.ok() });
        let responses = futures_util::future::join_all(calls).await.into_iter().flatten();
        let with_leader = responses.filter(|status| !status.leader.is_empty());
        with_leader.max_by_key(|status| status.term).map(|status| status.leader)
    }

    /// Performs a chaos request and returns messages that describe the result.
    ///
    /// # Errors
    /// A name is unknown (the error lists the valid ones), or a machine's state does not allow the action.
    pub async fn act(&self, request: v1::ChaosRequest) -> Result<Vec<String>, Status> {
        let what = request.what.ok_or_else(|| Status::invalid_argument("no action specified"))?;
        if trial::is_enabled() && matches!(what, What::Partition(_) | What::Slow(_)) {
            return Err(Status::failed_precondition(Unsupported("network faults").to_string()));
        }

        let leader = self.leader().await;
        let known: Vec<chaos::MachineName> = self
            .all
            .iter()
            .map(|machine| chaos::MachineName { name: machine.name.clone(), zone: machine.zone.clone() })
            .collect();
        let resolve = |names: &[String]| chaos::resolve(&known, leader.as_deref(), names).map_err(refused);
        let targets = match &what {
            What::Heal(_) if request.targets.is_empty() => (0..self.all.len()).collect(),
            _ => resolve(&request.targets)?,
        };
        if let What::Partition(wanted) = &what {
            let from = if wanted.from.is_empty() { BTreeSet::new() } else { resolve(&wanted.from)? };
            let cuts = chaos::cuts(self.all.len(), &targets, &from, wanted.one_way).map_err(refused)?;
            return self.cut(cuts, if wanted.reject { Cut::Reject } else { Cut::Drop }).map_err(failed);
        }

        let each = targets.into_iter().map(|at| self.act_on(at, &what));
        futures_util::future::try_join_all(each).await.map_err(failed)
    }

    async fn act_on(&self, at: usize, what: &What) -> anyhow::Result<String> {
        let machine = &self.all[at];
        let name = &machine.name;
        Ok(match what {
            What::Kill(_) if machine.state() == State::Dead => format!("{name} is dead already"),
            What::Kill(kill) if kill.process_only => {
                machine.kill_process().await?;
                format!("the node process of {name} was killed and is restarting")
            }
            What::Kill(_) => {
                machine.kill().await?;
                format!("{name} is dead; start it with `nodectl cluster chaos restart {name}`")
            }
            What::Pause(pause) => {
                machine.pause(pause.machine).await?;
                let whole = if pause.machine { "all of" } else { "the node process of" };
                format!("{whole} {name} is paused; continue with `nodectl cluster chaos resume {name}`")
            }
            What::Resume(_) => {
                machine.resume()?;
                format!("{name} resumed")
            }
            What::Restart(restart) => {
                if machine.state() != State::Dead {
                    machine.kill().await?;
                }

                if restart.empty {
                    self.wait_until_missed(name).await;
                    let data = machine.data_dir.clone();
                    tokio::task::spawn_blocking(move || std::fs::remove_dir_all(data)).await??;
                    self.join(at).await?;
                    format!("{name} joined again, with an empty disk")
                } else {
                    self.all[at].switch_on(Vec::new(), None).await?;
                    format!("{name} restarted")
                }
            }
            What::Heal(_) => {
                self.heal(at)?;
                machine.slow(Lag::default())?;
                format!("{name} is connected to all others")
            }
            What::Slow(slow) => {
                let loss_percent = u8::try_from(slow.loss_percent.min(100)).expect("at most a hundred");
                machine.slow(Lag { delay: Duration::from_millis(slow.delay_ms.into()), loss_percent })?;
                format!(
                    "traffic from {name} has {} ms of delay and {loss_percent} % loss; \
                     undo with `nodectl cluster chaos heal {name}`",
                    slow.delay_ms
                )
            }
            What::Partition(_) => unreachable!("it is of all targets together"),
        })
    }

    /// Waits until the cluster marks the node down, so that it can rejoin under the same name. Without a
    /// quorum this times out, and the node gets another name.
    async fn wait_until_missed(&self, name: &str) {
        let missed = async {
            loop {
                for other in self.all.iter().filter(|other| other.state() == State::Running) {
                    let Ok(status) = client::status(&other.socket()).await else { continue };
                    let down = v1::NodeStatus::Down as i32;
                    let is_down = |view: &v1::NodeView| {
                        view.node.as_ref().is_some_and(|node| node.name == name && node.status == down)
                    };
                    if status.nodes.iter().any(is_down) {
                        return;
                    }
                }
                tokio::time::sleep(LOOK_EVERY).await;
            }
        };
        let _ = tokio::time::timeout(MISSED_WITHIN, missed).await;
    }

    fn cut(&self, cuts: BTreeSet<(usize, usize)>, how: Cut) -> anyhow::Result<Vec<String>> {
        let mut done = Vec::new();
        for (one, other) in cuts {
            let (one, other) = (&self.all[one], &self.all[other]);
            one.cut(other.address, how)?;
            done.push(format!("{} no longer reaches {}", one.name, other.name));
        }
        Ok(done)
    }

    /// Restores a machine's links in both directions.
    fn heal(&self, at: usize) -> anyhow::Result<()> {
        let healed = self.all[at].address;
        self.all[at].heal(None)?;
        self.all.iter().try_for_each(|other| other.heal(Some(healed)))
    }

    pub async fn views(&self) -> Vec<v1::MachineView> {
        let leader = self.leader().await;
        let name_of = |address: &Ipv4Addr| {
            self.all.iter().find(|other| other.address == *address).map(|other| other.name.clone())
        };
        let view = |machine: &Machine| v1::MachineView {
            name: machine.name.clone(),
            zone: machine.zone.clone(),
            address: machine.address.to_string(),
            state: match machine.state() {
                State::Dead => "dead",
                State::Running => "running",
                State::Paused { machine: true } => "paused",
                State::Paused { machine: false } => "process paused",
            }
            .into(),
            is_leader: leader.as_deref() == Some(machine.name.as_str()),
            cut_towards: machine.cuts().iter().filter_map(name_of).collect(),
            process: machine.node_process().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0),
            starts: machine.process().starts,
            data_dir: machine.data_dir.display().to_string(),
            log: machine.log.display().to_string(),
            delay_ms: u32::try_from(machine.lag().delay.as_millis()).unwrap_or(u32::MAX),
            loss_percent: machine.lag().loss_percent.into(),
        };

        self.all.iter().map(view).collect()
    }
}

fn is_called(view: &v1::NodeView, name: &str) -> bool {
    view.node.as_ref().is_some_and(|node| node.name == name)
}

fn refused(error: chaos::Error) -> Status {
    match error {
        chaos::Error::Unknown { .. } => Status::not_found(error.to_string()),
        chaos::Error::NoLeader { .. } => Status::failed_precondition(error.to_string()),
        chaos::Error::None { .. } | chaos::Error::NobodyElse => Status::invalid_argument(error.to_string()),
    }
}

fn failed(error: anyhow::Error) -> Status {
    Status::failed_precondition(format!("{error:#}"))
}

fn last_line(log: &std::path::Path) -> String {
    // The node could not log its error, and an earlier one would mislead.
    if rustix::fs::statvfs(log).is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0) {
        return ", but that disk is full: free some space".to_owned();
    }

    let text = std::fs::read_to_string(log).unwrap_or_default();
    let errors = text.lines().rev().filter(|line| line.starts_with("error"));
    errors.take(1).map(|line| format!(", and says: {line}")).collect()
}
