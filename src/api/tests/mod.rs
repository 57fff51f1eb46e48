//! Tests the whole server over a Unix socket with the generated client. The state is kept in memory and
//! changed by the same `ClusterState::apply` as in a node; the fake host is in `host.rs`.

mod access;
mod apps;
mod backups;
mod blobs;
mod controls;
mod databases;
mod deploys;
mod diagnosis;
mod dry_runs;
mod events;
mod floor;
mod host;
mod images;
mod instances;
pub(crate) mod memory;
mod plans;
mod retries;
mod roles;
mod secrets;
mod server;
mod unreadable;
mod volumes;

use super::{ApiListener, Authorizer, Deps, ServeError, serve, server_routes};
use host::TestHost;
use memory::Memory;
use nodectl_base::background::Tasks;
use nodectl_model::app::AppSpec;
use nodectl_model::cluster::features::NEWEST;
use nodectl_model::command::{Action, Change, ChangeKind, ImageRecord, NodeFacts, Report};
use nodectl_model::ids::*;
use nodectl_model::instance::{Desired, Instance, Observed, Phase};
use nodectl_model::resources::Resources;
use nodectl_model::time::Timestamp;
use nodectl_proto::v1;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

/// Far beyond what any of this takes: a test that waits so long is stuck.
const DEADLINE: Duration = Duration::from_secs(30);

pub(super) async fn soon<T>(description: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future)
        .await
        .unwrap_or_else(|_| panic!("waited in vain for {description}"))
}

/// There is no node to stop, so the failure of a loop is only logged.
fn routes_and_authorizer(
    deps: Deps,
    stopping: CancellationToken,
) -> Result<(Routes, Authorizer), ServeError> {
    let (mut tasks, _) = Tasks::new();
    tasks.shutdown = stopping.clone();
    let routes = server_routes(deps, None, stopping, &mut tasks);
    tasks.detach();
    routes
}

async fn serve_unix(
    deps: Deps,
    listener: tokio::net::UnixListener,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), ServeError> {
    let stopping = CancellationToken::new();
    let (routes, authorizer) = routes_and_authorizer(deps, stopping.clone())?;
    serve(routes, Some(authorizer), vec![ApiListener::Unix(listener)], stopping, shutdown).await
}

pub(super) struct World {
    pub store: Arc<Memory>,
    pub host: Arc<TestHost>,
    pub channel: Channel,
    pub stop: CancellationToken,
    pub served: tokio::task::JoinHandle<()>,
    pub dir: tempfile::TempDir,
}

impl World {
    /// One node, `node-1`, and the image `shop:latest`, which exposes port 80.
    pub async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let socket = dir.path().join("api.sock");
        let listener = tokio::net::UnixListener::bind(&socket).expect("a socket");

        let store = Arc::new(Memory::default());
        let host = Arc::new(TestHost::default());
        let deps = Deps {
            store: store.clone(),
            host: host.clone(),
            machine: host.clone(),
            vault: Some(nodectl_controller::vault::Vault::new(nodectl_pki::ClusterKey([7; 32]))),
            gatekeeper: None,
            heartbeats: Default::default(),
            node: None,
            dialer: None,
            upload_dir: dir.path().join("uploads"),
        };

        let stop = CancellationToken::new();
        let stopped = stop.clone().cancelled_owned();
        let served = tokio::spawn(async move {
            serve_unix(deps, listener, stopped).await.expect("serves until it is stopped")
        });
        let (channel, _) = connect(&socket).await;
        let world = Self { store, host, channel, stop, served, dir };
        world.propose(Action::InitCluster { cluster_id: 7, timing: Default::default() });
        world.propose(Action::RegisterNode(node_facts()));
        world.propose(Action::RaiseFeatureLevel { level: NEWEST });

