//! Starts a node, step by step. Each step's details are in the module of its subject.

use super::{Context, Node, Options, Part, Up, run_dir, systemd};
use crate::instances::Instances;
use crate::member::Cluster;
use crate::member::keys::NodeKeys;
use crate::network::direct::DirectPaths;
use crate::network::frontend::Frontend;
use crate::serve::local_host::LocalHost;
use crate::setup::data_dir::DataDir;
use crate::setup::enrol::keyring_dir;
use crate::setup::settings::Settings;
use crate::state::fallback::{self, Projection};
use crate::state::source::StateSource;
use crate::storage::ImageStorage;
use crate::{health, keys, metrics, network, serve, state, trial};
use anyhow::Context as _;
use nodectl_base::background::{Policy, Tasks};
use nodectl_controller::counts::Ledger;
use nodectl_controller::leader;
use nodectl_controller::vault::Vault;
use nodectl_pki::Keyring;
use nodectl_runtime::SealedExe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};

/// A node whose tasks are running.
pub(super) struct Started {
    pub node: Node,
    pub tasks: Tasks,
    /// Receives the first failure of an essential task.
    pub failures: mpsc::Receiver<String>,
    /// Lacks the node's standing, which is known only later.
    pub up: Up,
}

/// The resources of the host that a node claims before it opens its state.
struct Claimed {
    data_dir: DataDir,
    run_dir: PathBuf,
    program: SealedExe,
    cluster: Option<Cluster>,
    mesh_listener: Option<TcpListener>,
    frontend: Frontend,
    /// The keyring, if it is wrapped.
    unlocked: Option<Keyring>,
}

/// A node's locked data directory, with access to its keys.
pub(super) struct Opened {
    data_dir: DataDir,
    /// The keyring, if it is wrapped.
    unlocked: Option<Keyring>,
}

/// Takes the data directory, and waits for the key service if the node has one.
///
/// # Cancel safety
/// Nothing on the host has been touched yet.
pub(super) async fn open(options: &Options) -> anyhow::Result<Opened> {
    trial::check_same_mode(&options.data_dir)?;
    if nodectl_base::trial::is_enabled() {
        anyhow::ensure!(!options.leave_running, "a node in trial mode cannot run as a service");
        trial::check_user()?;
    } else if nix::unistd::geteuid().is_root() {
        nodectl_runtime::host::preflight::check_privileges()?;
    } else {
        anyhow::bail!(
            "a node needs root for its containers (namespaces, mounts, control groups): try again with sudo, \
             or try static sites without root with `nodectl dev --trial`"
        );
    }

    let data_dir = open_data_dir(options)?;
    remove_dead_layers(&data_dir).await?;
    let unlocked = keys::wait_and_unlock(&data_dir.path, systemd::report_waiting_for_keys).await?;
    data_dir.mark_keys(unlocked.is_some())?;
    if unlocked.is_some() {
        systemd::clear_status();
        // A core dump would put the keys on the disk. Children are dumpable again after their exec.
        rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    }
    Ok(Opened { data_dir, unlocked })
}

pub(super) async fn start(options: &Options, opened: Opened) -> anyhow::Result<Started> {
    let claimed = claim_host(options, opened).await?;
    let supervisor = claimed.frontend.supervisor.clone();

    let started = start_services(options, claimed).await;
    // A proxy that is already serving was adopted. Its backends keep running even if startup fails.
    let is_serving = supervisor.served().borrow().is_some();
    if started.is_err() && !is_serving {
        supervisor.shutdown().await;
    }
    started
}

