//! Apps, their immutable releases and process specifications. Built from a manifest or `--image`,
//! and placed by the scheduler.

pub mod alert;
pub mod backup;
pub mod canary;
pub mod config;
mod container;
pub mod describe;
pub mod edit;
pub mod environment;
pub mod files;
pub(crate) mod former_name;
pub mod front_page;
pub mod grace;
pub mod job;
pub mod membership;
pub mod memory;
pub mod network;
pub mod precedence;
pub mod prepare;
pub mod restart;
pub mod rollback;
mod route_change;
mod scheduling;
pub mod secret;
pub mod sidecar;
pub mod uptest;
pub mod variants;
pub mod volume;

pub use container::{ContainerOptions, Guest, MetricsPage, ProbeTarget, Scheme};
pub use scheduling::autoscale;
pub use scheduling::placement;
pub use scheduling::priority;
pub use scheduling::schedule;

use super::ids::{AppKey, AppName, DeploymentId, Digest, InstanceId, ProcessName, ReleaseNumber};
use super::reason::Message;
use super::resources::Resources;
use super::time::Timestamp;
use canary::{Canary, Judgement, Split, Weights};
use config::Config;
use placement::Placement;
use secret::{SecretFile, SecretRef};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use volume::{Mount, Source};

/// The mutable part of an app; the immutable parts are in its [`Release`]s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct App {
    pub key: AppKey,
    pub created_at: Timestamp,
    /// Log index of the last change, for preconditions.
    pub modified: u64,
    /// The release that the scheduler converges on; `None` after a first deployment failed.
    pub target: Option<ReleaseNumber>,
    /// The last successfully deployed release. A failed deployment reverts to it.
    pub serving: Option<ReleaseNumber>,
    /// The number that the next new release gets.
    pub next_release: u64,
    /// The deployment that holds the app's lock.
    pub deployment: Option<DeploymentId>,
    pub stopped: bool,
    /// Set by `app rm`: the instances are stopped, then the app is deleted.
    pub removing: bool,
    /// Set by `app rm --volumes`: the app's data is deleted too.
    pub discard: bool,
    /// A live `scale` wins over the manifest's count.
    pub scale: BTreeMap<ProcessName, u32>,
    /// The counts of autoscaled processes. `scale` wins over these too.
    pub autoscaled: BTreeMap<ProcessName, autoscale::Autoscaled>,
    /// The names of the periods in its scaling schedules that are open now.
    pub open_periods: BTreeSet<String>,
    /// Raised by `restart`: instances of a lower generation are replaced, one by one.
    pub generation: u64,
    /// Determines the app's internal address (`routes::internal`); stable for the app's lifetime.
    pub number: u16,
    /// Ports assigned to TCP services whose manifest specifies none. Kept across releases.
    pub tcp_ports: BTreeMap<ProcessName, u16>,
    /// Set while traffic is split between releases, by a deployment's trial stage or by `traffic`.
    pub split: Option<Split>,
    /// For each release whose edits were made below feature level 4: their keys.
    pub edits: BTreeMap<ReleaseNumber, edit::EditedKeys>,
}

impl App {
    /// The desired number of instances of `process`, ignoring whether the app is stopped. The scheduler
    /// computes counts that depend on the nodes.
    pub fn count(&self, process: &ProcessName, spec: &ProcessSpec) -> u32 {
        if spec.once {
            return 0;
        }

        let count = match (self.scale.get(process), &spec.autoscale) {
            (Some(count), _) => *count,
            (None, Some(_)) => self.limit(self.autoscaled.get(process).map_or(1, |last| last.count), spec),
            (None, None) => self.limits(spec).min,
        };
        // It may have been scaled before it was exclusive.
        if spec.placement.exclusive { count.min(1) } else { count }
    }
}

/// Immutable and numbered: image, config and manifest, with a content hash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub app: AppKey,
    pub number: ReleaseNumber,
    /// BLAKE3 over the image digest and the spec's canonical encoding, hex. Equal input, equal hash.
    pub hash: String,
    /// The image's manifest, as this cluster stores it.
    pub image: Digest,
    /// The image name as requested, for display.
    pub image_name: String,
    pub spec: Arc<AppSpec>,
    pub created_at: Timestamp,
    pub created_by: String,
}

