//! A node's connections to the cluster's own apps, for each URL with a full internal name.
//!
//! ```text
//! sink, receiver, git, … ─► Call ─► Dialer ─► this node's proxy ─► (hop) ─► container
//! ```
//! The proxy treats the connection as one from a container, so the network policy, routing and waking all apply.

use futures_util::future::BoxFuture;
use nodectl_model::ids::{InstanceId, NodeId};
use nodectl_model::routes::internal::app_of_full_name;
use nodectl_model::routes::policy::Requester;
use reqwest::Url;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::OnceCell;
use tower::{BoxError, Layer, Service};

/// The client in this process connects at once, unless it was cancelled.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);

static DIALER: OnceLock<Box<dyn Dialer>> = OnceLock::new();

/// The way to this node's proxy.
pub trait Dialer: Send + Sync {
    fn dial<'a>(&'a self, call: &'a Call) -> BoxFuture<'a, io::Result<TcpStream>>;
}

/// A connection that is yet to be opened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    pub target: Target,
    pub port: u16,
    /// Its requests are in the app's access log only if they fail.
    pub is_quiet: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Name {
        host: String,
        requester: Requester,
    },
    /// Exactly this instance, ready or not. No policy applies.
    Instance {
        id: InstanceId,
        node: NodeId,
    },
}

/// Called once, by the node process.
pub fn install(dialer: Box<dyn Dialer>) {
    // A process runs one node.
    let _ = DIALER.set(dialer);
}

pub(super) fn is_installed() -> bool {
    DIALER.get().is_some()
}

impl Call {
    /// `None` for a host outside the cluster.
    pub fn to_host(host: &str, port: u16, requester: Requester) -> Option<Self> {
        app_of_full_name(host)?;
        Some(Self { target: Target::Name { host: host.to_owned(), requester }, port, is_quiet: false })
    }

    /// `None` for a host outside the cluster.
    pub fn to_url(url: &Url, requester: Requester) -> Option<Self> {
        Self::to_host(url.host_str()?, url.port_or_known_default()?, requester)
    }

    pub async fn connect(&self) -> io::Result<TcpStream> {
        match DIALER.get() {
            Some(dialer) => dialer.dial(self).await,
            None => Err(io::Error::other("internal names do not work on a node without containers")),
        }
    }

    /// Starts an HTTP client whose connections all go to the target, whatever the URL of a request.
    pub fn http_client(self) -> reqwest::ClientBuilder {
        // An abstract address, which needs no directory and ends with its listener.
        let address = format!("\0nodectl-call-{:032x}", crate::clock::random_u128());
        let builder = super::http_client().no_proxy().unix_socket(address.as_str());
        builder.connector_layer(RelayLayer(Arc::new(Relay {
            call: self,
            address,
            listener: OnceCell::new(),
        })))
    }

    /// Returns a loopback address whose first connection leads to the target, for a library that connects by itself.
    pub async fn listen_once(&self) -> io::Result<SocketAddr> {
        let app = self.connect().await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        spawn_join(app, async move { Ok(listener.accept().await?.0) });
        Ok(address)
    }
}

/// reqwest takes no stream from its caller, but it connects to a Unix socket.
struct Relay {
    call: Call,
    address: String,
    listener: OnceCell<Arc<UnixListener>>,
}

impl Relay {
    /// Connects to the app, for the client's next connection. Doing that first lets its error reach the request.
    async fn prepare(&self) -> io::Result<()> {
        let bind = || async { UnixListener::bind(&self.address).map(Arc::new) };
        let listener = Arc::clone(self.listener.get_or_try_init(bind).await?);
        spawn_join(self.call.connect().await?, accept_own(listener));
        Ok(())
    }
}

/// Every process of the host can connect to an abstract address.
async fn accept_own(listener: Arc<UnixListener>) -> io::Result<UnixStream> {
    loop {
        let (stream, _) = listener.accept().await?;
        if stream.peer_cred()?.pid() == Some(std::process::id().cast_signed()) {
            return Ok(stream);
        }
    }
}

fn spawn_join<S: AsyncRead + AsyncWrite + Send + Unpin + 'static>(
    mut app: TcpStream,
    accept: impl Future<Output = io::Result<S>> + Send + 'static,
) {
    crate::background::spawn(async move {
        if let Ok(Ok(mut client)) = tokio::time::timeout(ACCEPT_TIMEOUT, accept).await {
            // The client reports a broken connection.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut app).await;
        }
    });
}

#[derive(Clone)]
struct RelayLayer(Arc<Relay>);

#[derive(Clone)]
struct Relayed<S> {
    relay: Arc<Relay>,
    inner: S,
}

impl<S> Layer<S> for RelayLayer {
    type Service = Relayed<S>;

    fn layer(&self, inner: S) -> Relayed<S> {
        Relayed { relay: Arc::clone(&self.0), inner }
    }
}

impl<S, R> Service<R> for Relayed<S>
where
    S: Service<R, Error = BoxError> + Clone + Send + 'static,
    S::Future: Send,
    R: Send + 'static,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<S::Response, BoxError>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: R) -> Self::Future {
        let relay = Arc::clone(&self.relay);
        // Only this value has been polled for readiness.
        let spare = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, spare);
        Box::pin(async move {
            relay.prepare().await?;
            inner.call(request).await
        })
    }
}
