//! Accepts mesh connections: performs a bounded TLS handshake and attaches the peer's identity.

use super::caller::Caller;
use super::connection_registry::{ConnectionRegistry, Lifeline};
use super::handshake_limiter::{Guest, HandshakeLimiter};
use super::tunnel;
use crate::{Credentials, Rotating, WebIssuer, peer_of, server_config};
use futures_util::future::BoxFuture;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;

/// A handshake is two round trips and a signature.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// Maximum concurrent handshakes.
const HANDSHAKES_MAX: usize = 256;
/// Maximum concurrent connections without a certificate. A join or login needs one briefly, and a metrics
/// scraper one per node.
const STRANGERS_MAX: usize = 128;
/// How long a connection with an expired certificate stays open, which is enough to request a renewal.
/// Closing it makes the peer's channels, including Raft's, reconnect with the renewed certificate.
const RENEWAL_WINDOW: Duration = Duration::from_secs(5);
/// Long enough not to spin while descriptors are short, short enough not to be noticed.
const RETRY: Duration = Duration::from_millis(50);

/// The ways in which a server's or a worker's listener does more than admit members.
#[derive(Default)]
pub struct Options {
    /// Relays the connections that are meant for a server.
    pub servers: Option<Servers>,
    /// Lets ordinary HTTPS clients connect too.
    pub web: Option<WebIssuer>,
    /// Updates the state that `admits` reads, before an unknown login is refused.
    pub catch_up: Option<Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>>,
}

/// Yields the connections of `listener`, each with its caller, until `shutdown`. A client certificate is
/// optional; a caller without one is [`Caller::Stranger`]. `admits` is called after the handshake.
pub fn accept(
    listener: TcpListener,
    credentials: &Rotating,
    lifelines: ConnectionRegistry,
    admits: impl Fn(&Caller) -> Entry + Send + Sync + 'static,
    options: Options,
    shutdown: CancellationToken,
) -> ReceiverStream<io::Result<Accepted>> {
    // One at a time is enough: the server takes them as they come.
    let (ready, taken) = mpsc::channel(1);
    let credentials = credentials.subscribe();
    let admits: AdmissionCheck = Arc::new(admits);
    tokio::spawn(async move {
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = accept_all(listener, credentials, lifelines, admits, options, ready) => {}
        }
    });

    ReceiverStream::new(taken)
}

/// On a worker, returns the addresses of the servers to relay connections to.
pub type Servers = Arc<dyn Fn() -> Vec<String> + Send + Sync>;

/// The admission decision for a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entry {
    AsItself,
    /// Treats a former member as unauthenticated, so that it can learn of its removal.
    AsStranger,
    Never,
}

type AdmissionCheck = Arc<dyn Fn(&Caller) -> Entry + Send + Sync>;

async fn accept_all(
    listener: TcpListener,
    mut credentials: watch::Receiver<Credentials>,
    lifelines: ConnectionRegistry,
    admits: AdmissionCheck,
    options: Options,
    ready: mpsc::Sender<io::Result<Accepted>>,
) {
    let (shaking, unauthenticated) =
        (HandshakeLimiter::of(HANDSHAKES_MAX), HandshakeLimiter::of(STRANGERS_MAX));
    let mut config: Option<Arc<ServerConfig>> = None;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "could not accept a cluster connection; retrying");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        };

        if config.is_none() || credentials.has_changed().unwrap_or(false) {
            let now = credentials.borrow_and_update().clone();
            match server_config(&now, false, true) {
                Ok(mut made) => {
                    if let Some(web) = &options.web {
                        web.extend(&mut made);
                    }
                    config = Some(Arc::new(made));
                }
                Err(error) => tracing::error!(%error, "this node's certificate cannot be used"),
            }
        }
        let Some(config) = config.clone() else { continue };

        let (ready, lifelines, admits) = (ready.clone(), lifelines.clone(), admits.clone());
        let (servers, place, unauthenticated) =
            (options.servers.clone(), shaking.enter(), unauthenticated.clone());
        let (catch_up, trusted) = (options.catch_up.clone(), credentials.clone());
        tokio::spawn(async move {
            if let Some(servers) = servers {
                match in_time(&place, tunnel::wants_a_server(&stream)).await {
                    Ok(false) => {}
                    // The server applies its own handshake limit, and the relay ends when the server closes.
                    Ok(true) => {
                        drop(place);
                        return tunnel::pass_on(stream, servers).await;
                    }
                    Err(_) => return,
                }
            }

            let shaken = in_time(&place, shake(stream, config)).await;
            let (stream, mut caller) = match shaken {
                Ok(shaken) => shaken,
                Err(error) => return tracing::debug!(%error, "a handshake failed"),
            };

            // The login may have been made a moment ago on another server.
            if let Some(catch_up) = catch_up
                && caller.identity().is_some_and(|identity| identity.role.is_login())
                && admits(&caller) != Entry::AsItself
            {
                place.out.run_until_cancelled(catch_up()).await;
            }

            drop(place);
            match admits(&caller) {
                Entry::AsItself => {}
                Entry::AsStranger => caller = Caller::Stranger,
                Entry::Never => {
                    return tracing::debug!(%caller, "rejected a peer that is no longer a member of the cluster");
                }
            }

            let lifeline = match &caller {
                Caller::Member(peer) => Some(lifelines.hold(peer.identity)),
                _ => None,
            };

            // The member may have been removed between the first check and its registration.
            if admits(&caller) != Entry::AsItself {
                return;
            }

            if let (Caller::Member(peer), Some(lifeline)) = (&caller, &lifeline)
                && peer.expired
            {
                tokio::spawn(cancel_after(RENEWAL_WINDOW, lifeline.cut.clone()));
            }

            let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
            if let Some((certificate, lifeline)) = certificate.zip(lifeline.as_ref()) {
                tokio::spawn(cut_when_distrusted(certificate.clone(), trusted, lifeline.cut.clone()));
            }

            let hold = match lifeline {
                Some(lifeline) => Hold::Member(lifeline),
                None => Hold::Stranger(unauthenticated.enter()),
            };
            let _ = ready.send(Ok(Accepted::new(stream, caller, hold))).await;
        });
    }
}