/// The specification of a release, with every default filled in at creation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppSpec {
    pub processes: BTreeMap<ProcessName, ProcessSpec>,
    /// In the order of the manifest; `APP.localhost` is not among them, the projection adds it.
    pub routes: Vec<RouteSpec>,
    /// For every process; a process's own `env` wins. Complete: merged when the release is made.
    pub env: BTreeMap<String, String>,
    /// Variables with secrets as their values; none of them is in `env`.
    pub secrets: BTreeMap<String, SecretRef>,
    /// The sources of `env` and `secrets`; `None` if the manifest is the only one.
    pub config: Option<Config>,
    pub deploy: DeployPolicy,
    /// TCP services at the app's internal address; at most one for each process's own port.
    pub tcp: Vec<TcpSpec>,
    pub jobs: Vec<job::JobSpec>,
    /// The image's manifest for each platform that it runs on. Empty before feature level 3.
    pub images: BTreeMap<String, Digest>,
    /// The image that holds the content of the processes' `files`; `None` if they have none.
    pub stored_files: Option<Digest>,
    /// Set if the image was built on a stack.
    pub provenance: Option<Arc<crate::stack::Provenance>>,
    pub alerts: Option<alert::AlertSpec>,
    pub network: network::NetworkSpec,
    /// Only in a deploy command, never in a release: apps of the tenant whose routes it may take over.
    pub takes_routes_from: Vec<AppName>,
    /// Only in a deploy command, never in a release: set if the spec is derived from a release.
    pub basis: Option<edit::Basis>,
    /// Only in a deploy command, never in a release: the baselines of its deployment.
    pub baselines: front_page::Baselines,
    /// Empty before feature level 4.
    pub metadata: Arc<edit::Metadata>,
}

impl AppSpec {
    /// The release's `image`, or the one that it was rebuilt from. A rebuild on a newer stack brings no new code.
    pub(crate) fn source_image<'a>(&'a self, image: &'a Digest) -> &'a Digest {
        self.provenance.as_ref().and_then(|it| it.rebuilt_from.as_ref()).unwrap_or(image)
    }