/// Takes the directories and ports first, because one that is in use is the most common failure.
async fn claim_host(options: &Options, opened: Opened) -> anyhow::Result<Claimed> {
    let Opened { data_dir, unlocked } = opened;
    let (cluster, mesh_listener) = match options.part {
        Part::Alone { .. } => (None, None),
        Part::Member => {
            let keyring = open_keyring(&data_dir.path, unlocked.clone())?;
            let cluster = Cluster::open(&data_dir.path, data_dir.node, keyring)?;
            let settings = cluster.settings();
            trial::check_addresses(&[settings.listen, settings.hop, settings.advertise])?;
            let listener = cluster.listen().await?;
            (Some(cluster), Some(listener))
        }
    };
    let run_dir = run_dir::make(&data_dir)?;
    let program = crate::upgrade::program_for_children(&data_dir.path)
        .context("could not make a sealed copy of this program")?;

    let frontend = Frontend::open(options, cluster.as_ref(), &data_dir, &run_dir, &program).await;
    match frontend {
        Ok(frontend) => {
            Ok(Claimed { data_dir, run_dir, program, cluster, mesh_listener, frontend, unlocked })
        }
        Err(error) => {
            run_dir::remove(&run_dir);
            data_dir.withdraw();
            Err(error)
        }
    }
}

async fn start_services(options: &Options, claimed: Claimed) -> anyhow::Result<Started> {
    let Claimed { data_dir, run_dir, program, cluster, mesh_listener, frontend, unlocked } = claimed;
    let Frontend { network, supervisor, http, mut ingress } = frontend;

    let keyring = open_keyring(&data_dir.path, unlocked)?;
    let vault = open_vault(cluster.as_ref(), &keyring)?;
    let (state_source, name) = state::open(cluster.as_ref(), &data_dir, &run_dir, &keyring).await?;
    let (projections, fallback) = watch::channel(None);
    let context = Context {
        node: data_dir.node,
        name,
        tag: data_dir.tag(),
        data_dir: data_dir.path.clone(),
        run_dir,
        program,
        state_source,
        fallback,
        cluster,
        vault,
        direct: network.clone().map(|network| Arc::new(DirectPaths::new(network, supervisor.tables()))),
        network,
        supervisor,
    };

    let images = ImageStorage::open(&context).await?;
    let (bridge, mut warnings) = network::connect(&context).await?;
    let egress = bridge.as_ref().map(|bridge| bridge.egress.clone());
    let subnets = bridge.as_ref().and_then(|bridge| bridge.subnets.clone());
    let instances = Instances::adopt(&context, &images, bridge).await?;
    let (runtime, containers) = (instances.runtime.clone(), instances.containers.clone());

    let (mut tasks, failures) = Tasks::new();
    let ingress_status = ingress.status.subscribe();
    let https_port = ingress_status.borrow().https_port;
    warnings.append(&mut ingress.warnings);
    ingress.spawn(&mut tasks, &context);
    network::on_demand::spawn(&mut tasks, &context, http, ingress_status.borrow().has_local_ca);
    let agent_shutdown = tasks.shutdown.child_token();
    let agent = instances.spawn(&mut tasks, &context, agent_shutdown.clone());
    if let Some(egress) = egress {
        egress.spawn(&mut tasks);
    }
    if let Some(subnets) = subnets.clone() {
        subnets.spawn(&mut tasks);
    }
    let proxy_progress = network::spawn(&mut tasks, &context, &runtime, agent.clone(), &warnings);

    let public_port = options.people_port.unwrap_or(http.port());
    let host = serve::create_host(
        &context,
        containers.clone(),
        &images,
        ingress_status,
        proxy_progress,
        public_port,
    );
    let ledger = Ledger::default();
    let host_network = network::endpoints::HostNetwork::spawn(
        &mut tasks,
        context.network.clone(),
        subnets,
        &context.supervisor,
    );
    health::spawn(&mut tasks, &host, &runtime, host_network, context.cluster.as_ref());
    let floating = host.floating.clone();
    floating.spawn(&mut tasks);
    health::staging::spawn(&mut tasks, &host);
    host.budget.clone().spawn(&mut tasks, options.dev_https.is_some());
    let logs = host.logs.clone();
    crate::logs::spawn(&mut tasks, &context, logs.clone());
    metrics::spawn(&mut tasks, &context, &host, ledger.clone());
    spawn_leader_loops(&mut tasks, &context, &host, &images, ledger, http);
    serve::spawn(&mut tasks, &context, host, images.shared, mesh_listener, options.leave_running)?;
    spawn_membership(&mut tasks, &context, projections);

    let up = Up { socket: context.socket(), http, https_port, standing: None, warnings };
    let node =
        Node { context, agent, agent_shutdown, containers, runtime, floating, logs, _data_dir: data_dir };
    Ok(Started { node, tasks, failures, up })
}

