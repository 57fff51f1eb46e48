//! One worker: a thread with its own runtime, listeners, connections, table and pools. It shares only the
//! backends' load with other workers; the control thread sends it updates.

mod connections;
mod gates;
mod tables;

use super::account::report::{self, LedgerReport};
use super::control::{convert, wire};
use super::edge::Edge;
use super::edge::accept::{AcceptLoops, dispatch};
use super::edge::listeners::{ListenerSet, Protocol};
use super::hop::{self, Hops, Tls};
use super::routing::backlog;
use super::routing::unrouted::{self, UnroutedHosts};
use super::stats::{InstanceStats, ServiceCounters, Stats};
use super::table::{Service, ServiceState, Table};
use super::upstream::backend::{Backend, Key};
use super::upstream::pending::{PendingQueue, Queue};
use super::{AccessEntry, AccessQuery, Limits, inside, tick};
use connections::Connection;
pub use connections::ConnectionRegistration;
pub use gates::GateStage;
use http::HeaderValue;
use nodectl_model::ids::{AppKey, InstanceId, NodeId, ProcessKey};
use nodectl_model::routes::RoutingTable;
use nodectl_model::routes::policy::{BlockedCall, Callers};
use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::LocalOptions;
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// A message from the control thread.
pub enum ToWorker {
    Table {
        table: Arc<RoutingTable>,
        /// The apps that differ from the previous table, unless its layout has changed too.
        changed: Option<Arc<BTreeSet<AppKey>>>,
        monitored: BTreeSet<NodeId>,
        done: oneshot::Sender<()>,
    },
    /// See [`Worker::close_gate`].
    CloseGate {
        key: Key,
        stage: GateStage,
        streams: wire::EndlessStreams,
        closed: oneshot::Sender<()>,
    },
    InFlight {
        instance: InstanceId,
        attempt: u32,
        reply: oneshot::Sender<u64>,
    },
    Stats {
        omits_services: bool,
        reply: oneshot::Sender<(Stats, Vec<LedgerReport>, UnroutedHosts)>,
    },
    AccessLog {
        query: AccessQuery,
        reply: oneshot::Sender<Vec<AccessEntry>>,
    },
    TakeBacklogs {
        reply: oneshot::Sender<Vec<backlog::ServiceBacklog>>,
    },
    /// The identity for future handshakes.
    Identity(Arc<Tls>),
    Edge(Arc<Edge>),
    /// All listeners that were added after the start.
    Listeners {
        worker_index: usize,
        listeners: ListenerSet,
    },
    /// Whether a peer is suspected to be down.
    Suspect {
        node: NodeId,
        suspected: bool,
    },
    /// Start accepting. Until then, clients wait in the listen backlog.
    Accept,
    EndKeepAlive {
        duration_ms: u64,
    },
    Drain {
        drained: oneshot::Sender<()>,
    },
}

/// The control thread's channel to a worker. Unbounded, because the link to the node limits the rate.
#[derive(Clone, Debug)]
pub struct Handle(mpsc::UnboundedSender<ToWorker>);

impl Handle {
    pub fn send(&self, message: ToWorker) {
        // A worker ends only with the process.
        let _ = self.0.send(message);
    }
}

pub fn handle() -> (Handle, mpsc::UnboundedReceiver<ToWorker>) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Handle(sender), receiver)
}

#[derive(Debug)]
pub struct Worker {
    limits: Limits,
    table: RefCell<Option<Rc<Table>>>,
    edge: RefCell<Arc<Edge>>,
    /// Each connection to a public TCP port holds a clone, which counts them.
    pub public_streams: Rc<()>,
    /// The backends in the current table.
    backends: RefCell<HashMap<Key, Rc<Backend>>>,
    /// Backends that left the table, and have requests in flight or may serve assets.
    leaving: RefCell<Vec<Weak<Backend>>>,
    closed: RefCell<VecDeque<Key>>,
    services: RefCell<HashMap<ProcessKey, ServiceState>>,
    connections: RefCell<HashMap<u64, Connection>>,
    next_connection: Cell<u64>,
    /// Notified when a connection ends, which frees a slot or advances the drain.
    ended: Notify,
    draining: Cell<bool>,
    drain_begins: Notify,
    /// Until then, connections are not kept alive, because a floating address is moving.
    closing_until_ms: Cell<u64>,
    /// Messages to the node, which are dropped if it does not keep up.
    hints: mpsc::Sender<wire::Body>,
    random: Cell<u64>,
    budget: Cell<u32>,
    pub unrouted: Cell<u64>,
    /// Requests and connections that the network policy denied.
    pub denied: Cell<u64>,
    /// The number of denials of each call.
    pub blocked: RefCell<BTreeMap<BlockedCall, u64>>,
    /// Shared by all workers, and read once for each connection from a container.
    pub callers: watch::Receiver<Callers>,
    /// Wakes open TCP connections, which most tables do not concern.
    pub policy_changed: Notify,
    pub hops: Hops,
    /// The addresses of the listeners that were added after the start.
    pub added_listeners: RefCell<Vec<SocketAddr>>,
    /// Counters for incoming hops. The proxy that received a request counts it for its service.
    pub hop_counters: Rc<ServiceCounters>,
    /// Bytes of request bodies buffered for retries.
    pub kept_bytes: Rc<Cell<usize>>,
    pub inside: inside::ContainerConnections,
    /// Notified for each new table.
    pub table_changed: Notify,
    pub pending_queue: Arc<PendingQueue>,
    /// The number of this worker's requests in the pending queue.
    pub waiting: Rc<Cell<usize>>,
}

