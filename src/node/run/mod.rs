//! Startup and shutdown of a foreground node, standalone (`nodectl dev`) or in a cluster.

mod run_dir;
mod serving;
mod signals;
mod upgrading;

use crate::agent::leases::Leases;
use crate::agent::{self, containers};
use crate::background::{Policy, Tasks, waited_for};
use crate::controller::counts::Ledger;
use crate::controller::leader;
use crate::controller::membership;
use crate::instances::gate::ProxyGate;
use crate::instances::secrets::Opener;
use crate::member::Cluster;
use crate::metrics::counts;
use crate::model::cluster::members::Timing;
use crate::model::ids::ViewVersion;
use crate::model::project;
use crate::network::bridge::Bridge;
use crate::network::egress::Egress;
use crate::network::ingress::{DevHttps, Ingress};
use crate::pki::Keyring;
use crate::proxy::Supervisor;
use crate::runtime::network::{self, Network};
use crate::runtime::{self, Runtime, SealedExe};
use crate::serve::local_host::LocalHost;
use crate::setup::data_dir::DataDir;
use crate::setup::enrol::keyring_dir;
use crate::setup::settings::Settings;
use crate::state::source::{Reports, StateSource};
use crate::state::worker::Link;
use crate::storage::images::Images;
use crate::vault::Vault;
use crate::{images, proxy, raft, upgrade};
use anyhow::Context;
use serving::{
    open_network, open_volumes, register, spawn_api, spawn_firewall, spawn_proxy_weight, spawn_served,
    spawn_volumes, spawn_worker_api, start_proxy,
};
use signals::{Stop, StopSignal};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Node startup options.
#[derive(Clone, Debug)]
pub struct Options {
    pub data_dir: PathBuf,
    pub part: Part,
    /// SIGTERM stops only the node process; its workloads keep running and the next start adopts them.
    /// Intended for service managers, which send SIGTERM to restart or upgrade the node.
    pub leave_running: bool,
    /// The port that clients use to reach the proxy, if it is forwarded from another port. Used in the
    /// addresses shown to users.
    pub people_port: Option<u16>,
    /// `None` outside `nodectl dev`.
    pub dev_https: Option<DevHttps>,
}

/// Whether the node is standalone or a cluster member.
#[derive(Clone, Debug)]
pub enum Part {
    /// A single-node cluster with no cluster network.
    Alone {
        /// The proxy's listen address.
        http: SocketAddr,
    },
    /// A cluster member, configured by its enrolment.
    Member,
}

/// Details of a started node, passed to `on_up`.
#[derive(Clone, Debug)]
pub struct Up {
    pub socket: PathBuf,
    pub http: SocketAddr,
    /// `None` if HTTPS is off.
    pub https_port: Option<u16>,
    /// `None` for a standalone node.
    pub standing: Option<Standing>,
    /// Warnings for the operator, as sentences.
    pub warnings: Vec<String>,
}

/// Time allowed for in-flight requests when an instance stops, unless its own grace period is longer.
const DRAIN: Duration = Duration::from_secs(10);
/// How long `ready` waits for apps that ran before to serve again.
const SETTLE: Duration = Duration::from_secs(10);
/// How long `ready` waits for a new server to copy the state and get its vote.
const VOTE_WITHIN: Duration = Duration::from_secs(300);
/// How long a starting node holds back its proxy until the cluster has received its instance reports. The
/// proxy lets clients wait twice as long. Without a quorum the reports never arrive.
const HEARD_WITHIN: Duration = Duration::from_secs(5);
/// How long a removed server keeps running until it is demoted from voter: the demotion may need its vote.
const VOTELESS_WITHIN: Duration = Duration::from_secs(20);
const STOP_TASKS: Duration = Duration::from_secs(5);

