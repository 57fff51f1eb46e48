//! Per-worker backend state: route, load, connection pool, gate and recent refusals. Only the
//! [`Load`] is shared between threads.

use super::h2c;
use super::health::Health;
use super::http1;
use super::load::{self, Counted, Load, Work};
use super::socket::Socket;
use crate::control::wire::EndlessStreams;
use crate::hop::Peer;
use crate::outside;
use crate::tick;
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::InstanceId;
use nodectl_model::ids::ReleaseNumber;
use nodectl_model::routes;
use std::cell::{Cell, OnceCell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Identifies a backend by (instance, attempt). An address alone never does.
pub type Key = (InstanceId, u32);

/// Idle connections are kept this long. A request that races with the app's own close is retried.
const IDLE_MS: u64 = 4_000;
/// A request that cannot be sent twice must not meet that close (gunicorn: 2 s), so it reuses a connection
/// only this soon. Under load all are that fresh; otherwise a new local connection costs little.
const FRESH_MS: u64 = 250;
/// Below any usual keep-alive timeout. An app that closes a connection this soon has not kept it alive at all.
const EARLY_CLOSE_MS: u64 = 750;
/// After an early close, such requests get new connections for this long.
const DISTRUST_MS: u64 = 60_000;
/// Maximum idle connections per backend and worker.
const MAX_IDLE: usize = 256;
/// Backoff after a refused connection, doubled for each consecutive refusal.
const SET_ASIDE: Backoff = Backoff::from_millis(200, 10_000);

/// The kernel accepts a connection before the app does, so a new one would be lost if the app were signalled
/// then. A closing gate waits for connections up to this age as it does for requests.
const YOUNG: Duration = Duration::from_secs(1);

/// The assumed cost of a hop to both proxies, besides the round trip.
const HOP_US: u64 = 500;

/// How a backend is reached.
#[derive(Clone, Debug)]
pub enum Way {
    /// By a connection from this proxy.
    Here(SocketAddr),
    /// By a hop to its node's proxy.
    There(Rc<Peer>),
}

impl PartialEq for Way {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Way::Here(one), Way::Here(two)) => one == two,
            (Way::There(one), Way::There(two)) => Rc::ptr_eq(one, two),
            _ => false,
        }
    }
}

#[derive(Debug)]
pub struct Backend {
    pub key: Key,
    pub way: Way,
    /// Set for a server of an outside service.
    pub outside: Option<Box<outside::Server>>,
    pub release: ReleaseNumber,
    /// Its release has had a share of the traffic in this table or an earlier one.
    pub had_share: Cell<bool>,
    pub requests: Cell<u64>,
    pub responses: Cell<u64>,
    pub load: Arc<Load>,
    in_flight: Cell<u64>,
    /// The requests in flight whose responses are endless.
    endless: Cell<u64>,
    endless_ended: CancellationToken,
    /// Open TCP connections. They count as load, but the app decides when they end, so a closing gate waits
    /// only for those younger than [`YOUNG`].
    streams: Cell<u64>,
    young: Cell<u64>,
    idle: RefCell<Vec<(Box<http1::Connection>, u64)>>,
    pub h2c: h2c::Pool,
    /// The owner's gate is closed: no more requests may be sent.
    closed: Cell<bool>,
    /// No longer in the table: connections are not kept.
    gone: Cell<bool>,
    refusals: Cell<u32>,
    set_aside_until_ms: Cell<u64>,
    /// Until then, the app may close a connection after its response without announcing that.
    closes_early_until_ms: Cell<u64>,
    /// The owner reported the instance gone; it is skipped until a newer table arrives.
    stale: Cell<bool>,
    pub health: Health,
    idles: Notify,
    /// The end of its last HTML response.
    last_page: Cell<Option<Instant>>,
    for_assets: OnceCell<Rc<Backend>>,
}

impl Backend {
    /// `is_new`: the backend joins others that this worker already knows, so it gets a slow start.
    pub fn new(backend: &routes::Backend, way: Way, closed: bool, is_new: bool) -> Self {
        let backend = Self::open((backend.instance, backend.attempt), backend.release, way, is_new);
        if closed {
            backend.close();
            backend.for_assets().close();
        }
        backend
    }

