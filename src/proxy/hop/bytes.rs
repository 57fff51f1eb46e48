//! Opens TCP connections to remote instances. If the owner gives one no connection of its own (`dedicated.rs`), it
//! travels as the bodies of a request and its response. They must end with a trailer, so a reset or
//! lost connection is never mistaken for a clean close. (hyper reports CANCEL as the end of a body.)
//!
//! CONNECT (RFC 9113 §8.5) is not used: hyper returns an upgraded stream for it, and dropping that is a clean
//! close. Each direction's window applies backpressure to its own writer. A reset is forwarded only when the
//! stream can carry a byte, so an app that is not reading sees it when it reads again.

use super::super::stats::{ServiceCounters, count};
use super::super::stream::{connect, ends_well};
use super::super::worker::Worker;
use super::HANDSHAKE_TIMEOUT;
use super::dedicated::{self, Answer};
use super::head::{self, Word};
use super::peer::{Peer, Stream};
use super::raw::{Feed, Raw, Tunnel};
use super::send::{broken, refusal, unreachable};
use crate::by_address::{self, Call, Grant};
use crate::client_address::Source;
use crate::direct;
use crate::http::body::{Active, Outgoing, Reply};
use crate::relay::{self, Counters};
use crate::upstream::backend::{Backend, Key, StreamLease};
use http::{Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use nodectl_model::ids::{InstanceId, ViewVersion};
use std::rc::Rc;
use tokio::net::TcpStream;

/// A stream to a remote instance whose app has accepted the connection.
#[derive(Debug)]
pub enum Opened {
    Dedicated(dedicated::Stream),
    Multiplexed { feed: Feed, body: Incoming, peer: Rc<Peer>, _stream: Stream },
}

/// The far end of a TCP connection.
#[derive(Debug)]
pub(super) struct Request {
    pub backend: Key,
    /// Any port of the instance, ready or not, instead of its service.
    pub port: Option<u16>,
    pub source: Source,
    /// Replaces `backend`, which then names no instance, so that an older proxy refuses the request.
    pub call: Option<Rc<Call>>,
}

/// The owner's connection to its app.
pub(super) struct Admitted {
    pub app: TcpStream,
    pub lease: Option<StreamLease>,
    pub grant: Option<Grant>,
}

/// The owner's reason for a refusal, and the version of its table.
type Refusal = (Word, Option<ViewVersion>);

impl Opened {
    /// Sends a short message to the app, and waits for its response or close.
    pub async fn notify(self, message: &[u8]) -> Option<()> {
        match self {
            Self::Dedicated(stream) => stream.notify(message).await.ok(),
            Self::Multiplexed { feed, mut body, _stream, .. } => {
                feed.send(Ok(Frame::data(::bytes::Bytes::copy_from_slice(message)))).await.ok()?;
                body.frame().await.map(drop)
            }
        }
    }
}

/// Asks a peer for a connection to one of its instances. On `None` the app has seen no client data, so
/// another backend may be tried.
pub async fn open(
    worker: &Rc<Worker>,
    backend: &Rc<Backend>,
    peer: &Rc<Peer>,
    source: Source,
) -> Option<Opened> {
    match Box::pin(request_stream(
        worker,
        peer,
        Request { backend: backend.key, port: None, source, call: None },
    ))
    .await?
    {
        Ok(opened) => {
            backend.answered();
            Some(opened)
        }
        Err((word, table)) => {
            let _ = refusal(backend, worker, word, table);
            None
        }
    }
}

/// Asks a peer for a connection to any port of one of its instances, ready or not.
pub async fn open_direct(
    worker: &Rc<Worker>,
    peer: &Rc<Peer>,
    instance: InstanceId,
    port: u16,
    source: Source,
) -> Option<Opened> {
    Box::pin(request_stream(
        worker,
        peer,
        Request { backend: (instance, 0), port: Some(port), source, call: None },
    ))
    .await?
    .ok()
}

/// Asks a peer for a connection to an address in its subnet.
pub async fn open_call(worker: &Rc<Worker>, peer: &Rc<Peer>, call: Call, source: Source) -> Option<Opened> {
    let request = Request { backend: (InstanceId(0), 0), port: None, source, call: Some(Rc::new(call)) };
    Box::pin(request_stream(worker, peer, request)).await?.ok()
}

/// `None` if the owner did not answer.
async fn request_stream(
    worker: &Rc<Worker>,
    peer: &Rc<Peer>,
    request: Request,
) -> Option<Result<Opened, Refusal>> {
    if peer.is_good() {
        let answer = tokio::select! {
            answer = dedicated::open(worker, peer, &request) => answer,
            () = peer.until_suspected() => return None,
            // Connecting, the handshake, and the owner's connecting to its app.
            () = tokio::time::sleep(worker.limits().connect_timeout * 3 + HANDSHAKE_TIMEOUT) => return None,
        };
        match answer {
            Answer::Admitted(stream) => return Some(Ok(Opened::Dedicated(stream))),
            Answer::Refused(word, table) => return Some(Err((word, table))),
            Answer::Unavailable => {}
        }
    }

    let head = match request.port {
        Some(port) => head::direct_request(request.backend.0, port),
        None => head::stream_request(request.backend),
    };
    let mut head = head.ok()?;
    head::set_source(head.headers_mut(), request.source);
    if let Some(call) = &request.call {
        head::set_call(head.headers_mut(), call)?;
    }
    tokio::select! {
        biased;
        () = peer.until_lost() => None,
        answer = request_multiplexed(worker, peer, head) => answer,
    }
}

async fn request_multiplexed(
    worker: &Rc<Worker>,
    peer: &Rc<Peer>,
    request: http::Request<()>,
) -> Option<Result<Opened, Refusal>> {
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

    peer.has_tunnelled.set(true);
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
        Ok(response) => response,
        Err(error) => {
            let _ = broken(peer, &stream, error);
            return None;
        }
    };
    if let Some(refusal) = head::marked_problem(response.headers()) {
        return Some(Err(refusal));
    }

    // A response without the marker header comes from a proxy that does not support streams.
    head::is_stream(response.headers()).then(|| {
        Ok(Opened::Multiplexed { feed, body: response.into_body(), peer: Rc::clone(peer), _stream: stream })
    })
}

