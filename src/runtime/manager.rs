//! Node-side container management: starts containers through shims, adopts them and cleans up.
//!
//! All on-disk state is named by (instance, attempt). A run directory (on a tmpfs) is created before a
//! container's first resource and removed after its last, so a sweep of run directories misses nothing.
//! Resources of another node on this host have a different tag and are not touched.

use crate::cgroup::cpu_weights::{self, PROXY_GROUP};
use crate::cgroup::{self, CgroupPath};
use crate::container::{Container, Link, exit_record};
use crate::create::spec;
use crate::exit;
use crate::host::exe::SealedExe;
use crate::host::ids::{self, Pool};
use crate::host::nameservers;
use crate::launch::{
    self, ContainerConfig, Launch, LogLimits, MountSource, ORDER_FORMAT, OWN_ADDRESS, ProcessError,
    UserNamespace,
};
use crate::logs;
use crate::reclaim::Leftovers;
use crate::rootfs::host_paths;
use crate::rootfs::remove::remove_all;
use crate::seccomp::{self, Program};
use crate::shim::protocol::{self, Snapshot, Verb};
use crate::shim::{self, spawn};
use crate::volume_lock::VolumeLocks;
use crate::wiring::{Attachment, Wiring};
use nodectl_base::trial;
use nodectl_model::app::placement::EXCLUSIVE_LIFE;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

/// Host paths and settings for containers.
#[derive(Clone)]
pub struct Config {
    /// On a tmpfs: run directories with container configs (including the environment), sockets, exit records.
    pub run_dir: PathBuf,
    /// On a disk: writable layers and logs.
    pub data_dir: PathBuf,
    /// Short and unique per data directory; names cgroups and the owner of an id range.
    pub tag: String,
    pub log_limits: LogLimits,
    /// Shared by all nodes of the host, on a tmpfs: see [`ids`].
    pub id_pool_dir: PathBuf,
    pub id_base: u32,
    /// The parent of the node's cgroups: `""`, or the cgroup that systemd delegated.
    pub cgroup_parent: String,
    /// The binary that shims execute; `None` is a copy of this process's own binary.
    pub exe: Option<SealedExe>,
    pub wiring: Arc<dyn Wiring>,
}

impl Config {
    /// The default paths for a data directory; `tag` distinguishes nodes on one host.
    pub fn new(data_dir: PathBuf, tag: &str, wiring: Arc<dyn Wiring>) -> Self {
        Self {
            run_dir: Path::new("/run/nodectl").join(tag),
            data_dir,
            tag: tag.to_owned(),
            log_limits: LogLimits::default(),
            id_pool_dir: "/run/nodectl/ids".into(),
            id_base: ids::DEFAULT_BASE,
            cgroup_parent: String::new(),
            exe: None,
            wiring,
        }
    }

    /// The cgroup that contains those of the containers, the shims and the proxy.
    pub(crate) fn cgroup_path(&self) -> String {
        format!("{}/nodectl-{}", self.cgroup_parent, self.tag)
    }
}