    fn open(key: Key, release: ReleaseNumber, way: Way, is_new: bool) -> Self {
        Self {
            key,
            way,
            outside: None,
            release,
            had_share: Cell::new(false),
            requests: Cell::new(0),
            responses: Cell::new(0),
            load: Arc::default(),
            in_flight: Cell::new(0),
            endless: Cell::new(0),
            endless_ended: CancellationToken::new(),
            streams: Cell::new(0),
            young: Cell::new(0),
            idle: RefCell::new(Vec::new()),
            h2c: h2c::Pool::default(),
            closed: Cell::new(false),
            gone: Cell::new(false),
            refusals: Cell::new(0),
            set_aside_until_ms: Cell::new(0),
            closes_early_until_ms: Cell::new(0),
            stale: Cell::new(false),
            health: Health::new(tick::now_ms(), is_new),
            idles: Notify::new(),
            last_page: Cell::new(None),
            for_assets: OnceCell::new(),
        }
    }

    /// Counts the load together with the other workers.
    pub fn with_shared_load(self) -> Self {
        Self { load: Load::of(self.key), ..self }
    }

    pub fn with_outside(self, outside: Option<Box<outside::Server>>) -> Self {
        Self { outside, ..self }
    }

    /// A second backend for the same outside server, which connects by `server` and shares only the load.
    pub fn with_own_connections(&self, server: Box<outside::Server>) -> Self {
        let backend = Self::open(self.key, self.release, self.way.clone(), false);
        Self { load: Arc::clone(&self.load), outside: Some(server), ..backend }
    }

    /// The expected time until the instance starts on a new request, if each one before it takes `request_us`.
    pub fn expected_wait_us(&self, request_us: u64) -> u64 {
        let travel_us = match &self.way {
            Way::Here(_) => 0,
            Way::There(peer) => HOP_US + peer.round_trip.micros(),
        };
        travel_us + self.load.wait_us(request_us)
    }

    /// Whether requests may be sent there at all.
    pub fn is_open(&self) -> bool {
        !self.closed.get() && !self.stale.get()
    }

    /// Whether it has left the table, or its gate has begun to close.
    pub fn is_leaving(&self) -> bool {
        self.gone.get() || !self.is_open()
    }

    /// Returns a second backend for the same instance, which closes only in the gate's last stage.
    pub fn for_assets(&self) -> Rc<Backend> {
        Rc::clone(self.for_assets.get_or_init(|| {
            let backend = Self::open(self.key, self.release, self.way.clone(), false);
            // No sweep would close its idle connections.
            backend.leave();
            Rc::new(backend)
        }))
    }

    pub fn last_page(&self) -> Option<Instant> {
        self.last_page.get()
    }

    /// Whether the backend is open, and neither it nor its node has failed recently.
    pub fn is_good(&self) -> bool {
        let node = match &self.way {
            Way::Here(_) => true,
            Way::There(peer) => peer.is_good(),
        };
        node && self.is_open() && !self.is_set_aside() && !self.health.is_left_out(tick::now_ms())
    }

    /// Whether it is an instance of this node.
    pub fn is_here(&self) -> bool {
        matches!(self.way, Way::Here(_)) && self.outside.is_none()
    }

    pub fn set_stale(&self, stale: bool) {
        self.stale.set(stale);
    }

    /// This worker's requests and TCP connections.
    pub fn in_flight(&self) -> u64 {
        self.in_flight.get() + self.streams.get()
    }

    /// The number of requests and young connections that a closing gate waits for.
    pub fn requests_in_flight(&self) -> u64 {
        self.in_flight.get() + self.young.get()
    }

    /// See [`Health::warmth`].
    pub fn warmth(&self) -> u32 {
        self.health.warmth(tick::now_ms())
    }

