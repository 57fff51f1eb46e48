//! A node's cluster connectivity: keys and their renewal, the mesh listener, peer addresses and
//! heartbeats.

pub(crate) mod identity;
pub(crate) mod renewal;

use crate::api::{ApiListener, Gatekeeper, Heartbeats, is_member, is_to_a_stranger};
use crate::background::{Policy, Tasks};
use crate::controller::nodes::Peers;
use crate::mesh::{self, Caller, ConnectionRegistry, Dialer, Entry};
use crate::model::cluster::features;
use crate::model::cluster::members::Timing;
use crate::model::command::{Action, NodeFacts};
use crate::model::ids::{NodeId, NodeName, Zone};
use crate::model::time::Timestamp;
use crate::pki::{Authority, Keyring, Role, Rotating};
use crate::proto::convert::trial::sums_to_wire;
use crate::proto::v1;
use crate::setup::enrol::keyring_dir;
use crate::setup::settings::Settings;
use crate::storage::backups;
use crate::{clock, raft};
use anyhow::Context;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Intervals and timeouts for the cluster's network.
#[derive(Clone, Copy, Debug)]
pub struct Timeouts {
    pub mesh: mesh::Timing,
    pub heartbeat: Duration,
    pub raft_heartbeat: Duration,
    pub raft_election: Duration,
}

impl Timeouts {
    pub fn of(timing: Timing) -> Self {
        match timing {
            Timing::Lan => Timeouts {
                mesh: mesh::Timing::LAN,
                heartbeat: Duration::from_millis(500),
                raft_heartbeat: Duration::from_millis(125),
                raft_election: Duration::from_millis(250),
            },
            Timing::Wan => Timeouts {
                mesh: mesh::Timing::WAN,
                heartbeat: Duration::from_secs(2),
                raft_heartbeat: Duration::from_millis(1000),
                raft_election: Duration::from_secs(3),
            },
        }
    }
}

/// The cluster-related state shared by a node's components.
#[derive(Clone)]
pub struct Cluster {
    pub settings: Arc<Mutex<Settings>>,
    pub pace: Timeouts,
    pub dialer: Dialer,
    pub heartbeats: Heartbeats,
    /// The counts sent with this node's heartbeats.
    pub counts: Arc<watch::Sender<crate::model::routes::counted::Sums>>,
    pub credentials: Rotating,
    pub keyring: Keyring,
    /// The certificate authority; `None` on a worker.
    pub authority: Option<Arc<Authority>>,
    lifelines: ConnectionRegistry,
    /// Whether this node has learned that it was removed.
    out: Arc<watch::Sender<bool>>,
    folder: PathBuf,
    pub node: NodeId,
}

/// A removed node is disconnected within this time, even if Raft still needs it.
const CUT_OFF_WITHIN: Duration = Duration::from_secs(4);
/// Lifetime of an operator's certificate, which is renewed on use.
const OPERATOR_LIFE: Duration = Duration::from_secs(30 * 86_400);
/// Poll interval of the background loops.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(200);
pub(crate) const RETRY_EVERY: Duration = Duration::from_millis(500);

impl Cluster {
    /// Loads the settings and keys written at enrolment.
    ///
    /// # Errors
    /// The settings or keys are missing or damaged, or the node was removed.
    pub fn open(folder: &Path, node: NodeId) -> anyhow::Result<Self> {
        let settings = Settings::read(folder)?;
        if settings.removed {
            anyhow::bail!(
                "this node was removed from its cluster: to join again, choose another \
                 directory with --data-dir, or move {} away",
                folder.display()
            );
        }
        let keyring = Keyring::open(&keyring_dir(folder))?;
        let mut credentials = keyring.credentials()?;
        if credentials.identity().id != node.0 {
            anyhow::bail!(
                "the keys in {} do not match the node's identity file: restore the whole directory",
                folder.display()
            );
        }
        let authority = settings.raft_id.map(|_| keyring.authority()).transpose()?;
        // Raft dials its peers before the renewal task starts, so the certificate must outlast start-up.
        if let Some(authority) = &authority
            && credentials.not_after().since(clock::now()) <= settings.certificate_life() / 3
        {
            let identity = credentials.identity();
            credentials = authority.credentials(identity, clock::now(), settings.certificate_life())?;
            keyring.put_credentials(&credentials)?;
        }
        let pace = Timeouts::of(settings.timing());
        let credentials = Rotating::new(credentials);
        let dialer = Dialer::new(credentials.clone(), pace.mesh);
        for (server, addresses) in settings.hints() {
            dialer.know(server, addresses);
        }
        Ok(Self {
            settings: Arc::new(Mutex::new(settings)),
            pace,
            dialer,
            heartbeats: Heartbeats::default(),
            counts: Arc::default(),
            credentials,
            keyring,
            authority,
            lifelines: ConnectionRegistry::default(),
            out: Arc::new(watch::Sender::new(false)),
            folder: folder.to_owned(),
            node,
        })
    }

