//! Dials a member by identity: tries all known addresses and verifies the peer that responds.

use super::tunnel::{ANY_SERVER, THIS_NODE};
use crate::{Error, Expect, Pinned, Role, Rotating, client_config, joining_config, reason};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper_util::rt::TokioIo;
use nodectl_base::errors::root_cause;
use nodectl_base::http2::{JoinedFrames, connection_window, stream_window};
use nodectl_model::ids::NodeId;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

/// Network timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The timeout for connecting, including the handshake.
    pub connect: Duration,
    /// The ping interval on a silent connection.
    pub ping_every: Duration,
    /// The connection is closed if a ping gets no response within this time.
    pub ping_timeout: Duration,
}

impl Timing {
    /// Round trips of up to 100 ms.
    pub const LAN: Timing = Timing {
        connect: Duration::from_secs(1),
        // Just above the pace of heartbeats, so that they and the usage reports take the place of pings.
        ping_every: Duration::from_millis(550),
        ping_timeout: Duration::from_secs(1),
    };
    /// Round trips of up to a second, with losses.
    pub const WAN: Timing = Timing {
        connect: Duration::from_secs(8),
        ping_every: Duration::from_secs(4),
        ping_timeout: Duration::from_secs(10),
    };
}

/// A second address is tried this long after the first.
const STAGGER: Duration = Duration::from_millis(150);
/// One message's frames in flight on a path of 100 ms at 1 Gbit/s.
const WINDOW_BYTES: u32 = 8 << 20;
/// The window of a stream that a node relays to a user, who may pause at any time.
const LOG_WINDOW_BYTES: u32 = 1 << 20;
/// The unread streams that a connection for logs covers: as many as a node accepts on one.
const LOG_STREAMS_MAX: u32 = 1000;
/// hyper's default.
const CLIENT_WINDOW_BYTES: u32 = 2 << 20;
/// `nodectl dashboard` has a stream for each open tab.
const CLIENT_UNREAD_STREAMS: u32 = 32;

/// Connections to the other members, made when they are first needed. Cheap to clone.
#[derive(Clone)]
pub struct Dialer(Arc<Inner>);

struct Inner {
    credentials: Rotating,
    timing: Timing,
    known: Mutex<BTreeMap<NodeId, Vec<String>>>,
    channels: Mutex<BTreeMap<NodeId, Channels>>,
}

/// The shared connections to one member.
#[derive(Default)]
struct Channels {
    calls: Option<Channel>,
    logs: Option<Channel>,
    files: Option<Channel>,
}

impl Dialer {
    pub fn new(credentials: Rotating, timing: Timing) -> Self {
        Self(Arc::new(Inner { credentials, timing, known: Mutex::default(), channels: Mutex::default() }))
    }

    pub fn credentials(&self) -> &Rotating {
        &self.0.credentials
    }

    /// Replaces the known addresses (`host:port`) of `node`, unless `addresses` is empty.
    pub fn know(&self, node: NodeId, addresses: Vec<String>) {
        if !addresses.is_empty() {
            self.0.known.lock().expect("no panic while it is locked").insert(node, addresses);
        }
    }

    pub fn known(&self) -> BTreeMap<NodeId, Vec<String>> {
        self.0.known.lock().expect("no panic while it is locked").clone()
    }

    /// Makes later calls use new connections; calls in progress finish on the old ones.
    pub fn reconnect(&self) {
        self.0.channels.lock().expect("no panic while it is locked").clear();
    }

    /// Drops the addresses and connection of a removed node.
    pub fn forget(&self, node: NodeId) {
        self.0.known.lock().expect("no panic while it is locked").remove(&node);
        self.0.channels.lock().expect("no panic while it is locked").remove(&node);
    }

    /// Returns the shared channel to `node`. It connects on first use and reconnects after a failure.
    pub fn channel(&self, node: NodeId) -> Channel {
        let mut channels = self.0.channels.lock().expect("no panic while it is locked");
        channels.entry(node).or_default().calls.get_or_insert_with(|| self.fresh(node)).clone()
    }

    /// Returns the shared channel for reading `node`'s logs. A user who pauses stops neither another's log nor the
    /// cluster's own calls.
    pub fn log_channel(&self, node: NodeId) -> Channel {
        let mut channels = self.0.channels.lock().expect("no panic while it is locked");
        let logs = &mut channels.entry(node).or_default().logs;
        logs.get_or_insert_with(|| self.with_windows(node, LOG_WINDOW_BYTES, LOG_STREAMS_MAX, self.0.timing))
            .clone()
    }

    /// Returns the shared channel for the files of backups. On a slow link, their megabytes would delay a heartbeat
    /// for seconds, so that the node counted as down. A ping waits behind them too, and so gets more time.
    pub fn file_channel(&self, node: NodeId) -> Channel {
        let timing = Timing { ping_timeout: Timing::WAN.ping_timeout, ..self.0.timing };
        let mut channels = self.0.channels.lock().expect("no panic while it is locked");
        let files = &mut channels.entry(node).or_default().files;
        files.get_or_insert_with(|| self.with_windows(node, WINDOW_BYTES, 2, timing)).clone()
    }

