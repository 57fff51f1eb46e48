//! Lets the receive windows of HTTP/2 streams grow on links with a long round trip, within a budget of memory.
//!
//! ```text
//! peer ── DATA ──────────► a queue for each stream ── as far as it has room ──► hyper
//!      ◄─ WINDOW_UPDATE ── plus extra credit ◄─────── WINDOW_UPDATE ───────────
//! ```
//! hyper's windows are fixed once a connection is open. Its adaptive mode has no common limit, and lets one unread
//! stream block all others. So hyper keeps small windows, and this layer below it gives extra credit to streams
//! that are read quickly. Until then it only follows the frame headers, and changes nothing.
//!
//! `flow.rs` makes the decisions, and this file does the I/O.

mod flow;
#[cfg(test)]
mod properties;
mod stream;
#[cfg(test)]
mod tests;

use super::budget::Budget;
use bytes::Buf;
use flow::Flow;
use nodectl_base::http2::Role;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The initial window of a stream. The layers above must announce exactly this.
pub const STREAM_WINDOW: u32 = 256 * 1024;

/// The extra credit of all streams in the process. It takes memory only while a reader falls behind.
static BUDGET: Budget = Budget::new(64 << 20);

/// The socket of an HTTP/2 connection, from its first byte. One task must do both the reads and the writes.
#[derive(Debug)]
pub struct GrowingWindows<S> {
    socket: S,
    flow: Box<Flow>,
}

impl<S: AsyncWrite + Unpin> GrowingWindows<S> {
    pub fn server(socket: S) -> Self {
        Self { socket, flow: Box::new(Flow::new(Role::Server, &BUDGET)) }
    }

    pub fn client(socket: S) -> Self {
        Self { socket, flow: Box::new(Flow::new(Role::Client, &BUDGET)) }
    }

    fn poll_write_own_frames(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(bytes) = self.flow.pending_output() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, bytes))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            bytes.drain(..written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GrowingWindows<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, flow } = self.get_mut();
        let start = buf.filled().len();
        // Where this waits without the socket, the write that ends the wait wakes the task.
        while buf.filled().len() == start && buf.remaining() > 0 {
            if let Some(frame) = flow.to_hyper.front_mut() {
                let length = frame.len().min(buf.remaining());
                buf.put_slice(&frame[..length]);
                frame.advance(length);
                if frame.is_empty() {
                    flow.to_hyper.pop_front();
                }
                break;
            }
            if flow.is_full() {
                return Poll::Pending;
            }

            let read = match flow.is_peer_closed() {
                true => Ok(()),
                false => ready!(Pin::new(&mut *socket).poll_read(cx, buf)),
            };
            if read.is_err() || buf.filled().len() == start {
                return if flow.handle_end_of_input() { Poll::Pending } else { Poll::Ready(read) };
            }

            let direct = flow.handle_input(&buf.filled()[start..], Instant::now);
            buf.set_filled(start);
            buf.advance(direct?);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GrowingWindows<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let was_paused = this.flow.is_paused();
        let written: usize = if this.flow.is_peer_closed() {
            slices.iter().map(|slice| slice.len()).sum()
        } else {
            ready!(this.poll_write_own_frames(cx))?;
            ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, slices))?
        };

        let mut left = written;
        for slice in slices {
            let length = slice.len().min(left);
            this.flow.handle_output(&slice[..length], Instant::now);
            left -= length;
        }

        if was_paused || !this.flow.to_hyper.is_empty() {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.flow.is_peer_closed() {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_write_own_frames(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
