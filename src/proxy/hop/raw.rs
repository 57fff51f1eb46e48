//! Tunnels upgraded connections, such as WebSocket, over a hop. Each direction is a body:
//! its trailer tells a half-close from an abort, and stream windows provide backpressure. Unlike extended
//! CONNECT (RFC 8441), this needs no extra protocol support, and a declined upgrade is an ordinary
//! response.

use super::super::stats::{ServiceCounters, count};
use super::head;
use crate::relay::{self, BUFFER_BYTES, Counters, DELIVERY_TIMEOUT, ReadToEnd};
use crate::upstream::backend::Lease;
use ::bytes::{Bytes, BytesMut};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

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
    connection: impl Future<Output = hyper::Result<impl AsyncRead + AsyncWrite + Unpin>> + 'static,
    feed: Feed,
    body: Incoming,
    counters: Rc<ServiceCounters>,
    lease: Lease,
    held: impl Sized + 'static,
) {
    tokio::task::spawn_local(lease.hold_during(async move {
        let _held = held;
        // The upgrade failed; dropping both bodies signals that.
        let Ok(mut connection) = connection.await else {
            let _ = feed.send(Err(io::ErrorKind::ConnectionAborted.into())).await;
            return;
        };

        let mut tunnel = Tunnel::new(feed, body);
        if tunnel.copy(&mut connection, (&counters.bytes_in, &counters.bytes_out)).await.is_err() {
            Box::pin(futures_util::future::join(relay::close(connection), tunnel.abort())).await;
        }
    }));
}

/// The two bodies that carry a connection.
pub(super) struct Tunnel {
    /// `None` after the half-close has been sent.
    feed: Option<Feed>,
    body: Incoming,
}

/// The end of the direction towards the peer.
enum Sent {
    All,
    StreamReset,
}

impl Tunnel {
    pub fn new(feed: Feed, body: Incoming) -> Self {
        Self { feed: Some(feed), body }
    }

    /// Copies bytes until both directions have ended. After an error, call [`Self::abort`].
    pub async fn copy(
        &mut self,
        connection: impl AsyncRead + AsyncWrite + Unpin,
        counters: Counters<'_>,
    ) -> io::Result<()> {
        let (mut input, output) = tokio::io::split(ReadToEnd::new(connection));
        let mut receiving = std::pin::pin!(receive(output, &mut self.body, counters.1));
        let mut is_received = false;
        let sent = {
            let mut sending = std::pin::pin!(send(&mut input, &mut self.feed, counters.0));
            tokio::select! {
                sent = &mut sending => sent?,
                received = &mut receiving => {
                    received?;
                    is_received = true;
                    sending.await?
                }
            }
        };

        match sent {
            Sent::All if is_received => Ok(()),
            Sent::All => receiving.await,
            Sent::StreamReset => {
                if !is_received {
                    let _ = Box::pin(relay::deliver(receiving, input)).await;
                }
                Err(io::ErrorKind::ConnectionReset.into())
            }
        }
    }

    /// Sends the abort behind the data, and waits for the peer's end. RST_STREAM would discard the queued data.
    pub async fn abort(mut self) {
        // After a half-close, only the reset that follows the drop can tell the peer.
        let Some(feed) = self.feed.take() else { return };
        let notify = async move { feed.send(Ok(Frame::trailers(head::aborted_stream()))).await };
        let discard = async { while let Some(Ok(_)) = self.body.frame().await {} };
        let _ = tokio::time::timeout(DELIVERY_TIMEOUT, futures_util::future::join(notify, discard)).await;
    }
}

async fn send(
    mut input: impl AsyncRead + Unpin,
    feed: &mut Option<Feed>,
    bytes: &Cell<u64>,
) -> io::Result<Sent> {
    let mut buffer = BytesMut::new();
    while let Some(peer) = feed.as_ref() {
        buffer.reserve(BUFFER_BYTES);
        let length = tokio::select! {
            length = input.read_buf(&mut buffer) => length?,
            () = peer.closed() => return Ok(Sent::StreamReset),
        };
        count(bytes, length as u64);

        let frame = match length {
            0 => Frame::trailers(head::end_of_stream()),
            _ => Frame::data(buffer.split().freeze()),
        };
        if peer.send(Ok(frame)).await.is_err() {
            return Ok(Sent::StreamReset);
        }
        if length == 0 {
            *feed = None;
        }
    }
    Ok(Sent::All)
}

async fn receive(
    mut output: impl AsyncWrite + Unpin,
    body: &mut Incoming,
    bytes: &Cell<u64>,
) -> io::Result<()> {
    let is_half_close = loop {
        let Some(frame) = body.frame().await else { break false };
        match frame.map_err(io::Error::other)?.into_data() {
            Ok(data) => {
                count(bytes, data.len() as u64);
                output.write_all(&data).await?;
                output.flush().await?;
            }
            Err(frame) => break frame.trailers_ref().is_some_and(head::is_end_of_stream),
        }
    };

    if is_half_close { output.shutdown().await } else { Err(io::ErrorKind::ConnectionReset.into()) }
}