/// Copies bytes between a client connection and the stream until both directions end. On error, resets the
/// client connection and notifies the other end of the stream.
pub async fn join(client: TcpStream, opened: Opened, counters: Rc<ServiceCounters>) {
    let bytes = (&counters.bytes_in, &counters.bytes_out);
    match opened {
        Opened::Dedicated(stream) => stream.join(client, bytes).await,
        Opened::Multiplexed { feed, body, peer, _stream } => tokio::select! {
            biased;
            () = carry(client, feed, body, bytes) => {}
            () = peer.until_lost() => {}
        },
    }
}

/// The owner's side of a multiplexed stream.
pub(super) async fn take(
    worker: &Rc<Worker>,
    parts: &http::request::Parts,
    body: Incoming,
    held: impl Sized + 'static,
    active: Active,
) -> Result<Response<Reply>, (Word, Active)> {
    let Ok(backend) = head::accept_stream(parts) else { return Err((Word::Malformed, active)) };
    let Ok(call) = head::call(&parts.headers) else { return Err((Word::Malformed, active)) };
    let source = head::source(&parts.headers);
    match admit(
        worker,
        Request { backend, port: head::direct_port(&parts.headers), source, call: call.map(Rc::new) },
    )
    .await
    {
        Ok(Admitted { app, lease, grant }) => {
            Ok(spawn_carry(worker, app, grant, body, (held, lease, active)))
        }
        Err(word) => Err((word, active)),
    }
}

/// Checks the gate, then connects to the app.
pub(super) async fn admit(worker: &Rc<Worker>, request: Request) -> Result<Admitted, Word> {
    if let Some(call) = request.call {
        let (app, grant) = by_address::admit(worker, call, request.source).await.ok_or(Word::Unreachable)?;
        return Ok(Admitted { app, lease: None, grant: Some(grant) });
    }
    if let Some(port) = request.port {
        let app = direct::connect(worker, request.backend.0, port, request.source).await;
        return Ok(Admitted { app: app.ok_or(Word::Unreachable)?, lease: None, grant: None });
    }

    let backend = worker.here_for_stream(request.backend).ok_or(Word::Gone)?;
    let lease = backend.lease_stream_unbalanced();
    let app = connect(worker, &backend, request.source).await.map_err(|error| {
        worker.refused(&backend, || format!("could not connect: {error}"));
        Word::Unreachable
    })?;

    // The gate may have closed while the connection was made.
    if !backend.is_open() {
        return Err(Word::Gone);
    }

    backend.answered();
    count(&backend.requests, 1);
    Ok(Admitted { app, lease: Some(lease), grant: None })
}

/// Starts to copy bytes between the app and the stream, and returns the response that confirms it.
fn spawn_carry(
    worker: &Worker,
    app: TcpStream,
    grant: Option<Grant>,
    body: Incoming,
    held: impl Sized + 'static,
) -> Response<Reply> {
    let counters = Rc::clone(&worker.hop_counters);
    let (feed, reply) = Raw::new();
    tokio::task::spawn_local(async move {
        let _held = held;
        tokio::select! {
            biased;
            () = by_address::revocation(grant) => {}
            () = carry(app, feed, body, (&counters.bytes_out, &counters.bytes_in)) => {}
        }
    });

    let mut response = Response::new(Reply::Raw(reply));
    *response.status_mut() = StatusCode::OK;
    *response.version_mut() = Version::HTTP_2;
    head::begins_stream(response.headers_mut());

    response
}

async fn carry(mut connection: TcpStream, feed: Feed, body: Incoming, counters: Counters<'_>) {
    let mut tunnel = Tunnel::new(feed, body);
    if tunnel.copy(&mut connection, counters).await.is_ok() {
        ends_well(&connection);
    } else {
        Box::pin(futures_util::future::join(relay::reset(connection), tunnel.abort())).await;
    }
}