/// Opens the data directory, and rejects one that does not match `options.part`.
fn open_data_dir(options: &Options) -> anyhow::Result<DataDir> {
    let dir = options.data_dir.display();
    if crate::setup::restore::is_unfinished(&options.data_dir) {
        anyhow::bail!(
            "{dir} holds an unfinished restore: run `nodectl cluster restore --from` again to finish it"
        );
    }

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

/// Comes before every other write, because those layers may be what fills the disk. Their data goes to the trash.
async fn remove_dead_layers(data_dir: &DataDir) -> anyhow::Result<()> {
    let path = data_dir.path.clone();
    let containers = run_dir::of(data_dir).join(run_dir::CONTAINERS);
    let remove = move || {
        nodectl_agent::layers::keep_dead_layers(&path, &containers);
        nodectl_runtime::remove_dead_layers(&path, &containers);
    };
    Ok(tokio::task::spawn_blocking(remove).await?)
}

fn open_keyring(data_dir: &Path, unlocked: Option<Keyring>) -> Result<Keyring, nodectl_pki::Error> {
    unlocked.map_or_else(|| Keyring::open(&keyring_dir(data_dir)), Ok)
}

/// `None` on a worker, which does not have the cluster key.
fn open_vault(cluster: Option<&Cluster>, keyring: &Keyring) -> anyhow::Result<Option<Vault>> {
    Ok(match cluster {
        None => Some(Vault::new(keyring.own_cluster_key()?)),
        Some(cluster) => cluster.keys.clone().map(Vault::of_server),
    })
}

/// Does nothing on a worker. The loops for jobs and uptests start with the API, whose calls they use.
fn spawn_leader_loops(
    tasks: &mut Tasks,
    context: &Context,
    host: &LocalHost,
    images: &ImageStorage,
    ledger: Ledger,
    proxy: std::net::SocketAddr,
) {
    let Some((raft, vault)) = context.state_source.store().zip(context.vault.clone()) else { return };

    let (usage, has_local_ca) = (host.usage.clone(), host.ingress.borrow().has_local_ca);
    leader::spawn_server_loops(
        tasks,
        leader::Server { raft: raft.clone(), vault, usage, ledger, has_local_ca, proxy },
    );

    if let Some((cluster, images)) = context.cluster.as_ref().zip(images.shared.clone()) {
        leader::spawn_cluster_loops(tasks, raft, cluster.peers(), Arc::new(images));
    }
}

/// Does nothing on a standalone node.
fn spawn_membership(
    tasks: &mut Tasks,
    context: &Context,
    projections: watch::Sender<Option<Arc<Projection>>>,
) {
    let Some(cluster) = &context.cluster else { return };
    match &context.state_source {
        StateSource::Server(raft) => {
            cluster.spawn_server(tasks, raft);
            let routes = fallback::follow(cluster.clone(), projections);
            tasks.spawn_until_shutdown("fallback routes", Policy::Essential, routes);
        }
        StateSource::Worker(link) => link.spawn(tasks),
    }
    if let Some((raft, keys)) = context.state_source.store().zip(cluster.keys.clone()) {
        leader::spawn_key_loop(tasks, raft, keys, Arc::new(NodeKeys::of(context, cluster)));
    }
    cluster.spawn_proxy_identity(tasks, context.supervisor.clone());
}
