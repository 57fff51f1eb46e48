//! Connects the cluster's ingress state to this node's proxy: listeners and certificates.

use crate::run::Context;
use crate::state::fallback::{self, Fallback};
use crate::state::source::StateSource;
use crate::state::worker::{Link, WorkerState};
use nodectl_api::IngressStatus;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_controller::vault::Vault;
use nodectl_model::edge::{EdgeCertificate, EdgeConfig, HttpsListen, wildcard_for};
use nodectl_model::ids::{NodeId, ViewVersion};
use nodectl_model::ingress::certificate_set::{CertificateSet, StoredChanges};
use nodectl_model::project::view_version;
use nodectl_model::routes::RoutingTable;
use nodectl_pki::LocalCa;
use nodectl_proto::v1::SealedSecrets;
use nodectl_proxy::{ListenerProtocol, Supervisor};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// Time for an adopted proxy to close a listener whose port is needed again.
const RELEASE_DELAY: Duration = Duration::from_millis(500);
const BIND_RETRY: Duration = Duration::from_secs(2);

/// `None` until the state has arrived.
type Configs = Option<(EdgeConfig, CertificateSet)>;

/// The HTTPS set-up of a node that `nodectl dev` runs.
#[derive(Clone, Debug)]
pub enum DevHttps {
    /// A single node, with the local CA in its data directory.
    Alone(HttpsListen),
    /// One of several nodes that share a CA. Clients reach them through a forwarder on `port`.
    Forwarded { ca_dir: PathBuf, port: Option<u16> },
}

/// A node's public listeners.
pub(crate) struct Ingress {
    pub status: watch::Sender<IngressStatus>,
    pub warnings: Vec<String>,
    supervisor: Arc<Supervisor>,
    /// Public TCP ports use the address of the HTTP listener.
    ip: IpAddr,
    /// The HTTPS address, while another program has it.
    pending_https: Option<SocketAddr>,
    local_ca: Option<LocalCa>,
    /// From the local CA, by host.
    issued: BTreeMap<String, EdgeCertificate>,
}

impl Ingress {
    /// Adds the HTTPS listener and the second address family. `configured` is from the node's settings.
    ///
    /// # Errors
    /// An explicitly chosen HTTPS address is unavailable, or the local CA is unreadable.
    pub async fn open(
        supervisor: Arc<Supervisor>,
        http: SocketAddr,
        configured: HttpsListen,
        dev_https: Option<&DevHttps>,
        data_dir: &std::path::Path,
    ) -> anyhow::Result<Self> {
        let (listen, default_port, ca_dir) = match dev_https {
            None => (configured, HttpsListen::PORT, None),
            Some(DevHttps::Alone(listen)) => (*listen, HttpsListen::DEV_PORT, Some(data_dir)),
            Some(DevHttps::Forwarded { ca_dir, .. }) => {
                (configured, HttpsListen::PORT, Some(ca_dir.as_path()))
            }
        };

        let (edge, wanted) = (supervisor.edge(), listen.address(http, default_port));
        if edge.close_others(ListenerProtocol::Https, wanted.as_slice()) {
            tokio::time::sleep(RELEASE_DELAY).await;
        }

        let mut warnings = Vec::new();
        let mut pending_https = None;
        let https = match wanted.map(|address| edge.listen(address, ListenerProtocol::Https)).transpose() {
            Ok(bound) => bound,
            Err(error) => {
                let problem =
                    format!("{}: choose another address with --https, or use --https off", describe(&error));
                anyhow::ensure!(listen.is_default(), problem);
                // A node without port 80 may be behind another web server, which must get 443 back after a restart.
                pending_https = wanted.filter(|_| dev_https.is_none() && http.port() == 80);
                let until = if pending_https.is_some() { " until its port is free" } else { "" };
                warnings.push(format!("HTTPS is off{until}, because {problem}"));
                None
            }
        };

        for (address, protocol) in [(Some(http), ListenerProtocol::Http), (https, ListenerProtocol::Https)] {
            if let Some(Err(error)) = address.map(|address| edge.listen_on_other_family(address, protocol)) {
                warnings.push(format!("serving only one IP version, because {}", describe(&error)));
            }
        }

        let port = match dev_https {
            Some(DevHttps::Forwarded { port, .. }) => *port,
            _ => https.map(|address| address.port()),
        };
        let local_ca =
            ca_dir.filter(|_| https.is_some()).map(|dir| LocalCa::open(dir, clock::now())).transpose()?;

        Ok(Self {
            status: watch::Sender::new(IngressStatus {
                https_port: port,
                has_local_ca: ca_dir.is_some(),
                ..Default::default()
            }),
            warnings,
            supervisor,
            ip: http.ip(),
            pending_https,
            local_ca,
            issued: BTreeMap::new(),
        })
    }

