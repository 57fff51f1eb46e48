//! A node's checks of its own host: kernel support, the network, memory and disk space.

use crate::network::endpoints::HostNetwork;
use crate::serve::local_host::LocalHost;
use crate::state::source::StateSource;
use nodectl_model::app::volume::trash::VolumeChange;
use nodectl_model::cluster::Maintenance;
use nodectl_model::cluster::condition::{Findings, Kind, Observer};
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::command::Action;
use nodectl_model::ids::NodeId;
use nodectl_runtime::Runtime;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between reports under disk pressure, and between reports that were stored only in part.
const REPEAT_INTERVAL: Duration = Duration::from_secs(15);

pub(crate) struct Monitor {
    node: NodeId,
    state_source: StateSource,
    data_dir: PathBuf,
    runtime: Runtime,
    containers: nodectl_agent::containers::Host,
    disk_capacity_bytes: Option<u64>,
    findings: Findings,
    network: HostNetwork,
    /// `None` on a standalone node.
    advertised: Option<IpAddr>,
    ingress: tokio::sync::watch::Receiver<nodectl_api::IngressStatus>,
    endpoints: Endpoints,
    pressure: super::pressure::DiskPressure,
    wraps_keys: bool,
}

/// The findings that hold for the life of the node process.
fn kernel_findings(runtime: &Runtime) -> Findings {
    let text = |reason: &str| {
        format!("cannot give containers a user namespace ({})", reason.trim().replace(char::is_control, " "))
    };
    runtime
        .why_no_user_namespaces()
        .map(|reason| (Kind::NoUserNamespaces, text(reason)))
        .into_iter()
        .collect()
}

impl Monitor {
    pub fn new(
        host: &LocalHost,
        runtime: &Runtime,
        network: HostNetwork,
        advertised: Option<IpAddr>,
    ) -> Self {
        Self {
            node: host.node,
            state_source: host.state_source.clone(),
            data_dir: host.data_dir.clone(),
            runtime: runtime.clone(),
            containers: host.containers.clone(),
            disk_capacity_bytes: None,
            findings: kernel_findings(runtime),
            network,
            advertised,
            ingress: host.ingress.clone(),
            endpoints: Endpoints::default(),
            pressure: super::pressure::DiskPressure::new(host.containers.volumes().clone()),
            wraps_keys: crate::keys::is_wrapped(&host.data_dir),
        }
    }

    pub async fn run(mut self) -> anyhow::Result<()> {
        let mut reported: Option<(Findings, Instant)> = None;
        let mut is_complete = true;
        let mut has_reserve = false;
        loop {
            self.check_memory();
            self.check_address();
            let disk = self.containers.disk_status();
            let is_low = self.check_disk(&disk);
            // A command may have used the reserve.
            has_reserve &= !is_low;
            if !is_low && !has_reserve {
                match nodectl_agent::disk::reserve::replenish(&self.data_dir) {
                    Ok(is_whole) => has_reserve = is_whole,
                    Err(error) => tracing::debug!(%error, "could not reserve disk space"),
                }
            }
            if std::mem::replace(&mut self.disk_capacity_bytes, disk.capacity_bytes) != disk.capacity_bytes {
                reported = None;
            }

            if self.check_network().await {
                reported = None;
            }
            // Until the cluster knows that this node wraps, it admits servers that do not.
            if self.wraps_keys && !is_complete && !is_low {
                reported = None;
            }
            let is_due = |(findings, at): &(Findings, Instant)| {
                *findings != self.findings || (is_low || !is_complete) && at.elapsed() > REPEAT_INTERVAL
            };
            if reported.as_ref().is_none_or(is_due) {
                match self.report().await {
                    Ok(is_known) => {
                        is_complete = is_known;
                        reported = Some((self.findings.clone(), Instant::now()));
                    }
                    Err(error) => tracing::debug!("could not report this node's findings: {error:#}"),
                }
            }
            // Below level 9, the cluster refuses this until its upgrade has finished.
            if let Err(error) = self.report_evictions().await {
                tracing::debug!("could not report a volume that was deleted from the trash: {error:#}");
            }
            self.network.wait_for_change(CHECK_INTERVAL).await;
        }
    }

    async fn report_evictions(&self) -> anyhow::Result<()> {
        let volumes = self.containers.volumes();
        let evicted = volumes.evicted().clone();
        for record in evicted {
            match &self.state_source {
                StateSource::Worker(link) => link.report_eviction(&record).await?,
                StateSource::Server(store) => {
                    let change = Maintenance::ChangeVolumes(VolumeChange::Evict(record.clone()));
                    store.propose("node", Action::Maintain(change)).await?;
                }
            }
            volumes.evicted().retain(|other| *other != record);
        }
        Ok(())
    }