/// Closes a connection once the CA of its peer is no longer trusted. Ends with the connection.
async fn cut_when_distrusted(
    certificate: CertificateDer<'static>,
    mut credentials: watch::Receiver<Credentials>,
    cut: CancellationToken,
) {
    // The handshake used the credentials that the receiver has seen, so only later ones need a check.
    while let Some(Ok(())) = cut.run_until_cancelled(credentials.changed()).await {
        let current = credentials.borrow_and_update().clone();
        if !crate::tls::is_issued_by(current.roots(), &certificate) {
            cut.cancel();
        }
    }
}

pub(super) async fn cancel_after(delay: Duration, token: CancellationToken) {
    tokio::time::sleep(delay).await;
    token.cancel();
}

/// Runs a step that precedes authentication, subject to the handshake timeout and to eviction.
async fn in_time<T>(place: &Guest, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |reason| io::Error::new(io::ErrorKind::TimedOut, reason);
    tokio::select! {
        () = place.out.cancelled() => Err(late("too many pending handshakes")),
        done = tokio::time::timeout(HANDSHAKE, work) => done.unwrap_or_else(|_| Err(late("it took too long"))),
    }
}

async fn shake(stream: TcpStream, config: Arc<ServerConfig>) -> io::Result<(TlsStream<TcpStream>, Caller)> {
    stream.set_nodelay(true)?;
    super::keepalive::enable(&stream)?;
    let stream = TlsAcceptor::from(config).accept(stream).await?;
    let caller = match stream.get_ref().1.peer_certificates() {
        None => Caller::Stranger,
        Some(chain) => Caller::Member(peer_of(chain).map_err(io::Error::other)?),
    };
    #[cfg(target_os = "linux")]
    if caller.identity().is_some_and(|identity| !identity.role.is_login()) {
        super::keepalive::limit_retransmission(stream.get_ref().0)?;
    }
    Ok((stream, caller))
}

/// A connection whose handshake is done.
pub struct Accepted {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    _hold: Hold,
    /// Ends the task that watches for a lost client.
    _watch: DropGuard,
}

/// Counts a connection while it is open, and lets this side close it.
enum Hold {
    Member(Lifeline),
    Stranger(Guest),
}

impl Accepted {
    fn new(stream: TlsStream<TcpStream>, caller: Caller, hold: Hold) -> Self {
        let cut = match &hold {
            Hold::Member(lifeline) => lifeline.cut.child_token(),
            Hold::Stranger(guest) => guest.out.child_token(),
        };

        // The kernel limits the retransmissions to a node.
        if caller.identity().is_none_or(|identity| identity.role.is_login()) {
            let lost = super::keepalive::peer_lost(stream.get_ref().0);
            let cut = cut.clone();
            tokio::spawn(async move {
                cut.run_until_cancelled(lost).await;
                cut.cancel();
            });
        }

        let watch = cut.clone().drop_guard();
        Self { stream, caller, cut: Box::pin(cut.cancelled_owned()), _hold: hold, _watch: watch }
    }

    /// The address of the peer, which is a worker's if that worker relays the connection.
    pub fn source(&self) -> Option<IpAddr> {
        self.stream.get_ref().0.peer_addr().ok().map(|address| address.ip().to_canonical())
    }
}