    /// Keeps the proxy's edge configuration current.
    pub fn spawn(self, tasks: &mut Tasks, context: &Context) {
        let (sender, configs) = watch::channel(None);
        match (&context.state_source, context.vault.clone()) {
            (StateSource::Server(raft), Some(vault)) => {
                let served = ViewVersion { own: 0, ..self.supervisor.served().borrow().unwrap_or_default() };
                let fallback = context.fallback.clone();
                let work = follow_state(raft.subscribe(), fallback, vault, context.node, served, sender);
                spawn(tasks, "edge source", work);
            }
            (StateSource::Worker(link), _) => {
                spawn(tasks, "edge source", follow_projection(link.clone(), sender))
            }
            (StateSource::Server(_), None) => unreachable!("every server has the cluster key"),
        }
        if let Some(network) = context.network.clone() {
            spawn(
                tasks,
                "trusted node",
                super::trusted::follow(network, self.supervisor.clone(), configs.clone()),
            );
        }
        spawn(tasks, "edge", self.publish(configs));
    }

    async fn publish(mut self, mut configs: watch::Receiver<Configs>) {
        let mut tables = self.supervisor.tables();
        let mut published: Configs = None;
        loop {
            let mut closed = BTreeMap::from_iter(self.retry_https());
            let (config, table) = (configs.borrow_and_update().clone(), tables.borrow_and_update().clone());
            // Without the table's hosts, an adopted proxy would lose its local certificates.
            if let Some((mut config, certificates)) =
                config.filter(|_| self.local_ca.is_none() || table.is_some())
            {
                config.https_port = self.status.borrow().https_port;
                if let Some(table) = table {
                    self.add_local_certificates(&mut config, &certificates, &table);
                }
                let current = Some((config.clone(), certificates.clone()));
                if published != current {
                    self.supervisor.edge().publish(config.clone(), certificates);
                }
                closed.extend(self.bind_tcp_ports(&config));
                self.status.send_modify(|status| {
                    status.has_ssh_keys = config.has_ssh_keys;
                    status.controls_version = config.controls.version;
                });
                published = current;
            }

            let has_closed_ports = !closed.is_empty();
            self.status.send_modify(|status| status.closed_ports = closed);
            tokio::select! {
                changed = configs.changed() => if changed.is_err() { return },
                Ok(()) = tables.changed(), if self.local_ca.is_some() => {}
                () = tokio::time::sleep(BIND_RETRY), if has_closed_ports => {}
            }
        }
    }

    /// Covers each routed host that has no stored certificate.
    fn add_local_certificates(
        &mut self,
        config: &mut EdgeConfig,
        stored: &CertificateSet,
        table: &RoutingTable,
    ) {
        let Some(ca) = &self.local_ca else { return };
        let dashboard = config.dashboard.as_ref().map(|dashboard| dashboard.address.host.clone());
        let mut hosts: BTreeSet<&str> = table.rules.iter().filter_map(|rule| rule.host.as_deref()).collect();
        hosts.extend(dashboard.as_deref());
        hosts.insert("localhost");

        let stored = stored.0.values().map(|served| &served.certificate).chain(&config.certificates);
        let names: BTreeSet<&str> = stored.flat_map(|it| &it.hosts).map(String::as_str).collect();
        let is_covered = |host: &str| {
            names.contains(host) || wildcard_for(host).is_some_and(|it| names.contains(it.as_str()))
        };
        // The rules for on-demand names have a placeholder in parentheses as their host.
        hosts.retain(|host| !is_covered(host) && !host.starts_with('('));
        self.issued.retain(|host, _| hosts.remove(host.as_str()));

        for host in hosts {
            let names = if host == "localhost" { vec![host, "127.0.0.1", "::1"] } else { vec![host] };
            match ca.issue(names.into_iter().map(str::to_owned).collect(), clock::now()) {
                Ok(certificate) => drop(self.issued.insert(host.to_owned(), certificate)),
                Err(error) => tracing::warn!(%error, host, "could not issue a local certificate"),
            }
        }
        config.certificates.extend(self.issued.values().cloned());
    }

