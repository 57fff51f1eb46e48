//! Per-worker state of a peer proxy: addresses, reachability and connections. New streams use the
//! least loaded connection.

use super::super::tick;
use super::addresses::Addresses;
use super::dedicated::Pool;
use super::first_bytes::Heard;
use super::identity::Tls;
use super::interest::{Interest, Usage};
use super::{HANDSHAKE_TIMEOUT, client_builder};
use crate::http::body::Outgoing;
use crate::http::window::GrowingWindows;
use crate::upstream::load::RoundTrip;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::TokioIo;
use nodectl_base::clock;
use nodectl_base::http2::JoinedFrames;
use nodectl_model::ids::{NodeId, Zone};
use nodectl_model::routes;
use nodectl_model::time::Timestamp;
use std::cell::{Cell, RefCell};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};

/// (streams, connections): another connection is opened when the least loaded one has this many streams, up
/// to this many connections. The first threshold is low, so that both ends spread load over their workers and
/// one lost packet does not block everything. The second follows the owner's stream limit.
const FEW_STREAMS: (u32, usize) = (16, 4);
const MANY_STREAMS: (u32, usize) = (200, 64);
/// Accepts any connection with spare capacity.
const ANY_ROOM: (u32, usize) = (MANY_STREAMS.0, 0);
/// Backoff after a refused or broken connection. A ping that succeeds can end it sooner.
const SET_ASIDE_MS: u64 = 250;

/// The reason that no connection to a peer could be made.
#[derive(Debug, thiserror::Error)]
pub enum Unreachable {
    #[error("this proxy has no certificate yet")]
    NoIdentity,
    #[error("this proxy's certificate has expired")]
    Expired,
    #[error("it has no address for hops")]
    NoAddress,
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Debug)]
pub struct Peer {
    pub node: NodeId,
    pub round_trip: Arc<RoundTrip>,
    pub(super) interest: Arc<Interest>,
    /// Keeps the pings going. Set whenever a connection could take a request.
    usage: RefCell<Option<Usage>>,
    used_at_ms: Cell<u64>,
    addresses: RefCell<Rc<Addresses>>,
    zone: RefCell<Option<Zone>>,
    /// The number of successful probes.
    probes: Cell<u64>,
    /// The number of failed attempts to open a connection for streams.
    failed_connects: Cell<u64>,
    up: Cell<bool>,
    suspected: Cell<bool>,
    set_aside_until_ms: Cell<u64>,
    /// Notified when the peer becomes suspected, goes down or is removed.
    suspicion: Notify,
    is_removed: Cell<bool>,
    pub(super) dedicated: Pool,
    connections: RefCell<Vec<Rc<Connection>>>,
    /// Held while connecting, so that other requests wait for the result.
    connecting: tokio::sync::Mutex<()>,
    /// Has a receiver for each open HTTP/2 socket.
    sockets: watch::Sender<()>,
    /// Unlike a request, a tunnel can end with data that no response confirms.
    pub(super) has_tunnelled: Cell<bool>,
}

#[derive(Debug)]
struct Connection {
    sender: SendRequest<Outgoing>,
    streams: Cell<u32>,
    tls: Arc<Tls>,
    until: Timestamp,
    /// The connection takes no more requests, and closes after its last stream.
    retired: Cell<bool>,
    /// A duplicate of the socket, used to abort the connection with all its streams.
    socket: OwnedFd,
}

/// One stream of a connection, counted until it is dropped.
#[derive(Debug)]
pub struct Stream {
    connection: Rc<Connection>,
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.connection.streams.set(self.connection.streams.get() - 1);
    }
}

impl Stream {
    /// Marks the connection as closing, so that no new stream uses it.
    pub fn retire(&self) {
        self.connection.retired.set(true);
    }

    pub fn sender(&self) -> SendRequest<Outgoing> {
        self.connection.sender.clone()
    }
}

