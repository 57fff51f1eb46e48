//! Starts a node's network, proxy and API, and the loops that maintain them.

use crate::agent;
use crate::agent::containers;
use crate::background::{Policy, Tasks};
use crate::member::Cluster;
use crate::model::command::{Action, NodeFacts};
use crate::model::ids::{NodeId, NodeName, RaftId, Zone};
use crate::proxy::Supervisor;
use crate::runtime::network::{self, Network};
use crate::runtime::volumes::Volumes;
use crate::runtime::{Runtime, SealedExe};
use crate::serve::cluster_host::ClusterHost;
use crate::serve::local_host::LocalHost;
use crate::setup::machine;
use crate::state::source::Served;
use crate::storage::images::Images;
use crate::vault::Vault;
use crate::{api, clock, proxy, raft};
use anyhow::Context;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(super) async fn open_network(
    addressing: network::Addressing,
    tag: &str,
    run_dir: &Path,
    data: &Path,
    people_port: u16,
) -> anyhow::Result<Network> {
    let config = network::Config {
        tag: tag.to_owned(),
        run_dir: run_dir.join("network"),
        state_dir: data.to_owned(),
        allowed_gateway_ports: Vec::new(),
        addressing,
        // Other nodes may serve clients on the standard ports even if this one does not.
        people_ports: vec![80, 443, people_port],
        // The proxy's default ports, used unless they are taken. Setting them now keeps redirecting existing
        // connections and those made during startup.
        inside: Some(network::Inside {
            tcp: proxy::INSIDE_PORT,
            names: Some((proxy::NAMES_PORT, proxy::NAMES_PORT)),
        }),
    };
    Ok(Network::open(config).await?)
}

/// Keeps the firewall's lists of app services and cluster members current. Send updates to the returned
/// channel.
pub(super) fn spawn_served(tasks: &mut Tasks, network: Arc<Network>) -> watch::Sender<Option<Served>> {
    let (sender, mut served) = watch::channel(None);
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("served", Policy::Finite, async move {
        loop {
            tokio::select! {
                changed = served.changed() => if changed.is_err() { return Ok(()) },
                () = shutdown.cancelled() => return Ok(()),
            }
            let newest: Option<Served> = served.borrow_and_update().clone();
            let Some(newest) = newest else { continue };
            let written = network.set_members(newest.members).await;
            if let Err(error) = written.and(network.set_served(newest.places).await) {
                tracing::warn!(%error, "could not update the firewall; containers may be unable to reach new services");
                // Retry, with a newer value if one has arrived.
                tokio::time::sleep(Duration::from_secs(1)).await;
                served.mark_changed();
            }
        }
    });
    sender
}

pub(super) async fn start_proxy(
    http: SocketAddr,
    hop: Vec<SocketAddr>,
    gateway: std::net::IpAddr,
    limits: proxy::Limits,
    run_dir: &Path,
    program: &SealedExe,
) -> anyhow::Result<Supervisor> {
    let config = proxy::Config {
        run_dir: run_dir.join("proxy"),
        program: program.path().to_path_buf(),
        http: vec![http],
        hop,
        inside: Some(gateway),
        uid: proxy::DEFAULT_UID,
        workers: 0,
        limits,
    };
    Ok(Supervisor::start_or_adopt(config).await?)
}

/// Initializes the cluster on the first start, and registers this node on every start.
pub(super) async fn register(
    raft: &raft::Handle,
    node: crate::model::ids::NodeId,
    data: &Path,
) -> anyhow::Result<String> {
    let state = raft.view().state;
    if state.cluster_id == 0 {
        raft.propose(
            "node",
            Action::InitCluster { cluster_id: clock::random_u128(), timing: Default::default() },
        )
        .await?;
    }
    let name = match state.nodes.get(&node) {
        Some(known) => known.name.clone(),
        None => NodeName::new(&machine::host_name())?,
    };
    let facts = NodeFacts {
        id: node,
        name: name.clone(),
        zone: Zone::new("local")?,
        pool: String::new(),
        labels: Default::default(),
        capacity: machine::capacity(data),
        platform: machine::platform(),
        version: crate::upgrade::reported_version(),
        addresses: Vec::new(),
        hops: Vec::new(),
        witness: false,
        raft_id: Some(RaftId(raft.metrics().raft_id)),
    };
    raft.propose("node", Action::RegisterNode(facts)).await?;
    if let Some(level) = raft.view().state.next_feature_level() {
        raft.propose("node", Action::RaiseFeatureLevel { level }).await?;
    }
    Ok(name.to_string())
}

/// Maintains the firewall rules. Without this task the node keeps serving, but an external change to the
/// host's firewall may disconnect its containers.
pub(super) fn spawn_firewall(tasks: &mut Tasks, network: Arc<Network>, told: &[String]) {
    let (shutdown, told) = (tasks.shutdown.clone(), told.iter().cloned().collect());
    tasks.spawn("firewall", Policy::Finite, async move {
        let keep = network.keep(told, |message| tracing::warn!("{message}"));
        tokio::select! {
            kept = keep => Ok(kept?),
            () = shutdown.cancelled() => Ok(()),
        }
    });
}