    pub fn settings(&self) -> Settings {
        self.settings.lock().expect("no panic while it is locked").clone()
    }

    fn change(&self, change: impl FnOnce(&mut Settings) -> bool) -> anyhow::Result<()> {
        let mut settings = self.settings.lock().expect("no panic while it is locked");
        if change(&mut settings) {
            settings.write(&self.folder)?;
        }
        Ok(())
    }

    pub fn cluster_id(&self) -> u128 {
        self.credentials.current().identity().cluster
    }

    /// Updates the known server addresses.
    ///
    /// # Errors
    /// The settings could not be written.
    pub fn learn_servers(&self, servers: BTreeMap<String, Vec<String>>) -> anyhow::Result<()> {
        for (id, addresses) in &servers {
            if let Ok(id) = id.parse() {
                self.dialer.know(id, addresses.clone());
            }
        }
        self.change(|settings| {
            let changed = !servers.is_empty() && settings.servers != servers;
            if changed {
                settings.servers = servers;
            }
            changed
        })
    }

    /// Records that this node was removed, so that it cannot start again with this identity.
    ///
    /// # Errors
    /// The settings could not be written.
    pub fn mark_removed(&self) -> anyhow::Result<()> {
        self.change(|settings| !std::mem::replace(&mut settings.removed, true))
    }

    pub fn is_server(&self) -> bool {
        self.settings().raft_id.is_some()
    }

    /// Accepts connections on a worker: servers are admitted, and clients that need a server are forwarded.
    pub fn accept_at_worker(&self, listener: TcpListener, shutdown: CancellationToken) -> ApiListener {
        let may_connect = |caller: &Caller| match caller.identity().map(|who| who.role) {
            Some(Role::Server) => Entry::AsItself,
            Some(Role::Operator | Role::User) => Entry::AsStranger,
            _ => Entry::Never,
        };
        let cluster = self.clone();
        let servers = move || cluster.settings().hints().flat_map(|(_, addresses)| addresses).collect();
        let servers: mesh::Servers = Arc::new(servers);
        let lifelines = self.lifelines.clone();
        ApiListener::Mesh(mesh::accept(
            listener,
            &self.credentials,
            lifelines,
            may_connect,
            Some(servers),
            shutdown,
        ))
    }

    /// The configuration for opening this server's store. If the store was lost, first requests a new
    /// incarnation from the other servers.
    ///
    /// # Errors
    /// The store was lost and no other server is reachable.
    pub async fn store_config(&self, dir: PathBuf) -> anyhow::Result<raft::Config> {
        let settings = self.settings();
        crate::setup::recovery::finish_swap(&dir)?;
        let is_new = !dir.join("mark").exists();
        let mut raft_id = settings.raft_id.context("this node is not a server")?;
        if is_new && !settings.founder && settings.store_made {
            raft_id = self.new_incarnation().await?;
            self.change(|settings| {
                settings.raft_id = Some(raft_id);
                settings.store_made = false;
                true
            })?;
        }
        let member = raft::Member { address: settings.advertise.to_string(), node_id: self.node.to_string() };
        Ok(raft::Config {
            raft_id,
            bootstrap: settings.founder,
            member,
            dialer: Some(self.dialer.clone()),
            heartbeat_interval: self.pace.raft_heartbeat,
            election_timeout: self.pace.raft_election,
            ..raft::Config::new(dir)
        })
    }

    /// Records that the store exists, so that a later start treats a missing store as lost.
    ///
    /// # Errors
    /// The settings could not be written.
    pub fn store_is_made(&self) -> anyhow::Result<()> {
        self.change(|settings| {
            let changed = settings.founder || !settings.store_made;
            settings.founder = false;
            settings.store_made = true;
            changed
        })
    }

    async fn new_incarnation(&self) -> anyhow::Result<u64> {
        let mut last = anyhow::anyhow!("no other server is known");
        for (server, _) in self.settings().hints() {
            let mut client = v1::agents_client::AgentsClient::new(self.dialer.channel(server));
            let asked = client.register(v1::RegisterRequest { facts: None, new_incarnation: true });
            match tokio::time::timeout(Duration::from_secs(10), asked).await {
                Ok(Ok(reply)) => {
                    return reply.into_inner().raft_id.context("the cluster did not assign a new ID");
                }
                Ok(Err(status)) => last = anyhow::anyhow!("{}", status.message()),
                Err(_) => last = anyhow::anyhow!("timed out"),
            }
        }
        Err(last.context(
            "this server's store is missing and it could not rejoin the cluster: start it \
             when the other servers are reachable",
        ))
    }