/// Why containers can't be run here, or one couldn't.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("containers need root: run this as root, or with sudo")]
    NotRoot,
    #[error(
        "this host has no control groups at /sys/fs/cgroup: mount them (systemd does), or boot with cgroups enabled"
    )]
    NoControlGroups(#[source] io::Error),
    #[error(
        "this host cannot mount overlayfs ({0}): load the kernel module with `modprobe \
         overlay`, or put the data directory on ext4 or xfs"
    )]
    NoOverlay(String),
    #[error(
        "{name} needs a user namespace of its own, which this host cannot give it ({why}): \
         use Linux 5.19 or later and put the data directory on ext4, xfs or btrfs, or set userns = \
         \"host\" for this process"
    )]
    NoIdMap { name: String, why: String },
    /// The container is not created, because its shim would exit immediately.
    #[error("its exclusive lease has expired")]
    WordTooOld,
    #[error("could not {what} {path}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("could not start the helper process")]
    Spawn(#[source] io::Error),
    #[error(transparent)]
    Seccomp(#[from] seccomp::Error),
    #[error("{name} cannot run")]
    Process { name: String, source: ProcessError },
    #[error("{name:?} is not of the form app/process.slot")]
    Name { name: String },
    #[error("instance {key} exists already")]
    Exists { key: String },
    /// A command that a container does not have, or can't execute.
    #[error("{name} {why}")]
    Command { name: String, why: String, exit_status: u8 },
    #[error("could not {action} {name}: {why}")]
    Container { action: &'static str, name: String, why: String },
}

pub(super) fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { what, path, source }
}

/// Containers on this host. Cheap to clone.
#[derive(Clone)]
pub struct Runtime {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    config: Config,
    pub(crate) exe: SealedExe,
    pub(crate) wiring: Arc<dyn Wiring>,
    ids: Pool,
    base: CgroupPath,
    seccomp: Vec<Program>,
    /// Why private user namespaces are unavailable; `None` if they are available.
    no_idmap: Option<String>,
    /// In-flight starts, and removals after cancelled starts. [`Runtime::close`] waits for them.
    under_way: TaskTracker,
    volume_locks: VolumeLocks,
}

/// A shim creates a container in milliseconds; a host that needs this long is unhealthy.
const CREATE_DEADLINE: Duration = Duration::from_secs(60);
/// Bounds the shutdown wait to about as long as an operator would wait for the node.
const UNDER_WAY_PATIENCE: Duration = Duration::from_secs(20);
/// A new volume is seeded from the image's files at its path, which may be gigabytes.
const FILL_DEADLINE: Duration = Duration::from_secs(600);

impl Runtime {
    /// Checks the host and creates the directories. Starts and stops nothing: see [`adopt`](Self::adopt).
    ///
    /// # Errors
    /// The host lacks a prerequisite; the message says how to fix it.
    pub async fn open(config: Config) -> Result<Self, Error> {
        let layout = if trial::is_enabled() {
            // The groups are never created, so they read as empty, and removing them does nothing.
            cgroup::Layout::V2
        } else if rustix::process::geteuid().is_root() {
            cgroup::layout().map_err(Error::NoControlGroups)?
        } else {
            return Err(Error::NotRoot);
        };
        for dir in [&config.run_dir, &config.data_dir.join("scratch")] {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
            made.map_err(io_error("create the directory", dir))?;
        }

        let exe = match config.exe.clone() {
            Some(exe) => exe,
            None => SealedExe::of_self().map_err(Error::Spawn)?,
        };
        let no_idmap = if trial::is_enabled() {
            None
        } else {
            if let Err(error) = crate::host::apparmor::load() {
                tracing::warn!(%error, "could not load the AppArmor profile, so the host's profiles apply in containers");
            }
            spawn::probe(&exe, &config.data_dir).await?
        };
        let ids = Pool::open(config.id_pool_dir.clone(), config.id_base, &config.tag)
            .map_err(io_error("create the directory", &config.id_pool_dir))?;

        let base = CgroupPath { layout, path: config.cgroup_path() };
        let seccomp = seccomp::default_programs(&spec::CAPABILITY_NUMBERS)?;
        let wiring = config.wiring.clone();

        Ok(Self {
            inner: Arc::new(Inner {
                config,
                exe,
                wiring,
                ids,
                base,
                seccomp,
                no_idmap,
                under_way: TaskTracker::new(),
                volume_locks: VolumeLocks::default(),
            }),
        })
    }

    /// Why private user namespaces are unavailable on this host; `None` if they are available.
    pub fn why_no_user_namespaces(&self) -> Option<&str> {
        self.inner.no_idmap.as_deref()
    }

    /// The log directory of `app/process.slot`.
    pub fn log_dir(&self, name: &str) -> Option<PathBuf> {
        logs::dir(&self.inner.config.data_dir, name)
    }

    /// Gives the proxy process a high CPU weight relative to the containers.
    ///
    /// # Errors
    /// The node has no cgroup yet, which its first container creates, or the process has exited.
    pub fn prioritize_proxy(&self, pid: u32) -> io::Result<()> {
        cpu_weights::prioritize_proxy(&self.inner.base, pid)
    }

    /// Caps the memory of all containers together, and protects that of the node and the proxy.
    #[doc(hidden)]
    pub fn protect_memory(&self) {
        cgroup::protection::apply(&self.inner.base, true);
    }

    /// Whether the host, or the containers' common cap, leaves little memory.
    #[doc(hidden)]
    pub fn is_low_on_memory(&self, was_low: bool) -> bool {
        cgroup::protection::is_under_pressure(&self.inner.base, was_low)
    }

    #[doc(hidden)]
    pub fn turns(&self) -> cpu_weights::Turns {
        cpu_weights::Turns(self.inner.base.clone())
    }

    /// Creates, connects and starts a container. A failure leaves nothing behind.
    ///
    /// # Errors
    /// The launch is invalid, another container has one of its volumes, or a host operation fails. The
    /// message is user-facing.
    ///
    /// # Cancel safety
    /// If the future is dropped, the start completes and the container is then removed.
    pub async fn start(&self, launch: Launch) -> Result<Container, Error> {
        self.start_with(launch, Connection::Node).await
    }

    /// Like [`start`](Self::start), but the container never has a network interface besides loopback.
    #[doc(hidden)]
    pub async fn start_offline(&self, launch: Launch) -> Result<Container, Error> {
        self.start_with(launch, Connection::Offline(None)).await
    }

    /// Like [`start_offline`](Self::start_offline), but on a private network if `port` is given.
    #[doc(hidden)]
    pub async fn start_private(
        &self,
        launch: Launch,
        port: Option<crate::network::private::Port>,
    ) -> Result<Container, Error> {
        self.start_with(launch, Connection::Offline(port)).await
    }

    async fn start_with(&self, mut launch: Launch, connection: Connection) -> Result<Container, Error> {
        if trial::is_enabled() {
            let name = launch.name.clone();
            launch = crate::trial::restrict(launch).map_err(|refusal| Error::Container {
                action: "start",
                name,
                why: refusal.to_string(),
            })?;
        }
        if launch.lease.is_some_and(|asked_at| asked_at.age() >= EXCLUSIVE_LIFE) {
            return Err(Error::WordTooOld);
        }

        let (sender, receiver) = oneshot::channel();
        let inner = self.inner.clone();
        self.inner.under_way.spawn(async move {
            let started = inner.start(launch, connection).await;
            if let Err(Ok(unwanted)) = sender.send(started) {
                let _ = unwanted.remove().await;
            }
        });

        receiver.await.unwrap_or_else(|_| Err(Error::Spawn(io::Error::other("the node is shutting down"))))
    }

    /// Adopts the containers of a previous node process: running ones are watched again, exited ones report
    /// their exit, partly created and orphaned ones are removed. Call once, before any start.
    pub async fn adopt(&self) -> Vec<Container> {
        let mut containers = Vec::new();
        let entries = fs::read_dir(&self.inner.config.run_dir).into_iter().flatten().flatten();
        let keys: Vec<String> = entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
        for key in keys {
            // The previous node and its helper may have been killed during a pause.
            self.inner.base.child(&key).thaw();
            match self.inner.adopt(&key).await {
                Some(container) => containers.push(container),
                None => {
                    let remains = self.inner.remains(&key, None);
                    let _ = self.inner.wiring.detach(&key).await;
                    let _ = tokio::task::spawn_blocking(move || remains.reclaim()).await;
                }
            }
        }

        let connected =
            containers.iter().filter_map(|c| Some((c.key().to_owned(), c.address()?, c.identity())));
        self.inner.wiring.restore(connected.collect());

        let keep: BTreeSet<String> = containers.iter().map(|c| c.key().to_owned()).collect();
        let inner = self.inner.clone();
        let _ = tokio::task::spawn_blocking(move || inner.sweep(&keep)).await;
        containers
    }

    /// Removes the parent cgroups and the run directory if no container is left; otherwise leaves everything
    /// for the next node process to adopt.
    pub async fn close(self) {
        self.inner.under_way.close();
        let _ = tokio::time::timeout(UNDER_WAY_PATIENCE, self.inner.under_way.wait()).await;

        // An exiting process may still hold a cgroup: a removed container's shim, or the maker of a killed
        // shim. Allow ten seconds, for a slow machine with many mounts.
        for _ in 0..2000 {
            if self.inner.remove_empty_groups() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let _ = fs::remove_dir(&self.inner.config.run_dir);
    }
}

/// The network that a container joins.
enum Connection {
    Node,
    Offline(Option<crate::network::private::Port>),
}

impl Inner {
    async fn start(self: Arc<Self>, launch: Launch, connection: Connection) -> Result<Container, Error> {
        let key = format!("{}.{}", launch.instance, launch.attempt);
        let mut order = self.order(&launch, &key)?;
        let volumes = self.volume_locks.acquire(&self.config.run_dir, &launch.name, &order.mounts).await;
        let _volumes = volumes.map_err(|in_use| Error::Container {
            action: "start",
            name: launch.name.clone(),
            why: in_use.to_string(),
        })?;

        let dir = self.folder(&key);
        match fs::DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(Error::Exists { key }),
            made => made.map_err(io_error("create the directory", &dir))?,
        }
        let mut remains = self.remains(&key, None);
        let mut shim_ended = None;
        let started = self.clone().run(&mut order, &mut remains, &launch, connection, &mut shim_ended).await;
        // The first container creates the cgroup that has the cap.
        cgroup::protection::apply(&self.base, false);
        if started.is_err() {
            let _ = self.wiring.detach(&key).await;
            let cgroup = remains.cgroup.clone();
            let _ = tokio::task::spawn_blocking(move || cgroup.destroy(Duration::from_secs(10))).await;
            // A shim exits once its container is gone, which releases its mounts.
            if let Some(ended) = shim_ended {
                let _ = tokio::time::timeout(Duration::from_secs(10), ended).await;
            }
            let _ = tokio::task::spawn_blocking(move || remains.reclaim()).await;
        }
        started
    }

    async fn run(
        self: Arc<Self>,
        order: &mut ContainerConfig,
        remains: &mut Leftovers,
        launch: &Launch,
        connection: Connection,
        shim_ended: &mut Option<JoinHandle<()>>,
    ) -> Result<Container, Error> {
        let failed =
            |reason: String| Error::Container { action: "start", name: launch.name.clone(), why: reason };
        if launch.user_namespace == UserNamespace::Private {
            if let Some(reason) = &self.no_idmap {
                return Err(Error::NoIdMap { name: launch.name.clone(), why: reason.clone() });
            }
            let range = self.ids.take(&remains.key).map_err(|error| failed(error.to_string()))?;
            (order.id_base, remains.id_base) = (Some(range.base), Some(range.base));
        }
        let file = remains.dir.join(shim::ORDER);
        let bytes = serde_json::to_vec(order).map_err(|error| failed(error.to_string()))?;
        fs::write(&file, bytes).map_err(io_error("write", &file))?;

        let (mut socket, ended) =
            spawn::shim(&self.exe, &remains.dir, self.wiring.isolation_socket()).map_err(Error::Spawn)?;
        *shim_ended = Some(ended);
        let mut buffer = Vec::new();
        let fills = order.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { .. }));
        let limit = if fills { FILL_DEADLINE } else { CREATE_DEADLINE };
        let snapshot = tokio::time::timeout(limit, Link::read_first_message(&mut socket, &mut buffer))
            .await
            .unwrap_or_else(|_| Err("the host took too long".to_owned()))
            .map_err(&failed)?;
        let owner = (fills && order.identity().is_instance()).then(|| launch.name.clone());
        let attachment = self.plug(&remains.key, snapshot.pid, connection, owner).await.map_err(&failed)?;
        let address = attachment.map(|a| a.address);
        if let Some(address) = address {
            let identified = self.wiring.identify(&remains.key, address, order.identity()).await;
            identified.map_err(|reason| failed(format!("could not apply its network policy: {reason}")))?;
        }
        if let Some(std::net::IpAddr::V4(gateway)) = attachment.map(|a| a.gateway)
            && order.identity().project.is_some()
        {
            let pid = snapshot.pid;
            let set_up =
                tokio::task::spawn_blocking(move || crate::network::docker_resolver::set_up(pid, gateway));
            if let Err(error) = set_up.await.unwrap_or_else(|panic| Err(panic.into())) {
                tracing::warn!(%error, container = %launch.name, "could not serve DNS at 127.0.0.11");
            }
        }
        let start = protocol::Start {
            hosts: hosts(&launch.hostname, address, &launch.hosts),
            address: address.map(|a| a.to_string()).unwrap_or_default(),
        };
        let link = Link::open(socket, buffer, true, remains.clone());
        link.send_request(Verb::Start(start)).await.map_err(&failed)?;
        Ok(Container::new(self.clone(), order.clone(), remains.clone(), &snapshot, address, link))
    }

    async fn plug(
        &self,
        key: &str,
        pid: i32,
        connection: Connection,
        owner: Option<String>,
    ) -> Result<Option<Attachment>, String> {
        if let Connection::Offline(port) = connection {
            let set_up = tokio::task::spawn_blocking(move || {
                crate::network::loopback::set_up(pid)?;
                port.map_or(Ok(()), |port| port.connect(pid))
            })
            .await;
            let set_up = set_up.unwrap_or_else(|panic| Err(panic.into()));
            return set_up.map(|()| None).map_err(|error| format!("could not set up its loopback: {error}"));
        }

        let netns =
            File::open(format!("/proc/{pid}/ns/net")).map_err(|e| format!("its network is gone: {e}"))?;
        self.wiring
            .attach_for(key, netns.into(), owner)
            .await
            .map_err(|reason| format!("could not connect its network: {reason}"))
    }

    fn order(&self, launch: &Launch, key: &str) -> Result<ContainerConfig, Error> {
        let cannot = |source| Error::Process { name: launch.name.clone(), source };
        let image_signal = launch.image.stop_signal().as_deref().and_then(exit::parse_signal);
        let log_dir = logs::dir(&self.config.data_dir, &launch.name);
        // Only build steps allow setuid programs.
        let build_filter = launch.options.allow_setuid.then(seccomp::unmapped_owners::program);

        Ok(ContainerConfig {
            format: ORDER_FORMAT,
            instance: launch.instance.0,
            attempt: launch.attempt,
            name: launch.name.clone(),
            hostname: launch.hostname.clone(),
            layers: launch.layers.clone(),
            scratch: self.scratch(key),
            log_dir: log_dir.ok_or_else(|| Error::Name { name: launch.name.clone() })?,
            log_limits: self.config.log_limits,
            cgroup: self.base.child(key),
            args: launch::args(&launch.image, launch.command.as_deref()).map_err(cannot)?,
            env: launch::env(&launch.image, &launch.env).map_err(cannot)?.into(),
            cwd: launch::cwd(&launch.image).map_err(cannot)?,
            volumes: launch::volumes(&launch.image),
            mounts: host_paths::authorize(&self.config.data_dir, &launch.mounts, &launch.layers).map_err(
                |reason| Error::Container { action: "start", name: launch.name.clone(), why: reason },
            )?,
            options: launch.options,
            caller: launch.caller.clone(),
            lease: launch.lease,
            user: launch.image.user().clone().unwrap_or_default(),
            resources: launch.resources,
            read_only_root: launch.read_only_root,
            id_base: None,
            stop_signal: launch.stop.signal.or(image_signal).unwrap_or(libc::SIGTERM),
            stop_grace_ms: u64::try_from(launch.stop.grace.as_millis()).unwrap_or(u64::MAX),
            resolv_conf: nameservers::resolv_conf(
                self.wiring.gateway(),
                self.wiring.answers_names(),
                &nameservers::of_host(),
                &nameservers::search_of_host(),
            ),
            hosts: launch.hosts.clone(),
            seccomp: self.seccomp.iter().cloned().chain(build_filter).collect(),
        })
    }

    /// Rebuilds a container from its run directory; `None` if only leftovers remain.
    async fn adopt(self: &Arc<Self>, key: &str) -> Option<Container> {
        let dir = self.folder(key);
        let order: ContainerConfig = serde_json::from_slice(&fs::read(dir.join(shim::ORDER)).ok()?).ok()?;
        let remains = self.remains(key, order.id_base);
        let link = match spawn::connect(&dir).await {
            Some((socket, buffer, snapshot)) => {
                if !snapshot.started {
                    // The node died during creation: the container may have no network, and no caller waits.
                    Link::open(socket, buffer, false, remains).abandon().await;
                    return None;
                }
                cpu_weights::restore(&order);
                // Version 0.2 let its containers swap.
                if order.resources.memory_bytes.is_some() {
                    let _ = order.cgroup.forbid_swap();
                }
                let address = snapshot.address.parse().ok();
                let link = Link::open(socket, buffer, snapshot.started, remains.clone());
                return Some(Container::new(self.clone(), order, remains, &snapshot, address, link));
            }
            None => Link::ended(exit_record(&dir)?),
        };

        Some(Container::new(self.clone(), order, remains, &Snapshot::default(), None, link))
    }

    /// Returns false while only exiting shims or the proxy keep a cgroup busy. Never kills.
    fn remove_empty_groups(&self) -> bool {
        for group in [self.base.child(shim::GROUP), self.base.child(PROXY_GROUP), self.base.clone()] {
            group.dirs().iter().for_each(|dir| drop(fs::remove_dir(dir)));
        }
        let has_containers = fs::read_dir(&self.config.run_dir).is_ok_and(|mut left| left.next().is_some());
        has_containers || self.base.dirs().is_empty()
    }

    fn sweep(&self, keep: &BTreeSet<String>) {
        self.ids.sweep(|key| keep.contains(key));
        for entry in fs::read_dir(self.config.data_dir.join("scratch")).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_none_or(|key| !keep.contains(key)) {
                let _ = remove_all(&entry.path());
            }
        }

        let groups = self.base.children().into_iter();
        for name in
            groups.filter(|name| ![PROXY_GROUP, shim::GROUP].contains(&name.as_str()) && !keep.contains(name))
        {
            let _ = self.base.child(&name).destroy(Duration::from_secs(10));
        }
    }

    fn folder(&self, key: &str) -> PathBuf {
        self.config.run_dir.join(key)
    }

    fn scratch(&self, key: &str) -> PathBuf {
        self.config.data_dir.join("scratch").join(key)
    }

    fn remains(&self, key: &str, id_base: Option<u32>) -> Leftovers {
        Leftovers {
            key: key.to_owned(),
            cgroup: self.base.child(key),
            dir: self.folder(key),
            scratch: self.scratch(key),
            id_base,
            ids: self.ids.clone(),
        }
    }
}

/// The text of /etc/hosts.
fn hosts(hostname: &str, address: Option<IpAddr>, extra: &[(IpAddr, String)]) -> String {
    let mut text = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
    let own = address.map(|address| (address, hostname.to_owned()));
    for (listed, names) in own.iter().chain(extra) {
        let Some(address) = (if *listed == OWN_ADDRESS { address } else { Some(*listed) }) else { continue };
        text.push_str(&format!("{address}\t{names}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etc_hosts_includes_the_containers_own_name() {
        let extra = [("10.0.0.9".parse().expect("ip"), "db db.internal".to_owned())];
        let text = hosts("web-1", Some("10.0.0.2".parse().expect("ip")), &extra);
        assert!(text.contains("10.0.0.2\tweb-1\n") && text.contains("10.0.0.9\tdb db.internal\n"));
        assert!(!hosts("web-1", None, &[]).contains("web-1"));

        let own = [(OWN_ADDRESS, "db".to_owned())];
        assert!(hosts("web-1", Some("10.0.0.2".parse().expect("ip")), &own).ends_with("10.0.0.2\tdb\n"));
    }
}
