//! The gRPC server. It translates between messages and the model, which makes the decisions.
//!
//! ```text
//!   CLI ──unix socket────▶ serve ────▶ Apps Instances Images Nodes Cluster Events
//!                                        │            │  (reflection, health)
//!                            Store ◀─────┴─────▶ Host
//!                     (nodectl_raft::Handle)      (the node module: images, runtime)
//! ```
//!
//! A change is parsed and resolved here, then proposed; `ClusterState::apply` decides whether it
//! is allowed. Watches read views of the state at their clients' pace:
//! a slow client skips views, it never queues them. Start with `public/workloads/apps.rs`.

mod auth;
mod exec;
mod host;
mod http;
mod listen;
mod middleware;
mod oidc;
mod on_first_use;
mod peer;
mod public;
mod quorum;
mod registration;
mod schema;
mod sensitive;
mod settings;
#[cfg(test)]
#[path = "../../tests/support/skipped.rs"]
mod skipped;
mod stream;
#[cfg(test)]
mod tests;
mod transaction;

pub use auth::authorizer::{Authorizer, catch_up};
pub use auth::table::{CallerKind, allowed};
pub use host::{
    ExecInput, ExecOutput, ExecRequest, ExecSession, Freed, Host, HostError, Image, Layer, Loaded, LogItem,
    LogLine, LogQuery, LogSource, LogStream, NodeCalls, NodeHandle, Progress, Secured, Step, TerminalSize,
    VolumeUsage,
};
pub use middleware::access::is_to_a_stranger;
#[doc(inline)]
pub use nodectl_controller::fault::Fault;
#[doc(inline)]
pub use nodectl_controller::nodes::{Heartbeat, Heartbeats};
#[doc(inline)]
pub use nodectl_controller::settings::write_settings;
#[doc(inline)]
pub use nodectl_controller::store::{Leader, Store, StoreError, Watch};
#[doc(inline)]
pub use nodectl_forge::git;
pub use peer::blobs::{Blobs, ImageKeeper, Keeping};
pub use peer::blobs_remote::RemoteBlobs;
pub use peer::identity::{RENEWAL_PROOF_KEY, SESSION_KEY};
pub use peer::machine::Machine;
pub use peer::remote::Remote;
pub use public::cluster::backup::write_backup;
pub use public::cluster::members::{Gatekeeper, is_member};
pub use public::ingress::IngressStatus;
pub use public::logs::settings::log_config;
pub use public::operations::Restarter;
pub use public::workloads::rollout::deploy::content_hash;

use auth::tenant;
use middleware::access::AccessLayer;
use nodectl_base::background::Tasks;
use nodectl_controller::leader;
use nodectl_controller::vault::Vault;
use nodectl_model::ClusterState;
use nodectl_model::cluster::services::Service;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::{Accepted, Caller, Dialer};
use nodectl_proto::policy::PUBLIC_SERVICES;
use nodectl_raft::View;
use public::tasks::machine::NodeTasks;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::{RwLock, Semaphore};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

/// The server's dependencies.
#[derive(Clone)]
pub struct Deps {
    pub store: Arc<dyn Store>,
    pub host: Arc<dyn Host>,
    /// A host limited to this node's instances, which serves requests from other servers.
    pub machine: Arc<dyn Host>,
    /// Holds uploads until they are imported. The server creates and empties it at startup.
    pub upload_dir: PathBuf,
    /// Encrypts and decrypts secrets.
    pub vault: Option<Vault>,
    /// Present on a server that others may join.
    pub gatekeeper: Option<Gatekeeper>,
    pub heartbeats: Heartbeats,
    /// This node's id; `dialer` connects to the other nodes.
    pub node: Option<NodeId>,
    pub dialer: Option<Dialer>,
}

/// The name that events record for a Unix socket caller: only the operator can open the socket (0600).
const OPERATOR: &str = nodectl_model::tenant::departures::LOCAL_AUTHOR;

tokio::task_local! {
    /// The caller of the request being handled.
    static CALLER: Caller;
}

