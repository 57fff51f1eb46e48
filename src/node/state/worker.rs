//! A worker's connection to any server: receives its projection, caches it on disk for offline
//! starts, and sends status reports and heartbeats.

use super::cache::CacheFile;
use super::certificates::CertificateFile;
pub use super::held::WorkerState;
use super::held::read;
use crate::member::Cluster;
use crate::member::identity::{SessionFiles, WithSession};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodectl_base::background::{Policy, Tasks};
use nodectl_base::clock;
use nodectl_controller::vault::{self, BoxTo, NodeKey, Opened};
use nodectl_model::app::volume::VolumeRecord;
use nodectl_model::cluster::condition::{Findings, Kind};
use nodectl_model::cluster::endpoints::Endpoints;
use nodectl_model::command::Report;
use nodectl_model::edge::EdgeConfig;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_proto::convert::cluster::maintenance::{endpoints_to_wire, findings_to_wire};
use nodectl_proto::difference::projection::Baseline;
use nodectl_proto::v1;
use nodectl_proto::v1::agents_client::AgentsClient;
use nodectl_proxy::ChangedEntries;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

pub struct Link {
    cluster: Cluster,
    held: watch::Sender<WorkerState>,
    /// Of the table in `held`. Its reader is `routes.rs`.
    pub(super) changed_entries: ChangedEntries,
    cache: Mutex<CacheFile>,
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
    /// Notified after each heartbeat, whose reply may have changed the choice of server.
    heartbeat_ended: Notify,
    reaches_leader: AtomicBool,
    /// `None` until a server has answered a report of findings.
    is_below_floor: watch::Sender<Option<bool>>,
}

type Client = AgentsClient<InterceptedService<Channel, WithSession>>;

/// An open projection stream.
struct Feed {
    server: NodeId,
    parts: Streaming<v1::Projection>,
}

/// As long as the lease loop waits for one confirmation.
pub(super) const CONFIRM_WITHIN: Duration = Duration::from_secs(4);
/// There is no backoff, because a node starts no instance before it holds its identity.
const CLAIM_INTERVAL: Duration = Duration::from_millis(350);
/// A feed that fails sooner does not reset the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The pause after a failed move of the feed. Each attempt costs a server a linearizable read.
const MOVE_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(10);
pub(super) const MESSAGE_BYTES_MAX: usize = 256 << 20;