/// Runs a node until Ctrl-C or SIGTERM, then stops its containers and removes everything except its data
/// directory (but see [`Options::leave_running`]). `on_up` is called once, when all previous workloads are
/// running again.
///
/// # Errors
/// The node cannot start, or an essential task fails.
pub async fn run<F>(options: Options, on_up: impl FnOnce(Up) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    upgrade::prepare_process();
    let mut stop = StopSignal::listen()?;
    // The first Ctrl-C does not cancel startup, which would leak partly created resources.
    let node = Node::start(&options).await?;
    let (socket, http, warnings) = (node.socket.clone(), node.http, node.warnings.clone());
    let Node { parts, mut tasks, mut failures, https_port, .. } = node;
    if upgrade::is_test_run() {
        let healthy = upgrading::healthy(&parts.ground, parts.node, &parts.supervisor);
        let tested = tokio::select! {
            () = healthy => upgrade::report_healthy(&options.data_dir).map_err(Into::into),
            failure = failures.recv() => Err(anyhow::anyhow!(failure.unwrap_or_default())),
        };
        parts.leave().await;
        tasks.finish(STOP_TASKS).await;
        return tested;
    }
    let mut ended = Ok(());
    let mut failed = None;
    let (ground, node) = (parts.ground.clone(), parts.node);
    let member = parts.cluster.clone();
    let removed = async move {
        let Some(member) = member else { return std::future::pending().await };
        tokio::select! {
            () = ground.removed(node) => ground.voteless(VOTELESS_WITHIN).await,
            () = member.told_out() => {}
        }
    };
    tokio::pin!(removed);
    let mut is_removed = false;
    let refused = match &parts.ground {
        StateSource::Worker(link) => link.refused.clone(),
        StateSource::Server(_) => Default::default(),
    };
    tokio::select! {
        biased;
        () = stop.wait() => {}
        () = refused.cancelled() => {}
        () = &mut removed => is_removed = true,
        failure = failures.recv() => failed = Some(failure.unwrap_or_default()),
        said = async {
            let standing = parts.standing().await;
            parts.settled().await;
            on_up(Up { socket, http, https_port, standing, warnings }).await
        } => if let Err(error) = said { ended = Err(error) },
    }
    if ended.is_ok() && failed.is_none() && !is_removed && stop.came().is_none() {
        tokio::select! {
            () = stop.wait() => {}
            () = upgrading::restart_requested(&parts.ground) => {
                parts.leave().await;
                tasks.finish(STOP_TASKS).await;
                return Err(upgrading::exec_supervisor(&options));
            }
            () = refused.cancelled() => {}
            () = &mut removed => is_removed = true,
            failure = failures.recv() => failed = Some(failure.unwrap_or_default()),
        }
    }
    if let Some(failure) = failed {
        let why = parts.abandon(&failure).await;
        tasks.finish(STOP_TASKS).await;
        anyhow::bail!(why);
    }
    if is_removed {
        eprintln!(
            "this node is no longer in the cluster: it was removed, or the cluster was recovered or restored without it; stopping its instances"
        );
        if let Some(cluster) = &parts.cluster {
            cluster.mark_removed()?;
        }
    }
    if refused.is_cancelled() {
        ended = Err(anyhow::anyhow!(
            "another machine is running with this node's identity, so this one has \
             stopped: one data directory is a copy of the other. {}",
            crate::member::identity::CLONE_ADVICE
        ));
    } else if options.leave_running && !is_removed && stop.came() == Some(Stop::Terminate) {
        parts.leave().await;
        tasks.finish(STOP_TASKS).await;
        return ended;
    }
    parts.stop(&mut tasks).await;
    tasks.finish(STOP_TASKS).await;
    ended
}

/// A node's identity and role in its cluster.
#[derive(Clone, Debug)]
pub struct Standing {
    pub name: String,
    pub zone: String,
    pub advertise: SocketAddr,
    /// `voter 2 of 3`, `server`, `worker`.
    pub role: String,
    /// This is the only node in the cluster.
    pub is_first: bool,
}

struct Node {
    parts: Parts,
    tasks: Tasks,
    failures: tokio::sync::mpsc::Receiver<String>,
    socket: PathBuf,
    http: SocketAddr,
    https_port: Option<u16>,
    warnings: Vec<String>,
}

/// The components that must shut down in a specific order.
struct Parts {
    ground: StateSource,
    cluster: Option<Cluster>,
    agent: agent::Agent,
    containers: containers::Host,
    runtime: Runtime,
    network: Arc<Network>,
    supervisor: Arc<Supervisor>,
    socket: PathBuf,
    run_dir: PathBuf,
    node: crate::model::ids::NodeId,
    _folder: DataDir,
}