/// A message in either direction. Status replies and projections have larger limits.
const MESSAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Limit for a worker's initial projection: a table of 100,000 instances is about ten megabytes.
const PROJECTION_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Concurrent calls per connection: unary calls have 256 beside the most watches.
const STREAMS_MAX: u32 = nodectl_proto::server::StreamSlots::COUNT + 256;
/// Flow-control window per stream: limits the memory an unauthenticated client can use, yet keeps snapshot
/// transfers fast.
const WINDOW_BYTES: u32 = 1 << 20;
/// Time from the shutdown request until active connections are closed.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// Implements the services; each one holds a clone.
#[derive(Clone)]
struct Api {
    store: Arc<dyn Store>,
    host: Arc<dyn Host>,
    uploads: Arc<public::upload::Uploads>,
    tasks: Option<Arc<nodectl_agent::task::Runner>>,
    node_tasks: NodeTasks,
    /// Read-locked until a new image has a name or a release, and write-locked by garbage collection, so that
    /// an image about to be used is not freed.
    naming: Arc<RwLock<()>>,
    pull_locks: public::registry::PullLocks,
    vault: Option<Vault>,
    /// Has the keys of the start. `Api::gatekeeper` and `Api::server_keys` return the current ones.
    gatekeeper: Option<Gatekeeper>,
    heartbeats: Heartbeats,
    quorum: quorum::Quorum,
    projections: peer::projection::Projections,
    node: Option<NodeId>,
    dialer: Option<Dialer>,
    /// Absent in a program that embeds the API.
    restarter: Option<Arc<dyn Restarter>>,
    /// Set once the services exist. It is weak because they hold this value.
    push_gate: Arc<OnceLock<Weak<public::git::PushGate>>>,
    audit: public::audit::Recorder,
    /// Limits concurrent join and login requests from unauthenticated clients.
    unauthenticated: Arc<Semaphore>,
    issuer_keys: oidc::issuer::RecentKeys,
    /// Cancelled when the server stops: watches end then, so that they don't hold it up.
    stopping: CancellationToken,
    /// `store` is a private copy, and a handler must have no effect outside it; see `public::dry_runs`.
    is_dry_run: bool,
}

impl Api {
    fn spawn_loops(&self, tasks: &mut Tasks) {
        self.spawn_task_recovery();
        self.spawn_backup_loop(tasks);
        self.spawn_archive_loop(tasks);
        if self.tasks.is_some() {
            leader::spawn_job_loops(tasks, self.store.clone(), Arc::new(self.clone()));
        }
        leader::spawn_address_loop(tasks, self.store.clone(), Arc::new(self.clone()));
        leader::spawn_database_loop(tasks, self.store.clone(), Arc::new(self.clone()));
        leader::spawn_gauge_loop(tasks, self.store.clone(), Arc::new(self.clone()), &self.host.usage());
        leader::spawn_operation_loop(tasks, self.store.clone(), Arc::new(self.clone()));
        leader::spawn_drill_loop(tasks, self.store.clone(), Arc::new(self.clone()));
        leader::spawn_volume_size_loop(tasks, self.store.clone(), Arc::new(self.clone()));
        leader::spawn_service_loop(tasks, self.store.clone(), Arc::new(self.clone()), Arc::new(self.clone()));
        leader::spawn_answer_loop(tasks, self.store.clone(), Arc::new(self.clone()), self.host.usage());
        leader::spawn_uptest_loop(tasks, self.store.clone(), Arc::new(self.clone()));
    }

    /// See [`nodectl_controller::services::report`].
    async fn report_service(&self, used: &ClusterState, service: Service, error: Option<String>) {
        nodectl_controller::services::report(&*self.store, used, service, error).await;
    }

    /// Waits until this node's proxy has the routes of the log index.
    async fn wait_for_routes(&self, index: u64) {
        if !self.is_dry_run {
            self.host.wait_for_routes(index).await;
        }
    }

    /// The caller's name in events.
    fn by(&self) -> String {
        auth::current().map_or_else(|| OPERATOR.to_owned(), |call| call.name.clone())
    }

    /// Returns this node's local state if stale reads are allowed, otherwise a linearizable view.
    async fn view(&self, stale: bool) -> Result<View, Fault> {
        let stale = stale || middleware::access::allows_stale();
        if stale {
            return Ok(self.store.view());
        }

        let view = self.store.read().await?;
        self.quorum.record_success();
        Ok(view)
    }

    /// Looks up the target of a change in the local state, and falls back to a linearizable read if that
    /// fails. Only for changes that `apply` validates again, against the latest state.
    async fn find<T>(&self, read_view: impl Fn(&View) -> Result<T, Fault>) -> Result<T, Fault> {
        match read_view(&self.store.shared_view()) {
            Ok(found) => Ok(found),
            Err(_) => read_view(&self.view(false).await?),
        }
    }
}