impl Link {
    /// Opens the link with the state cached by the previous run.
    ///
    /// # Errors
    /// The keyring could not be read, or the session file could not be written.
    pub fn open(cluster: Cluster, data: &Path, run_dir: &Path) -> anyhow::Result<Arc<Link>> {
        let key = NodeKey::from_bytes(&cluster.keyring.sealing_key()?);
        let cache = CacheFile::new(data.join("projection"), cluster.keyring.storage_key()?);
        let held = match read(&cache) {
            Ok(held) => held,
            Err(error) => {
                tracing::warn!("could not read the cached cluster state; fetching it again: {error:#}");
                WorkerState::default()
            }
        };
        let to = BoxTo { key: key.public(), cluster: cluster.cluster_id(), node: cluster.node };
        let (certificate_file, certificates) = CertificateFile::open(data.join("certificates"), &key, to);
        let held = WorkerState { certificates, ..held };
        cluster.servers.learn_zones(&held.table);
        let (held, removed) = (watch::Sender::new(held), watch::Sender::new(false));

        Ok(Arc::new(Link {
            cluster,
            held,
            changed_entries: ChangedEntries::default(),
            cache: Mutex::new(cache),
            certificate_file,
            key,
            removed,
            session: SessionFiles::open(run_dir, data)?,
            refused: CancellationToken::new(),
            registered: CancellationToken::new(),
            must_claim: Notify::new(),
            is_below_floor: watch::Sender::new(None),
            heartbeat_ended: Notify::new(),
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

    /// Decrypts [`WorkerState::edge`], which is empty before the first projection.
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

    fn client(&self, channel: Channel) -> Client {
        AgentsClient::with_interceptor(channel, WithSession(self.session.current))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn call_any_server<T, F>(&self, mut call: impl FnMut(Client) -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.cluster.servers.call(ANSWER_WITHIN, |channel| call(self.client(channel))).await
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

    /// The instances of exclusive processes that this node may run.
    ///
    /// # Errors
    /// No server answered.
    pub async fn confirm(&self) -> Result<BTreeSet<InstanceId>, String> {
        let reply = self.cluster.servers.call(CONFIRM_WITHIN, |channel| {
            let mut client = self.client(channel);
            async move { client.confirm(v1::ConfirmRequest {}).await }
        });
        let reply = reply.await.map_err(|status| status.message().to_owned())?;
        Ok(reply.instances.into_iter().map(InstanceId).collect())
    }

    /// Returns whether the cluster's feature level allowed it to store the whole report.
    pub(crate) async fn report_findings(
        &self,
        findings: &Findings,
        endpoints: &Endpoints,
        wraps_keys: bool,
        disk_capacity_bytes: Option<u64>,
    ) -> anyhow::Result<()> {
        let reply = self.call_any_server(|mut client| {
            let mut findings = findings.clone();
            let message = v1::ReportFindingsRequest {
                network_finding: findings.remove(&Kind::ContainerNetwork).unwrap_or_default(),
                memory_finding: findings.remove(&Kind::MemoryPressure).unwrap_or_default(),
                address_finding: findings.remove(&Kind::AddressChanged).unwrap_or_default(),
                port_finding: findings.remove(&Kind::PortUnavailable).unwrap_or_default(),
                disk_full_finding: findings.remove(&Kind::DiskFull).unwrap_or_default(),
                disk_floor_finding: findings.remove(&Kind::DiskFloor).unwrap_or_default(),
                disk_capacity_bytes,
                findings: findings_to_wire(&findings),
                endpoints: endpoints_to_wire(endpoints),
                wraps_keys,
            };
            async move { client.report_findings(message).await }
        });

        // Servers store no report below their floor. No other reply to a worker shows the level.
        self.is_below_floor.send_replace(Some(!reply.await?.stored_disk));
        Ok(())
    }

    /// Whether the cluster is below the feature floor. Waits for the node's first report of its findings.
    pub(crate) async fn is_below_floor(&self) -> bool {
        let mut answers = self.is_below_floor.subscribe();
        answers.wait_for(Option::is_some).await.is_ok_and(|answer| *answer == Some(true))
    }

    /// This node's volumes, as a quorum confirms them now.
    pub(crate) async fn confirm_volumes(&self) -> anyhow::Result<Vec<VolumeRecord>> {
        let reply =
            self.call_any_server(|mut client| async move { client.confirm_volumes(v1::Nothing {}).await });
        reply.await?.volumes.into_iter().map(|record| Ok(VolumeRecord::try_from(record)?)).collect()
    }

    pub(crate) async fn report_eviction(&self, record: &VolumeRecord) -> anyhow::Result<()> {
        self.call_any_server(|mut client| async move {
            client.report_eviction(v1::VolumeRecord::from(record)).await
        })
        .await?;
        Ok(())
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
        let servers = &self.cluster.servers;
        let mut retries = 0;
        loop {
            match self.open_feed(servers.order()).await {
                Ok(feed) => {
                    let opened_at = Instant::now();
                    self.follow_until_failure(feed).await;
                    if opened_at.elapsed() >= STABLE_AFTER {
                        retries = 0;
                    }
                }
                Err(error) => tracing::debug!("no server sends the projection: {error:#}"),
            }
            if *self.removed.borrow() {
                return std::future::pending().await;
            }

            servers.pause(retries).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Follows `feed` and its replacements. A feed is closed only once the next is open.
    async fn follow_until_failure(&self, mut feed: Feed) {
        loop {
            let Feed { server, parts } = feed;
            tracing::info!(%server, "receiving the cluster state from a server");
            feed = tokio::select! {
                better = self.wait_for_better_feed(server) => better,
                Err(error) = self.receive(parts) => {
                    tracing::info!(%server, "the server stopped sending the cluster state: {error:#}");
                    return self.cluster.servers.record_failure(server);
                }
            };
        }
    }

    async fn wait_for_better_feed(&self, current: NodeId) -> Feed {
        let servers = &self.cluster.servers;
        loop {
            self.heartbeat_ended.notified().await;
            let candidates = servers.chooser().replacements(current, servers.now());
            if candidates.is_empty() {
                continue;
            }

            match self.open_feed(candidates).await {
                Ok(feed) => return feed,
                Err(error) => tracing::debug!("could not move to another server: {error:#}"),
            }
            // The chooser does not count a refusal as a failure, so it would suggest the same move at once.
            servers.pause_about(MOVE_INTERVAL).await;
        }
    }

    /// Opens a feed at one of `candidates`. A server accepts only after a quorum has confirmed its state.
    async fn open_feed(&self, candidates: Vec<NodeId>) -> anyhow::Result<Feed> {
        let certificates = self.held_certificates();
        let opened =
            self.cluster.servers.call_among(candidates, ANSWER_WITHIN, |server| {
                let mut client = self.client(self.cluster.dialer.channel(server));
                let request = v1::ProjectRequest {
                    table: None,
                    sealing_key: self.key.public().to_vec().into(),
                    certificates: Some(certificates.clone()),
                    takes_patches: true,
                };
                async move {
                    client.project(request).await.inspect_err(|status| self.cluster.handle_refusal(status))
                }
            });
        let (server, parts) = opened.await?;

        // The new feed sends differences from this list, which the previous feed may have changed since.
        anyhow::ensure!(certificates == self.held_certificates(), "the certificates changed meanwhile");
        Ok(Feed { server, parts })
    }

    fn held_certificates(&self) -> v1::HeldCertificates {
        v1::HeldCertificates { ids: self.held.borrow().certificates.0.keys().copied().collect() }
    }

    async fn receive(&self, mut parts: Streaming<v1::Projection>) -> anyhow::Result<Infallible> {
        let mut baseline = Baseline::default();
        loop {
            let mut part = match parts.message().await {
                Ok(Some(part)) => part,
                Ok(None) => anyhow::bail!("it ended"),
                Err(status) => {
                    if status.code() == Code::PermissionDenied {
                        self.removed.send_replace(true);
                    }
                    return Err(status.into());
                }
            };
            baseline.unpack(&mut part)?;
            self.take(part)?;
        }
    }

    /// Applies a projection update, and caches the result.
    fn take(&self, mut part: v1::Projection) -> anyhow::Result<()> {
        let has_new_secrets = part.secrets.is_some() || part.edge.is_some();
        let certificate_changes = part.certificate_changes.clone();
        let servers = part.servers.take();
        if part.feature_level >= nodectl_model::cluster::features::LEVEL_9 {
            self.cache.lock().unwrap_or_else(PoisonError::into_inner).encrypt();
        }
        let update = self.held.borrow().check(part, &self.key, &self.cluster)?;

        if let Some(servers) = servers {
            let hints: BTreeMap<String, Vec<String>> =
                servers.servers.into_iter().map(|server| (server.node_id, server.addresses)).collect();
            self.cluster.learn_servers(hints)?;
        }

        if let Some(sealed) = &certificate_changes
            && let Err(error) = self.certificate_file.record(sealed, &update.certificates)
        {
            tracing::warn!("could not cache the certificates: {error:#}");
        }

        let changed = update.changes(&self.held.borrow());
        if changed {
            let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
            // Withdrawn secrets must not stay on disk.
            if has_new_secrets {
                cache.discard_history();
            }
            if let Err(error) = update.store(&self.held.borrow().table, &mut cache) {
                // The cache is needed only to start without a server.
                tracing::warn!("could not cache the cluster state: {error:#}");
            }
            self.held.send_modify(|held| {
                update.record_in(&self.changed_entries, &held.table);
                held.apply(update);
            });
        }
        self.cluster.servers.learn_zones(&self.held.borrow().table);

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
                    self.cluster.servers.pause_about(CLAIM_INTERVAL).await;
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
                Err(status) => tracing::debug!("identity not claimed yet: {}", status.message()),
            }
            self.cluster.servers.pause_about(CLAIM_INTERVAL).await;
        }
    }

    async fn beat(&self) -> anyhow::Result<()> {
        let mut interval = tokio::time::interval(self.cluster.pace.heartbeat);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let mut has_reached_leader = self.send_heartbeat().await;
            let must_repeat = !has_reached_leader && self.cluster.servers.chooser().handle_no_leader();
            if must_repeat {
                has_reached_leader = self.send_heartbeat().await;
            }
            self.heartbeat_ended.notify_one();

            if self.reaches_leader.swap(has_reached_leader, Ordering::Relaxed) != has_reached_leader {
                tracing::info!(
                    "{} the leader",
                    if has_reached_leader { "connected to" } else { "lost contact with" }
                );
            }
        }
    }

    /// Returns whether a leader with a quorum has received the heartbeat.
    async fn send_heartbeat(&self) -> bool {
        let servers = &self.cluster.servers;
        let targets = servers.chooser().heartbeat_targets();
        let mut calls = FuturesUnordered::new();
        for server in targets {
            let mut client = self.client(self.cluster.dialer.channel(server));
            calls.push(async move {
                let call = client.heartbeat(self.cluster.heartbeat(clock::now().unix_ms));
                (server, tokio::time::timeout(self.cluster.pace.heartbeat, call).await)
            });
        }

        while let Some((server, result)) = calls.next().await {
            let Ok(Ok(reply)) = result else { continue };
            let reply = reply.into_inner();
            if reply.from_leader && reply.must_claim {
                self.must_claim.notify_waiters();
            }
            if reply.from_leader && !reply.lacks_quorum {
                let cut_off: Vec<NodeId> =
                    reply.cut_off_servers.iter().filter_map(|id| id.parse().ok()).collect();
                servers.chooser().handle_leader(server, &cut_off, servers.now());
                return true;
            }
        }
        false
    }
}