impl Peer {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            round_trip: RoundTrip::of(node),
            interest: Interest::of(node),
            usage: RefCell::default(),
            used_at_ms: Cell::new(0),
            addresses: RefCell::new(Rc::new(Addresses::parse(&[]))),
            zone: RefCell::default(),
            probes: Cell::new(0),
            failed_connects: Cell::new(0),
            up: Cell::new(false),
            suspected: Cell::new(false),
            set_aside_until_ms: Cell::new(0),
            suspicion: Notify::new(),
            is_removed: Cell::new(false),
            dedicated: Pool::default(),
            connections: RefCell::default(),
            connecting: tokio::sync::Mutex::default(),
            sockets: watch::Sender::new(()),
            has_tunnelled: Cell::new(false),
        }
    }

    /// Applies the peer's entry in a routing table.
    pub fn update(&self, listed: &routes::Peer) {
        let addresses = Addresses::parse(&listed.hops);
        if addresses.list != self.addresses().list {
            self.addresses.replace(Rc::new(addresses));
        }
        self.zone.replace(Some(listed.zone.clone()));
        self.up.set(listed.up);
        if !listed.up {
            self.suspicion.notify_waiters();
        }
    }

    pub fn shares_zone_with(&self, other: &Peer) -> bool {
        self.zone == other.zone
    }

    /// Aborts all connections to a peer that has left the cluster.
    pub fn leave(&self) {
        self.up.set(false);
        self.is_removed.set(true);
        self.dedicated.clear();
        for connection in self.connections.take() {
            connection.sever();
        }
        self.suspicion.notify_waiters();
    }

    /// Closes the connections, and waits until the peer has received the ends of their tunnels.
    pub(super) async fn flush_tunnels(&self) {
        if !self.has_tunnelled.get() {
            return;
        }

        self.connections.borrow_mut().clear();
        tokio::select! {
            () = self.sockets.closed() => {}
            () = self.until_suspected() => {}
        }
    }

    /// Waits until the peer has left the cluster, or is marked down and does not answer this proxy's pings either.
    /// One of the two signs is not enough: the peer may have lost only its link to the leader, or only a few packets.
    pub(super) async fn until_lost(&self) {
        loop {
            let suspicion = self.suspicion.notified();
            if self.is_removed.get() {
                return;
            }
            if !self.up.get() {
                self.mark_used();
                if self.suspected.get() {
                    return;
                }
            }
            suspicion.await;
        }
    }

    pub(super) fn addresses(&self) -> Rc<Addresses> {
        Rc::clone(&self.addresses.borrow())
    }

    pub fn set_suspected(&self, suspected: bool) {
        let was_suspected = self.suspected.replace(suspected);
        if suspected {
            return self.suspicion.notify_waiters();
        }

        self.set_aside_until_ms.set(0);
        if was_suspected {
            self.retire_connections();
        }
    }

    /// Makes later requests use new connections; open streams continue. After a reboot of the peer, an idle
    /// connection looks healthy until a request is sent on it, and not every request can be sent again.
    pub fn retire_connections(&self) {
        self.dedicated.clear();
        self.connections.borrow().iter().for_each(|connection| connection.retired.set(true));
    }

    /// Records a refused or broken connection. Returns false if the peer was already in backoff.
    pub fn failed(&self) -> bool {
        let is_transition = !self.is_set_aside();
        self.set_aside_until_ms.set(tick::now_ms() + SET_ASIDE_MS);
        is_transition
    }

    fn is_set_aside(&self) -> bool {
        self.set_aside_until_ms.get() > tick::now_ms()
    }

    /// Whether the peer is up, not suspected and not in backoff.
    pub fn is_good(&self) -> bool {
        self.is_trusted() && !self.is_set_aside()
    }

    fn is_trusted(&self) -> bool {
        self.up.get() && !self.suspected.get()
    }

    /// Waits until the peer is suspected or down; returns at once if it already is.
    pub async fn until_suspected(&self) {
        self.mark_used();
        let suspicion = self.suspicion.notified();
        if self.is_trusted() {
            suspicion.await;
        }
    }

    fn mark_used(&self) {
        self.used_at_ms.set(tick::now_ms());
        self.usage.borrow_mut().get_or_insert_with(|| self.interest.begin_usage());
    }

    /// Gives up the pings and the connections of a peer that has had no request for `idle_timeout`.
    pub(super) fn end_usage_after(&self, idle_timeout: Duration) {
        if self.usage.borrow().is_none() {
            return;
        }

        let has_streams = self.connections.borrow().iter().any(|connection| connection.streams.get() > 0);
        if has_streams || self.connecting.try_lock().is_err() {
            self.mark_used();
        } else if tick::now_ms().saturating_sub(self.used_at_ms.get()) > idle_timeout.as_millis() as u64 {
            tracing::debug!(node = %self.node, "closing the connections to an unused peer");
            self.retire_connections();
            self.usage.take();
        }
    }

    /// Retires connections whose certificates have expired or whose credentials were renewed; their streams
    /// continue. Drops connections that are finished.
    pub fn sweep(&self, tls: Option<&Arc<Tls>>) {
        self.dedicated.sweep();
        if self.connections.borrow().is_empty() {
            return;
        }

        let now = clock::now();
        self.connections.borrow_mut().retain(|connection| {
            if connection.until <= now || !tls.is_some_and(|tls| Arc::ptr_eq(tls, &connection.tls)) {
                connection.retired.set(true);
            }
            let done = connection.retired.get() && connection.streams.get() == 0;
            !done && !connection.sender.is_closed()
        });
    }

    /// Checks with a new handshake that the peer is alive. Concurrent callers share one that succeeds.
    ///
    /// # Errors
    /// The peer cannot be reached at any of its addresses.
    pub async fn probe(&self, tls: Option<&Arc<Tls>>, connect_timeout: Duration) -> Result<(), Unreachable> {
        let before = self.probes.get();
        let _turn = self.connecting.lock().await;
        if self.probes.get() == before {
            self.connect(tls.ok_or(Unreachable::NoIdentity)?, connect_timeout).await?;
            self.probes.set(before + 1);
        }
        Ok(())
    }

    /// Reserves a stream on the least loaded connection, or on a new one.
    ///
    /// # Errors
    /// The peer cannot be reached at any of its addresses.
    pub async fn stream(
        &self,
        tls: Option<&Arc<Tls>>,
        connect_timeout: Duration,
    ) -> Result<Stream, Unreachable> {
        self.mark_used();
        if let Some(stream) = self.take(FEW_STREAMS) {
            return Ok(stream);
        }

        let failed_connects = self.failed_connects.get();
        let _turn = match self.connecting.try_lock() {
            Ok(turn) => turn,
            // Another request is already connecting: prefer an existing connection to waiting.
            Err(_) => match self.take(ANY_ROOM) {
                Some(stream) => return Ok(stream),
                None => self.connecting.lock().await,
            },
        };

        // Another request may have connected meanwhile.
        if let Some(stream) = self.take(FEW_STREAMS) {
            return Ok(stream);
        }
        // Otherwise each waiting request would add its own timeout to the wait of those behind it.
        if self.failed_connects.get() != failed_connects && !self.is_trusted() {
            return self.take(ANY_ROOM).ok_or_else(|| io::Error::from(io::ErrorKind::HostUnreachable).into());
        }

        let tls = tls.ok_or(Unreachable::NoIdentity)?;
        if tls.is_expired() {
            return Err(Unreachable::Expired);
        }

        match self.connect(tls, connect_timeout).await {
            Ok(connection) => {
                let connection = Rc::new(connection);
                self.connections.borrow_mut().push(Rc::clone(&connection));
                Ok(Stream::on(&connection))
            }
            Err(error) => {
                self.failed_connects.set(self.failed_connects.get() + 1);
                self.take(ANY_ROOM).ok_or(error)
            }
        }
    }

    /// Reserves a stream on an existing connection; `None` if another connection should be opened.
    fn take(&self, few: (u32, usize)) -> Option<Stream> {
        let connections = self.connections.borrow();
        let open = connections.iter().filter(|c| !c.retired.get() && !c.sender.is_closed());
        let least = open.min_by_key(|connection| connection.streams.get())?;
        let streams = least.streams.get();
        let enough = streams < few.0 || connections.len() >= few.1;
        let has_capacity = streams < MANY_STREAMS.0 || connections.len() >= MANY_STREAMS.1;
        (enough && has_capacity).then(|| Stream::on(least))
    }

    async fn connect(&self, tls: &Arc<Tls>, timeout: Duration) -> Result<Connection, Unreachable> {
        let addresses = self.addresses();
        if addresses.list.is_empty() {
            return Err(Unreachable::NoAddress);
        }
        Ok(addresses
            .race(|address| connect(self.node, address, tls, timeout, self.sockets.subscribe()))
            .await?)
    }
}

