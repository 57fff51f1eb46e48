//! Serves the API and the SSH port, and gives the API its access to instances and images.

mod cluster_host;
mod exec;
mod git;
mod local_calls;
pub(crate) mod local_host;
mod own_leave;
pub(crate) mod shared_socket;

use crate::member::Cluster;
use crate::member::identity::WithSession;
use crate::member::keys::NodeKeys;
use crate::run::{Context, SOCKET_NAME};
use crate::state::proxy_progress::ProxyProgress;
use crate::state::source::StateSource;
use crate::storage::ImageStorage;
use crate::storage::budget::{Budget, Stores};
use crate::storage::built_in::{self, BuiltInStore};
use crate::storage::images::Images;
use anyhow::Context as _;
use cluster_host::ClusterHost;
use local_host::LocalHost;
use nodectl_agent::containers;
use nodectl_api::IngressStatus;
use nodectl_base::background::{Policy, Tasks};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The API's access to this node. `http_port` is the port in the addresses that users are shown.
pub(crate) fn create_host(
    context: &Context,
    containers: containers::Host,
    images: &ImageStorage,
    ingress: watch::Receiver<IngressStatus>,
    proxy_progress: ProxyProgress,
    http_port: u16,
) -> LocalHost {
    let fresh = images.shared.as_ref().map(|shared| shared.fresh.clone()).unwrap_or_default();
    let logs = Arc::new(nodectl_logs::Archive::new(&context.data_dir, nodectl_base::clock::now().unix_ms));
    let usage = nodectl_controller::usage::History::stored_in(context.data_dir.join("history"));
    let stores = Stores { volumes: containers.volumes().clone(), logs: logs.clone(), history: usage.store() };

    LocalHost {
        drills: crate::storage::drills::Drills::new(containers.clone()),
        standbys: Default::default(),
        moves: Default::default(),
        containers,
        images: images.local.clone(),
        node: context.node,
        state_source: context.state_source.clone(),
        supervisor: context.supervisor.clone(),
        proxy_progress,
        floating: crate::network::floating::Floating::new(context),
        started: std::time::SystemTime::now(),
        budget: Budget::new(context, &images.local, fresh.clone(), stores),
        fresh,
        data_dir: context.data_dir.clone(),
        http_port,
        logs,
        usage,
        ingress,
        git: nodectl_api::git::Receiver::new(context.data_dir.join("git")),
        program: context.program.path().to_path_buf(),
    }
}

/// Starts the SSH port and the API. `shared` and `mesh_listener` are `None` for a standalone node.
pub(crate) fn spawn(
    tasks: &mut Tasks,
    context: &Context,
    host: LocalHost,
    shared: Option<Images>,
    mesh_listener: Option<TcpListener>,
    is_service: bool,
) -> anyhow::Result<()> {
    git::spawn(tasks, &host, context.vault.as_ref(), context.cluster.as_ref());

    let mesh = context.cluster.as_ref().zip(mesh_listener);
    match &context.state_source {
        StateSource::Server(raft) => spawn_server_api(tasks, context, raft, host, shared, mesh, is_service),
        StateSource::Worker(link) => {
            let ((cluster, listener), images) = mesh.zip(shared).context("a worker has a cluster")?;
            spawn_worker_api(tasks, context, host, images, cluster, listener);
            // A worker must start on a full disk too.
            match bind_socket(&context.data_dir, nodectl_model::cluster::own_leave::SOCKET_NAME) {
                Ok(socket) => {
                    own_leave::spawn(tasks, socket, cluster.clone(), WithSession(link.session.current))
                }
                Err(error) => tracing::warn!(%error, "could not create the socket for `nodectl node leave`"),
            }
            Ok(())
        }
    }
}

/// Serves the API that servers call on a worker: instance logs, exec and blobs.
fn spawn_worker_api(
    tasks: &mut Tasks,
    context: &Context,
    host: LocalHost,
    images: Images,
    cluster: &Cluster,
    listener: TcpListener,
) {
    let (shutdown, stopping) = (tasks.shutdown.clone(), CancellationToken::new());
    let listeners = vec![cluster.accept_at_worker(listener, shutdown.clone())];
    let blobs = nodectl_api::Blobs::server(images.store.clone(), Arc::new(images));
    let upgrades = crate::upgrade::Service::new(host.node, &host.data_dir, None, None);
    let budget = host.budget.clone();
    let routes = upgrades.add_to(nodectl_api::worker_routes(Arc::new(host), &stopping).add_service(blobs));
    let routes = routes.add_service(NodeKeys::of(context, cluster).server());
    let routes = routes.add_service(spawn_built_in_store(tasks, context, cluster, budget).server());

    tasks.spawn("api", Policy::Essential, async move {
        nodectl_api::serve(routes, None, listeners, stopping, shutdown.cancelled_owned()).await?;
        Ok(())
    });
}

