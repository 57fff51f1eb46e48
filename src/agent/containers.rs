//! Implements the agent's container operations with the runtime and the image store.

mod companions;
mod listeners;
mod member;
mod mounts;
mod pause;
mod peers;
mod pre_stop;
mod probe;
mod scratch;
mod shutdown;
mod tasks;
mod uptests;
mod usage;
mod writers;

#[doc(hidden)]
mod environment;

use environment::{environment, hosts, secret_files, with_secrets};
use nodectl_base::background;
#[doc(hidden)]
pub use pause::VolumePause;
#[doc(hidden)]
pub use peers::Peers;
pub(crate) use scratch::{Dump, Scratch};
#[doc(hidden)]
pub use scratch::{ScratchError, ScratchOutcome};
pub use uptests::OnFailure;

use super::leases::{Confirmed, Leases};
use super::{Adopted, Answer, Containers, Ended};
use nodectl_base::telemetry::figures;
use nodectl_model::app::front_page::{FrontPage, PageOutcome};
use nodectl_model::app::secret::SecretValue;
use nodectl_model::app::uptest::UptestResult;
use nodectl_model::app::volume::VolumeKey;
use nodectl_model::app::{ContainerOptions, Health, StopPolicy, UserNamespace};
use nodectl_model::ids::{Digest, InstanceId, SecretName};
use nodectl_model::instance::Exit;
use nodectl_model::project::Assignment;
use nodectl_model::reason::Reason;
use nodectl_model::tenant::network::caller_of;
use nodectl_runtime::network::incoming::{self, Incoming};
use nodectl_runtime::volumes::Volumes;
use nodectl_runtime::{Container, Launch, Runtime, State};
use std::collections::BTreeMap;
use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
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
    /// Volume directories that starts in progress are about to mount.
    mounting: Arc<Mutex<Vec<PathBuf>>>,
    /// Volume directories that one-off commands have.
    lent: Arc<Mutex<Vec<PathBuf>>>,
    /// Held while a shared volume is prepared, since its users may start together.
    sharing: Arc<Mutex<()>>,
    ended: mpsc::UnboundedSender<Ended>,
    /// Each start holds a read lock while it runs. `true` once no more containers may start.
    is_closed: Arc<tokio::sync::RwLock<bool>>,
    /// Cancelled before `is_closed` is set, to abort starts that are waiting for an image.
    closing: CancellationToken,
    volumes: Volumes,
    leases: Leases,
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
    restraint: Arc<writers::Restraint>,
    /// The failure of its `pre_stop` command, once that has run.
    pre_stop: Arc<tokio::sync::OnceCell<Option<String>>>,
}