impl Node {
    async fn start(options: &Options) -> anyhow::Result<Node> {
        if !nix::unistd::geteuid().is_root() {
            anyhow::bail!(
                "a node needs root for its containers (namespaces, mounts, control groups): try again with sudo"
            );
        }
        let folder = open_folder(options)?;
        let cluster = match options.part {
            Part::Alone { .. } => None,
            Part::Member => Some(Cluster::open(&folder.path, folder.node)?),
        };
        let listener = match &cluster {
            Some(cluster) => Some(cluster.listen().await?),
            None => None,
        };
        let http = match (&options.part, &cluster) {
            (Part::Alone { http }, _) => *http,
            (Part::Member, cluster) => cluster.as_ref().expect("just opened").settings().http,
        };
        let hop = cluster.iter().map(|cluster| cluster.settings().hop).collect();
        let limits = match cluster.as_ref().map(|cluster| cluster.settings().timing()) {
            Some(Timing::Wan) => proxy::Limits::wan(),
            Some(Timing::Lan) | None => proxy::Limits::default(),
        };
        let (data, tag) = (folder.path.clone(), folder.tag());
        let run_dir = run_dir::make(&tag)?;
        let program = SealedExe::of_self().context("could not make a sealed copy of this program")?;

        // The network starts first because the proxy listens on its gateway. The proxy is next, before
        // anything that would need undoing, because a port in use is the most common failure.
        let addressing = cluster.as_ref().map(|cluster| cluster.settings().addressing()).unwrap_or_default();
        let network = match open_network(addressing, &tag, &run_dir, &data, http.port()).await {
            Ok(network) => Arc::new(network),
            Err(error) => {
                run_dir::remove(&run_dir);
                folder.withdraw();
                return Err(error);
            }
        };
        let gateway = network.gateway();
        let https = cluster.as_ref().map(|cluster| cluster.settings().https).unwrap_or_default();
        let listening = async {
            let supervisor = Arc::new(start_proxy(http, hop, gateway, limits, &run_dir, &program).await?);
            let http = supervisor.addresses().first().copied().unwrap_or(http);
            let ingress =
                Ingress::open(supervisor.clone(), http, https, options.dev_https.as_ref(), &options.data_dir)
                    .await;
            if ingress.is_err() && supervisor.served().borrow().is_none() {
                supervisor.shutdown().await;
                let _ = std::fs::remove_dir_all(run_dir.join("proxy"));
            }
            anyhow::Ok((supervisor, http, ingress?))
        };
        let (supervisor, http, ingress) = match listening.await {
            Ok(listening) => listening,
            Err(error) => {
                // Keep the network if running containers still use it.
                if network.keys().is_empty()
                    && let Err(error) = network.close().await
                {
                    tracing::warn!(%error, "could not fully clean up the container network");
                }
                let _ = std::fs::remove_dir_all(run_dir.join("network"));
                if folder.is_new() {
                    let _ = std::fs::remove_file(data.join("subnet"));
                }
                let _ = std::fs::remove_dir(run_dir.join("proxy"));
                run_dir::remove(&run_dir);
                folder.withdraw();
                return Err(error);
            }
        };
        let mesh = cluster.zip(listener);
        let started = Node::start_behind(
            mesh,
            folder,
            data,
            network,
            &tag,
            &run_dir,
            program,
            supervisor.clone(),
            http,
            ingress,
            options.people_port.unwrap_or(http.port()),
        )
        .await;
        // A proxy that is already serving was adopted. Its backends keep running even if startup fails.
        let serves = supervisor.served().borrow().is_some();
        if started.is_err() && !serves {
            supervisor.shutdown().await;
        }
        started
    }

