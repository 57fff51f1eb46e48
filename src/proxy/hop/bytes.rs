//! Tunnels TCP connections over a hop as request and response bodies. Unlike `raw.rs`, it signals
//! end of stream with a trailer, so a reset or lost connection is never mistaken for a clean close.
//! (hyper reports CANCEL as the end of a body.)
//!
//! CONNECT (RFC 9113 §8.5) is not used: hyper returns an upgraded stream for it, and dropping that is a clean
//! close. Each direction's window applies backpressure to its own writer. A reset is forwarded only when the
//! stream can carry a byte, so an app that is not reading sees it when it reads again.

use super::super::stats::{ServiceCounters, count};
use super::super::stream::{connect, ends_well};
use super::super::worker::Worker;
use super::head::{self, Word};
use super::peer::{Peer, Stream};
use super::raw::{Feed, Raw};
use super::send::{broken, read, unreachable};
use crate::direct;
use crate::http::body::{Active, Outgoing, Reply};
use crate::upstream::backend::Backend;
use ::bytes::BytesMut;
use http::{Request, Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use nodectl_model::ids::InstanceId;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

const BUFFER_BYTES: usize = 16 * 1024;

/// A stream to a remote instance whose app has accepted the connection.
#[derive(Debug)]
pub struct Opened {
    feed: Feed,
    body: Incoming,
    _stream: Stream,
}

impl Opened {
    /// Sends bytes to the app, and returns the next that it sends; none at the end of the stream.
    pub async fn exchange(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        self.feed.send(Ok(Frame::data(::bytes::Bytes::copy_from_slice(bytes)))).await.ok()?;
        let frame = self.body.frame().await?.ok()?;
        Some(frame.into_data().map(|data| data.to_vec()).unwrap_or_default())
    }
}

/// Asks a peer for a connection to one of its instances. On `None` the app has seen no client data, so
/// another backend may be tried.
pub async fn open(worker: &Rc<Worker>, backend: &Rc<Backend>, peer: &Rc<Peer>) -> Option<Opened> {
    let request = head::stream_request(backend.key).ok()?;
    request_stream(worker, peer, request, |response| read(backend, worker, response).ok()).await
}

/// Asks a peer for a connection to any port of one of its instances, ready or not.
pub async fn open_direct(
    worker: &Rc<Worker>,
    peer: &Rc<Peer>,
    instance: InstanceId,
    port: u16,
) -> Option<Opened> {
    request_stream(worker, peer, head::direct_request(instance, port).ok()?, Some).await
}

async fn request_stream(
    worker: &Rc<Worker>,
    peer: &Rc<Peer>,
    request: Request<()>,
    inspect: impl FnOnce(Response<Incoming>) -> Option<Response<Incoming>>,
) -> Option<Opened> {
    let timeout = worker.limits().connect_timeout;
    let tls = worker.hops.tls();
    let stream = tokio::select! {
        stream = peer.stream(tls.as_ref(), timeout) => stream,
        () = peer.until_suspected(), if peer.is_good() => return None,
    };
    let stream = match stream {
        Ok(stream) => stream,
        Err(error) => {
            let _ = unreachable(peer, &error);
            return None;
        }
    };

    let (feed, raw) = Raw::new();
    let request = request.map(|()| Outgoing::Raw(raw));
    let mut sender = stream.sender();
    let answered = tokio::select! {
        answered = sender.try_send_request(request) => answered,
        () = peer.until_suspected(), if peer.is_good() => return None,
        // One timeout for the owner to connect to its app; the rest is for the round trip.
        () = tokio::time::sleep(timeout * 3) => return None,
    };
    let response = match answered {
        Ok(response) => inspect(response)?,
        Err(error) => {
            let _ = broken(peer, &stream, error);
            return None;
        }
    };
    // A response without the marker header is a refusal, or comes from a proxy that does not support streams.
    head::is_stream(response.headers()).then(|| Opened { feed, body: response.into_body(), _stream: stream })
}

/// Copies bytes between a client connection and the stream until both directions end. On error, resets the
/// client connection and notifies the other end of the stream.
pub async fn join(client: TcpStream, opened: Opened, counters: Rc<ServiceCounters>) {
    let Opened { feed, body, _stream } = opened;
    carry(client, feed, body, (&counters.bytes_in, &counters.bytes_out)).await;
}

/// The owner's side: checks the gate, then connects to the app.
pub(super) async fn take(
    worker: &Rc<Worker>,
    parts: &http::request::Parts,
    body: Incoming,
    held: impl Sized + 'static,
    active: Active,
) -> Result<Response<Reply>, (Word, Active)> {
    let Ok(key) = head::accept_stream(parts) else { return Err((Word::Malformed, active)) };
    if let Some(port) = head::direct_port(&parts.headers) {
        return match direct::connect(worker, key.0, port).await {
            Some(app) => Ok(spawn_carry(worker, app, body, (held, active))),
            None => Err((Word::Unreachable, active)),
        };
    }

    let Some(backend) = worker.here(key) else { return Err((Word::Gone, active)) };
    let lease = backend.lease_stream();

    let app = match connect(worker, &backend).await {
        Ok(app) => app,
        Err(error) => {
            worker.refused(&backend, || format!("could not connect: {error}"));
            return Err((Word::Unreachable, active));
        }
    };

    // The gate may have closed while the connection was made.
    if !backend.is_open() {
        return Err((Word::Gone, active));
    }

    backend.answered();
    count(&backend.requests, 1);
    Ok(spawn_carry(worker, app, body, (held, lease, active)))
}

/// Starts to copy bytes between the app and the stream, and returns the response that confirms it.
fn spawn_carry(
    worker: &Worker,
    app: TcpStream,
    body: Incoming,
    held: impl Sized + 'static,
) -> Response<Reply> {
    let counters = Rc::clone(&worker.hop_counters);
    let (feed, reply) = Raw::new();
    tokio::task::spawn_local(async move {
        let _held = held;
        carry(app, feed, body, (&counters.bytes_out, &counters.bytes_in)).await;
    });

    let mut response = Response::new(Reply::Raw(reply));
    *response.status_mut() = StatusCode::OK;
    *response.version_mut() = Version::HTTP_2;
    head::begins_stream(response.headers_mut());

    response
}

type Counter = std::cell::Cell<u64>;

async fn carry(mut connection: TcpStream, feed: Feed, body: Incoming, bytes: (&Counter, &Counter)) {
    let feed = RefCell::new(Some(feed));
    let (read, write) = connection.split();
    match futures_util::try_join!(from(read, &feed, bytes.0), to(write, body, bytes.1)) {
        Ok(_) => ends_well(&connection),
        Err(_) => {
            // Dropping sends a reset: see `stream.rs`.
            drop(connection);
            let feed = feed.borrow_mut().take();
            if let Some(feed) = feed {
                // Fails if the other end has already closed.
                let _ = feed.send(Err(io::ErrorKind::ConnectionReset.into())).await;
            }
        }
    }
}

async fn from(
    mut read: impl AsyncRead + Unpin,
    feed: &RefCell<Option<Feed>>,
    bytes: &Counter,
) -> io::Result<()> {
    let gone = || io::Error::from(io::ErrorKind::BrokenPipe);
    let Some(to) = feed.borrow().clone() else { return Err(gone()) };

    let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
    loop {
        buffer.reserve(BUFFER_BYTES);
        let length = tokio::select! {
            length = read.read_buf(&mut buffer) => length?,
            // The other end reset the stream.
            () = to.closed() => return Err(gone()),
        };
        count(bytes, length as u64);

        let frame = match length {
            0 => Frame::trailers(head::end_of_stream()),
            _ => Frame::data(buffer.split().freeze()),
        };
        to.send(Ok(frame)).await.map_err(|_| gone())?;
        if length == 0 {
            feed.borrow_mut().take();
            return Ok(());
        }
    }
}

async fn to(mut write: impl AsyncWrite + Unpin, mut body: Incoming, bytes: &Counter) -> io::Result<()> {
    while let Some(frame) = body.frame().await {
        match frame.map_err(io::Error::other)?.into_data() {
            Ok(data) => {
                count(bytes, data.len() as u64);
                write.write_all(&data).await?;
            }
            Err(frame) if frame.trailers_ref().is_some_and(head::is_end_of_stream) => {
                return write.shutdown().await;
            }
            Err(_) => {}
        }
    }

    Err(io::ErrorKind::ConnectionReset.into())
}