    /// A connection to `node` that is not shared.
    pub fn fresh(&self, node: NodeId) -> Channel {
        self.with_windows(node, WINDOW_BYTES, 2, self.0.timing)
    }

    /// A new channel, which stops when `unread_streams` have each received `window_bytes`.
    fn with_windows(&self, node: NodeId, window_bytes: u32, unread_streams: u32, timing: Timing) -> Channel {
        let dialer = self.clone();
        let Timing { connect, ping_every, ping_timeout } = timing;
        endpoint(window_bytes, unread_streams)
            .connect_timeout(connect)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(ping_every)
            .keep_alive_timeout(ping_timeout)
            .keep_alive_while_idle(true)
            .connect_with_connector_lazy(service_fn(move |_| {
                let dialer = dialer.clone();
                async move { dialer.dial(node).await.map(transport) }
            }))
    }

    /// Connects to the first known address that authenticates as `node`.
    ///
    /// # Errors
    /// No address did; the error is the last failure.
    async fn dial(&self, node: NodeId) -> io::Result<TlsStream<TcpStream>> {
        let addresses =
            self.0.known.lock().expect("no panic while it is locked").get(&node).cloned().unwrap_or_default();
        self.dial_at(node, &addresses).await
    }

    async fn dial_at(&self, node: NodeId, addresses: &[String]) -> io::Result<TlsStream<TcpStream>> {
        let expect = Expect { roles: vec![Role::Server, Role::Worker], id: Some(node.0) };
        let config = client_config(&self.0.credentials.current(), expect).map_err(io::Error::other)?;
        race(addresses, Arc::new(config), THIS_NODE, self.0.timing.connect).await
    }

    /// Whether `node` itself responds at its last known addresses.
    pub async fn answers(&self, node: NodeId) -> bool {
        self.dial(node).await.is_ok()
    }

    /// Like [`Dialer::answers`], with the reason for a failure.
    pub async fn check(&self, node: NodeId) -> io::Result<()> {
        self.dial(node).await.map(drop)
    }

    /// Whether `node` itself answers at one of `addresses`.
    pub async fn answers_at(&self, node: NodeId, addresses: &[String]) -> bool {
        self.dial_at(node, addresses).await.is_ok()
    }

    /// Whether any program listens at `node`'s first address. `Some(false)` if it refuses the connection; `None`
    /// if that cannot be determined. The later addresses are public ones, at which a firewall may stay silent.
    pub async fn listens(&self, node: NodeId) -> Option<bool> {
        let addresses = self.0.known.lock().expect("no panic while it is locked").get(&node).cloned()?;
        let address: SocketAddr = addresses.first()?.parse().ok()?;
        match tokio::time::timeout(self.0.timing.connect, TcpStream::connect(address)).await {
            Ok(Ok(_)) => Some(true),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Some(false),
            _ => None,
        }
    }
}

/// Connects to the first server at `addresses` that responds, and reconnects to any of them after a failure.
///
/// # Errors
/// None answers as a server of this cluster.
pub async fn channel_to_any(
    addresses: Vec<String>,
    credentials: &crate::Credentials,
) -> Result<Channel, Error> {
    let (first, config) = reach_any(&addresses, credentials).await?;
    channel_over(first, addresses, config).await
}

/// As [`channel_to_any`], for a client that may have missed a rotation. `None` if the server has a newer CA,
/// which the client's CA has endorsed. It connects to `server`, and reconnects to any of `addresses`.
///
/// # Errors
/// None answers as a server of this cluster.
pub async fn channel_for_login(
    server: &str,
    addresses: Vec<String>,
    credentials: &crate::Credentials,
) -> Result<Option<Channel>, Error> {
    let (first, config) = reach_any(&[server.to_owned()], credentials).await?;
    let issuer = first.get_ref().1.peer_certificates().and_then(|chain| chain.get(1));
    if issuer.is_some_and(|issuer| !credentials.roots().contains(issuer)) {
        return Ok(None);
    }
    channel_over(first, addresses, config).await.map(Some)
}

/// A connection without a certificate to any server whose CA is that of `credentials`, or was endorsed by it.
///
/// # Errors
/// None answers as a server of this cluster.
pub async fn anonymous_channel(
    addresses: Vec<String>,
    credentials: &crate::Credentials,
) -> Result<Channel, Error> {
    let config = Arc::new(joining_config(credentials.issuer_pin()?)?.0);
    let first = race(&addresses, config.clone(), ANY_SERVER, Timing::WAN.connect).await;
    channel_over(first.map_err(|error| Error::Refused(error.to_string()))?, addresses, config).await
}

async fn reach_any(
    addresses: &[String],
    credentials: &crate::Credentials,
) -> Result<(TlsStream<TcpStream>, Arc<ClientConfig>), Error> {
    let expect = Expect { roles: vec![Role::Server], id: None };
    let config = Arc::new(client_config(credentials, expect)?);
    let first = race(addresses, config.clone(), ANY_SERVER, Timing::WAN.connect).await;
    Ok((first.map_err(|error| Error::Refused(error.to_string()))?, config))
}