impl Connected for Accepted {
    type ConnectInfo = Caller;
    fn connect_info(&self) -> Caller {
        self.caller
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.cut.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "cut off")));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Expect, Identity, Kind, Role, SHORT_LIVED, Token, client_config, joining_config};
    use nodectl_base::clock;
    use nodectl_model::time::Timestamp;
    use std::net::SocketAddr;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::TlsConnector;
    use tokio_stream::StreamExt;

    /// A node that greets each admitted client and then echoes its input.
    struct World {
        authority: Authority,
        address: SocketAddr,
        _stop: tokio_util::sync::DropGuard,
    }

    const CLUSTER: u128 = 7;

    impl World {
        async fn new() -> World {
            let authority = Authority::generate(CLUSTER, clock::now()).unwrap();
            let own = Identity { cluster: CLUSTER, role: Role::Server, id: 1 };
            let credentials = Rotating::new(authority.credentials(own, clock::now(), SHORT_LIVED).unwrap());
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();

            let stop = CancellationToken::new();
            let mut come = accept(
                listener,
                &credentials,
                ConnectionRegistry::default(),
                |_| Entry::AsItself,
                Options::default(),
                stop.clone(),
            );
            tokio::spawn(async move {
                while let Some(Ok(mut stream)) = come.next().await {
                    tokio::spawn(async move {
                        stream.write_all(b"!").await?;
                        stream.flush().await?;
                        let (mut read, mut write) = tokio::io::split(stream);
                        tokio::io::copy(&mut read, &mut write).await
                    });
                }
                drop(credentials);
            });

            World { authority, address, _stop: stop.drop_guard() }
        }

        /// Connects, and returns once the client is admitted.
        async fn enter(
            &self,
            config: rustls::ClientConfig,
        ) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
            let stream = TcpStream::connect(self.address).await?;
            let name = rustls::pki_types::ServerName::try_from(tunnel::THIS_NODE).unwrap();
            let mut stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
            assert_eq!(stream.read_u8().await?, b'!');
            Ok(stream)
        }

        fn anonymous_config(&self) -> rustls::ClientConfig {
            let token = Token::new(Kind::Server, [7; 25], self.authority.certificate()).unwrap();
            joining_config(token.pin).unwrap().0
        }

        fn member(&self) -> rustls::ClientConfig {
            self.member_since(clock::now())
        }

        fn member_since(&self, issued: Timestamp) -> rustls::ClientConfig {
            let identity = Identity { cluster: CLUSTER, role: Role::Server, id: 2 };
            let credentials = self.authority.credentials(identity, issued, SHORT_LIVED).unwrap();
            client_config(&credentials, Expect { roles: vec![Role::Server], id: None }).unwrap()
        }
    }

    async fn is_heard(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> bool {
        stream.write_all(b"?").await.is_ok() && stream.read_u8().await.is_ok_and(|byte| byte == b'?')
    }

    #[tokio::test]
    async fn connection_with_an_expired_certificate_is_closed_so_that_the_peer_reconnects() {
        let world = World::new().await;
        let issued = Timestamp::from_unix_ms(clock::now().unix_ms - 2 * 1000 * SHORT_LIVED.as_secs());
        let mut valid = world.enter(world.member()).await.unwrap();
        let mut expired = world.enter(world.member_since(issued)).await.unwrap();

        let read = tokio::time::timeout(RENEWAL_WINDOW * 12, expired.read_u8()).await;

        assert!(read.expect("the listener closes the connection").is_err());
        assert!(is_heard(&mut valid).await);
    }

    #[tokio::test]
    async fn idle_unauthenticated_connections_do_not_block_members() {
        let world = World::new().await;
        let mut member = world.enter(world.member()).await.unwrap();

        let mut idle_connections = Vec::new();
        for _ in 0..=STRANGERS_MAX {
            idle_connections.push(world.enter(world.anonymous_config()).await.unwrap());
        }

        assert!(idle_connections[0].read_u8().await.is_err(), "the oldest is sent away");
        assert!(is_heard(&mut idle_connections[1]).await);
        assert!(is_heard(idle_connections.last_mut().unwrap()).await);
        assert!(is_heard(&mut member).await);
        assert!(is_heard(&mut world.enter(world.member()).await.unwrap()).await);
    }

    #[tokio::test]
    async fn stalled_handshakes_do_not_block_members() {
        let world = World::new().await;
        let mut silent = Vec::new();
        for _ in 0..=HANDSHAKES_MAX {
            silent.push(TcpStream::connect(world.address).await.unwrap());
        }
        assert!(is_heard(&mut world.enter(world.member()).await.unwrap()).await);
        assert!(silent[0].read_u8().await.is_err(), "the oldest is sent away");
    }
}
