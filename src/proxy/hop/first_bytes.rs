//! A connection wrapper that records the first bytes from the peer. In TLS 1.3 the client finishes
//! before its certificate is verified, so the server's SETTINGS frame is the first proof of
//! acceptance. An earlier request could be lost with no way to tell that it was not processed.
//!
//! Its shutdown also waits for the peer's close, as `http::connection::linger` does on the other side: the end of a
//! half-closed tunnel may still be in the socket.

use crate::http::connection::LINGER;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};
use tokio::time::Sleep;

#[derive(Debug)]
pub struct Heard<S> {
    stream: S,
    first: Option<oneshot::Sender<()>>,
    /// Set once this end has shut down.
    linger: Option<Pin<Box<Sleep>>>,
    /// Dropped with the socket.
    _open: watch::Receiver<()>,
}

impl<S> Heard<S> {
    /// Wraps `stream`. The receiver resolves at the first bytes, or fails if the stream is dropped before.
    pub fn new(stream: S, open: watch::Receiver<()>) -> (Self, oneshot::Receiver<()>) {
        let (first, first_bytes) = oneshot::channel();
        (Self { stream, first: Some(first), linger: None, _open: open }, first_bytes)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Heard<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;

        if buf.filled().len() > before
            && let Some(first) = this.first.take()
        {
            // The receiver may be gone.
            let _ = first.send(());
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Heard<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
        }

        let linger = this.linger.get_or_insert_with(|| Box::pin(tokio::time::sleep(LINGER)));
        let mut discarded = [0; 1024];
        while linger.as_mut().poll(cx).is_pending() {
            let mut buffer = ReadBuf::new(&mut discarded);
            let read = ready!(Pin::new(&mut this.stream).poll_read(cx, &mut buffer));
            if read.is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