    #[allow(clippy::too_many_arguments)]
    async fn start_behind(
        mesh: Option<(Cluster, TcpListener)>,
        folder: DataDir,
        data: PathBuf,
        network: Arc<Network>,
        tag: &str,
        run_dir: &Path,
        program: SealedExe,
        supervisor: Arc<Supervisor>,
        http: SocketAddr,
        mut ingress: Ingress,
        people_port: u16,
    ) -> anyhow::Result<Node> {
        let node = folder.node;
        let vault = match &mesh {
            None => Some(Vault::new(Keyring::open(&keyring_dir(&data))?.own_cluster_key()?)),
            Some((cluster, _)) if cluster.is_server() => Some(Vault::new(cluster.keyring.cluster_key()?)),
            Some(_) => None,
        };
        let (ground, name) = match &mesh {
            None => {
                let raft = raft::open(raft::Config::new(data.join("raft"))).await?;
                let name = register(&raft, node, &data).await?;
                (StateSource::Server(raft), name)
            }
            Some((cluster, _)) if !cluster.is_server() => {
                (StateSource::Worker(Link::open(cluster.clone(), &data, run_dir)?), cluster.settings().name)
            }
            Some((cluster, _)) => {
                let raft = raft::open(cluster.store_config(data.join("raft")).await?).await?;
                cluster.store_is_made()?;
                (StateSource::Server(raft), cluster.settings().name)
            }
        };
        let images = {
            let root = data.join("images");
            tokio::task::spawn_blocking(move || images::Store::open(&root)).await??
        };
        let inside = supervisor.inside().map(|at| network::Inside { tcp: at.tcp, names: at.names });
        network.set_inside(inside).await?;
        let answers_names = inside.is_some_and(|at| at.names.is_some());
        let mut warnings: Vec<String> =
            network.diagnose().await.unwrap_or_default().into_iter().map(|w| w.message).collect();
        if !answers_names {
            warnings.push(NO_NAMES.to_owned());
        }
        let egress = Arc::new(Egress::new(network.clone(), ground.clone()));
        let bridge = Bridge {
            network: network.clone(),
            egress: egress.clone(),
            proxy: supervisor.clone(),
            answers_names,
        };
        let mut config = runtime::Config::new(data.clone(), tag, Arc::new(bridge));
        config.run_dir = run_dir.join("containers");
        config.exe = Some(program.clone());
        let runtime = Runtime::open(config).await?;
        let leases = Leases::default();
        let (mut containers, ends) =
            containers::Host::new(runtime.clone(), images.clone(), open_volumes(&data, node), leases.clone());
        let shared = mesh.as_ref().map(|(cluster, _)| Images {
            node,
            store: images.clone(),
            ground: ground.clone(),
            dialer: cluster.dialer.clone(),
            fresh: Default::default(),
            grants: Default::default(),
        });
        if let Some(shared) = &shared {
            containers = containers.with_source(Arc::new(shared.clone()));
        }
        containers =
            containers.with_secrets(Arc::new(Opener { node, ground: ground.clone(), vault: vault.clone() }));
        let adopted = containers.adopt().await;
        network
            .sweep(&adopted.iter().map(|found| format!("{}.{}", found.instance, found.attempt)).collect())
            .await?;

        let (mut tasks, failures) = Tasks::new();
        warnings.append(&mut ingress.warnings);
        let ingress_status = ingress.status.subscribe();
        let https_port = ingress_status.borrow().https_port;
        ingress.spawn(&mut tasks, &ground, vault.clone(), node);
        let assignments = ground.assignments(node, agent::acted(&data.join("acted")), &mut tasks);
        spawn_volumes(&mut tasks, containers.clone(), assignments.clone());
        crate::instances::leases::spawn(
            &mut tasks,
            ground.clone(),
            node,
            containers.clone(),
            leases.clone(),
            assignments.clone(),
        );
        let sink = Reports { ground: ground.clone(), node, name: name.clone() };
        let (agent, work) = agent::spawn(
            agent::Config { acted_file: data.join("acted"), drain: DRAIN },
            Arc::new(containers.clone()),
            Arc::new(ProxyGate(supervisor.clone())),
            sink,
            adopted,
            assignments,
            ends,
            leases.watch(),
            tasks.shutdown.clone(),
        );
        tasks.spawn("agent", Policy::Essential, async move {
            work.await;
            Ok(())
        });
        spawn_proxy_weight(&mut tasks, &runtime, supervisor.clone());
        egress.spawn(&mut tasks);
        spawn_firewall(&mut tasks, network.clone(), &warnings);
        let served = spawn_served(&mut tasks, network.clone());
        ground.spawn_routes(&mut tasks, node, agent.clone(), supervisor.clone(), served, HEARD_WITHIN);
        let socket = data.join("api.sock");
        let host = LocalHost {
            containers: containers.clone(),
            images,
            node,
            ground: ground.clone(),
            supervisor: supervisor.clone(),
            started: std::time::SystemTime::now(),
            fresh: shared.as_ref().map(|shared| shared.fresh.clone()).unwrap_or_default(),
            data_dir: data.clone(),
            http_port: people_port,
            usage: Default::default(),
            ingress: ingress_status,
            git: crate::git::Receiver::new(data.join("git")),
            program: program.path().to_path_buf(),
        };
        let (cluster, listener) = mesh.unzip();
        crate::serve::git::spawn(&mut tasks, &host, vault.as_ref(), cluster.as_ref());
        crate::health::spawn(&mut tasks, &host, &runtime, cluster.as_ref());
        crate::health::staging::spawn(&mut tasks, &host);
        crate::metrics::usage::spawn(&mut tasks, &host, cluster.as_ref());
        let mesh = cluster.as_ref().zip(listener);
        let ledger = Ledger::default();
        match &ground {
            StateSource::Server(raft) => {
                let server = leader::Server {
                    raft: raft.clone(),
                    vault: vault.clone().expect("every server has the cluster key"),
                    usage: host.usage.clone(),
                    ledger: ledger.clone(),
                    has_local_ca: host.ingress.borrow().has_local_ca,
                };
                leader::spawn_server_loops(&mut tasks, server);
                if let Some((cluster, shared)) = cluster.as_ref().zip(shared.clone()) {
                    leader::spawn_cluster_loops(&mut tasks, raft, cluster.peers(), Arc::new(shared));
                }
                spawn_api(&mut tasks, raft, host, shared, vault, &data, &socket, node, mesh)?;
                if let Some(cluster) = &cluster {
                    cluster.spawn_server(&mut tasks, raft);
                }
            }
            StateSource::Worker(link) => {
                let (cluster, listener) = mesh.context("a worker has a cluster")?;
                let shared = shared.context("a worker has a cluster")?;
                spawn_worker_api(&mut tasks, host, shared, cluster, listener);
                link.spawn(&mut tasks);
            }
        }
        let (counts, heartbeats) = match &cluster {
            Some(cluster) => (cluster.counts.clone(), cluster.heartbeats.clone()),
            None => Default::default(),
        };
        let server = ground.store().map(|raft| (raft.clone(), heartbeats, ledger));
        counts::spawn(&mut tasks, node, supervisor.clone(), counts, server);
        if let Some(cluster) = &cluster {
            cluster.spawn_proxy_identity(&mut tasks, supervisor.clone());
        }
        let parts = Parts {
            ground,
            cluster,
            agent,
            containers,
            runtime,
            network,
            supervisor,
            socket: socket.clone(),
            run_dir: run_dir.to_owned(),
            node,
            _folder: folder,
        };
        Ok(Node { parts, tasks, failures, socket, http, https_port, warnings })
    }
}

