//! Incoming connections and their origin.

use nodectl_pki::mesh::{Accepted, Caller};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::Stream;
use tonic::transport::server::Connected;

/// Long enough not to spin while file descriptors are exhausted, short enough not to be noticed.
const RETRY: Duration = Duration::from_millis(50);

/// Accepts connections forever. A failed accept (no descriptors left, a client that disconnected) is retried,
/// since tonic would stop serving at the first error.
pub(super) fn connections(listener: UnixListener) -> impl Stream<Item = io::Result<UnixStream>> {
    futures_util::stream::unfold(listener, |listener| async move {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => return Some((Ok(stream), listener)),
                Err(error) => {
                    tracing::warn!(%error, "could not accept a connection to the API; trying again");
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    })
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
        extensions.get().copied().unwrap_or(Self { caller: Caller::Stranger, source: None })
    }
}

/// A mesh connection that gives its requests an [`Origin`].
pub(super) struct Connection(pub Accepted);

impl Connected for Connection {
    type ConnectInfo = Origin;
    fn connect_info(&self) -> Origin {
        Origin { caller: self.0.connect_info(), source: self.0.source() }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, buffers)
    }
    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }
}