async fn channel_over(
    first: TlsStream<TcpStream>,
    addresses: Vec<String>,
    config: Arc<ClientConfig>,
) -> Result<Channel, Error> {
    let (mut first, limit) = (Some(first), Timing::WAN.connect);
    client_endpoint()
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(10))
        .connect_with_connector(service_fn(move |_| {
            let (first, addresses, config) = (first.take(), addresses.clone(), config.clone());
            async move {
                match first {
                    Some(stream) => Ok(transport(stream)),
                    None => race(&addresses, config, ANY_SERVER, limit).await.map(transport),
                }
            }
        }))
        .await
        .map_err(|error| Error::Refused(root_cause(&error)))
}

/// A connection to a server of the cluster that `pin` (of a token) names.
///
/// # Errors
/// The server is unreachable, or belongs to another cluster.
pub async fn dial_pinned(address: &str, pin: [u8; 32]) -> Result<(Channel, Arc<Pinned>), Error> {
    try_dial_pinned(address, pin).await?.map_err(|error| Error::Refused(error.to_string()))
}

/// As [`dial_pinned`]. The inner error is one of the network, which a later attempt may not meet.
///
/// # Errors
/// The peer is not a server of that cluster.
pub async fn try_dial_pinned(
    address: &str,
    pin: [u8; 32],
) -> Result<io::Result<(Channel, Arc<Pinned>)>, Error> {
    let (config, pinned) = joining_config(pin)?;
    let stream =
        match race(&[address.to_owned()], Arc::new(config), ANY_SERVER, Duration::from_secs(10)).await {
            Ok(stream) => stream,
            Err(error) => {
                let message = format!("could not reach a server at {address}: {}", root_cause(&error));
                return match error.kind() {
                    io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput => Err(Error::Refused(message)),
                    kind => Ok(Err(io::Error::new(kind, message))),
                };
            }
        };

    let mut stream = Some(transport(stream));
    let channel = client_endpoint()
        .connect_with_connector(service_fn(move |_| {
            let stream = stream.take().ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected));
            async move { stream }
        }))
        .await
        .map_err(|error| io::Error::other(format!("could not talk to {address}: {}", root_cause(&error))));
    Ok(channel.map(|channel| (channel, pinned)))
}

/// The settings of a connection from the CLI or a joining node. Its connector must use [`transport`].
pub fn client_endpoint() -> Endpoint {
    endpoint(CLIENT_WINDOW_BYTES, CLIENT_UNREAD_STREAMS)
}

/// Prepares a socket for an [`Endpoint`].
pub fn transport<S>(socket: S) -> TokioIo<JoinedFrames<S>> {
    TokioIo::new(JoinedFrames::client(socket))
}

fn endpoint(window_bytes: u32, unread_streams: u32) -> Endpoint {
    // The host name is never resolved, but HTTP/2 requires one.
    Endpoint::from_static("http://nodectl.invalid")
        .initial_stream_window_size(stream_window(window_bytes))
        .initial_connection_window_size(connection_window(unread_streams * window_bytes))
}

/// Returns the first connection that completes a TLS handshake.
async fn race(
    addresses: &[String],
    config: Arc<ClientConfig>,
    name: &'static str,
    limit: Duration,
) -> io::Result<TlsStream<TcpStream>> {
    first_of(addresses, limit, |address| connect(address, config.clone(), name)).await
}

/// Tries `connect` on all addresses with staggered starts, and returns the first success.
pub(super) async fn first_of<T, F: Future<Output = io::Result<T>>>(
    addresses: &[String],
    limit: Duration,
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<T> {
    let connect = &connect;
    let mut tries: FuturesUnordered<_> = addresses
        .iter()
        .enumerate()
        .map(|(n, address)| async move {
            tokio::time::sleep(STAGGER * u32::try_from(n).unwrap_or(u32::MAX)).await;
            let connected = async { connect(parse(address)?).await };
            tokio::time::timeout(limit, connected)
                .await
                .unwrap_or_else(|_| Err(io::Error::new(io::ErrorKind::TimedOut, "no answer")))
                .map_err(|error| io::Error::new(error.kind(), format!("{address}: {}", reason(&error))))
        })
        .collect();

    let mut last = io::Error::new(io::ErrorKind::NotFound, "its address is not known");
    while let Some(tried) = tries.next().await {
        match tried {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }

    Err(last)
}

fn parse(address: &str) -> io::Result<SocketAddr> {
    address.parse().map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidInput, "not an IP address with a port (10.0.0.1:7400)")
    })
}

async fn connect(
    address: SocketAddr,
    config: Arc<ClientConfig>,
    name: &'static str,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    // The peer is verified by its certificate's URI; the name only selects this node or any server.
    let name = ServerName::try_from(name).expect("a host name");
    tokio_rustls::TlsConnector::from(config).connect(name, stream).await
}
