//! Node-side container management: starts containers through shims, adopts them and cleans up.
//!
//! All on-disk state is named by (instance, attempt). A run directory (on a tmpfs) is created before a
//! container's first resource and removed after its last, so a sweep of run directories misses nothing.
//! Resources of another node on this host have a different tag and are not touched.

mod config;
mod error;
mod start;

pub use config::Config;
pub use error::Error;
pub(crate) use error::io_error;

use crate::cgroup::cpu_weights::{self, PROXY_GROUP};
use crate::cgroup::{self, CgroupPath};
use crate::container::{Container, Link, exit_record};
use crate::create::spec;
use crate::host::exe::SealedExe;
use crate::host::ids::Pool;
use crate::launch::{ContainerConfig, Launch};
use crate::logs;
use crate::reclaim::Leftovers;
use crate::rootfs::remove::remove_all;
use crate::seccomp::{self, Program};
use crate::shim::protocol::Snapshot;
use crate::shim::{self, spawn};
use crate::volume_lock::VolumeLocks;
use crate::wiring::Wiring;
use nodectl_base::trial;
use nodectl_model::app::placement::EXCLUSIVE_LIFE;
use start::Connection;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;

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

/// Bounds the shutdown wait to about as long as an operator would wait for the node.
const UNDER_WAY_PATIENCE: Duration = Duration::from_secs(20);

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
    pub fn protect_memory(&self) {
        cgroup::protection::apply(&self.inner.base, true);
    }

    /// Whether the host, or the containers' common cap, leaves little memory.
    pub fn is_low_on_memory(&self, was_low: bool) -> bool {
        cgroup::protection::is_under_pressure(&self.inner.base, was_low)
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

    /// Like [`start`](Self::start), but with only loopback and, if `port` is given, a private network.
    pub async fn start_private(
        &self,
        launch: Launch,
        port: Option<crate::network::private::Port>,
    ) -> Result<Container, Error> {
        self.start_with(launch, Connection::Offline(port)).await
    }

    /// Like [`start`](Self::start), for a member of the [group](crate::group) of `holder`. The caller removes the
    /// holder after its members.
    pub async fn start_in_group(&self, launch: Launch, holder: &Container) -> Result<Container, Error> {
        self.start_with(launch, Connection::Group(holder.clone())).await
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
            if !self.inner.folder(&key).join(crate::container::freeze::HOLD_MARKER).exists() {
                self.inner.base.child(&key).thaw();
            }
            match self.inner.adopt(&key).await {
                Some(container) => containers.push(container),
                None => {
                    let remains = self.inner.remains(&key, None);
                    let _ = self.inner.wiring.detach(&key).await;
                    let _ = tokio::task::spawn_blocking(move || remains.reclaim()).await;
                }
            }
        }

        let attached = containers.iter().filter(|container| !container.is_member());
        let connected = attached.filter_map(|c| Some((c.key().to_owned(), c.address()?, c.identity())));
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

impl Inner {
    /// Rebuilds a container from its run directory; `None` if only leftovers remain.
    async fn adopt(self: &Arc<Self>, key: &str) -> Option<Container> {
        let dir = self.folder(key);
        let order: ContainerConfig = serde_json::from_slice(&fs::read(dir.join(shim::ORDER)).ok()?).ok()?;
        let own_ids = if order.holder.is_some() { None } else { order.id_base };
        let remains = self.remains(key, own_ids);
        let link = match spawn::connect(&dir).await {
            Some((socket, buffer, snapshot)) => {
                if !snapshot.started {
                    // The node died during creation: the container may have no network, and no caller waits.
                    Link::open(socket, buffer, false, remains).abandon().await;
                    return None;
                }
                cpu_weights::restore(&order);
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
