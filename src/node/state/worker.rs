//! A worker's connection to any server: receives its projection, caches it on disk for offline
//! starts, and sends status reports and heartbeats.

use super::certificates::CertificateFile;
use crate::member::Cluster;
use crate::member::identity::{SessionFiles, WithSession};
use anyhow::Context;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_controller::vault::{self, BoxTo, NodeKey, Opened};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::condition::{Findings, Kind};
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::command::Report;
use nodectl_model::edge::EdgeConfig;
use nodectl_model::ids::{InstanceId, NodeId, ViewVersion};
use nodectl_model::ingress::certificate_set::CertificateSet;
use nodectl_model::project::Assignments;
use nodectl_model::routes::RoutingTable;
use nodectl_proto::convert::maintenance::{endpoints_to_wire, findings_to_wire};
use nodectl_proto::convert::routes as wire;
use nodectl_proto::v1;
use nodectl_proto::v1::agents_client::AgentsClient;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

/// A worker's projection of the cluster state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WorkerState {
    pub assignments: Assignments,
    pub table: RoutingTable,
    /// Sealed to this node's key.
    pub secrets: v1::SealedSecrets,
    /// The edge configuration, sealed likewise.
    pub edge: v1::SealedSecrets,
    /// Cached in a file of their own.
    pub certificates: CertificateSet,
}

pub struct Link {
    cluster: Cluster,
    held: watch::Sender<WorkerState>,
    file: PathBuf,
    certificate_file: CertificateFile,
    key: NodeKey,
    /// Whether the servers have reported that this node was removed.
    removed: watch::Sender<bool>,
    pub(crate) session: SessionFiles,
    /// Cancelled when another live machine turns out to hold this node's identity.
    pub(crate) refused: CancellationToken,
    /// Cancelled once the servers have accepted this node after its start.
    pub(crate) registered: CancellationToken,
    must_claim: Notify,
    reaches_leader: AtomicBool,
}

type Client = AgentsClient<InterceptedService<Channel, WithSession>>;

const RETRY_EVERY: Duration = Duration::from_millis(250);
/// A healthy server confirms within a few round trips.
const ASK_NEXT_AFTER: Duration = Duration::from_secs(1);
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
const MESSAGE_BYTES_MAX: usize = 256 << 20;

impl Link {
    /// Opens the link with the state cached by the previous run.
    ///
    /// # Errors
    /// The keyring could not be read, or the session file could not be written.
    pub fn open(cluster: Cluster, data: &Path, run_dir: &Path) -> anyhow::Result<Arc<Link>> {
        let key = NodeKey::from_bytes(&cluster.keyring.sealing_key()?);
        let file = data.join("projection");
        let held = match read(&file) {
            Ok(held) => held,
            Err(error) => {
                tracing::warn!("could not read the cached cluster state; fetching it again: {error:#}");
                WorkerState::default()
            }
        };
        let to = BoxTo { key: key.public(), cluster: cluster.cluster_id(), node: cluster.node };
        let (certificate_file, certificates) = CertificateFile::open(data.join("certificates"), &key, to);
        let held = WorkerState { certificates, ..held };
        let (held, removed) = (watch::Sender::new(held), watch::Sender::new(false));

        Ok(Arc::new(Link {
            cluster,
            held,
            file,
            certificate_file,
            key,
            removed,
            session: SessionFiles::open(run_dir, data)?,
            refused: CancellationToken::new(),
            registered: CancellationToken::new(),
            must_claim: Notify::new(),
            reaches_leader: AtomicBool::new(false),
        }))
    }

    /// Decrypts the secrets of this node's instances.
    ///
    /// # Errors
    /// They were sealed to another key.
    pub fn open_secrets(&self) -> Result<Opened, vault::Error> {
        let sealed = self.held.borrow().secrets.clone();
        match sealed.ciphertext.is_empty() {
            true => Ok(Opened::new()),
            false => self.key.open(self.cluster.cluster_id(), self.cluster.node, &sealed),
        }
    }

    /// Decrypts [`WorkerState::edge`], which a 0.1 server leaves empty.
    pub fn open_edge(&self, sealed: &v1::SealedSecrets) -> Result<EdgeConfig, vault::Error> {
        if sealed.ciphertext.is_empty() {
            return Ok(EdgeConfig::default());
        }
        self.key.open_edge(self.cluster.cluster_id(), self.cluster.node, sealed)
    }

    pub fn held(&self) -> watch::Receiver<WorkerState> {
        self.held.subscribe()
    }

    pub fn removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    /// The last known servers.
    fn servers(&self) -> Vec<NodeId> {
        self.cluster.settings().hints().map(|(server, _)| server).collect()
    }

