//! Implements the agent's container operations with the runtime and the image store. `launch` describes a new
//! container to the runtime, and `watcher` follows it to its end.

mod companions;
mod execs;
mod exits;
mod launch;
mod layers;
mod listeners;
mod member;
mod mounts;
mod pause;
mod peers;
mod pre_stop;
mod probe;
mod revert_trial;
mod scratch;
mod shutdown;
mod sidecars;
mod tasks;
mod uptests;
mod usage;
mod watcher;
mod withheld;
mod writers;

mod environment;

use environment::with_secrets;
pub use execs::Exec;
use exits::{exit_of, start_failure};
use mounts::{MountReservation, is_at};
use nodectl_base::{background, clock};
pub use pause::VolumePause;
pub use peers::Peers;
pub(crate) use scratch::{Dump, Scratch};
pub use scratch::{ScratchError, ScratchOutcome};
pub(crate) use sidecars::Group;
pub(crate) use tasks::TaskVolumes;
pub use uptests::OnFailure;
use watcher::remove;
use withheld::WithheldVolumes;

use super::leases::{Confirmed, Leases};
use super::{Activity, Answer, Containers, Ended, Sidecars};
use nodectl_base::telemetry::figures;
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::secret::SecretValue;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::volume::layer_files::KeptLayer;
use nodectl_model::app::{Health, StopPolicy};
use nodectl_model::ids::{Digest, InstanceId, SecretName};
use nodectl_model::project::{Assignment, Assignments};
use nodectl_runtime::layers::LayerTrash;
use nodectl_runtime::network::incoming::{self, Incoming};
use nodectl_runtime::volumes::Volumes;
use nodectl_runtime::{Container, Runtime, State};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Number of log lines in the report of a failed attempt.
const LAST_WORDS: usize = 10;

/// Fetches images that are missing on this node.
pub trait ImageSource: Send + Sync {
    /// Fetches the image into the local store and returns a pin that keeps it there.
    fn bring<'a>(&'a self, image: &'a Digest) -> Bringing<'a>;
}

/// The error is a user-facing message.
pub type Bringing<'a> = Pin<Box<dyn Future<Output = Result<nodectl_images::Pin, String>> + Send + 'a>>;

/// Plaintext secrets, by name and version.
pub type Given = BTreeMap<(SecretName, u64), SecretValue>;

/// Decrypts the secrets of instances that start on this node.
pub trait Secrets: Send + Sync {
    /// # Errors
    /// A user-facing message if a secret is unavailable.
    fn open(&self, assignment: &Assignment) -> Result<Given, String>;
    /// Returns the secrets of an instance on this node, or `None` if they cannot be determined.
    fn of(&self, instance: InstanceId) -> Option<Given>;
}

/// This host's running and starting containers.
#[derive(Clone)]
pub struct Host {
    runtime: Runtime,
    images: nodectl_images::Store,
    source: Option<Arc<dyn ImageSource>>,
    secrets: Option<Arc<dyn Secrets>>,
    peers: Option<Arc<dyn Peers>>,
    running: Arc<Mutex<BTreeMap<(InstanceId, u32), WatchedContainer>>>,
    /// Of the instances and tasks that have sidecars.
    groups: Arc<Mutex<BTreeMap<InstanceId, Arc<Group>>>>,
    sidecar_statuses: Arc<watch::Sender<Sidecars>>,
    /// Volume directories that starts in progress are about to mount.
    mounting: Arc<Mutex<Vec<PathBuf>>>,
    /// Volume directories that one-off commands have.
    lent: Arc<Mutex<Vec<PathBuf>>>,
    /// The containers of jobs and one-off commands that mount volumes beside their instances.
    guests: Arc<Mutex<Vec<Container>>>,
    /// Held while a shared volume is prepared, since its users may start together.
    sharing: Arc<Mutex<()>>,
    ended: mpsc::UnboundedSender<Ended>,
    /// Each start holds a read lock while it runs. `true` once no more containers may start.
    is_closed: Arc<tokio::sync::RwLock<bool>>,
    /// Cancelled before `is_closed` is set, to abort starts that are waiting for an image.
    closing: CancellationToken,
    volumes: Volumes,
    leases: Leases,
    layer_trash: Arc<LayerTrash>,
    /// Lists the kept layers that new volumes may take files from.
    views: Arc<OnceLock<watch::Receiver<Assignments>>>,
    pauses: Arc<pause::Pauses>,
    disk: Arc<crate::disk::SharedStatus>,
}