impl WatchedContainer {
    async fn stop(&self, signal: Option<i32>, grace: Option<Duration>) {
        self.restraint.resume();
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
            mounting: Arc::default(),
            lent: Arc::default(),
            sharing: Arc::default(),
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

    #[doc(hidden)]
    pub fn with_peers(self, peers: Arc<dyn Peers>) -> Host {
        Host { peers: Some(peers), ..self }
    }

    /// Adopts containers left by an earlier node process. Those that exited in the meantime are reported like
    /// any other exit.
    pub async fn adopt(&self) -> Vec<Adopted> {
        let mut newest: BTreeMap<InstanceId, Container> = BTreeMap::new();
        for container in self.runtime.adopt().await {
            let older = match newest.get(&container.instance()) {
                _ if tasks::is_task(&container) => Some(container),
                Some(known) if known.attempt() >= container.attempt() => Some(container),
                _ => newest.insert(container.instance(), container),
            };
            if let Some(older) = older {
                remove(&older).await;
            }
        }

        let mut adopted = Vec::new();
        for container in newest.into_values() {
            adopted.push(Adopted {
                instance: container.instance(),
                attempt: container.attempt(),
                ip: container.address(),
            });
            self.watch(container);
        }

        adopted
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
        let running: Vec<Container> = {
            let running = self.running.lock().expect("no panic while it is held");
            let is_confirmed = |watched: &&WatchedContainer| {
                let container = &watched.container;
                confirmed.instances.contains(&container.instance()) && container.state() == State::Running
            };
            running.values().filter(is_confirmed).map(|watched| watched.container.clone()).collect()
        };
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
        let mounts = running.values().flat_map(|watched| watched.container.mounts());
        if mounting.contains(&dir) || mounts.into_iter().any(|mount| is_at(mount, &dir)) {
            return Ok(false);
        }

        work().map(|()| true)
    }

    /// Current resource usage of each running container.
    pub fn usage(&self) -> Vec<(InstanceId, u32, nodectl_runtime::Stats)> {
        let running = self.running.lock().expect("no panic while it is held").clone();
        let used =
            running.into_iter().map(|((id, attempt), watched)| (id, attempt, watched.container.stats()));
        used.collect()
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
                watched.stop(None, None).await;
            });
        }
        while stops.join_next().await.is_some() {}
    }

    fn get(&self, instance: InstanceId, attempt: u32) -> Option<WatchedContainer> {
        self.running.lock().expect("no panic while it is held").get(&(instance, attempt)).cloned()
    }

    /// Spawns a task that waits for the container to exit, removes it and reports the exit.
    fn watch(&self, container: Container) {
        let key = (container.instance(), container.attempt());
        let (tell_removed, removed) = watch::channel(false);
        let restraint = Arc::<writers::Restraint>::default();
        let watched = WatchedContainer {
            restraint: restraint.clone(),
            container: container.clone(),
            removed,
            link: Arc::default(),
            listeners: Arc::default(),
            has_answered: Arc::default(),
            pre_stop: Arc::default(),
        };
        self.running.lock().expect("no panic while it is held").insert(key, watched);

        let host = self.clone();
        background::spawn(async move {
            let exit = exit_of(container.wait().await);
            restraint.resume();
            let exit = restraint.lock().stop_reason.take().map_or(exit, Exit::Unhealthy);
            let log_tail = host.last_words_of(&container);
            remove(&container).await;
            host.running.lock().expect("no panic while it is held").remove(&key);
            tell_removed.send_replace(true);
            let _ = host.ended.send(Ended { instance: key.0, attempt: key.1, exit, log_tail });
        });
    }

    fn last_words_of(&self, container: &Container) -> Vec<String> {
        let Some(dir) = self.runtime.log_dir(container.name()) else { return Vec::new() };
        let lines = nodectl_runtime::logs::reader::last_words(&dir, container.key(), LAST_WORDS);
        if lines.is_empty() { lines } else { self.hide_secrets(container.instance(), lines) }
    }

    async fn launch(
        &self,
        assignment: &Assignment,
        attempt: u32,
    ) -> Result<(Launch, MountReservation), String> {
        let mut process = assignment.process().ok_or("its process is not defined in its release")?.clone();
        let digest = assignment.release.image_for(&nodectl_images::Platform::of_this_machine().to_string());
        let _kept = self.bring_image(digest).await?;
        let files = self.unpack_files(assignment, &process).await?;

        let (images, digest) = (self.images.clone(), digest.clone());
        let unpacked = tokio::task::spawn_blocking(move || {
            let image = images.image(&digest)?;
            let layers = images.unpack(&digest)?;
            Ok::<_, nodectl_images::Error>((image, layers))
        });
        let (image, layers) =
            unpacked.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        if !image.platform.runs_here() {
            return Err(format!("its image is for {}, which this node cannot run", image.platform));
        }

        let mut layers = self.with_supervisor(&process, layers).await?;
        let (host, of) = (self.clone(), assignment.clone());
        let claimed = tokio::task::spawn_blocking(move || host.claim_volumes(&of)).await;
        let (mut mounts, mut mounting) = claimed.map_err(|error| error.to_string())??;
        if let Some((layer, pin)) = files {
            mounts.extend(mounts::file_mounts(&process, &layer));
            layers.insert(0, layer);
            mounting.files = Some(pin);
        }
        let given = match &self.secrets {
            Some(secrets) => secrets.open(assignment)?,
            None => Given::new(),
        };
        mounts.extend(secret_files(&process, &given)?);
        for arguments in process.command.iter_mut().chain(&mut process.container.entrypoint) {
            *arguments = with_secrets(arguments, &given);
        }

        // Take the lease last, after all slow work, so that it is fresh when the shim starts.
        let lease = match process.placement.exclusive {
            true => Some(self.leases.fresh(assignment.instance.id).await?),
            false => None,
        };

        let (instance, hostname) = (&assignment.instance, process.container.hostname.clone());
        let launch = Launch {
            instance: instance.id,
            attempt,
            // The name decides the log directory, so it must differ between tenants.
            name: format!("{}/{}.{}", instance.app.dotted(), instance.process, instance.slot),
            hostname: hostname
                .unwrap_or_else(|| format!("{}-{}-{}", instance.app, instance.process, instance.slot)),
            layers,
            image: with_overrides(image.config.config().clone().unwrap_or_default(), &process.container),
            command: process.command.clone(),
            env: environment(assignment, &process, &given, self.peers.as_deref())?.into(),
            resources: nodectl_runtime::Resources {
                cpu_milli: u32::try_from(process.cpu_milli).ok(),
                cpu_max_milli: process.cpu_max_milli.and_then(|milli| u32::try_from(milli).ok()),
                memory_bytes: Some(process.memory_bytes),
                pids_max: u32::try_from(process.pids_max).ok(),
            },
            read_only_root: process.read_only_root,
            mounts,
            lease,
            user_namespace: match process.user_namespace {
                UserNamespace::Private => nodectl_runtime::UserNamespace::Private,
                UserNamespace::Host => nodectl_runtime::UserNamespace::Host,
            },
            stop: nodectl_runtime::Stop { signal: process.stop.signal, grace: process.stop.grace },
            hosts: hosts(assignment, &process),
            options: nodectl_runtime::Options {
                shm_bytes: process.container.shm_bytes,
                init: process.container.init,
                ..Default::default()
            },
            caller: Some(caller_of(&instance.app, &assignment.release.spec.network)),
        };

        Ok((launch, mounting))
    }
}

