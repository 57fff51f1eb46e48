//! The rule of every byte relay: deliver the data that was received before passing on a failure.
//!
//! A server may reply and close while its client still writes. The relay's write then fails first, although the
//! reply is waiting to be read. [`ReadToEnd`] postpones that error, and [`reset`] and [`close`] end the other
//! connection without discarding the reply.

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

/// Limits each wait for a receiver after a failure, since one that only writes must learn of the failure too.
pub const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Two for each connection; thousands of quiet ones should cost little.
pub const BUFFER_BYTES: usize = 16 * 1024;

/// A connection that reports a failed write only once its input has been read. Until then it discards its output.
#[derive(Debug)]
pub struct ReadToEnd<S> {
    stream: S,
    write_failure: Option<(ErrorKind, Instant)>,
    has_input_ended: bool,
}

/// Copies bytes both ways, with half-closes, until both directions have ended. The callbacks count the bytes
/// from `client`, and those to it.
///
/// # Errors
/// A connection broke, and its data has been written to the other. End both with [`reset`] or [`close`].
pub async fn copy(
    client: impl AsyncRead + AsyncWrite + Unpin,
    server: impl AsyncRead + AsyncWrite + Unpin,
    count_in: impl Fn(u64),
    count_out: impl Fn(u64),
) -> io::Result<()> {
    let (from_client, to_client) = tokio::io::split(ReadToEnd::new(client));
    let (from_server, to_server) = tokio::io::split(ReadToEnd::new(server));
    let upstream = copy_one_way(from_client, to_server, count_in);
    let downstream = copy_one_way(from_server, to_client, count_out);
    futures_util::future::try_join(upstream, downstream).await.map(drop)
}

/// Resets a connection, once the kernel has sent its data.
pub async fn reset(mut stream: TcpStream) {
    // Fails only if the connection has ended.
    let _ = stream.set_zero_linger();
    let (input, output) = stream.split();
    if let Some(Err(error)) = deliver(until_sent(output.as_ref()), input).await {
        tracing::debug!(%error, "could not wait for a connection's last data");
    }
}

/// Half-closes a connection, and drops it once the other end has closed. Unread input would cause a reset.
pub async fn close(stream: impl AsyncRead + AsyncWrite) {
    let (input, mut output) = tokio::io::split(stream);
    let closing = futures_util::future::try_join(output.shutdown(), discard(input));
    // The connection ends either way.
    let _ = tokio::time::timeout(DELIVERY_TIMEOUT, closing).await;
}

/// Runs `delivery` for up to [`DELIVERY_TIMEOUT`]. Discards the receiver's `input` meanwhile, because many clients
/// read only after they have written everything.
pub async fn deliver<T>(delivery: impl Future<Output = T>, input: impl AsyncRead + Unpin) -> Option<T> {
    tokio::select! {
        biased;
        output = tokio::time::timeout(DELIVERY_TIMEOUT, delivery) => output.ok(),
        Err(_) = discard(input) => None,
    }
}

/// tokio's `copy` reads ahead, and loses its buffer if that read fails.
async fn copy_one_way(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: impl Fn(u64),
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        count(buffer.len() as u64);
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
    }
    to.shutdown().await
}

async fn discard(mut input: impl AsyncRead + Unpin) -> io::Result<u64> {
    tokio::io::copy(&mut input, &mut tokio::io::sink()).await
}

/// With a low-water mark of one, a socket is writable only while it has no unsent byte, or has failed.
#[cfg(target_os = "linux")]
async fn until_sent(stream: &TcpStream) -> io::Result<()> {
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use std::os::fd::AsFd;
    use tokio::io::Interest;

    socket2::SockRef::from(stream).set_tcp_notsent_lowat(1)?;
    let check = || match poll(&mut [PollFd::new(stream.as_fd(), PollFlags::POLLOUT)], PollTimeout::ZERO)? {
        0 => Err(io::Error::from(ErrorKind::WouldBlock)),
        _ => Ok(()),
    };
    stream.async_io(Interest::WRITABLE, check).await
}

/// Other systems do not tell, so the receiver gets the whole timeout.
#[cfg(not(target_os = "linux"))]
async fn until_sent(_: &TcpStream) -> io::Result<()> {
    std::future::pending().await
}

impl<S: Unpin> ReadToEnd<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, write_failure: None, has_input_ended: false }
    }

    /// Returns `discarded` in place of an error that is postponed.
    fn poll_output<T>(
        &mut self,
        discarded: T,
        write: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (kind, failed_at) = match self.write_failure {
            Some(failure) => failure,
            None => match ready!(write(Pin::new(&mut self.stream))) {
                Ok(written) => return Poll::Ready(Ok(written)),
                Err(error) => *self.write_failure.insert((error.kind(), Instant::now())),
            },
        };

        let is_due = self.has_input_ended || failed_at.elapsed() >= DELIVERY_TIMEOUT;
        Poll::Ready(if is_due { Err(kind.into()) } else { Ok(discarded) })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadToEnd<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if capacity == 0 || buf.remaining() < capacity {
            return Poll::Ready(Ok(()));
        }

        self.has_input_ended = true;
        Poll::Ready(match self.write_failure {
            // Linux gives these errors if the other end had closed cleanly before its reset.
            None | Some((ErrorKind::BrokenPipe | ErrorKind::NotConnected, _)) => Ok(()),
            // The write took the socket's error, so this end of the input only looks clean.
            Some((kind, _)) => Err(kind.into()),
        })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadToEnd<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_output(bytes.len(), |stream| stream.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output((), |stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output((), |stream| stream.poll_shutdown(cx))
    }
}