/// A container, and whether its watcher has cleaned up after it.
#[derive(Clone)]
struct WatchedContainer {
    container: Container,
    removed: watch::Receiver<bool>,
    link: member::Link,
    listeners: Arc<listeners::Listeners>,
    has_answered: Arc<AtomicBool>,
    /// The status of its latest response to a health check's `GET /`; 0 before the first.
    last_status: Arc<AtomicU16>,
    restraint: Arc<writers::Restraint>,
    execs: Arc<execs::Execs>,
    /// The failure of its `pre_stop` command, once that has run.
    pre_stop: Arc<tokio::sync::OnceCell<Option<String>>>,
}

impl WatchedContainer {
    async fn stop(&self, signal: Option<i32>, grace: Option<Duration>) {
        self.restraint.resume(&self.container);
        self.container.stop(signal, grace).await;
        // The channel closes without a value only when the node shuts down.
        let _ = self.removed.clone().wait_for(|removed| *removed).await;
    }
}

impl Host {
    /// Returns the host and a channel of container exits.
    pub fn new(
        runtime: Runtime,
        images: nodectl_images::Store,
        volumes: Volumes,
        leases: Leases,
    ) -> (Host, mpsc::UnboundedReceiver<Ended>) {
        // Unbounded: one message for each container that ends.
        let (ended, ends) = mpsc::unbounded_channel();
        let host = Host {
            runtime,
            images,
            source: None,
            secrets: None,
            peers: None,
            running: Arc::default(),
            groups: Arc::default(),
            sidecar_statuses: Arc::new(watch::Sender::new(Sidecars::new())),
            mounting: Arc::default(),
            lent: Arc::default(),
            guests: Arc::default(),
            sharing: Arc::default(),
            layer_trash: Arc::new(LayerTrash::open(volumes.data_dir())),
            views: Arc::default(),
            volumes,
            leases,
            pauses: Arc::default(),
            disk: Arc::default(),
            ended,
            is_closed: Arc::default(),
            closing: CancellationToken::new(),
        };

        (host, ends)
    }

    /// Fetches missing images from `source`.
    pub fn with_source(self, source: Arc<dyn ImageSource>) -> Host {
        Host { source: Some(source), ..self }
    }

    pub fn with_secrets(self, secrets: Arc<dyn Secrets>) -> Host {
        Host { secrets: Some(secrets), ..self }
    }

    pub fn with_peers(self, peers: Arc<dyn Peers>) -> Host {
        Host { peers: Some(peers), ..self }
    }

    /// A running container of the instance, if there is one.
    pub fn running(&self, instance: InstanceId) -> Option<Container> {
        let running = self.running.lock().expect("no panic while it is held");
        let newest = running.range((instance, 0)..=(instance, u32::MAX)).next_back();
        newest.map(|(_, watched)| watched.container.clone())
    }

    /// Passes a lease renewal to the shims of exclusive instances. Kills a container whose deadline cannot be
    /// set.
    pub async fn renew(&self, confirmed: &Confirmed) {
        let mut running: Vec<Container> = {
            let running = self.running.lock().expect("no panic while it is held");
            let is_confirmed = |watched: &&WatchedContainer| {
                let container = &watched.container;
                confirmed.instances.contains(&container.instance()) && container.state() == State::Running
            };
            running.values().filter(is_confirmed).map(|watched| watched.container.clone()).collect()
        };
        running.extend(confirmed.instances.iter().flat_map(|instance| self.sidecars_of(*instance)));
        let renewed = running.into_iter().map(|container| async move {
            // A hung shim must not delay the others. Its container is killed when the lease expires.
            let renewed = tokio::time::timeout(RENEWED_WITHIN, container.renew(confirmed.asked_at)).await;
            if let Ok(Err(error)) = renewed
                && container.state() == State::Running
            {
                tracing::warn!(%error, container = container.key(), "killing an exclusive container that has no lease deadline");
                container.kill().await;
            }
        });
        futures_util::future::join_all(renewed).await;
    }