    /// Counts a request until the lease is dropped.
    pub fn lease(self: &Rc<Self>) -> Lease {
        let mut lease = self.lease_unbalanced();
        lease.counted = Some(self.load.begin(Work::Request, load::now_us()));
        lease
    }

    /// As [`Self::lease`], for a backend that was chosen elsewhere. The request is not part of the [`Load`].
    pub fn lease_unbalanced(self: &Rc<Self>) -> Lease {
        self.in_flight.set(self.in_flight.get() + 1);
        Lease { backend: Rc::clone(self), counted: None, endless: None, is_page: false }
    }

    /// Counts a TCP connection until the lease is dropped.
    pub fn lease_stream(self: &Rc<Self>) -> StreamLease {
        let mut lease = self.lease_stream_unbalanced();
        lease._counted = Some(self.load.begin(Work::Connection, load::now_us()));
        lease
    }

    /// As [`Self::lease_unbalanced`], for a TCP connection.
    pub fn lease_stream_unbalanced(self: &Rc<Self>) -> StreamLease {
        self.streams.set(self.streams.get() + 1);
        let (alive, ended) = oneshot::channel();
        if self.is_here() {
            self.young.set(self.young.get() + 1);
            let backend = Rc::clone(self);
            tokio::task::spawn_local(async move {
                let _ = tokio::time::timeout(YOUNG, ended).await;
                backend.young.set(backend.young.get() - 1);
                backend.idles.notify_waiters();
            });
        }

        StreamLease { backend: Rc::clone(self), _alive: alive, _counted: None }
    }

    pub fn close(&self) {
        self.closed.set(true);
        self.h2c.clear();
        self.idle.borrow_mut().clear();
    }

    /// Marks the backend as removed from the table and drops its pooled connections.
    pub fn leave(&self) {
        self.gone.set(true);
        self.h2c.clear();
        self.idle.borrow_mut().clear();
    }

    /// Ends its WebSockets and event streams, so that their clients reconnect.
    pub fn end_streams(&self) {
        self.endless_ended.cancel();
    }

    /// Waits until [`Self::requests_in_flight`] counts nothing but the endless streams that are not awaited.
    pub async fn idle(&self, streams: EndlessStreams) {
        let ignored = || if streams == EndlessStreams::Await { 0 } else { self.endless.get() };
        while self.requests_in_flight() > ignored() {
            self.idles.notified().await;
        }
    }

    /// Takes the most recently used idle connection, so that the others can expire.
    pub fn take_idle(&self, is_repeatable: bool) -> Option<Box<http1::Connection>> {
        let now = tick::now_ms();
        let mut idle = self.idle.borrow_mut();
        loop {
            let (connection, since) = idle.pop()?;
            if !self.check_idle(&connection, since, now) {
                continue;
            }

            let is_dependable = now.saturating_sub(since) < FRESH_MS
                && now >= self.closes_early_until_ms.get()
                && !connection.may_receive_late_body();
            if is_repeatable || is_dependable {
                return Some(connection);
            }
        }
    }

    /// Returns whether a connection that has been idle `since` then may stay in the pool, and records an early close.
    fn check_idle(&self, connection: &http1::Connection, since: u64, now: u64) -> bool {
        let idle_ms = now.saturating_sub(since);
        let is_open = idle_ms < IDLE_MS && connection.is_open();
        if !is_open && idle_ms < EARLY_CLOSE_MS {
            self.closes_early_until_ms.set(now + DISTRUST_MS);
        }
        is_open
    }

    /// Returns a connection to the pool after its exchange has ended.
    pub fn give_back(&self, connection: Box<http1::Connection>) {
        let mut idle = self.idle.borrow_mut();
        if !self.gone.get() && !self.closed.get() && idle.len() < MAX_IDLE {
            idle.push((connection, tick::now_ms()));
        }
    }

    /// Closes connections that were idle for too long, or that the app has closed.
    pub fn sweep(&self) {
        let now = tick::now_ms();
        self.h2c.sweep(now);
        if let Some(server) = &self.outside {
            server.sweep();
        }
        self.idle.borrow_mut().retain(|(connection, since)| self.check_idle(connection, *since, now));
    }