/// The warning shown when containers have no internal DNS.
const NO_NAMES: &str = "containers cannot resolve APP.internal names: could not bind a port on their gateway; \
 check the proxy's log and restart the node";

/// Opens the data directory, and rejects one that does not match `options.part`.
fn open_folder(options: &Options) -> anyhow::Result<DataDir> {
    let dir = options.data_dir.display();
    match (&options.part, Settings::is_there(&options.data_dir)) {
        (Part::Alone { .. }, true) => anyhow::bail!(
            "{dir} belongs to a cluster node: run it with `nodectl node run`, or choose \
             another directory with --data-dir"
        ),
        (Part::Member, false) => anyhow::bail!(
            "{dir} is not a cluster node's data directory: create a cluster with `nodectl \
             init`, or join one with `nodectl join`"
        ),
        _ => Ok(DataDir::open(&options.data_dir)?),
    }
}

impl Parts {
    /// Returns the node's role in its cluster, once it has one or the wait is over. `None` for a standalone node.
    async fn standing(&self) -> Option<Standing> {
        let cluster = self.cluster.as_ref()?;
        let (role, is_first) = match &self.ground {
            StateSource::Server(raft) => self.standing_of_server(raft).await,
            StateSource::Worker(link) => {
                let mut held = link.held();
                let told = async {
                    link.registered.cancelled().await;
                    held.wait_for(|held| held.table.node.is_some()).await.is_ok()
                };
                let role = match tokio::time::timeout(SETTLE, told).await {
                    Ok(_) => "worker",
                    Err(_) => "worker (no server has accepted it yet; it runs its last known instances)",
                };
                (role.to_owned(), false)
            }
        };
        let settings = cluster.settings();
        Some(Standing {
            name: settings.name,
            zone: settings.zone,
            advertise: settings.advertise,
            role,
            is_first,
        })
    }