    fn client(&self, server: NodeId) -> Client {
        AgentsClient::with_interceptor(self.cluster.dialer.channel(server), WithSession(self.session.current))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Tries each server in turn until one responds.
    async fn call_any_server<T, F>(&self, mut call: impl FnMut(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut last = Status::unavailable("no server is known");
        for server in self.servers() {
            let client = self.client(server);
            match tokio::time::timeout(ANSWER_WITHIN, call(client)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                // Not specific to this server: any other would return the same error.
                Ok(Err(status)) if !matches!(status.code(), Code::Unavailable | Code::Unknown) => {
                    return Err(status);
                }
                Ok(Err(status)) => last = status,
                Err(_) => last = Status::deadline_exceeded("timed out"),
            }
        }

        Err(last)
    }

    /// # Errors
    /// No server accepted the reports.
    pub async fn report(&self, node: NodeId, reports: &[Report]) -> Result<(), String> {
        let message =
            v1::Observe { node_id: node.to_string(), reports: reports.iter().map(Into::into).collect() };
        let sent = self.call_any_server(|mut client| {
            let message = message.clone();
            async move { client.report(message).await }
        });
        sent.await.map(drop).map_err(|status| status.message().to_owned())
    }

    /// The instances of exclusive processes that this node may run. Latency matters, so the request is
    /// hedged: the next server is tried without waiting for a slow one.
    ///
    /// # Errors
    /// No server answered.
    pub async fn confirm(&self) -> Result<BTreeSet<InstanceId>, String> {
        use futures_util::{StreamExt, stream::FuturesUnordered};

        let send_request = |server: NodeId| {
            let mut client = self.client(server);
            async move { client.confirm(v1::ConfirmRequest {}).await }
        };

        // Start at a random server. Otherwise the first would get every worker's requests, and if it failed,
        // every request would be delayed until the second was tried.
        let mut servers = self.servers();
        let begin = clock::random_u128() % servers.len().max(1) as u128;
        servers.rotate_left(begin as usize);

        let mut waiting = servers.into_iter();
        let mut calls = FuturesUnordered::new();
        calls.extend(waiting.next().map(send_request));

        let mut last = "no server is known".to_owned();
        loop {
            let next = tokio::time::sleep(ASK_NEXT_AFTER);
            tokio::select! {
                Some(response) = calls.next(), if !calls.is_empty() => match response {
                    Ok(reply) => {
                        return Ok(reply.into_inner().instances.into_iter().map(InstanceId).collect());
                    }
                    Err(status) => last = status.message().to_owned(),
                },
                () = next, if !calls.is_empty() && waiting.len() > 0 => {}
                else => {}
            }

            match waiting.next() {
                Some(server) => calls.push(send_request(server)),
                None if calls.is_empty() => return Err(last),
                None => {}
            }
        }
    }

    /// Returns whether the cluster's feature level allowed it to store the endpoints and the network finding.
    pub(crate) async fn report_findings(
        &self,
        findings: &Findings,
        endpoints: &Endpoints,
        wraps_keys: bool,
    ) -> anyhow::Result<bool> {
        let reply = self.call_any_server(|mut client| {
            let mut findings = findings.clone();
            let message = v1::ReportFindingsRequest {
                network_finding: findings.remove(&Kind::ContainerNetwork).unwrap_or_default(),
                memory_finding: findings.remove(&Kind::MemoryPressure).unwrap_or_default(),
                address_finding: findings.remove(&Kind::AddressChanged).unwrap_or_default(),
                port_finding: findings.remove(&Kind::PortUnavailable).unwrap_or_default(),
                findings: findings_to_wire(&findings),
                endpoints: endpoints_to_wire(endpoints),
                wraps_keys,
            };
            async move { client.report_findings(message).await }
        });

        Ok(reply.await?.stored_network)
    }

    /// This node's volumes, as a quorum confirms them now.
    pub(crate) async fn confirm_volumes(&self) -> anyhow::Result<Vec<VolumeRecord>> {
        let reply =
            self.call_any_server(|mut client| async move { client.confirm_volumes(v1::Nothing {}).await });
        reply.await?.volumes.into_iter().map(|record| Ok(VolumeRecord::try_from(record)?)).collect()
    }

    /// Spawns a worker's background tasks.
    pub fn spawn(self: &Arc<Self>, tasks: &mut Tasks) {
        let link = self.clone();
        tasks.spawn_until_shutdown("projection", Policy::Essential, async move { link.follow().await });
        let link = self.clone();
        tasks.spawn_until_shutdown(
            "registration",
            Policy::Essential,
            async move { link.hold_identity().await },
        );

        let link = self.clone();
        tasks.spawn_until_shutdown("heartbeats", Policy::Essential, async move { link.beat().await });
        let link = self.clone();
        tasks.spawn_until_shutdown("certificate", Policy::Essential, async move {
            link.cluster.keep_renewed().await
        });

        let link = self.clone();
        tasks.spawn_until_shutdown(
            "membership",
            Policy::Essential,
            async move { link.watch_membership().await },
        );
    }

    async fn watch_membership(&self) -> anyhow::Result<()> {
        let incarnation = || self.held.borrow().assignments.version.incarnation;
        self.cluster
            .watch_membership(|| (!self.reaches_leader.load(Ordering::Relaxed)).then(incarnation))
            .await
    }

    async fn follow(&self) -> anyhow::Result<()> {
        loop {
            for server in self.servers() {
                if let Err(error) = self.follow_one(server).await {
                    tracing::debug!("no projection from server {server}: {error:#}");
                }
                if *self.removed.borrow() {
                    return std::future::pending().await;
                }
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    async fn follow_one(&self, server: NodeId) -> anyhow::Result<()> {
        let mut client = self.client(server);
        let ids = self.held.borrow().certificates.0.keys().copied().collect();
        let (sealing_key, certificates) =
            (self.key.public().to_vec().into(), Some(v1::HeldCertificates { ids }));
        let request = v1::ProjectRequest { table: None, sealing_key, certificates };
        let response = tokio::time::timeout(ANSWER_WITHIN, client.project(request));
        let answered = response.await.context("timed out")?;
        let answered = answered.inspect_err(|status| self.cluster.handle_refusal(status));
        let mut parts = answered?.into_inner();
        loop {
            let part = match parts.message().await {
                Ok(Some(part)) => part,
                Ok(None) => anyhow::bail!("it ended"),
                Err(status) => {
                    if status.code() == Code::PermissionDenied {
                        self.removed.send_replace(true);
                    }
                    return Err(status.into());
                }
            };
            self.take(part)?;
        }
    }

    /// Applies a projection update. Fails if it is older than the current view, which means that the server
    /// is behind.
    fn take(&self, part: v1::Projection) -> anyhow::Result<()> {
        use v1::projection::Routes;

        let version: ViewVersion = part.version.unwrap_or_default().into();
        let mut held = self.held.borrow().clone();
        if version < held.assignments.version {
            anyhow::bail!(
                "the server is behind: it has {version:?}, this node has {:?}",
                held.assignments.version
            );
        }

        if let Some(list) = part.assignments {
            held.assignments = wire::assignments(list, version)?;
        }
        if let Some(secrets) = part.secrets {
            held.secrets = secrets;
        }
        if let Some(edge) = part.edge {
            held.edge = edge;
        }

        match part.routes {
            None => {}
            Some(Routes::Table(table)) => {
                let table = RoutingTable::try_from(table)?;
                if table.version >= held.table.version {
                    held.table = table;
                }
            }
            Some(Routes::Delta(delta)) => held.table.apply(delta.try_into()?)?,
        }

        if let Some(servers) = part.servers {
            let hints: BTreeMap<String, Vec<String>> =
                servers.servers.into_iter().map(|server| (server.node_id, server.addresses)).collect();
            self.cluster.learn_servers(hints)?;
        }

        if let Some(sealed) = &part.certificate_changes {
            held.certificates.apply(self.key.open_certificates(
                self.cluster.cluster_id(),
                self.cluster.node,
                sealed,
            )?);
            if let Err(error) = self.certificate_file.record(sealed, &held.certificates) {
                tracing::warn!("could not cache the certificates: {error:#}");
            }
        }

        let changed = *self.held.borrow() != held;
        if changed {
            if let Err(error) = write(&self.file, &held) {
                // The cache is needed only to start without a server.
                tracing::warn!("could not cache the cluster state: {error:#}");
            }
            self.held.send_replace(held);
        }

        Ok(())
    }

    /// Claims the identity and registers, at the start and whenever a server reports the claim as lost.
    async fn hold_identity(&self) -> anyhow::Result<()> {
        let facts: v1::NodeFacts = (&self.cluster.facts()?).into();
        while self.claim().await {
            let registered = self.call_any_server(|mut client| {
                let message = v1::RegisterRequest { facts: Some(facts.clone()), new_incarnation: false };
                async move { client.register(message).await }
            });
            match registered.await {
                Ok(_) => {
                    self.registered.cancel();
                    self.must_claim.notified().await;
                }
                Err(status) => {
                    tracing::debug!("not registered yet: {}", status.message());
                    tokio::time::sleep(RETRY_EVERY).await;
                }
            }
        }

        self.cluster.report_duplicate().await;
        self.refused.cancel();
        std::future::pending().await
    }

    /// Waits until this session holds the identity; false if another holder is alive. After a quick
    /// reboot the holder is this machine's dead session, which is soon marked down.
    async fn claim(&self) -> bool {
        let message = v1::ClaimRequest { released_session: self.session.released.map(|session| session.0) };
        let mut contested_since: Option<Instant> = None;
        loop {
            let contested_for = contested_since.map(|since| since.elapsed()).unwrap_or_default();
            match self.call_any_server(|mut client| async move { client.claim(message).await }).await {
                Ok(reply) if reply.granted => return true,
                Ok(reply) => {
                    // The margin covers heartbeats that were still in transit.
                    let margin = self.cluster.pace.heartbeat * 3;
                    if reply
                        .holder_silent_ms
                        .is_some_and(|ms| Duration::from_millis(ms) + margin < contested_for)
                    {
                        return false;
                    }
                    contested_since.get_or_insert_with(Instant::now);
                }
                // Servers of version 0.1 have no sessions.
                Err(status) if status.code() == Code::Unimplemented => return true,
                Err(status) => tracing::debug!("identity not claimed yet: {}", status.message()),
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }

    async fn beat(&self) -> anyhow::Result<()> {
        let every = self.cluster.pace.heartbeat;
        let mut leader: Option<NodeId> = None;
        let mut interval = tokio::time::interval(every);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        let mut next = 0;
        loop {
            interval.tick().await;
            let mut has_reached_leader = false;
            // Two attempts: the second goes to the leader that the first server named.
            for _ in 0..2 {
                let servers = self.servers();
                let Some(to) = leader.or_else(|| servers.get(next % servers.len().max(1)).copied()) else {
                    break;
                };

                let mut client = self.client(to);
                let beat = client.heartbeat(self.cluster.heartbeat(clock::now().unix_ms));
                match tokio::time::timeout(every, beat).await {
                    Ok(Ok(reply)) => {
                        let reply = reply.into_inner();
                        if reply.from_leader {
                            if reply.must_claim {
                                self.must_claim.notify_waiters();
                            }
                            has_reached_leader = true;
                            leader = Some(to);
                            break;
                        }
                        leader = reply.leader_node_id.parse().ok().filter(|named| *named != to);
                    }
                    _ => {
                        leader = None;
                        next += 1;
                    }
                }
            }

            if self.reaches_leader.swap(has_reached_leader, Ordering::Relaxed) != has_reached_leader {
                tracing::info!(
                    "{} the leader",
                    if has_reached_leader { "connected to" } else { "lost contact with" }
                );
            }
        }
    }
}

/// Writes the state to the cache file, prefixed with its hash.
fn write(file: &Path, held: &WorkerState) -> anyhow::Result<()> {
    use std::io::Write;

    let message = v1::Projection {
        version: Some(held.assignments.version.into()),
        assignments: Some((&held.assignments).into()),
        routes: Some(v1::projection::Routes::Table((&held.table).into())),
        servers: None,
        secrets: Some(held.secrets.clone()),
        edge: Some(held.edge.clone()),
        certificate_changes: None,
    };
    let body = message.encode_to_vec();

    let temporary = file.with_extension("new");
    let mut out = std::fs::File::create(&temporary)?;
    out.write_all(blake3::hash(&body).as_bytes())?;
    out.write_all(&body)?;

    // Not synced: if a power cut loses the file, a server can resend the state.
    std::fs::rename(&temporary, file)?;
    Ok(())
}

fn read(file: &Path) -> anyhow::Result<WorkerState> {
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(WorkerState::default()),
        Err(error) => return Err(error.into()),
    };
    let (hash, body) = bytes.split_at_checked(32).context("it is truncated")?;
    anyhow::ensure!(blake3::hash(body).as_bytes() == hash, "it is damaged");

    let message = v1::Projection::decode(body)?;
    let version = message.version.unwrap_or_default().into();
    let assignments = wire::assignments(message.assignments.unwrap_or_default(), version)?;
    let table = match message.routes {
        Some(v1::projection::Routes::Table(table)) => table.try_into()?,
        _ => RoutingTable::default(),
    };

    Ok(WorkerState {
        assignments,
        table,
        secrets: message.secrets.unwrap_or_default(),
        edge: message.edge.unwrap_or_default(),
        certificates: CertificateSet::default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_state_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("projection");
        assert_eq!(read(&file).unwrap(), WorkerState::default());

        let mut held = WorkerState::default();
        held.assignments.version = ViewVersion { incarnation: 1, index: 9, own: 0 };
        held.table.version = held.assignments.version;
        write(&file, &held).unwrap();
        assert_eq!(read(&file).unwrap(), held);

        let mut bytes = std::fs::read(&file).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        std::fs::write(&file, &bytes).unwrap();
        assert!(read(&file).is_err());

        std::fs::write(&file, b"x").unwrap();
        assert!(read(&file).is_err());
    }
}