/// A worker's own sockets.
#[derive(Debug)]
pub struct Listeners {
    pub http: Vec<TcpListener>,
    pub hop: Vec<TcpListener>,
    /// Listeners for containers' connections to app addresses.
    pub inside: Vec<TcpListener>,
}

/// Runs a worker thread. Calls `up` with the result of setting up its listeners.
pub fn main(
    listeners: Listeners,
    limits: Limits,
    pending_queue: Arc<PendingQueue>,
    hints: mpsc::Sender<wire::Body>,
    callers: watch::Receiver<Callers>,
    inbox: mpsc::UnboundedReceiver<ToWorker>,
    up: impl FnOnce(io::Result<()>),
) {
    let runtime =
        match tokio::runtime::Builder::new_current_thread().enable_all().build_local(LocalOptions::default())
        {
            Ok(runtime) => runtime,
            Err(e) => return up(Err(e)),
        };

    runtime.block_on(async move {
        let worker = Rc::new(Worker::new(limits, pending_queue, hints, callers));
        tick::advance();
        let listen = |listener: TcpListener| {
            listener.set_nonblocking(true)?;
            tokio::net::TcpListener::from_std(listener)
        };
        let all = |of: Vec<TcpListener>| of.into_iter().map(listen).collect::<io::Result<Vec<_>>>();
        let open = || Ok((all(listeners.http)?, all(listeners.hop)?, all(listeners.inside)?));
        let (http, hop, inside) = match open() {
            Ok(open) => open,
            Err(e) => return up(Err(e)),
        };
        tokio::task::spawn_local(sweep(Rc::clone(&worker)));
        up(Ok(()));
        obey(worker, http, hop, inside, inbox).await;
    });
}

/// Handles messages from the control thread until the channel closes.
async fn obey(
    worker: Rc<Worker>,
    mut http: Vec<tokio::net::TcpListener>,
    mut hop: Vec<tokio::net::TcpListener>,
    mut inside: Vec<tokio::net::TcpListener>,
    mut inbox: mpsc::UnboundedReceiver<ToWorker>,
) {
    let mut added = AcceptLoops::default();
    while let Some(request) = inbox.recv().await {
        if !matches!(request, ToWorker::Stats { .. } | ToWorker::TakeBacklogs { .. }) {
            tick::resume();
        }

        // The requester may be gone, so failed replies are ignored.
        match request {
            ToWorker::Table { table, changed, monitored, done } => {
                worker.hops.take_peers(&table, &monitored);
                worker.take_table(&table, changed.as_deref());
                // The control thread changes the table in place only if nobody else holds it.
                drop(table);
                let _ = done.send(());
            }
            ToWorker::CloseGate { key, stage, streams, closed } => {
                worker.close_gate(key, stage, streams, closed)
            }
            ToWorker::InFlight { instance, attempt, reply } => {
                let _ = reply.send(worker.requests_in_flight((instance, attempt)));
            }
            ToWorker::Stats { omits_services, reply } => {
                drop(reply.send((worker.stats(omits_services), worker.ledgers(), unrouted::snapshot())))
            }
            ToWorker::AccessLog { query, reply } => drop(reply.send(worker.access_log(&query))),
            ToWorker::TakeBacklogs { reply } => drop(reply.send(backlog::take())),
            ToWorker::Edge(edge) => {
                let old = worker.edge.replace(edge);
                if old.api.callers != worker.edge().api.callers {
                    worker.policy_changed.notify_waiters();
                }
            }
            ToWorker::Listeners { worker_index, listeners } => {
                worker.added_listeners.replace(listeners.keys().copied().collect());
                added.update(&worker, worker_index, listeners);
            }
            ToWorker::Accept => {
                added.open();
                for listener in std::mem::take(&mut http) {
                    tokio::task::spawn_local(accept(Rc::clone(&worker), listener, Protocol::Http));
                }
                for listener in std::mem::take(&mut hop) {
                    tokio::task::spawn_local(hop::accept(Rc::clone(&worker), listener));
                }
                for listener in std::mem::take(&mut inside) {
                    tokio::task::spawn_local(inside::accept(Rc::clone(&worker), listener));
                }
            }
            ToWorker::Identity(tls) => worker.hops.take_identity(tls),
            ToWorker::Suspect { node, suspected } => worker.hops.suspect(node, suspected),
            ToWorker::EndKeepAlive { duration_ms } => {
                worker.closing_until_ms.set(tick::now_ms() + duration_ms)
            }
            ToWorker::Drain { drained } => {
                let worker = Rc::clone(&worker);
                tokio::task::spawn_local(async move {
                    worker.drain().await;
                    let _ = drained.send(());
                });
            }
        }
    }
}