    /// Binds the mesh listener. Callers that are not in the cluster state are refused on accept.
    ///
    /// # Errors
    /// The port is in use, or the data directory is a copy of a running node's: both would vote under the
    /// same identity.
    pub async fn listen(&self) -> anyhow::Result<TcpListener> {
        self.check_no_duplicate(&self.folder).await?;
        let address = self.settings().listen;
        TcpListener::bind(address).await.with_context(|| {
            format!(
                "could not listen on {address} for the other nodes: choose another with \
             --listen, or stop the process using it"
            )
        })
    }

    /// Accepts mesh connections on a server.
    pub fn accept(
        &self,
        listener: TcpListener,
        raft: &raft::Handle,
        shutdown: CancellationToken,
    ) -> ApiListener {
        let store = raft.clone();
        let addresses = move || -> Vec<std::net::IpAddr> {
            let state = store.view().state;
            let advertised = state.nodes.values().flat_map(|node| &node.addresses);
            advertised
                .filter_map(|address| Some(address.parse::<std::net::SocketAddr>().ok()?.ip()))
                .collect()
        };
        let web = self
            .authority
            .clone()
            .map(|authority| crate::pki::WebIssuer { authority, addresses: Arc::new(addresses) });
        let store = raft.clone();
        let catch_up = move || {
            let store = store.clone();
            futures_util::FutureExt::boxed(async move { crate::api::catch_up(&store).await })
        };
        let raft = raft.clone();
        let is_member = move |caller: &Caller| may_connect(&raft, caller);
        ApiListener::Mesh(mesh::accept_with(
            listener,
            &self.credentials,
            self.lifelines.clone(),
            is_member,
            None,
            mesh::Extras { web, catch_up: Some(Arc::new(catch_up)) },
            shutdown,
        ))
    }

    /// The facts that this node registers with.
    ///
    /// # Errors
    /// The node name or zone is invalid.
    pub fn facts(&self) -> anyhow::Result<NodeFacts> {
        let settings = self.settings();
        Ok(NodeFacts {
            id: self.node,
            name: NodeName::new(&settings.name)?,
            zone: Zone::new(&settings.zone)?,
            pool: settings.pool.clone(),
            labels: settings.labels.clone(),
            capacity: crate::setup::machine::capacity(&self.folder),
            platform: crate::setup::machine::platform(),
            version: crate::upgrade::reported_version(),
            addresses: vec![settings.advertise.to_string()],
            hops: vec![settings.hop_advertised().to_string()],
            witness: settings.witness,
            raft_id: settings.raft_id(),
        })
    }

    /// The other nodes, for the leader's loops.
    pub fn peers(&self) -> Peers {
        Peers {
            node: self.node,
            dialer: self.dialer.clone(),
            heartbeats: self.heartbeats.clone(),
            heartbeat_interval: self.pace.heartbeat,
        }
    }

    /// Spawns a server's background tasks.
    pub fn spawn_server(&self, tasks: &mut Tasks, raft: &raft::Handle) {
        let (cluster, store) = (self.clone(), raft.clone());
        tasks.spawn_until_shutdown(
            "registration",
            Policy::Finite,
            async move { cluster.register(&store).await },
        );

        let (cluster, store) = (self.clone(), raft.clone());
        tasks.spawn("members", Policy::Essential, async move { cluster.follow_members(&store).await });

        let (cluster, store) = (self.clone(), raft.clone());
        tasks.spawn_until_shutdown(
            "heartbeats",
            Policy::Essential,
            async move { cluster.beat(&store).await },
        );

        let cluster = self.clone();
        tasks.spawn_until_shutdown(
            "certificate",
            Policy::Essential,
            async move { cluster.renew_own().await },
        );

        let (cluster, store) = (self.clone(), raft.clone());
        tasks.spawn_until_shutdown("backups", Policy::Essential, async move {
            let (directory, node) = (cluster.folder.join(backups::FOLDER), cluster.settings().name);
            backups::keep(directory, store, cluster.gatekeeper()?, node).await
        });

        let (cluster, store) = (self.clone(), raft.clone());
        tasks.spawn_until_shutdown("membership", Policy::Essential, async move {
            cluster.watch_membership(|| Some(store.view().state.incarnation)).await
        });
    }