    /// Returns the port and the cause if HTTPS is still unavailable.
    fn retry_https(&mut self) -> Option<(u16, String)> {
        let address = self.pending_https?;
        let edge = self.supervisor.edge();
        let bound = match edge.listen(address, ListenerProtocol::Https) {
            Ok(bound) => bound,
            Err(error) => return Some((address.port(), describe(&error))),
        };
        if let Err(error) = edge.listen_on_other_family(bound, ListenerProtocol::Https) {
            tracing::warn!("serving only one IP version, because {}", describe(&error));
        }

        tracing::info!(address = %bound, "the HTTPS port has become free; serving HTTPS");
        self.status.send_modify(|status| status.https_port = Some(bound.port()));
        self.pending_https = None;
        None
    }

    /// Returns the ports that could not be bound, with the cause.
    fn bind_tcp_ports(&self, config: &EdgeConfig) -> BTreeMap<u16, String> {
        let edge = self.supervisor.edge();
        let wanted: Vec<SocketAddr> = config.tcp.keys().map(|port| SocketAddr::new(self.ip, *port)).collect();
        edge.close_others(ListenerProtocol::Tcp, &wanted);

        let mut closed = BTreeMap::new();
        for address in wanted {
            let bound = edge.listen(address, ListenerProtocol::Tcp);
            let Err(error) = bound.and_then(|_| edge.listen_on_other_family(address, ListenerProtocol::Tcp))
            else {
                continue;
            };
            closed.insert(address.port(), describe(&error));
            if !self.status.borrow().closed_ports.contains_key(&address.port()) {
                tracing::warn!("a public TCP port is closed, because {}; retrying", describe(&error));
            }
        }
        closed
    }
}

fn spawn(tasks: &mut Tasks, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
    let shutdown = tasks.shutdown.clone();
    tasks.spawn(name, Policy::Essential, async move {
        shutdown.run_until_cancelled(work).await;
        Ok(())
    });
}

/// Skips views older than `served`, so that a server that is catching up takes no certificate away
/// from the proxy that it adopted, or that it gave the configuration from `fallback`.
async fn follow_state(
    mut views: nodectl_raft::Subscription,
    mut fallback: Fallback,
    vault: Vault,
    node: NodeId,
    mut served: ViewVersion,
    configs: watch::Sender<Configs>,
) {
    let (mut previous, mut certificates) = (None, CertificateSet::default());
    loop {
        let changed = tokio::select! {
            changed = views.changed() => changed,
            newer = fallback::wait_for_newer(&mut fallback, served) => {
                configs.send_replace(Some(newer.edge.clone()));
                served = newer.version;
                previous = None;
                certificates = CertificateSet::default();
                continue;
            }
        };
        let Ok((view, _)) = changed else { return };
        if view_version(&view.state) < served {
            continue;
        }

        served = view_version(&view.state);
        if let Some(config) = vault.edge_update(previous.as_ref(), &view.state, node) {
            let changes = match &previous {
                Some(previous) => StoredChanges::between(previous, &view.state),
                None => StoredChanges::from_ids(BTreeSet::new(), &view.state),
            };
            certificates.apply(vault.open_certificates(&view.state, changes));
            configs.send_replace(Some((config, certificates.clone())));
        }
        previous = Some(view.state);
    }
}

async fn follow_projection(link: Arc<Link>, configs: watch::Sender<Configs>) {
    let mut held = link.held();
    let mut previous: Option<(SealedSecrets, CertificateSet)> = None;
    loop {
        let edge_of = |held: &WorkerState| Some((held.edge.clone(), held.certificates.clone()));
        let changed = held.wait_for(|held| held.table.node.is_some() && previous != edge_of(held));
        let Ok(current) = changed.await.map(|held| edge_of(&held)) else { return };

        if let Some((sealed, certificates)) = &current {
            match link.open_edge(sealed) {
                Ok(config) => drop(configs.send_replace(Some((config, certificates.clone())))),
                Err(error) => tracing::warn!(%error, "could not decrypt the edge configuration"),
            }
        }
        previous = current;
    }
}

/// The error's own text recommends `--http`, which does not apply to these listeners.
fn describe(error: &nodectl_proxy::Error) -> String {
    match error {
        nodectl_proxy::Error::PortInUse { address, by } => format!("{address} is in use{by}"),
        nodectl_proxy::Error::Listen { address, source } => format!("{address} is unavailable ({source})"),
        other => other.to_string(),
    }
}
