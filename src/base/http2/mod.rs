//! A layer below hyper on every HTTP/2 connection, which joins the small DATA frames of a stream that is not read.
//!
//! ```text
//! peer ── small DATA ────► padded, or joined while the reader is behind ──► hyper
//!      ◄─ WINDOW_UPDATE ── minus the padding ◄───────── WINDOW_UPDATE ─────
//! ```
//! Flow control counts bytes, but an unread frame costs h2 about 256 bytes however short it is. So h2 closes a
//! connection when unread small frames cost half of the connection's window, which ends all of its streams. hyper
//! and tonic cannot change that limit, and a higher one would let a stream take 256 times its window.
//!
//! Frames may wait here only while their reader is behind, or messages would be late. The only sign of reading is
//! the WINDOW_UPDATE that h2 sends once a third of the window has been read. Padding each small frame to 256 bytes
//! reaches that point up to 256 times sooner. From there on, frames are joined until the update comes.
//!
//! The last third of hyper's windows is headroom for the padding, and is hidden from the peer. Configure hyper with
//! [`stream_window`] and [`connection_window`].
//!
//! `joiner.rs` makes the decisions, and this file does the I/O.

pub mod frame;
mod joiner;
#[cfg(test)]
mod tests;
mod window;

use bytes::{Buf, BytesMut};
use joiner::Joiner;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The largest frame on a node's Unix socket. With the default of 16 KiB, each chunk of a copy or of a command's output
/// costs both sides several system calls. Connections between nodes keep that default, so that a heartbeat waits less.
pub const LOCAL_FRAME_BYTES: u32 = 256 << 10;

/// The local end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Client,
    Server,
}

/// Returns hyper's setting for a stream on which the peer may send `bytes` that are not read.
pub const fn stream_window(bytes: u32) -> u32 {
    bytes + bytes / 2
}

/// Returns hyper's setting for a connection that goes on until its streams hold `bytes` that are not read.
///
/// The peer gets a third more, because h2 returns credit only in large steps. An unread stream of small messages
/// counts against h2's limit with half of its window, so that limit lasts for twice as many streams as `bytes`.
pub const fn connection_window(bytes: u32) -> u32 {
    2 * bytes
}

/// The socket of an HTTP/2 connection, from its first byte. One task must do both the reads and the writes.
#[derive(Debug)]
pub struct JoinedFrames<S> {
    socket: S,
    joiner: Box<Joiner>,
    /// The end of the input or its error, which follows the data that was held.
    end: Option<io::Result<()>>,
    /// hyper's rewritten output, which the socket has not taken yet.
    to_peer: Vec<u8>,
}

impl<S> JoinedFrames<S> {
    /// A client that does not begin with HTTP/2's preface is passed on unchanged.
    pub fn server(socket: S) -> Self {
        Self::new(socket, Role::Server)
    }

    pub fn client(socket: S) -> Self {
        Self::new(socket, Role::Client)
    }

    pub fn get_ref(&self) -> &S {
        &self.socket
    }

    fn new(socket: S, role: Role) -> Self {
        Self { socket, joiner: Box::new(Joiner::new(role)), end: None, to_peer: Vec::new() }
    }
}

impl<S: AsyncWrite + Unpin> JoinedFrames<S> {
    fn poll_write_rewritten(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.to_peer.is_empty() {
            let written = ready!(Pin::new(&mut self.socket).poll_write(cx, &self.to_peer))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.to_peer = self.to_peer[written..].to_vec();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for JoinedFrames<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { socket, joiner, end, .. } = self.get_mut();
        let start = buf.filled().len();
        while buf.filled().len() == start && buf.remaining() > 0 {
            if !joiner.to_hyper.is_empty() {
                let length = joiner.to_hyper.len().min(buf.remaining());
                buf.put_slice(&joiner.to_hyper[..length]);
                joiner.to_hyper.advance(length);
                if joiner.to_hyper.is_empty() {
                    // An idle connection should not keep the allocation.
                    joiner.to_hyper = BytesMut::new();
                }
                break;
            }
            if let Some(end) = end.take() {
                return Poll::Ready(end);
            }

            let read = ready!(Pin::new(&mut *socket).poll_read(cx, buf));
            if read.is_err() || buf.filled().len() == start {
                joiner.handle_end_of_input();
                *end = Some(read);
            } else {
                let direct = joiner.handle_input(&buf.filled()[start..]);
                buf.set_filled(start + direct);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for JoinedFrames<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_write_rewritten(cx))?;

        let written = if this.joiner.must_rewrite(slices) {
            for slice in slices {
                this.to_peer.extend_from_slice(slice);
            }
            this.joiner.rewrite_output(&mut this.to_peer);
            this.to_peer.len()
        } else {
            let written = ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, slices))?;
            let mut left = written;
            for slice in slices {
                let length = slice.len().min(left);
                this.joiner.handle_output(&slice[..length]);
                left -= length;
            }
            written
        };

        if !this.joiner.to_hyper.is_empty() {
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_rewritten(cx))?;
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_rewritten(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