        let digest = world.host.add_image("linux/amd64", &["80/tcp"], &["/server"]);
        world.name_image("shop:latest", &digest);
        world
    }

    pub fn propose(&self, action: Action) {
        self.store.apply("test", action).expect("accepted");
    }

    pub fn name_image(&self, name: &str, digest: &Digest) {
        let platform = self.host.platform(digest);
        let image = ImageRecord {
            digest: digest.clone(),
            size_bytes: 1,
            platform,
            loaded_at: Timestamp::from_unix_ms(1),
            provenance: None,
            variants: Default::default(),
        };
        let tenant = TenantName::default_tenant();
        self.propose(Action::SetImage { tenant, name: name.into(), image });
    }

    pub fn apps(&self) -> v1::apps_client::AppsClient<Channel> {
        v1::apps_client::AppsClient::new(self.channel.clone())
    }
    pub fn images(&self) -> v1::images_client::ImagesClient<Channel> {
        v1::images_client::ImagesClient::new(self.channel.clone())
    }
    pub fn instances(&self) -> v1::instances_client::InstancesClient<Channel> {
        v1::instances_client::InstancesClient::new(self.channel.clone())
    }
    pub fn events(&self) -> v1::events_client::EventsClient<Channel> {
        v1::events_client::EventsClient::new(self.channel.clone())
    }

    /// Opens a separate connection, and returns a function that breaks it as if the client had died.
    pub async fn mortal_client(&self) -> (Channel, impl FnOnce() + use<>) {
        let (channel, socket) = connect(&self.dir.path().join("api.sock")).await;
        (channel, move || socket.shutdown(std::net::Shutdown::Both).expect("shuts down"))
    }

    /// Deploys a manifest without an image of its own, from `shop:latest`.
    pub async fn deploy(&self, text: &str) -> Result<v1::DeployReply, tonic::Status> {
        let source = v1::ManifestSource { file_name: "nodectl.toml".into(), text: text.into() };
        let request = v1::DeployRequest {
            source: Some(v1::deploy_request::Source::Manifest(source)),
            image_override: Some("shop".into()),
            ..v1::DeployRequest::default()
        };
        self.apps().deploy(request).await.map(|reply| reply.into_inner())
    }

    /// Runs one round of the leader's controller.
    pub fn plan(&self) {
        let state = self.store.state();
        let plan = nodectl_scheduler::plan(&state, None, state.now);
        if !plan.changes.is_empty() {
            self.propose(Action::Apply { term: 1, changes: plan.changes });
        }
    }

    /// The node's agent reports each instance that is to run as ready.
    pub fn all_ready(&self) {
        let state = self.store.state();
        for instance in state.instances().filter(|i| !i.is_ready()) {
            self.report(instance, Phase::Running, true, "");
        }
    }

    pub fn report(&self, instance: &Instance, phase: Phase, ready: bool, message: &str) {
        let observed = Observed {
            attempt: 1,
            step: instance.observed.step + 1,
            phase,
            ready,
            message: nodectl_model::reason::Message::decode(nodectl_model::reason::Topic::Health, message),
            address: Some(([10, 0, 0, 1], 80).into()),
            ..Observed::default()
        };

        let reports = vec![Report { instance: instance.id, observed }];
        self.propose(Action::Observe { node: instance.node, reports });
    }

    /// Rewrites the spec of every release, to what an earlier version stored.
    pub fn rewrite_specs(&self, rewrite: impl Fn(&mut AppSpec)) {
        self.store.change(|state| {
            for (id, release) in state.releases.clone() {
                let mut release = Arc::unwrap_or_clone(release);
                rewrite(Arc::make_mut(&mut release.spec));
                release.hash = crate::content_hash(&release.image, &release.spec);
                state.releases.insert(id, Arc::new(release));
            }
        });
    }

    /// Deploys a manifest and completes its rollout.
    pub async fn deployed(&self, text: &str) {
        self.deploy(text).await.expect("deploys");
        self.settle();
    }

    /// Ends the app's deployment as failed, without a revert.
    pub fn fail(&self, app: &str) {
        let app = nodectl_scheduler::testing::key(app);
        let deployment = self.store.state().app(&app).and_then(|app| app.deployment).expect("one runs");
        let status = nodectl_model::app::DeploymentStatus::Failed;
        let kind = ChangeKind::EndDeployment { app, deployment, status, message: "boom".into() };
        self.propose(Action::Apply { term: 1, changes: vec![Change { expects: Vec::new(), kind }] });
    }

    pub fn settle(&self) {
        self.advance();
        let state = self.store.state();
        assert!(
            state.apps.values().all(|app| app.deployment.is_none()),
            "every deployment is over: {state:?}"
        );
    }

    /// Runs the controller and the node for as long as they have work. A canary stays in progress.
    pub fn advance(&self) {
        for _ in 0..20 {
            self.plan();
            // A successor with a volume waits for its predecessor to stop.
            let state = self.store.state();
            for instance in state.instances().filter(|it| it.desired == Desired::Stop) {
                let next = state.app(&instance.app).and_then(|app| state.base_release(app));
                let successor = next.and_then(|release| release.spec.processes.get(&instance.process));
                if state.spec_of(instance).into_iter().chain(successor).any(|it| it.has_volumes()) {
                    self.report(instance, Phase::Stopped, false, "");
                }
            }
            self.all_ready();
        }
    }
}

async fn connect(path: &std::path::Path) -> (Channel, std::os::unix::net::UnixStream) {
    let stream = std::os::unix::net::UnixStream::connect(path).expect("connects");
    stream.set_nonblocking(true).expect("a socket");
    let copy = stream.try_clone().expect("a descriptor");

    let mut once = Some(stream);
    let connector = tower::service_fn(move |_| {
        let stream = once.take().ok_or_else(|| std::io::Error::other("it connects once"));
        async move { tokio::net::UnixStream::from_std(stream?).map(hyper_util::rt::TokioIo::new) }
    });
    let endpoint = Endpoint::from_static("http://nodectl.invalid");
    (endpoint.connect_with_connector(connector).await.expect("connects"), copy)
}

fn node_facts() -> NodeFacts {
    NodeFacts {
        capacity: Resources { cpu_milli: 64_000, memory_bytes: 64_000_000_000, disk_bytes: 0 },
        platform: "linux/amd64".into(),
        version: env!("CARGO_PKG_VERSION").into(),
        raft_id: Some(RaftId(1)),
        ..NodeFacts::plain(NodeId(1), "node-1")
    }
}
