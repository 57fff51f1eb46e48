//! The steps of one container's start: its configuration, its run directory, its shim and its network.

use super::{Error, Inner, io_error};
use crate::cgroup;
use crate::container::{Container, Link};
use crate::exit;
use crate::group::{FIRST_SIDECAR_ATTEMPT, Holder};
use crate::host::nameservers;
use crate::host_process;
use crate::launch::{self, ContainerConfig, Launch, MountSource, ORDER_FORMAT, OWN_ADDRESS, UserNamespace};
use crate::logs;
use crate::reclaim::Leftovers;
use crate::rootfs::host_paths;
use crate::seccomp;
use crate::shim::protocol::{self, Verb};
use crate::shim::{self, spawn};
use crate::wiring::Attachment;
use nodectl_model::routes::policy::Caller;
use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A shim creates a container in milliseconds; a host that needs this long is unhealthy.
const CREATE_DEADLINE: Duration = Duration::from_secs(60);
/// A new volume is seeded from the image's files at its path, which may be gigabytes.
const FILL_DEADLINE: Duration = Duration::from_secs(600);

/// The network that a container joins.
pub(super) enum Connection {
    Node,
    Offline(Option<crate::network::private::Port>),
    /// That of this holder.
    Group(Container),
}

impl Inner {
    pub(super) async fn start(
        self: Arc<Self>,
        launch: Launch,
        connection: Connection,
    ) -> Result<Container, Error> {
        let key = format!("{}.{}", launch.instance, launch.attempt);
        let mut order = self.order(&launch, &key)?;
        if let Connection::Group(holder) = &connection {
            order.holder = Some(Holder { pid: holder.pid(), start_time: holder.start_time() });
            order.id_base = holder.id_base();
        }
        let locked =
            if order.options.is_guest || order.holder.is_some() { &[][..] } else { &order.mounts[..] };
        let volumes = self.volume_locks.acquire(&self.config.run_dir, &launch.name, locked).await;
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
        if launch.user_namespace == UserNamespace::Private && order.holder.is_none() {
            if let Some(reason) = &self.no_idmap {
                return Err(Error::NoIdMap { name: launch.name.clone(), why: reason.clone() });
            }
            let range = self.ids.take(&remains.key).map_err(|error| failed(error.to_string()))?;
            (order.id_base, remains.id_base) = (Some(range.base), Some(range.base));
        }
        let environment = host_process::matches(order).then(|| host_process::take_environment(order, launch));
        let file = remains.dir.join(shim::ORDER);
        let bytes = serde_json::to_vec(order).map_err(|error| failed(error.to_string()))?;
        fs::write(&file, bytes).map_err(io_error("write", &file))?;

        let (mut socket, ended) = spawn::shim(
            &self.exe,
            &remains.dir,
            self.wiring.isolation_socket(),
            environment.unwrap_or_default(),
        )
        .map_err(Error::Spawn)?;
        *shim_ended = Some(ended);
        let mut buffer = Vec::new();
        let fills = order.mounts.iter().any(|mount| matches!(mount.source, MountSource::Volume { .. }));
        let limit = if fills { FILL_DEADLINE } else { CREATE_DEADLINE };
        let snapshot = tokio::time::timeout(limit, Link::read_first_message(&mut socket, &mut buffer))
            .await
            .unwrap_or_else(|_| Err("the host took too long".to_owned()))
            .map_err(&failed)?;
        let owner = (fills && order.identity().is_instance()).then(|| launch.name.clone());
        let address = match connection {
            Connection::Group(holder) => self.join(order, &holder).await,
            connection => self.connect(order, &remains.key, snapshot.pid, connection, owner).await,
        };
        let address = address.map_err(&failed)?;
        let start = protocol::Start {
            hosts: hosts(&launch.hostname, address, &launch.hosts),
            address: address.map(|a| a.to_string()).unwrap_or_default(),
        };
        let link = Link::open(socket, buffer, true, remains.clone());
        link.send_request(Verb::Start(start)).await.map_err(&failed)?;
        Ok(Container::new(self.clone(), order.clone(), remains.clone(), &snapshot, address, link))
    }

    /// Gives the container a network of its own, and returns its address.
    async fn connect(
        &self,
        order: &ContainerConfig,
        key: &str,
        pid: i32,
        connection: Connection,
        owner: Option<String>,
    ) -> Result<Option<IpAddr>, String> {
        let Some(attachment) = self.plug(key, pid, connection, owner).await? else { return Ok(None) };
        self.identify(key, attachment.address, order.identity()).await?;

        if let IpAddr::V4(gateway) = attachment.gateway
            && order.identity().project.is_some()
        {
            let set_up =
                tokio::task::spawn_blocking(move || crate::network::docker_resolver::set_up(pid, gateway));
            if let Err(error) = set_up.await.unwrap_or_else(|panic| Err(panic.into())) {
                tracing::warn!(%error, container = %order.name, "could not serve DNS at 127.0.0.11");
            }
        }
        Ok(Some(attachment.address))
    }

    /// Returns the address of a member. The end of the instance's previous attempt has marked it as draining.
    async fn join(&self, order: &ContainerConfig, holder: &Container) -> Result<Option<IpAddr>, String> {
        let Some(address) = holder.address() else { return Ok(None) };
        if (2..FIRST_SIDECAR_ATTEMPT).contains(&order.attempt) {
            self.identify(holder.key(), address, holder.identity()).await?;
        }
        Ok(Some(address))
    }

    async fn identify(&self, key: &str, address: IpAddr, caller: Caller) -> Result<(), String> {
        let identified = self.wiring.identify(key, address, caller).await;
        identified.map_err(|reason| format!("could not apply its network policy: {reason}"))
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
            .attach(key, netns.into(), owner)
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
            holder: None,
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