    /// Updates the finding and the endpoints, and returns whether the endpoints have changed.
    async fn check_network(&mut self) -> bool {
        self.findings.remove(&Kind::ContainerNetwork);
        self.findings.extend(self.network.finding().map(|text| (Kind::ContainerNetwork, text)));

        self.findings.remove(&Kind::PortUnavailable);
        if let Some((port, cause)) = self.ingress.borrow().closed_ports.first_key_value() {
            let text = format!("cannot serve port {port}: {}", cause.replace(char::is_control, " "));
            self.findings.insert(Kind::PortUnavailable, text);
        }

        match self.network.endpoints().await {
            Ok(endpoints) => std::mem::replace(&mut self.endpoints, endpoints) != self.endpoints,
            Err(error) => {
                tracing::debug!(%error, "could not check this node's addresses");
                false
            }
        }
    }

    fn check_address(&mut self) {
        let Some(advertised) = self.advertised else { return };
        super::address::remember(&self.data_dir, advertised);

        let was_lost = self.findings.remove(&Kind::AddressChanged).is_some();
        if let Some(text) = super::address::finding(&self.data_dir, advertised) {
            // Without its address, a server may be unable to store the finding.
            if !was_lost {
                tracing::warn!("this node {text}: {}", Kind::AddressChanged.fix());
            }
            self.findings.insert(Kind::AddressChanged, text);
        }
    }

    fn check_memory(&mut self) {
        self.runtime.protect_memory();

        let was_low = self.findings.remove(&Kind::MemoryPressure).is_some();
        let is_low = self.runtime.is_low_on_memory(was_low);
        if is_low {
            self.findings.insert(Kind::MemoryPressure, "is low on memory".to_owned());
        }
        match (was_low, is_low) {
            (false, true) => tracing::warn!("this node is low on memory"),
            (true, false) => tracing::info!("this node has enough memory again"),
            _ => {}
        }
    }

    /// Updates the findings, and returns whether the disk is under pressure.
    fn check_disk(&mut self, disk: &nodectl_agent::disk::Status) -> bool {
        self.findings.remove(&Kind::DiskFloor);
        self.findings.extend(disk.finding.clone().map(|text| (Kind::DiskFloor, text)));

        self.findings.remove(&Kind::DiskFull);
        if nodectl_runtime::volumes::is_full(&self.data_dir) {
            self.findings.insert(Kind::DiskFull, "has a full disk, and cannot create containers".to_owned());
        }

        let was_low = self.findings.contains_key(&Kind::DiskPressure);
        let Some(text) = self.pressure.check(was_low, &disk.layers) else {
            self.findings.remove(&Kind::DiskPressure);
            return false;
        };

        if self.findings.get(&Kind::DiskPressure) != Some(&text) {
            tracing::warn!("this node {text}");
            self.findings.insert(Kind::DiskPressure, text);
        }

        true
    }

    /// Stores the findings and endpoints. Returns whether the cluster knows this node.
    async fn report(&self) -> anyhow::Result<bool> {
        let store = match &self.state_source {
            StateSource::Worker(link) => {
                let capacity_bytes = self.disk_capacity_bytes;
                link.report_findings(&self.findings, &self.endpoints, self.wraps_keys, capacity_bytes)
                    .await?;
                return Ok(true);
            }
            StateSource::Server(store) => store,
        };

        let state = store.read().await?.state;
        let findings = self.findings.clone();

        let (node, stored) = (self.node, state.nodes.get(&self.node));
        let mut actions = Vec::new();
        if stored.map(|node| node.findings_by(Observer::Node)).unwrap_or_default() != findings {
            actions.push(Maintenance::SetFindings { node, observer: Observer::Node, findings });
        }
        let endpoints = self.endpoints.clone();
        if stored.is_none_or(|node| !node.health.endpoints.matches_report(&endpoints)) {
            actions.push(Maintenance::SetEndpoints { node, endpoints });
        }
        if stored.is_some_and(|node| node.health.wraps_keys) != self.wraps_keys {
            actions.push(Maintenance::SetKeysWrapped { node, is_wrapped: self.wraps_keys });
        }
        actions.extend(self.disk_capacity_bytes.and_then(|bytes| state.plan_disk_capacity(node, bytes)));

        for action in actions {
            let proposed = store.propose("node", Action::Maintain(action)).await;
            // A full disk may refuse the write. Under pressure the report is repeated anyway.
            if !self.findings.contains_key(&Kind::DiskPressure) {
                proposed?;
            }
        }

        Ok(stored.is_some())
    }
}