    /// The keys and certificate lifetimes that a server needs to admit nodes and operators.
    ///
    /// # Errors
    /// This node is not a server, or its keyring is damaged.
    pub fn gatekeeper(&self) -> anyhow::Result<Gatekeeper> {
        Ok(Gatekeeper {
            authority: self.authority.clone().context("a server has the authority's key")?,
            cluster_key: self.keyring.cluster_key()?,
            node_life: self.settings().certificate_life(),
            operator_life: OPERATOR_LIFE,
        })
    }

    /// Registers this node's current facts, retrying until it succeeds: there may be no leader for a while.
    async fn register(&self, store: &raft::Handle) -> anyhow::Result<()> {
        let facts = self.facts()?;
        loop {
            let known = store.view().state.nodes.get(&self.node).cloned();
            let ours = known.as_ref().map(|node| node.raft_id);
            // Register only once the local state includes this node's join, or it would look like another
            // node.
            if store.raft_id() == 1 && store.view().state.cluster_id == 0 {
                let timing = self.settings().timing();
                let action = Action::InitCluster { cluster_id: self.cluster_id(), timing };
                store.propose("node", action).await?;
                store.propose("node", Action::RaiseFeatureLevel { level: features::NEWEST }).await?;
                continue;
            }
            if let Some(key) = self.keyring.recipient().filter(|_| has_no_key(store)) {
                store.propose("node", Action::SetRecoveryKey { key }).await?;
                continue;
            }
            if ours.is_some() || store.view().state.nodes.is_empty() {
                let facts = NodeFacts { raft_id: ours.flatten().or(facts.raft_id), ..facts.clone() };
                match store.propose("node", Action::RegisterNode(facts)).await {
                    Ok(_) => return Ok(()),
                    Err(error) => tracing::debug!(%error, "not registered yet"),
                }
                // If every address has changed, the leader may not reach this node until it learns the new
                // one.
                if self.register_at_hints().await {
                    return Ok(());
                }
            }
            tokio::time::sleep(RETRY_EVERY / 5).await;
        }
    }

    /// Registers through the previously known server addresses. Returns whether a server accepted.
    async fn register_at_hints(&self) -> bool {
        let Ok(facts) = self.facts() else { return false };
        for (server, _) in self.settings().hints() {
            let mut client = v1::agents_client::AgentsClient::new(self.dialer.channel(server));
            let message = v1::RegisterRequest { facts: Some((&facts).into()), new_incarnation: false };
            let told = tokio::time::timeout(RETRY_EVERY * 4, client.register(message)).await;
            if matches!(told, Ok(Ok(_))) {
                return true;
            }
        }
        false
    }

    /// Tracks the members' addresses and disconnects removed members.
    async fn follow_members(&self, store: &raft::Handle) -> anyhow::Result<()> {
        let mut views = store.subscribe();
        // An address hint from the settings stays in effect until its node advertises new addresses: an
        // operator may have written the hint after every address changed.
        let hinted = self.dialer.known();
        let nodes = store.view().state.nodes;
        let of_hinted = nodes.values().filter(|node| hinted.contains_key(&node.id));
        let mut told: std::collections::BTreeMap<NodeId, Vec<String>> =
            of_hinted.map(|node| (node.id, node.addresses.clone())).collect();
        while let Ok((view, touched)) = views.changed().await {
            if !touched.members && touched.nodes.is_empty() {
                continue;
            }
            let state = &view.state;
            for node in state.nodes.values().filter(|node| node.id != self.node) {
                if told.get(&node.id) != Some(&node.addresses) {
                    told.insert(node.id, node.addresses.clone());
                    self.dialer.know(node.id, node.addresses.clone());
                }
            }
            if !state.nodes.is_empty() {
                // Let a caller that removed itself receive the response first.
                tokio::time::sleep(LOOK_EVERY).await;
                // Reload the state, so that members who joined in the meantime are recognized.
                let state = &store.view().state;
                // Keep nodes that are merely unknown: a lagging state knows less than the hints do.
                let is_gone = |id: &NodeId| {
                    let was_there = state.removed_nodes.contains(id) || touched.nodes.contains(id);
                    was_there && !state.nodes.contains_key(id)
                };
                let gone: Vec<NodeId> = self.dialer.known().into_keys().filter(is_gone).collect();
                self.until_voteless(store, &gone).await;
                gone.into_iter().for_each(|node| self.dialer.forget(node));
                let state = &store.view().state;
                self.lifelines.keep(|who| admits(state, who));
                self.heartbeats.forget(|node| state.nodes.contains_key(&node));
            }
            let knows_us = |node: &&Arc<_>| is_incarnation(node, store.raft_id());
            if let Some(own) = state.nodes.get(&self.node).filter(knows_us) {
                let servers = state.servers().map(|node| &**node);
                self.change(|settings| {
                    let renamed = settings.name != own.name.as_str();
                    settings.name = own.name.to_string();
                    settings.learn(self.node, servers) || renamed
                })?;
            }
        }
        Ok(())
    }

