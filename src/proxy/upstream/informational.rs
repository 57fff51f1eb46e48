//! Limits the data an app may send before its final response. hyper reads informational responses
//! (RFC 9110, 15.2) indefinitely, which would starve the worker.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Maximum bytes read between a request and its response head. Leaves room for the start of a large body to
/// be read along with the head.
const MOST: usize = 1 << 20;

/// The bytes that may still be read on a connection before the expected response head.
#[derive(Clone, Debug)]
pub struct Heads(Arc<AtomicUsize>);

impl Heads {
    /// Starts the limit when a request is sent.
    pub fn expect(&self) {
        self.0.store(MOST, Relaxed);
    }

    /// Lifts the limit once the response has begun; the body has other limits.
    pub fn found(&self) {
        self.0.store(usize::MAX, Relaxed);
    }
}

/// A connection to an app.
#[derive(Debug)]
pub struct Bounded {
    stream: TcpStream,
    heads: Heads,
    may_upgrade: bool,
}

impl Bounded {
    pub fn new(stream: TcpStream, may_upgrade: bool) -> (Self, Heads) {
        let heads = Heads(Arc::new(AtomicUsize::new(usize::MAX)));
        (Self { stream, heads: heads.clone(), may_upgrade }, heads)
    }

    /// An app may respond (413, say) and close before it has read the request. hyper would give up at the failed
    /// write and lose that response, so the read side gets to decide how the exchange ends.
    fn survive_reset(
        &self,
        written: io::Result<usize>,
        length: impl FnOnce() -> usize,
    ) -> Poll<io::Result<usize>> {
        let is_reset = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
        };
        if self.may_upgrade || !written.as_ref().is_err_and(is_reset) {
            return Poll::Ready(written);
        }
        // While nothing has been read, hyper also waits for input, and the reset wakes it.
        if self.heads.0.load(Relaxed) == MOST { Poll::Pending } else { Poll::Ready(Ok(length())) }
    }
}

impl AsyncRead for Bounded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let left = self.heads.0.load(Relaxed);
        if left == 0 {
            return Poll::Ready(Err(io::Error::other("the app sent too many informational responses")));
        }

        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if left != usize::MAX {
            self.heads.0.store(left.saturating_sub(buf.filled().len() - before), Relaxed);
        }

        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Bounded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.survive_reset(written, || buf.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        self.survive_reset(written, || bufs.iter().map(|buf| buf.len()).sum())
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