/// Serves the whole API on the local socket and, in a cluster, on the mesh.
fn spawn_server_api(
    tasks: &mut Tasks,
    context: &Context,
    raft: &nodectl_raft::Handle,
    host: LocalHost,
    shared: Option<Images>,
    mesh: Option<(&Cluster, TcpListener)>,
    is_service: bool,
) -> anyhow::Result<()> {
    let (node, data_dir) = (context.node, &context.data_dir);
    let listener = bind_socket(data_dir, SOCKET_NAME)
        .with_context(|| format!("could not listen on {}", context.socket().display()))?;

    let budget = host.budget.clone();
    let machine = Arc::new(host);
    let mut deps = nodectl_api::Deps {
        store: Arc::new(raft.clone()),
        machine: machine.clone(),
        host: machine.clone(),
        upload_dir: data_dir.join("uploads"),
        vault: context.vault.clone(),
        gatekeeper: None,
        heartbeats: Default::default(),
        node: Some(node),
        dialer: None,
    };
    let (for_others, socket_file) = match (is_service, &context.cluster) {
        (true, _) => shared_socket::bind_for_group().unzip(),
        (false, None) => shared_socket::bind_for_invoking_user(&context.socket()).unzip(),
        (false, Some(_)) => (None, None),
    };
    let mut listeners = vec![nodectl_api::ApiListener::Unix(listener)];
    listeners.extend(for_others.map(nodectl_api::ApiListener::Unix));
    let mut blobs = None;
    if let Some(((cluster, listener), images)) = mesh.zip(shared) {
        blobs = Some(nodectl_api::Blobs::server(images.store.clone(), Arc::new(images.clone())));
        deps.host = Arc::new(ClusterHost::new(machine, images, raft.clone(), cluster.clone()));
        deps.heartbeats = cluster.heartbeats.clone();
        deps.dialer = Some(cluster.dialer.clone());
        deps.gatekeeper = Some(cluster.gatekeeper()?);
        listeners.push(cluster.accept(listener, raft, tasks.shutdown.clone()));
    }

    let (shutdown, stopping) = (tasks.shutdown.clone(), CancellationToken::new());
    let upgrades = crate::upgrade::Service::new(node, data_dir, Some(raft.clone()), deps.dialer.clone());
    let uncordon = crate::upgrade::uncordon_after_reboot(raft.clone(), node, data_dir.clone());
    tasks.spawn_until_shutdown("uncordon", Policy::Finite, uncordon);
    let (routes, authorizer) =
        nodectl_api::server_routes(deps, Some(upgrades.clone()), stopping.clone(), tasks)?;
    let mut routes = upgrades.add_to(routes);
    if let Some(blobs) = blobs {
        routes = routes.add_service(nodectl_raft::Service::new(raft.clone())).add_service(blobs);
    }
    if let Some(cluster) = &context.cluster {
        routes = routes.add_service(NodeKeys::of(context, cluster).server());
        routes = routes.add_service(spawn_built_in_store(tasks, context, cluster, budget).server());
    }

    tasks.spawn("api", Policy::Essential, async move {
        let _socket_file = socket_file;
        nodectl_api::serve(routes, Some(authorizer), listeners, stopping, shutdown.cancelled_owned()).await?;
        Ok(())
    });
    Ok(())
}

fn spawn_built_in_store(
    tasks: &mut Tasks,
    context: &Context,
    cluster: &Cluster,
    budget: Arc<Budget>,
) -> BuiltInStore {
    let store = BuiltInStore::new(context, cluster, budget);
    // A node must start on a full disk too.
    match bind_socket(&context.data_dir, built_in::SOCKET_NAME) {
        Ok(socket) => store.spawn(tasks, socket),
        Err(error) => tracing::warn!(%error, "could not create the socket of the built-in backup store"),
    }
    store
}

/// Binds a socket that only its owner may open. Binds through a descriptor of the directory, because a socket
/// path is limited to 107 bytes and the data directory's path may be longer.
fn bind_socket(directory: &Path, name: &str) -> std::io::Result<tokio::net::UnixListener> {
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;
    let dir = std::fs::File::open(directory)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", dir.as_raw_fd()));
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let listener = loop {
        match std::os::unix::net::UnixListener::bind(&path) {
            // The socket is the only file that a start must create.
            Err(error)
                if error.kind() == std::io::ErrorKind::StorageFull
                    && nodectl_agent::disk::reserve::release_inode(directory) => {}
            bound => break bound?,
        }
    };
    // The directory is 0700, so no other user can connect before the mode is set.
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    tokio::net::UnixListener::from_std(listener)
}