    /// Waits up to `CUT_OFF_WITHIN` for the removed servers to leave the Raft membership. Removing a voter
    /// needs a majority of the old voters, which may be unreachable without them.
    async fn until_voteless(&self, store: &raft::Handle, gone: &[NodeId]) {
        let until = Instant::now() + CUT_OFF_WITHIN;
        let gone: Vec<String> = gone.iter().map(ToString::to_string).collect();
        while Instant::now() < until && store.members().values().any(|member| gone.contains(&member.node_id))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Completes when a server reports that this node was removed from the cluster.
    pub async fn told_out(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.out.subscribe().wait_for(|out| *out).await;
    }

    /// Handles a server's refusal. A node with a certificate that is treated as unauthenticated was removed.
    pub fn hear_refusal(&self, status: &tonic::Status) {
        if is_to_a_stranger(status) {
            self.set_ousted();
        }
    }

    pub(crate) fn set_ousted(&self) {
        self.out.send_replace(true);
    }

    /// Builds this node's heartbeat request.
    pub fn heartbeat(&self, wall_ms: u64) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest { wall_ms, counts: sums_to_wire(&self.counts.borrow()) }
    }

    /// Sends heartbeats to the leader.
    async fn beat(&self, store: &raft::Handle) -> anyhow::Result<()> {
        let mut every = tokio::time::interval(self.pace.heartbeat);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut turn = 0usize;
        loop {
            every.tick().await;
            let wall_ms = clock::now().unix_ms;
            let leader = store.metrics().leader.and_then(|leader| store.node_of(leader));
            if leader == Some(self.node) {
                self.heartbeats.record(self.node, wall_ms);
                continue;
            }
            // A node that knows no leader may have been removed while offline; any server can report that.
            let others: Vec<NodeId> =
                self.dialer.known().into_keys().filter(|node| *node != self.node).collect();
            turn += 1;
            let asked = leader.or_else(|| others.get(turn % others.len().max(1)).copied());
            let Some(server) = asked else { continue };
            let mut client = v1::agents_client::AgentsClient::new(self.dialer.channel(server));
            let beat = client.heartbeat(self.heartbeat(wall_ms));
            match tokio::time::timeout(self.pace.heartbeat, beat).await {
                Ok(Ok(reply)) => {
                    if let Some(now_ms) = reply.into_inner().now_ms {
                        store.set_time(Timestamp::from_unix_ms(now_ms));
                    }
                }
                Ok(Err(status)) => self.hear_refusal(&status),
                Err(_) => {}
            }
        }
    }
}

/// Whether a caller may connect at all. The access table decides which requests it may make.
fn may_connect(raft: &raft::Handle, caller: &Caller) -> Entry {
    let peer = match caller {
        Caller::Local | Caller::Stranger => return Entry::AsItself,
        Caller::Member(peer) if peer.identity.role == Role::Proxy => return Entry::Never,
        Caller::Member(peer) => peer,
    };
    let state = raft.view().state;
    // An operator may log in again; a node that was removed while offline stops when it learns of that.
    let was_of_it = peer.identity.role.is_login()
        || peer.identity.cluster == state.cluster_id
            && state.removed_nodes.contains(&NodeId(peer.identity.id));
    match admits(&state, &peer.identity) {
        true => Entry::AsItself,
        false if was_of_it => Entry::AsStranger,
        false => Entry::Never,
    }
}

/// Admits members, and servers that are neither known nor removed. Such a server joined after this copy of
/// the state, and may be the leader and thus the only source of updates.
fn admits(state: &crate::model::ClusterState, who: &crate::pki::Identity) -> bool {
    let is_newer = who.role == Role::Server
        && !state.nodes.contains_key(&NodeId(who.id))
        && !state.removed_nodes.contains(&NodeId(who.id));
    is_newer || is_member(state, who)
}

/// Whether the state has reached the start of that incarnation, and so includes at least the servers that the
/// node learned of then.
fn is_incarnation(node: &crate::model::cluster::node::Node, raft_id: u64) -> bool {
    node.raft_id.is_some_and(|id| id.0 == raft_id)
}

/// Whether this is a new cluster whose state does not yet have the recovery key for sealing backups.
fn has_no_key(store: &raft::Handle) -> bool {
    let state = store.view().state;
    store.raft_id() == 1 && state.cluster_id != 0 && state.recovery_key.is_none()
}