/// Builds all services, including reflection and health, for any transport, and the authorizer for [`serve`].
/// Watches end when `stopping` is cancelled. The loops for jobs and uptests run in `tasks`.
///
/// # Errors
/// The upload directory cannot be created or emptied.
pub fn server_routes(
    deps: Deps,
    restarter: Option<Arc<dyn Restarter>>,
    stopping: CancellationToken,
    tasks: &mut Tasks,
) -> Result<(Routes, Authorizer), ServeError> {
    let uploads = public::upload::Uploads::open(deps.upload_dir.clone())
        .map_err(|source| ServeError::UploadDir { path: deps.upload_dir, source })?;
    let deps_host = deps.machine;
    let runner = deps_host.create_task_runner().map(Arc::new);
    let api = Api {
        audit: public::audit::Recorder::spawn(deps.store.clone(), &stopping),
        quorum: quorum::Quorum::spawn(tasks, deps.store.clone()),
        store: deps.store,
        host: deps.host,
        uploads: Arc::new(uploads),
        naming: Arc::default(),
        node_tasks: NodeTasks::new(runner.clone(), &stopping),
        tasks: runner,
        pull_locks: public::registry::PullLocks::default(),
        vault: deps.vault,
        gatekeeper: deps.gatekeeper,
        heartbeats: deps.heartbeats,
        projections: peer::projection::Projections::default(),
        node: deps.node,
        dialer: deps.dialer,
        restarter,
        push_gate: Arc::default(),
        unauthenticated: public::cluster::members::unauthenticated_limit(),
        issuer_keys: oidc::issuer::RecentKeys::default(),
        stopping,
        is_dry_run: false,
    };

    api.spawn_loops(tasks);

    let routes = registration::server_services(&api, deps_host);
    let routes = public::distribution::with_registry(routes, api.clone());
    let routes = public::git::with_git(routes, api.clone(), tasks);
    let routes = http::with_binary(routes, api.clone());
    let routes = http::with_web(routes, api.clone());
    let authorizer = api.authorizer();
    Ok((public::cluster::metrics::with_page(routes, api), authorizer))
}

/// The Machine service of a worker. Its tasks end when `stopping` is cancelled.
pub fn worker_routes(host: Arc<dyn Host>, stopping: &CancellationToken) -> Routes {
    let tasks = NodeTasks::new(host.create_task_runner().map(Arc::new), stopping);
    registration::node_services(Machine { host, tasks }, None).routes()
}

/// A listener on which the API is served.
pub enum ApiListener {
    /// Any client that can open the socket is the operator.
    Unix(UnixListener),
    /// Each connection carries its caller's identity.
    Mesh(ReceiverStream<std::io::Result<Accepted>>),
}

/// Serves `routes` on every listener until `shutdown` completes. Then `stopping` ends the watches, other
/// calls get a few seconds, and remaining connections are closed. With an authorizer, members of tenants are
/// admitted and calls are audited.
///
/// # Errors
/// A transport failed. Socket errors are retried, not returned.
pub async fn serve(
    routes: Routes,
    authorizer: Option<Authorizer>,
    listeners: Vec<ApiListener>,
    stopping: CancellationToken,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let serving = listeners
        .into_iter()
        .map(|listener| serve_at(routes.clone(), authorizer.clone(), listener, stopping.clone()));
    let stop = async {
        shutdown.await;
        stopping.cancel();
        tokio::time::sleep(SHUTDOWN_GRACE).await;
    };
    tokio::select! {
        result = futures_util::future::try_join_all(serving) => result.map(drop).map_err(ServeError::Transport),
        () = stop => Ok(()),
    }
}

async fn serve_at(
    routes: Routes,
    authorizer: Option<Authorizer>,
    api_listener: ApiListener,
    stopping: CancellationToken,
) -> Result<(), tonic::transport::Error> {
    // No pings: the kernel reports a closed Unix socket at once, and mesh connections have TCP keepalives.
    let is_local = matches!(api_listener, ApiListener::Unix(_));
    let settings = Server::builder()
        .max_frame_size(is_local.then_some(nodectl_base::http2::LOCAL_FRAME_BYTES))
        // Registry clients, git and curl speak HTTP/1.1.
        .accept_http1(true)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_pending_accept_reset_streams(Some(64))
        .initial_stream_window_size(nodectl_base::http2::stream_window(WINDOW_BYTES))
        .initial_connection_window_size(nodectl_base::http2::connection_window(2 * WINDOW_BYTES));

    let (origin, connections) = match api_listener {
        ApiListener::Unix(listener) => (Some(listen::Origin::LOCAL), listen::connections(listener)),
        ApiListener::Mesh(accepted) => (None, listen::mesh_connections(accepted)),
    };
    let service = middleware::open_streams::limit(AccessLayer::new(authorizer, origin).protect(routes));
    nodectl_proto::server::serve(settings, service, connections, Box::pin(stopping.cancelled_owned())).await
}

/// Why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("could not create the upload directory {path}")]
    UploadDir { path: PathBuf, source: std::io::Error },
    #[error("the API server failed")]
    Transport(#[source] tonic::transport::Error),
}