/// The image's defaults with the process's overrides applied.
fn with_overrides(mut image: oci_spec::image::Config, options: &ContainerOptions) -> oci_spec::image::Config {
    if options.entrypoint.is_some() {
        // The image's CMD holds arguments for the entrypoint that is being replaced.
        image.set_entrypoint(options.entrypoint.clone()).set_cmd(None);
    }
    if options.user.is_some() {
        image.set_user(options.user.clone());
    }
    if options.working_dir.is_some() {
        image.set_working_dir(options.working_dir.clone());
    }

    image
}

/// A healthy shim responds immediately.
const RENEWED_WITHIN: Duration = Duration::from_secs(1);

fn is_at(mount: &nodectl_runtime::Mount, dir: &Path) -> bool {
    matches!(&mount.source, nodectl_runtime::MountSource::Volume { folder: of } if of == dir)
}

/// Volumes that a start is about to mount.
struct MountReservation {
    dirs: Vec<PathBuf>,
    mounting: Arc<Mutex<Vec<PathBuf>>>,
    /// Keeps the release's files for a task, since no instance on this node may need them.
    files: Option<nodectl_images::Pin>,
}

impl MountReservation {
    fn add(&mut self, dir: PathBuf) {
        self.mounting.lock().expect("no panic while it is held").push(dir.clone());
        self.dirs.push(dir);
    }
}

impl Drop for MountReservation {
    fn drop(&mut self) {
        drop(self.files.take());
        let mut mounting = self.mounting.lock().expect("no panic while it is held");
        for dir in &self.dirs {
            if let Some(at) = mounting.iter().position(|of| of == dir) {
                mounting.swap_remove(at);
            }
        }
    }
}

async fn remove(container: &Container) {
    if let Err(error) = container.remove().await {
        tracing::warn!(%error, container = container.key(), "could not fully clean up a container");
    }
}

/// Follows `killed: `.
const UNCONFIRMED: &str = "its exclusive lease expired: no server renewed it for 15 s";

fn exit_of(exit: nodectl_runtime::Exit) -> Exit {
    match exit {
        nodectl_runtime::Exit::Code(code) => Exit::Code(code),
        nodectl_runtime::Exit::Signal { number } => Exit::Signal(number),
        nodectl_runtime::Exit::OutOfMemory { limit_bytes: 0 } => {
            Exit::Unhealthy(format!("{}; it was below its own limit", Reason::MemoryPressure))
        }
        nodectl_runtime::Exit::OutOfMemory { limit_bytes } => Exit::OutOfMemory { limit_bytes },
        nodectl_runtime::Exit::ShimLost => Exit::ShimLost,
        nodectl_runtime::Exit::Unconfirmed => Exit::Unhealthy(UNCONFIRMED.into()),
        nodectl_runtime::Exit::StartFailed(reason) => Exit::StartFailed(reason),
    }
}

