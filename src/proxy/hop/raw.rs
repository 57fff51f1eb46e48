//! Tunnels upgraded connections, such as WebSocket, over a hop. Each direction is a body:
//! half-close ends it, an abort resets it, and stream windows provide backpressure. Unlike extended
//! CONNECT (RFC 8441), this needs no extra protocol support, and a declined upgrade is an ordinary
//! response.

use super::super::stats::{ServiceCounters, count};
use ::bytes::{Bytes, BytesMut};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

const BUFFER_BYTES: usize = 16 * 1024;

/// One direction, as a body.
#[derive(Debug)]
pub struct Raw(mpsc::Receiver<io::Result<Frame<Bytes>>>);

/// The sending end of a [`Raw`]. Dropping it ends the body.
pub type Feed = mpsc::Sender<io::Result<Frame<Bytes>>>;

impl Raw {
    /// Queues one buffer only: more would just delay backpressure.
    pub fn new() -> (Feed, Self) {
        let (feed, raw) = mpsc::channel(1);
        (feed, Self(raw))
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx)
    }
}

/// Copies bytes between an upgraded connection and the two bodies until both directions end or one fails.
/// Then drops `held`.
pub fn carry(
    connection: impl Future<Output = hyper::Result<impl AsyncRead + AsyncWrite>> + 'static,
    feed: Feed,
    body: Incoming,
    counters: Rc<ServiceCounters>,
    held: impl Sized + 'static,
) {
    tokio::task::spawn_local(async move {
        let _held = held;
        // The upgrade failed; dropping both bodies signals that.
        let Ok(connection) = connection.await else {
            let _ = feed.send(Err(io::ErrorKind::ConnectionAborted.into())).await;
            return;
        };
        let (read, write) = tokio::io::split(connection);
        // The error is not needed: both sides see the connection end.
        let _ = futures_util::try_join!(from(read, feed, &counters), to(write, body, &counters));
    });
}

async fn from(mut read: impl AsyncRead + Unpin, feed: Feed, counters: &ServiceCounters) -> io::Result<()> {
    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    loop {
        buffer.reserve(BUFFER_BYTES);
        let bytes = match read.read_buf(&mut buffer).await {
            Ok(0) => return Ok(()),
            Ok(_) => Ok(buffer.split().freeze()),
            Err(error) => Err(error),
        };

        let broke = bytes.as_ref().err().map(io::Error::kind);
        count(&counters.bytes_in, bytes.as_ref().map_or(0, Bytes::len) as u64);
        if feed.send(bytes.map(Frame::data)).await.is_err() {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if let Some(kind) = broke {
            return Err(kind.into());
        }
    }
}

async fn to(
    mut write: impl AsyncWrite + Unpin,
    mut body: Incoming,
    counters: &ServiceCounters,
) -> io::Result<()> {
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(io::Error::other)?;
        if let Some(data) = frame.data_ref() {
            count(&counters.bytes_out, data.len() as u64);
            write.write_all(data).await?;
        }
    }
    write.shutdown().await
}