/// Keeps the proxy in its high-weight cgroup, also after the proxy has been replaced.
pub(super) fn spawn_proxy_weight(tasks: &mut Tasks, runtime: &Runtime, proxy: Arc<Supervisor>) {
    let (runtime, shutdown) = (runtime.clone(), tasks.shutdown.clone());
    tasks.spawn("proxy-weight", Policy::Finite, async move {
        let mut placed = None;
        loop {
            tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(1)) => {}
            () = shutdown.cancelled() => return Ok(()),
            }
            let Some(pid) = proxy.pid().filter(|pid| placed != Some(*pid)) else { continue };
            let runtime = runtime.clone();
            // Fails until the first container has created the node's cgroup.
            if tokio::task::spawn_blocking(move || runtime.prioritize_proxy(pid)).await?.is_ok() {
                placed = Some(pid);
            }
        }
    });
}

/// Must precede the agent, which advances the `acted` file.
pub(super) fn open_volumes(data_dir: &Path, node: NodeId) -> Volumes {
    let volumes = Volumes::new(data_dir, node);
    let acted = agent::acted(&data_dir.join("acted"));
    // A node must start on a full disk too.
    if let Err(error) = volumes.begin_ledger(acted.index, clock::now()) {
        tracing::warn!(%error, "could not create the volume ledger");
    }
    volumes
}

/// Reconciles the volume directories with the cluster.
pub(super) fn spawn_volumes(
    tasks: &mut Tasks,
    host: containers::Host,
    assignments: watch::Receiver<crate::model::project::Assignments>,
) {
    let shutdown = tasks.shutdown.clone();
    tasks.spawn("volumes", Policy::Essential, async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = agent::volumes::keep(host, assignments) => {}
        }
        Ok(())
    });
}

/// Serves the API that servers call on a worker: instance logs, exec and blobs.
pub(super) fn spawn_worker_api(
    tasks: &mut Tasks,
    host: LocalHost,
    images: Images,
    cluster: &Cluster,
    listener: TcpListener,
) {
    let (shutdown, stopping) = (tasks.shutdown.clone(), CancellationToken::new());
    let places = vec![cluster.accept_at_worker(listener, shutdown.clone())];
    let blobs = api::Blobs::server(images.store.clone(), Arc::new(images));
    let upgrades = crate::upgrade::Service::server(host.node, &host.data_dir, None, None);
    let routes = api::worker_routes(Arc::new(host), &stopping).add_service(blobs).add_service(upgrades);
    tasks.spawn("api", Policy::Essential, async move {
        api::serve(routes, places, stopping, shutdown.cancelled_owned()).await?;
        Ok(())
    });
}

#[allow(clippy::too_many_arguments)]
pub(super) fn spawn_api(
    tasks: &mut Tasks,
    raft: &raft::Handle,
    host: LocalHost,
    shared: Option<Images>,
    vault: Option<Vault>,
    data: &Path,
    socket: &Path,
    node: NodeId,
    mesh: Option<(&Cluster, TcpListener)>,
) -> anyhow::Result<()> {
    let listener =
        bind_socket(data, "api.sock").with_context(|| format!("could not listen on {}", socket.display()))?;
    let machine = Arc::new(host);
    let mut deps = api::Deps {
        store: Arc::new(raft.clone()),
        machine: machine.clone(),
        host: machine.clone(),
        upload_dir: data.join("uploads"),
        vault,
        gatekeeper: None,
        heartbeats: Default::default(),
        node: Some(node),
        dialer: None,
    };
    let mut places = vec![api::ApiListener::Unix(listener)];
    let mut blobs = None;
    if let Some(((cluster, listener), images)) = mesh.zip(shared) {
        blobs = Some(api::Blobs::server(images.store.clone(), Arc::new(images.clone())));
        deps.host = Arc::new(ClusterHost::new(machine, images, raft.clone(), cluster.dialer.clone()));
        deps.heartbeats = cluster.heartbeats.clone();
        deps.dialer = Some(cluster.dialer.clone());
        deps.gatekeeper = Some(cluster.gatekeeper()?);
        places.push(cluster.accept(listener, raft, tasks.shutdown.clone()));
    }
    let (shutdown, stopping) = (tasks.shutdown.clone(), CancellationToken::new());
    let upgrades = crate::upgrade::Service::server(node, data, Some(raft.clone()), deps.dialer.clone());
    let (routes, authorizer) = api::supervised_routes(deps, stopping.clone(), tasks)?;
    let mut routes = routes.add_service(upgrades);
    if let Some(blobs) = blobs {
        routes = routes.add_service(raft::Service::new(raft.clone())).add_service(blobs);
    }
    tasks.spawn("api", Policy::Essential, async move {
        api::serve_with(routes, Some(authorizer), places, stopping, shutdown.cancelled_owned()).await?;
        Ok(())
    });
    Ok(())
}

/// Binds a socket that only its owner may open. Binds through a descriptor of the directory, because a socket
/// path is limited to 107 bytes and the data directory's path may be longer.
pub(super) fn bind_socket(folder: &Path, name: &str) -> std::io::Result<tokio::net::UnixListener> {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;
    let dir = std::fs::File::open(folder)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()));
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = std::os::unix::net::UnixListener::bind(&path)?;
    // The directory is 0700, so no other user can connect before the mode is set.
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(listener)
}