    pub fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    /// Runs `work` unless the volume is mounted or about to be. Returns whether it ran.
    ///
    /// # Errors
    /// `work` failed.
    pub fn unless_in_use(
        &self,
        key: &VolumeKey,
        work: impl FnOnce() -> std::io::Result<()>,
    ) -> std::io::Result<bool> {
        let dir = self.volumes.folder(key);
        // Hold both locks so that no start begins to mount the volume. A start adds its container to
        // `running` before it releases `mounting`, so the directory is always in at least one.
        let mounting = self.mounting.lock().expect("no panic while it is held");
        let running = self.running.lock().expect("no panic while it is held");
        let groups = self.all_groups();
        let holders = groups.iter().map(|group| group.holder());
        let mut mounts =
            running.values().map(|watched| &watched.container).chain(holders).flat_map(Container::mounts);
        if mounting.contains(&dir) || mounts.any(|mount| is_at(mount, &dir)) {
            return Ok(false);
        }

        work().map(|()| true)
    }

    /// Current resource usage of each running instance, with its sidecars.
    pub fn usage(&self) -> Vec<(InstanceId, u32, nodectl_runtime::Stats)> {
        let running = self.running.lock().expect("no panic while it is held").clone();
        let used = running.into_iter().map(|((id, attempt), watched)| {
            let mut stats = watched.container.stats();
            let sidecars = self.sidecar_usage(id);
            stats.cpu_us += sidecars.cpu_us;
            stats.memory_bytes += sidecars.memory_bytes;
            stats.pids += sidecars.pids;
            (id, attempt, stats)
        });
        used.collect()
    }

    /// The containers that have a network attachment: the holder of each group, and those that are in none.
    pub fn attached(&self) -> Vec<Container> {
        let mut attached: Vec<Container> = self.running_containers().into_iter().map(|(_, it)| it).collect();
        attached.retain(|container| !container.is_member());
        attached.extend(self.all_groups().iter().map(|group| group.holder().clone()));
        attached
    }

    /// Stops every container by its own policy, including those still starting, and refuses further starts.
    /// Used when a `dev` node shuts down.
    pub async fn stop_all(&self) {
        self.closing.cancel();
        *self.is_closed.write().await = true;
        let all: Vec<WatchedContainer> =
            self.running.lock().expect("no panic while it is held").values().cloned().collect();
        let mut stops = tokio::task::JoinSet::new();
        for watched in all {
            let host = self.clone();
            stops.spawn(async move {
                host.run_pre_stop(&watched, None).await;
                watched.execs.explain_end("was stopped with its node".into());
                watched.stop(None, None).await;
            });
        }
        while stops.join_next().await.is_some() {}
        self.stop_all_groups().await;
    }

    fn get(&self, instance: InstanceId, attempt: u32) -> Option<WatchedContainer> {
        self.running.lock().expect("no panic while it is held").get(&(instance, attempt)).cloned()
    }
}

/// A healthy shim responds immediately.
const RENEWED_WITHIN: Duration = Duration::from_secs(1);

impl Containers for Host {
    async fn start(&self, assignment: &Assignment, attempt: u32) -> Result<Option<SocketAddr>, String> {
        let is_closed = self.is_closed.read().await;
        if *is_closed {
            return Err("its node is stopping".into());
        }

        self.await_lent_volumes(assignment).await?;
        let (mut launch, mut mounting) = self.launch(assignment, attempt).await?;
        self.inherit_files(assignment).await.map_err(|error| error.to_string())?;
        let group = Box::pin(self.prepare_group(assignment, &mut launch)).await?;
        let began = std::time::Instant::now();
        let container = self.start_in(group.as_deref(), launch).await.map_err(|error| {
            figures::STARTS_FAILED.add(1);
            start_failure(error)
        })?;
        figures::STARTS.took(began.elapsed());

        if assignment.process().is_some_and(|process| process.is_database_server())
            && let Err(error) = container.protect_from_oom_killer()
        {
            tracing::info!(%error, container = container.name(), "could not lower a database's OOM score");
        }

        if let Some(hook) = assignment.process().and_then(|process| process.stop.pre_stop.as_ref()) {
            self.store_pre_stop(&container, hook);
        }

        let port = assignment.process().and_then(|process| process.port);
        let address = port.and_then(|port| container.socket_address(port));
        super::volumes::note_started(&self.volumes, assignment).await;
        self.watch(container, std::mem::take(&mut mounting.withheld));
        drop(mounting);

        Ok(address)
    }

