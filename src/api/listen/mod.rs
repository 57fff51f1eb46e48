//! Incoming connections and their origin.

mod authority;

use authority::LocalConnection;
use futures_util::TryStreamExt;
use nodectl_dashboard::Takeover;
use nodectl_pki::mesh::{Accepted, Caller};
use nodectl_proto::server::{Connections, connection};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixListener;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

/// Long enough not to spin while file descriptors are exhausted, short enough not to be noticed.
const RETRY: Duration = Duration::from_millis(50);

/// Accepts connections forever. A failed accept (no descriptors left, a client that disconnected) is retried,
/// since tonic would stop serving at the first error.
pub(super) fn connections(listener: UnixListener) -> Connections {
    Box::pin(futures_util::stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => return Some((Ok(connection(LocalConnection::new(stream))), listener)),
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection to the API; trying again");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }))
}

/// Gives the requests of each connection their [`Origin`].
pub(super) fn mesh_connections(accepted: ReceiverStream<io::Result<Accepted>>) -> Connections {
    Box::pin(accepted.map_ok(|stream| connection(Connection::new(stream))))
}

/// The other end of a connection. Every request has it as an extension.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub caller: Caller,
    /// `None` on the Unix socket.
    pub source: Option<IpAddr>,
}

impl Origin {
    pub const LOCAL: Self = Self { caller: Caller::Local, source: None };

    /// A request without an origin has no rights.
    pub fn of(extensions: &http::Extensions) -> Self {
        let of_connection = || extensions.get::<ConnectionInfo>().map(|info| info.origin);
        let known = extensions.get::<Self>().copied().or_else(of_connection);
        known.unwrap_or(Self { caller: Caller::Stranger, source: None })
    }
}

/// An extension of every request on a [`Connection`].
#[derive(Clone)]
pub(super) struct ConnectionInfo {
    origin: Origin,
    pub takeover: Takeover,
}

/// A mesh connection that gives its requests an [`Origin`].
///
/// tonic has no HTTP upgrades, and drops a connection after a 101 response. The dashboard's shell takes it over then.
pub(super) struct Connection {
    /// Absent only during the drop.
    stream: Option<Accepted>,
    info: ConnectionInfo,
}

impl Connection {
    pub fn new(stream: Accepted) -> Self {
        let origin = Origin { caller: stream.connect_info(), source: stream.source() };
        Self { stream: Some(stream), info: ConnectionInfo { origin, takeover: Takeover::default() } }
    }

    fn stream(self: Pin<&mut Self>) -> Pin<&mut Accepted> {
        Pin::new(self.get_mut().stream.as_mut().expect("it has not been dropped"))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(stream) = self.stream.take() {
            self.info.takeover.offer(stream);
        }
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionInfo;
    fn connect_info(&self) -> ConnectionInfo {
        self.info.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(cx, bytes)
    }
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(cx)
    }
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(cx)
    }
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(cx, buffers)
    }
    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.is_write_vectored())
    }
}