impl Stream {
    fn on(connection: &Rc<Connection>) -> Self {
        connection.streams.set(connection.streams.get() + 1);
        Self { connection: Rc::clone(connection) }
    }
}

impl Connection {
    fn sever(&self) {
        // Fails only if it is closed already.
        let _ = rustix::net::shutdown(&self.socket, rustix::net::Shutdown::Both);
    }
}

async fn connect(
    node: NodeId,
    address: SocketAddr,
    tls: &Arc<Tls>,
    timeout: Duration,
    open: watch::Receiver<()>,
) -> io::Result<Connection> {
    let late = |_| io::Error::from(io::ErrorKind::TimedOut);
    let stream = tokio::time::timeout(timeout, TcpStream::connect(address)).await.map_err(late)??;
    stream.set_nodelay(true)?;

    let socket = stream.as_fd().try_clone_to_owned()?;
    let (stream, met) =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(node, stream)).await.map_err(late)??;
    let (stream, first_bytes) = Heard::new(stream, open);
    let stream = JoinedFrames::client(GrowingWindows::client(stream));
    let (sender, connection) =
        client_builder().handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::task::spawn_local(async move {
        // Errors reach the requests that are waiting for a response.
        let _ = connection.await;
    });

    match tokio::time::timeout(HANDSHAKE_TIMEOUT, first_bytes).await.map_err(late)? {
        Ok(()) => {}
        Err(_) => return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "it rejected the connection")),
    }

    let (streams, retired, tls) = (Cell::new(0), Cell::new(false), Arc::clone(tls));
    Ok(Connection { sender, streams, tls, until: met.until, retired, socket })
}