    /// The process that runs once, before anything else of the release does.
    pub fn release_command(&self) -> Option<(&ProcessName, &ProcessSpec)> {
        self.processes.iter().find(|(_, process)| process.once)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessSpec {
    /// `None`: the image's entrypoint and command.
    pub command: Option<Vec<String>>,
    pub count: u32,
    /// Reserved, in thousandths of a core.
    pub cpu_milli: u64,
    /// Hard limit; `None` is uncapped.
    pub cpu_max_milli: Option<u64>,
    /// The limit. [`ProcessSpec::need`] has the part of it that is reserved.
    pub memory_bytes: u64,
    pub pids_max: u64,
    /// The listening port, passed as `$PORT`; `None` if the process serves nothing.
    pub port: Option<u16>,
    pub health: Health,
    /// The liveness check, which runs alongside `health` once that has first passed. An instance that reaches
    /// the failure threshold is restarted. Without a liveness check, an instance that does not respond to
    /// `health` at all is restarted. Its `grace` and `healthy` are ignored.
    pub liveness: Option<Health>,
    pub stop: StopPolicy,
    pub env: BTreeMap<String, String>,
    pub user_namespace: UserNamespace,
    pub read_only_root: bool,
    pub placement: Placement,
    pub mounts: Vec<Mount>,
    /// By volume name; only for volumes with a `backup` key.
    pub backups: BTreeMap<String, backup::BackupSpec>,
    /// The process's own variables whose values are secrets.
    pub secrets: BTreeMap<String, SecretRef>,
    pub secret_files: Vec<SecretFile>,
    /// The process runs to completion and is not restarted. It has no count: each instance is placed
    /// individually.
    pub once: bool,
    pub container: ContainerOptions,
    pub uptests: Option<uptest::UptestSpec>,
    pub autoscale: Option<autoscale::AutoscaleSpec>,
    pub schedule: Vec<schedule::Window>,
    /// `None` is [`priority::NORMAL`], or [`priority::LOW`] for a job.
    pub priority: Option<u32>,
    /// In the order in which they start.
    pub sidecars: Vec<sidecar::Sidecar>,
}

impl Default for ProcessSpec {
    fn default() -> Self {
        Self {
            command: None,
            count: 1,
            cpu_milli: 100,
            cpu_max_milli: None,
            memory_bytes: memory::DEFAULT_LIMIT_BYTES,
            // Docker sets no limit, but a fork bomb should hit one. Systemd's default is of this order.
            pids_max: 4096,
            port: None,
            health: Health::default(),
            liveness: None,
            stop: StopPolicy::default(),
            env: BTreeMap::new(),
            user_namespace: UserNamespace::Private,
            read_only_root: false,
            placement: Placement::default(),
            mounts: Vec::new(),
            backups: BTreeMap::new(),
            secrets: BTreeMap::new(),
            secret_files: Vec::new(),
            once: false,
            container: ContainerOptions::default(),
            uptests: None,
            autoscale: None,
            schedule: Vec::new(),
            priority: None,
            sidecars: Vec::new(),
        }
    }
}

impl ProcessSpec {
    /// The resources that one instance reserves on its node, with its sidecars.
    pub fn need(&self) -> Resources {
        let disk = self.mounts.iter().map(|mount| match mount.source {
            Source::Volume { size_bytes, .. } => size_bytes.unwrap_or(0),
            Source::Shared { .. } | Source::Tmpfs { .. } | Source::Host { .. } => 0,
        });
        let disk_bytes = disk.fold(0, u64::saturating_add);
        let memory_bytes = self.peak(Self::reserved_memory_bytes);
        Resources { cpu_milli: self.total_cpu_milli(), memory_bytes, disk_bytes }
    }

    /// The part of its own container's limit that is reserved.
    fn reserved_memory_bytes(&self) -> u64 {
        let reserved = self.container.memory_reservation_bytes.or(self.default_reservation_bytes());
        reserved.unwrap_or(self.memory_bytes).min(self.memory_bytes)
    }

    /// The default limit of a one-off command. A command reserves all of its limit, for which a node may have no
    /// room if the process itself reserves less.
    pub fn command_memory_bytes(&self) -> u64 {
        self.reserved_memory_bytes().max(512 << 20).min(self.memory_bytes)
    }

    /// The names of the persistent volumes that each instance has for itself.
    pub fn volumes(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(Mount::volume)
    }

    /// Whether an instance must be gone before the next one in its slot starts, because the process is
    /// exclusive or has volumes.
    pub fn stops_first(&self) -> bool {
        self.placement.exclusive || self.has_volumes()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserNamespace {
    /// The container has its own id range: its root user is unprivileged on the host.
    Private,
    /// The manifest explicitly opts the process out of a user namespace.
    Host,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub check: Check,
    pub target: ProbeTarget,
    pub interval: Duration,
    pub timeout: Duration,
    /// Failures in a row until a ready instance is not ready.
    pub unhealthy: u32,
    /// Consecutive successes before an unready instance gets requests again. At startup, one is enough.
    pub healthy: u32,
    /// How long a started instance may take until its first success.
    pub grace: Duration,
    /// The wait before each check until the first success. `None` checks at once, and often.
    pub start_interval: Option<Duration>,
    /// The manifest has `tcp = true`, which turns off the requests of the default check.
    pub only_connects: bool,
}

impl Default for Health {
    fn default() -> Self {
        Self {
            check: Check::Tcp,
            target: ProbeTarget::default(),
            interval: Duration::from_secs(2),
            timeout: Duration::from_secs(1),
            unhealthy: 3,
            healthy: 1,
            grace: Duration::from_secs(30),
            start_interval: None,
            only_connects: false,
        }
    }
}

impl Health {
    /// The time for an app without a probe of its own to open its port, as on Heroku.
    const DEFAULT_LISTEN_TIME: Duration = Duration::from_secs(60);

    /// How long a started instance may take until its first success. Stored releases have the default of `grace`,
    /// so changing that would redeploy every app.
    pub fn start_time_limit(&self) -> Duration {
        let has_default_limit = self.check == Check::Tcp && self.grace == Self::default().grace;
        if has_default_limit { Self::DEFAULT_LISTEN_TIME } else { self.grace }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// The port accepts a connection. A process without a port is ready when it runs.
    Tcp,
    /// GET of this path answers 200–399.
    Http { path: String },
    /// gRPC's health service reports `SERVING` for this service. An empty name stands for the whole server.
    Grpc { service: String },
    /// Run in the container, exits 0.
    Command { command: Vec<String> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopPolicy {
    /// Number; `None` is the image's stop signal, else SIGTERM.
    pub signal: Option<i32>,
    /// From the signal to SIGKILL.
    pub grace: Duration,
    pub pre_stop: Option<PreStop>,
}

impl Default for StopPolicy {
    fn default() -> Self {
        Self { signal: None, grace: Duration::from_secs(10), pre_stop: None }
    }
}

/// A command that runs in the container after its requests have drained, and before the stop signal.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PreStop {
    pub command: Vec<String>,
    pub timeout: Duration,
}

impl PreStop {
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteSpec {
    /// Lower case, possibly starting with `*.`; `None` is any host.
    pub host: Option<String>,
    /// Starts with `/`.
    pub path: String,
    pub process: ProcessName,
    pub options: std::sync::Arc<super::routes::options::RouteOptions>,
}

/// `[[tcp]]`: forwards a port of the app's internal address to a process's port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TcpSpec {
    pub process: ProcessName,
    /// With `None`, the cluster assigns a port, which the process keeps (`App::tcp_ports`).
    pub port: Option<u16>,
    /// Also served at this port of every node, to anyone.
    pub public_port: Option<u16>,
    /// The port in the container; `None` is the process's own. If it is set, so is `port`.
    pub target_port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeployPolicy {
    pub strategy: Strategy,
    pub max_surge: Share,
    pub max_unavailable: Share,
    pub deadline: Duration,
    pub auto_revert: bool,
    /// How long a finished rollout is watched for a crash loop. `None` is one minute, so that a release
    /// without the key has the same hash as in 0.2.
    pub watch: Option<Duration>,
    /// The release command first runs against forks of the app's databases.
    pub rehearse: bool,
    /// The apps and outside services that the rehearsal may call.
    pub rehearsal_depends_on: Vec<network::Dependency>,
    /// The longest wait of the release command for its restore point. `None` is one hour.
    pub restore_point_timeout: Option<Duration>,
    /// Promote automatically after a successful trial; otherwise wait for `promote`.
    pub auto_promote: bool,
    /// Set only with the canary strategy.
    pub canary: Option<Canary>,
}

impl Default for DeployPolicy {
    fn default() -> Self {
        Self {
            strategy: Strategy::Rolling,
            max_surge: Share::Percent(25),
            max_unavailable: Share::Count(0),
            deadline: Duration::from_secs(300),
            auto_revert: true,
            watch: None,
            rehearse: false,
            rehearsal_depends_on: Vec::new(),
            restore_point_timeout: None,
            auto_promote: true,
            canary: None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Start some, stop some, until all are new.
    Rolling,
    /// Stop all, then start all.
    Recreate,
    /// Start all new instances alongside the old ones, then switch all traffic at once.
    BlueGreen,
    /// Try some new ones on a share of the requests first.
    Canary,
}

impl Strategy {
    /// Whether the new release runs alongside the previous one before replacing it. Each process must then
    /// tolerate a second copy.
    pub fn tries_first(self) -> bool {
        matches!(self, Strategy::BlueGreen | Strategy::Canary)
    }
}

/// A number of instances, or a part of the wanted count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    Count(u32),
    Percent(u32),
}

impl Share {
    /// Instances of `count`, a percentage rounded up (surge).
    pub fn of_rounded_up(self, count: u32) -> u32 {
        match self {
            Share::Count(n) => n,
            Share::Percent(p) => (u64::from(count) * u64::from(p)).div_ceil(100) as u32,
        }
    }
    /// Instances of `count`, a percentage rounded down (unavailable).
    pub fn of_rounded_down(self, count: u32) -> u32 {
        match self {
            Share::Count(n) => n,
            Share::Percent(p) => (u64::from(count) * u64::from(p) / 100) as u32,
        }
    }
}

/// The rollout of one release. It always ends, and says why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deployment {
    pub id: DeploymentId,
    pub app: AppKey,
    pub release: ReleaseNumber,
    /// The previously serving release, which a revert restores.
    pub previous: Option<ReleaseNumber>,
    pub status: DeploymentStatus,
    pub stage: Stage,
    /// When that stage began.
    pub stage_since: Timestamp,
    /// When `pause` was run. A paused deployment makes no progress, and its deadline is extended.
    pub paused_at: Option<Timestamp>,
    /// The result of canary analysis, once available.
    pub judgement: Option<Judgement>,
    /// The instance that runs the release command. There is never a second one, also when this is lost.
    pub command: Option<InstanceId>,
    /// Set by `promote`: the trial ends once all its instances are ready, regardless of canary analysis.
    pub promoted: bool,
    /// The previous traffic split, if any. It is restored unless the deployment succeeds.
    pub shared: Weights,
    /// For this long after it is done, a crash loop reverts it; see `apply/watch.rs`. Zero if it is not watched.
    pub watch: Duration,
    /// Of a rollback: the number of the config change that restored the app's variables.
    pub config_change: Option<u64>,
    /// It returns to earlier code, and does not run the release command, which may not know the present schema.
    pub skips_command: bool,
    /// It is a rollback that has not changed the app's own secrets, so its failure does not either.
    pub keeps_secrets: bool,
    /// It was done, and the watch has reverted it since, so its deployer has seen a success.
    pub is_reverted_by_watch: bool,
    /// The variables whose change started it. A failed rollout undoes that change.
    pub changed_variables: BTreeSet<String>,
    pub baselines: front_page::Baselines,
    /// A problem that has not failed it, or empty.
    pub warning: Message,
    pub started_at: Timestamp,
    pub deadline_at: Timestamp,
    pub finished_at: Option<Timestamp>,
    /// A human-readable reason why it ended; empty while it runs.
    pub message: Message,
    pub by: String,
    pub modified: u64,
}

/// The stage of a deployment; docs/design/0009 describes what runs in each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Stage {
    /// The release command runs; nothing else of the release does.
    Preparing,
    /// New instances run alongside all the old ones.
    Trial,
    /// New instances replace the old ones.
    #[default]
    Rollout,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DeploymentStatus {
    Running,
    Done,
    /// Failed with nothing to go back to, or auto_revert off.
    Failed,
    /// Failed, and the app's target is the previous release again.
    Reverted,
    Cancelled,
}

impl DeploymentStatus {
    pub fn is_over(self) -> bool {
        self != DeploymentStatus::Running
    }
}