    async fn standing_of_server(&self, raft: &raft::Handle) -> (String, bool) {
        // A new server that hears a leader may need long to copy the state. Any other wait is brief, since
        // there may be no quorum.
        let started_at = std::time::Instant::now();
        let mut patience = SETTLE;
        while membership::awaits_own_vote(raft) && started_at.elapsed() < patience {
            let metrics = raft.metrics();
            if metrics.leader.is_some() && !metrics.voters.contains(&metrics.raft_id) {
                patience = VOTE_WITHIN.min(started_at.elapsed() + SETTLE);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }

        let is_known = !membership::awaits_own_vote(raft);
        let figures = raft.metrics();
        let place = figures.voters.iter().position(|id| *id == figures.raft_id);
        let is_witness = raft.view().state.nodes.get(&self.node).is_some_and(|node| node.witness);
        let role = match place {
            Some(place) if is_witness => {
                format!("a witness, voter {} of {}: it runs nothing", place + 1, figures.voters.len())
            }
            Some(place) => format!("voter {} of {}", place + 1, figures.voters.len()),
            None if is_known => "server (others vote; it does when it is needed)".to_owned(),
            None if figures.leader.is_some() => "server (still catching up; it does not vote yet)".to_owned(),
            None => "server (not taken in yet: no leader has been heard)".to_owned(),
        };
        (role, figures.voters.len() == 1 && raft.view().state.nodes.len() <= 1)
    }

    /// Waits until the previous workloads are running again or have failed to.
    async fn settled(&self) {
        match &self.ground {
            StateSource::Server(_) => self.agent.clone().settled().await,
            // It may take a long time for a server to receive the worker's reports.
            StateSource::Worker(_) => self.agent.clone().stepped().await,
        }
        let serves = async {
            while self.ground.is_settling(self.node) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            let mut served = self.supervisor.served();
            match &self.ground {
                StateSource::Server(raft) => {
                    let version = project::view_version(&raft.view().state);
                    let arrived =
                        |at: &Option<ViewVersion>| at.is_some_and(|at| at.incarnation == version.incarnation);
                    let _ = served.wait_for(arrived).await;
                }
                StateSource::Worker(_) => drop(served.wait_for(Option::is_some).await),
            }
        };
        let _ = tokio::time::timeout(SETTLE, serves).await;
    }

    /// Shuts down after a node failure. As after a kill, the containers and the proxy keep serving, and the
    /// next start adopts them. Returns a message with the cause and the remedy.
    async fn abandon(self, failure: &str) -> String {
        let _ = std::fs::remove_file(&self.socket);
        let cause = self.ground.failure();
        // A shutdown error would only repeat the cause reported below.
        self.ground.shutdown().await;
        let what = match cause {
            Some(cause) if raft::is_full(&cause) => "its disk is full: free some space".to_owned(),
            Some(cause) => format!("its store cannot be written ({cause}): check its disk"),
            None => failure.to_owned(),
        };
        format!(
            "the node must stop, {what}\n  its instances keep serving; restart the node to manage them again"
        )
    }

    /// Stops only the node. Its workloads keep running as after `kill -9`, but no operation is cut short.
    async fn leave(self) {
        let _ = std::fs::remove_file(&self.socket);
        self.ground.shutdown().await;
    }

    /// Stops everything in order: new work, new requests, containers, then the network.
    async fn stop(self, tasks: &mut Tasks) {
        tasks.shutdown.cancel();
        let Parts { ground, agent: _, containers, runtime, network, supervisor, socket, run_dir, .. } = self;
        let _ = std::fs::remove_file(&socket);
        waited_for("in-flight requests", supervisor.shutdown()).await;
        waited_for("containers to stop", containers.stop_all()).await;
        if let StateSource::Worker(link) = &ground {
            link.session.release();
        }
        waited_for("stopped containers to be cleaned up", runtime.close()).await;
        if let Err(error) = waited_for("the containers' network to be removed", network.close()).await {
            tracing::warn!(%error, "could not fully clean up the container network");
        }
        waited_for("the store to be closed", ground.shutdown()).await;
        // Remove stale runtime records. A container that failed to stop keeps its own directory.
        for room in ["network", "proxy"] {
            let _ = std::fs::remove_dir_all(run_dir.join(room));
        }
        run_dir::remove(&run_dir);
    }
}