/// Accepts public connections until the worker drains.
pub async fn accept(worker: Rc<Worker>, listener: tokio::net::TcpListener, protocol: Protocol) {
    loop {
        while worker.is_full() {
            tokio::select! {
                () = worker.ended.notified() => {}
                () = worker.drain_begins() => return,
            }
        }

        let accepted = tokio::select! {
            biased;
            () = worker.drain_begins() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => dispatch(&worker, protocol, stream, peer.ip()),
            // The client disconnected before it was accepted.
            Err(e)
                if matches!(e.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
            // Out of descriptors or memory. The connection stays queued, so retrying at once would spin.
            Err(e) => {
                tracing::warn!(error = %e, "could not accept");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// By then the pooled connections of the last clients have expired.
const SHORT_DOZES: u32 = 5;
const LONG_DOZE: Duration = Duration::from_secs(30);

async fn sweep(worker: Rc<Worker>) {
    let mut ticks = tokio::time::interval(tick::EVERY);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut dozes = 0;
    loop {
        ticks.tick().await;
        let was_awaited = tick::was_awaited();
        tick::advance();
        worker.sweep();

        if !was_awaited && worker.connections.borrow().is_empty() && worker.waiting.get() == 0 {
            // Connections to other nodes need the sweep for as long as they are open.
            let is_alone = worker.table().is_some_and(|table| !table.has_peers);
            let limit = if is_alone && dozes >= SHORT_DOZES { LONG_DOZE } else { tick::DOZE };
            dozes = if tick::doze(limit).await { 0 } else { SHORT_DOZES.min(dozes + 1) };
        } else {
            dozes = 0;
        }
    }
}

impl Worker {
    fn new(
        limits: Limits,
        pending_queue: Arc<PendingQueue>,
        hints: mpsc::Sender<wire::Body>,
        callers: watch::Receiver<Callers>,
    ) -> Self {
        Self {
            limits,
            table: RefCell::default(),
            edge: RefCell::default(),
            public_streams: Rc::default(),
            backends: RefCell::default(),
            leaving: RefCell::default(),
            closed: RefCell::default(),
            services: RefCell::default(),
            connections: RefCell::default(),
            next_connection: Cell::new(0),
            ended: Notify::new(),
            draining: Cell::new(false),
            drain_begins: Notify::new(),
            closing_until_ms: Cell::new(0),
            hints,
            random: Cell::new(rand::random::<u64>() | 1),
            budget: Cell::new(BUDGET_MAX),
            unrouted: Cell::new(0),
            denied: Cell::new(0),
            blocked: RefCell::default(),
            callers,
            policy_changed: Notify::new(),
            hops: Hops::default(),
            added_listeners: RefCell::default(),
            hop_counters: Rc::default(),
            kept_bytes: Rc::default(),
            inside: inside::ContainerConnections::default(),
            table_changed: Notify::new(),
            pending_queue,
            waiting: Rc::default(),
        }
    }

    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Borrowed rather than cloned, because all workers share the reference count. Do not hold it
    /// across an `.await`.
    pub fn edge(&self) -> Ref<'_, Arc<Edge>> {
        self.edge.borrow()
    }

    pub fn table(&self) -> Option<Rc<Table>> {
        self.table.borrow().clone()
    }

    /// xorshift64*: for picking backends and naming requests, neither of which is a secret.
    pub fn random(&self) -> u64 {
        let mut x = self.random.get();
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.random.set(x);
        x.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// 32 hex digits.
    pub fn fresh_request_id(&self) -> HeaderValue {
        let number = (u128::from(self.random()) << 64 | u128::from(self.random())).to_be_bytes();
        let mut text = [0; 32];
        hex::encode_to_slice(number, &mut text).expect("16 bytes are 32 digits");
        HeaderValue::from_bytes(&text).expect("digits are visible ASCII")
    }

    /// Records that a backend refused or broke a new connection: prefers others for a while, and notifies the
    /// node.
    pub fn refused(&self, backend: &Backend, reason: impl FnOnce() -> String) {
        if backend.refused() && backend.outside.is_none() {
            self.report_trouble(backend, reason());
        }
    }

    /// Sends the node a hint, which is dropped if the node is not keeping up.
    pub fn report_trouble(&self, backend: &Backend, reason: String) {
        let trouble = wire::Trouble { instance: backend.key.0.0, attempt: backend.key.1, reason };
        let _ = self.hints.try_send(wire::Body::Trouble(trouble));
    }

    /// Asks the node to start a service that may be asleep. Callers repeat this while they wait.
    pub fn wake(&self, service: &Service) {
        if service.on_demand && service.backends.iter().next().is_none() {
            let _ = self.hints.try_send(wire::Body::RequestsWaiting(convert::key_to_wire(&service.key)));
        }
    }

    /// Tells the node that a client needs a certificate. Returns false if the node is not keeping up.
    pub fn want_certificate(&self, host: &str) -> bool {
        self.hints.try_send(wire::Body::CertificateWanted(wire::HostName { host: host.to_owned() })).is_ok()
    }

    /// Releases waiting requests whose service now has a ready instance.
    fn poll_queues(&self) {
        if self.waiting.get() > 0
            && let Some(table) = self.table()
        {
            for service in table.services().filter(|service| !service.queue.is_empty()) {
                self.wake(service);
                Queue::release_ready(service);
            }
        }
    }

    fn access_log(&self, query: &AccessQuery) -> Vec<AccessEntry> {
        let services = self.services.borrow();
        let selected = services.iter().filter(|(key, _)| query.selects(key));
        selected.flat_map(|(key, service)| service.log.entries(key, query.after_unix_nanos)).collect()
    }

    fn ledgers(&self) -> Vec<LedgerReport> {
        let services = self.services.borrow();
        services.iter().flat_map(|(key, service)| report::of_service(key, &service.counters)).collect()
    }

    fn stats(&self, omits_services: bool) -> Stats {
        let services = self.services.borrow();
        let backends = self.backends.borrow();
        Stats {
            services: services
                .iter()
                .take_while(|_| !omits_services)
                .map(|(key, of)| (key.clone(), of.counters.snapshot()))
                .collect(),
            instances: backends
                .iter()
                // Remote instances are counted on their own nodes.
                .filter(|(_, backend)| backend.is_here())
                .map(|(key, backend)| {
                    (*key, InstanceStats { requests: backend.requests.get(), in_flight: backend.in_flight() })
                })
                .collect(),
            connections: self.connections.borrow().len() as u64,
            unrouted: self.unrouted.get(),
            denied: self.denied.get(),
            blocked: self.blocked.borrow().clone(),
            suspected: self.hops.suspects(),
        }
    }
}

/// One in this many of a worker's connection slots is withheld from an app that holds most of the others.
const LAST_PART: usize = 10;
/// An app is unresponsive once it has sent no response for this long while requests were waiting.
const SILENT_MS: u64 = 2_000;
const BUDGET_MAX: u32 = 1000;
const BUDGET_RETRY: u32 = 10;

impl Worker {
    pub fn add_to_retry_budget(&self) {
        self.budget.set((self.budget.get() + 1).min(BUDGET_MAX));
    }

    /// Takes one retry from the budget; returns false if there is not enough.
    /// The budget allows one retry per ten responses and starts at a hundred, so that a service that is down
    /// does not get twice the load. Refused connections and dead pooled connections are free.
    pub fn take_retry_from_budget(&self) -> bool {
        match self.budget.get().checked_sub(BUDGET_RETRY) {
            Some(left) => {
                self.budget.set(left);
                true
            }
            None => false,
        }
    }
}