    pub fn is_set_aside(&self) -> bool {
        self.set_aside_until_ms.get() > tick::now_ms()
    }

    /// Records a refused or broken connection. Returns false if the backend was already in backoff.
    pub fn refused(&self) -> bool {
        let is_transition = !self.is_set_aside();
        if is_transition {
            let refusals = self.refusals.get();
            self.refusals.set(refusals.saturating_add(1));
            let pause = SET_ASIDE.delay_ms(refusals);
            self.set_aside_until_ms.set(tick::now_ms() + pause);
            self.idle.borrow_mut().clear();
        }
        is_transition
    }

    /// Records a response, which resets the backoff.
    pub fn answered(&self) {
        if self.refusals.get() > 0 {
            self.refusals.set(0);
            self.set_aside_until_ms.set(0);
        }
    }

    /// Opens a new connection, to `port` if that is given.
    ///
    /// # Errors
    /// The connection was refused, reset, or not established within `timeout`.
    pub async fn connect_port(
        &self,
        port: Option<u16>,
        timeout: Duration,
        is_http2: bool,
    ) -> io::Result<Socket> {
        if let Some(server) = &self.outside {
            return tokio::time::timeout(timeout, Box::pin(server.connect(is_http2)))
                .await
                .map_err(|_| io::ErrorKind::TimedOut)?;
        }

        let Way::Here(address) = self.way else { return Err(io::ErrorKind::AddrNotAvailable.into()) };
        let connecting = TcpStream::connect((address.ip(), port.unwrap_or(address.port())));
        let stream =
            tokio::time::timeout(timeout, connecting).await.map_err(|_| io::ErrorKind::TimedOut)??;
        stream.set_nodelay(true)?;
        Ok(Socket::new(stream))
    }
}

/// One request in flight to a backend.
#[derive(Debug)]
pub struct Lease {
    backend: Rc<Backend>,
    counted: Option<Counted>,
    /// Present for an endless response, and completes when that must end.
    endless: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
    /// The response is HTML, so requests for its assets may follow.
    pub is_page: bool,
}

impl Lease {
    pub fn backend(&self) -> &Rc<Backend> {
        &self.backend
    }

    /// Whether this is an endless response that must end now. If not, the task is woken when it must.
    pub fn must_end(&mut self, cx: &mut Context<'_>) -> bool {
        self.endless.as_mut().is_some_and(|ended| ended.as_mut().poll(cx).is_ready())
    }

    /// Runs an upgraded connection until it ends, or must end.
    pub async fn hold_during(self, tunnel: impl Future<Output = ()>) {
        self.backend.endless_ended.run_until_cancelled(tunnel).await;
    }

    /// Records the head of the response.
    pub fn handle_response(&mut self, is_endless: bool) {
        if is_endless {
            self.endless = Some(Box::pin(self.backend.endless_ended.clone().cancelled_owned()));
            self.backend.endless.set(self.backend.endless.get() + 1);
            self.backend.idles.notify_waiters();
        }

        if let Some(counted) = &mut self.counted {
            let now_us = load::now_us();
            counted.handle_response(now_us);
            if is_endless {
                *counted = self.backend.load.begin(Work::Endless, now_us);
            }
        }
    }
}

/// One TCP connection to a backend.
#[derive(Debug)]
pub struct StreamLease {
    backend: Rc<Backend>,
    _alive: oneshot::Sender<()>,
    _counted: Option<Counted>,
}

impl StreamLease {
    pub fn instance(&self) -> InstanceId {
        self.backend.key.0
    }
}

impl Drop for StreamLease {
    fn drop(&mut self) {
        self.backend.streams.set(self.backend.streams.get() - 1);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.is_page {
            self.backend.last_page.set(Some(tick::now()));
        }
        let left = self.backend.in_flight.get() - 1;
        self.backend.in_flight.set(left);
        self.backend.endless.set(self.backend.endless.get() - u64::from(self.endless.is_some()));
        if left == self.backend.endless.get() {
            self.backend.idles.notify_waiters();
        }
    }
}