    async fn stop(&self, instance: InstanceId, attempt: u32, policy: &StopPolicy) {
        let Some(watched) = self.get(instance, attempt) else { return };
        watched.execs.explain_end(self.describe_stop(instance));
        watched.stop(policy.signal, Some(policy.grace)).await;
    }

    async fn stop_sidecars(&self, instance: InstanceId) {
        if let Some(group) = self.group(instance) {
            self.stop_group(&group).await;
        }
    }

    fn sidecars(&self) -> watch::Receiver<Sidecars> {
        self.sidecar_statuses.subscribe()
    }

    fn follow(&self, assigned: &Assignments) {
        self.follow_groups(assigned);
    }

    async fn pre_stop(&self, instance: InstanceId, attempt: u32, policy: &StopPolicy) -> Option<String> {
        let watched = self.get(instance, attempt)?;
        watched.restraint.resume(&watched.container);
        self.run_pre_stop(&watched, policy.pre_stop.as_ref()).await
    }

    async fn kill(&self, instance: InstanceId, attempt: u32, reason: String) {
        if let Some(watched) = self.get(instance, attempt) {
            watched.execs.explain_end(format!("was killed ({reason})"));
            watched.restraint.resume(&watched.container);
            watched.container.kill().await;
        }
    }

    fn last_words(&self, instance: InstanceId, attempt: u32) -> Vec<String> {
        self.get(instance, attempt).map(|watched| self.last_words_of(&watched.container)).unwrap_or_default()
    }

    async fn uptest(&self, assignment: &Assignment) -> Option<Vec<UptestResult>> {
        self.run_uptests(assignment, OnFailure::Stop).await
    }

    async fn probe(
        &self,
        instance: InstanceId,
        attempt: u32,
        address: Option<SocketAddr>,
        health: &Health,
    ) -> Answer {
        if let Some(reason) = self.pause_reason(instance) {
            return Answer::Maintenance(reason.into());
        }
        let answer = self.run_probe(instance, attempt, address, health).await;
        let answer = self.apply_waiver(instance, attempt, health, answer).await;
        self.pause_reason(instance).map_or(answer, |reason| Answer::Maintenance(reason.into()))
    }

    async fn request_page(
        &self,
        instance: InstanceId,
        attempt: u32,
        address: SocketAddr,
        page: &FrontPage,
    ) -> PageOutcome {
        // The address of an attempt that has ended may belong to another container.
        let Some(watched) = self.get(instance, attempt) else { return PageOutcome::Closed };
        let outcome = crate::front_page::request::send(address, page).await;
        if let Some(status) = outcome.status() {
            watched.has_answered.store(true, Ordering::Relaxed);
            if page.path == "/" {
                watched.last_status.store(status, Ordering::Relaxed);
            }
        }
        outcome
    }

    fn has_answered(&self, instance: InstanceId, attempt: u32) -> bool {
        self.get(instance, attempt).is_some_and(|watched| watched.has_answered.load(Ordering::Relaxed))
    }

    fn ip(&self, instance: InstanceId, attempt: u32) -> Option<IpAddr> {
        self.get(instance, attempt)?.container.address()
    }

    fn note_ready(&self, assignment: &Assignment, attempt: u32) {
        self.record_origin(assignment, attempt, clock::now());
    }

    fn kept_layers(&self, instance: InstanceId) -> Vec<KeptLayer> {
        self.layers_reported_by(instance)
    }

    async fn connections(&self, instance: InstanceId, attempt: u32) -> Vec<Incoming> {
        let network = self
            .get(instance, attempt)
            .and_then(|it| it.container.network_namespace().zip(it.container.address()));
        let Some((namespace, address)) = network else { return Vec::new() };

        let list = move || incoming::list(&namespace, address);
        background::blocking(list, std::io::Error::other::<String>).await.unwrap_or_else(|error| {
            tracing::warn!(%error, %instance, "could not list a container's connections");
            Vec::new()
        })
    }

    fn activity(&self, instance: InstanceId, attempt: u32) -> Activity {
        self.get(instance, attempt).map(|watched| self.activity_of(&watched)).unwrap_or_default()
    }

    fn paused_until(&self, instance: InstanceId) -> Option<std::time::Instant> {
        // The pause of a disk's writer has no known end.
        let soon = || std::time::Instant::now() + Duration::from_secs(1);
        self.is_writer_paused(instance).then(soon).or_else(|| self.pauses.end(instance))
    }
}