/// Why a container did not start, to follow `could not start: `.
fn start_failure(error: nodectl_runtime::Error) -> String {
    match error {
        nodectl_runtime::Error::Container { why: reason, .. } => plain_cause(&reason),
        other => format!("{:#}", anyhow::Error::new(other)),
    }
}

/// Rewrites libcontainer's errors about a program it cannot execute for the app's author. It has no typed
/// errors for these, so this matches on text. Other causes pass through.
fn plain_cause(reason: &str) -> String {
    let program = |before: &str| {
        let (_, rest) = reason.split_once(before)?;
        rest.split_once('\'').map(|(program, after)| (program.to_owned(), after))
    };
    match program("executable '") {
        Some((name, after)) if after.starts_with(" not found") => {
            format!("its image has no program `{name}`; {TO_CHECK}")
        }
        Some((name, _)) => format!("`{name}` in its image is not executable; {TO_CHECK}"),
        None => reason.to_owned(),
    }
}

const TO_CHECK: &str = "check the image's entrypoint and command (`nodectl image inspect`), and `entrypoint` and `command` in the manifest";

impl Containers for Host {
    async fn start(&self, assignment: &Assignment, attempt: u32) -> Result<Option<SocketAddr>, String> {
        let is_closed = self.is_closed.read().await;
        if *is_closed {
            return Err("its node is stopping".into());
        }

        self.await_lent_volumes(assignment).await?;
        if let Some(reason) = self.disk.lock().refusals.get(&assignment.instance.id) {
            return Err(reason.clone());
        }
        let (launch, mounting) = self.launch(assignment, attempt).await?;
        let began = std::time::Instant::now();
        let container = self.runtime.start(launch).await.map_err(|error| {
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
        let address = container.address().zip(port).map(|(ip, port)| SocketAddr::new(ip, port));
        super::volumes::note_started(&self.volumes, assignment).await;
        self.watch(container);
        drop(mounting);

        Ok(address)
    }

    async fn stop(&self, instance: InstanceId, attempt: u32, policy: &StopPolicy) {
        let Some(watched) = self.get(instance, attempt) else { return };
        watched.stop(policy.signal, Some(policy.grace)).await;
    }

    async fn pre_stop(&self, instance: InstanceId, attempt: u32, policy: &StopPolicy) -> Option<String> {
        let watched = self.get(instance, attempt)?;
        watched.restraint.resume();
        self.run_pre_stop(&watched, policy.pre_stop.as_ref()).await
    }

    async fn kill(&self, instance: InstanceId, attempt: u32) {
        if let Some(watched) = self.get(instance, attempt) {
            watched.restraint.resume();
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
            return Answer::Maintenance(reason);
        }
        let answer = self.run_probe(instance, attempt, address, health).await;
        self.pause_reason(instance).map_or(answer, Answer::Maintenance)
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
        watched.has_answered.fetch_or(matches!(outcome, PageOutcome::Status(_)), Ordering::Relaxed);
        outcome
    }

    fn has_answered(&self, instance: InstanceId, attempt: u32) -> bool {
        self.get(instance, attempt).is_some_and(|watched| watched.has_answered.load(Ordering::Relaxed))
    }

    fn ip(&self, instance: InstanceId, attempt: u32) -> Option<IpAddr> {
        self.get(instance, attempt)?.container.address()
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

    fn paused_until(&self, instance: InstanceId) -> Option<std::time::Instant> {
        // The pause of a disk's writer has no known end.
        let soon = || std::time::Instant::now() + Duration::from_secs(1);
        self.is_writer_paused(instance).then(soon).or_else(|| self.pauses.end(instance))
    }
}

#[cfg(test)]
mod tests {
    use super::plain_cause;

    #[test]
    fn missing_or_non_executable_program_gets_a_short_error() {
        let long = "could not create the container: failed to create container: exec process failed with \
                    error error in executing process : executable ";
        for (reason, expected_message) in [
            (
                format!("{long}'/app/server' not found in $PATH"),
                "its image has no program `/app/server`; check",
            ),
            (
                format!("{long}'x' at path '\"/bin/x\"' does not have correct permissions"),
                "`x` in its image is not executable; check",
            ),
            ("could not mount".into(), "could not mount"),
        ] {
            assert!(plain_cause(&reason).starts_with(expected_message), "{}", plain_cause(&reason));
        }
    }
}
