//! The receiving side of a hop: accepts peer connections and checks each request against the
//! instance's gate before forwarding it.

use super::super::worker::Worker;
use super::head::{self, Word};
use super::hops::{self, Handshake, PeerRegistration};
use super::identity::{Met, Tls, is_dedicated};
use super::raw::{Raw, carry};
use super::{HANDSHAKE_TIMEOUT, bytes, dedicated, interest, server_builder};
use crate::http::body::{Active, Download, Reply, Source, Upload};
use crate::http::connection;
use crate::http::guard::Watched;
use crate::http::headers;
use crate::http::pages::Problem;
use crate::http::received::Received;
use crate::http::signals::Signals;
use crate::http::window::GrowingWindows;
use crate::upstream::assets;
use crate::upstream::balance::Balance;
use crate::upstream::exchange::{Backends, By, Failed, UpstreamRequest, UpstreamResponse, exchange};
use ::bytes::Bytes;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use nodectl_base::http2::JoinedFrames;
use nodectl_model::routes::cache::SITE_HEADER;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::future;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio_rustls::server::TlsStream;

/// Maximum concurrent handshakes. One more evicts the oldest, so that clients that only connect cannot lock
/// out peers that authenticate.
const MAX_HANDSHAKES: usize = 256;

/// Accepts hops until the worker drains. Accepts nothing while the proxy has no identity.
pub async fn accept(worker: Rc<Worker>, listener: TcpListener) {
    let mut handshakes: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = worker.drain_begins() => return,
            accepted = async {
                worker.hops.has_identity().await;
                listener.accept().await
            } => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                handshakes.retain(|handshake| !handshake.is_finished());
                if handshakes.len() >= MAX_HANDSHAKES
                    && let Some(oldest) = handshakes.pop_front()
                {
                    oldest.abort();
                }
                let handshake = tokio::task::spawn_local(handshake(Handshake::begin(&worker), stream));
                handshakes.push_back(handshake.abort_handle());
            }
            Err(e)
                if matches!(e.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {}
            // Out of descriptors or memory; retrying at once would spin.
            Err(e) => {
                tracing::warn!(error = %e, "could not accept a hop");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn handshake(counted: Handshake, stream: TcpStream) {
    let worker = &counted.worker;
    let Some(tls) = worker.hops.tls() else { return };
    let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await;
    match accepted {
        Ok(Ok((stream, met))) => {
            if !hops::spawn(worker, met, |registration, signals| {
                serve(registration, stream, met, tls, signals)
            }) {
                tracing::debug!(node = %met.node, "rejected a proxy whose node is not in the cluster");
            }
        }
        Ok(Err(error)) => tracing::debug!(%error, "rejected a peer connection"),
        Err(_) => tracing::debug!("a handshake took too long"),
    }
}

/// The sending peer's connection, registered while any part of it is alive.
#[derive(Debug)]
struct Sender {
    watched: Arc<Watched>,
    accepted_by: Arc<Tls>,
    _registration: PeerRegistration,
}

/// Serves a peer's connection until it ends, or is asked for a graceful shutdown.
async fn serve(
    registration: PeerRegistration,
    mut stream: TlsStream<TcpStream>,
    met: Met,
    accepted_by: Arc<Tls>,
    signals: Rc<Signals>,
) {
    // A CA may have been retired during the handshake.
    if registration.worker.hops.is_outdated(&accepted_by) {
        signals.finish();
    }
    if is_dedicated(stream.get_ref().1.alpn_protocol()) {
        let sender = registration.worker.hops.peer(met.node);
        return dedicated::serve(registration, sender, stream, signals).await;
    }

    let worker = Rc::clone(&registration.worker);
    let sender = Rc::new(Sender { watched: Watched::new(), accepted_by, _registration: registration });
    // A drain also waits for a connection that lingers.
    let _registered = Rc::clone(&sender);
    let service =
        service_fn(move |request| Box::pin(handle(Rc::clone(&worker), Rc::clone(&sender), request)));
    let socket = TokioIo::new(JoinedFrames::server(GrowingWindows::server(&mut stream)));
    let mut served = Box::pin(server_builder().serve_connection(socket, service));
    let ended = connection::drive(served.as_mut(), &signals, |served| served.graceful_shutdown()).await;
    drop(served);

    match ended {
        Ok(()) => connection::linger(&mut stream).await,
        Err(error) => tracing::debug!(node = %met.node, %error, "a peer's connection broke"),
    }
}

/// Handles one hop request.
async fn handle(
    worker: Rc<Worker>,
    sender: Rc<Sender>,
    request: Request<Incoming>,
) -> Result<Response<Reply>, Infallible> {
    sender.watched.request_begins();
    let active = Active::new(Arc::clone(&sender.watched));
    if worker.hops.shuts_out(&sender.accepted_by, nodectl_base::clock::now) {
        return Ok(speak(&worker, Word::Gone, active));
    }

    let (mut parts, body) = request.into_parts();
    if head::is_stream(&parts.headers) {
        let taken = bytes::take(&worker, &parts, body, Rc::clone(&sender), active).await;
        return Ok(taken.unwrap_or_else(|(word, active)| speak(&worker, word, active)));
    }

    let requested = match head::accept(&mut parts) {
        Ok(requested) => requested,
        Err(reason) => {
            if let Some(suspect) = interest::reported_node(&parts.headers) {
                worker.hops.handle_report(suspect);
                return Ok(Response::new(Reply::Page { page: None, _active: active }));
            }
            tracing::debug!(why = reason, "refused a hop");
            return Ok(speak(&worker, Word::Malformed, active));
        }
    };

    // Check the gate before reading any of the body.
    let for_assets = |method: &Method, uri: &Uri| {
        let is_asset = requested.upgrade.is_none() && assets::may_use_stopping_instance(method, uri);
        is_asset.then(|| worker.here_for_assets(requested.backend))?
    };
    let Some(backend) = worker.here(requested.backend).or_else(|| for_assets(&parts.method, &parts.uri))
    else {
        return Ok(speak(&worker, Word::Gone, active));
    };

    let counters = Rc::clone(&worker.hop_counters);
    let (upload, raw) = if requested.upgrade.is_some() {
        (None, Some(body))
    } else if body.is_end_stream() {
        (None, None)
    } else {
        let upload = Upload::new(
            Received::new(body, Version::HTTP_2),
            Rc::clone(&counters),
            Rc::clone(&worker.kept_bytes),
        );
        (Some(Rc::new(upload)), None)
    };

    let http::request::Parts { method, uri, headers, .. } = parts;
    let upstream_request = UpstreamRequest {
        method,
        uri,
        headers,
        upload,
        upgrade: requested.upgrade.is_some(),
        settings: requested.settings,
        ..UpstreamRequest::default()
    };

    let backends = Balance::of_one(backend);
    let mut result = exchange(&worker, Backends::Fixed(&backends), &counters, &upstream_request, None).await;
    // The gate may have begun to close while the connection was made.
    if matches!(result, Err(Failed { problem: Problem::NothingReady, sent: false, .. }))
        && let Some(backend) = for_assets(&upstream_request.method, &upstream_request.uri)
    {
        let backends = Balance::of_one(backend);
        result =
            Box::pin(exchange(&worker, Backends::Fixed(&backends), &counters, &upstream_request, None)).await;
    }

    Ok(match result {
        Ok(exchanged) => answer(&worker, &sender, exchanged, raw, active),
        Err(failed) => {
            let mut response = speak(&worker, word_for(&failed, upstream_request.broken.get().last), active);
            head::set_cause(response.headers_mut(), upstream_request.cause.take());
            response
        }
    })
}

fn answer(
    worker: &Worker,
    sender: &Rc<Sender>,
    exchanged: UpstreamResponse,
    raw: Option<Incoming>,
    active: Active,
) -> Response<Reply> {
    let UpstreamResponse { response, lease, .. } = exchanged;
    let (mut parts, source) = response.into_parts();
    let counters = Rc::clone(&worker.hop_counters);
    let site_mark = parts.headers.remove(SITE_HEADER);
    headers::prepare_response(&mut parts.headers, parts.status);
    // For the cache of the client's proxy. One without a cache removes it, like every header with its prefix.
    if let Some(mark) = site_mark {
        parts.headers.insert(SITE_HEADER, mark);
    }
    (parts.version, parts.extensions) = (Version::HTTP_2, http::Extensions::new());
    if parts.status != StatusCode::SWITCHING_PROTOCOLS {
        return Response::from_parts(parts, Reply::Download(Download::new(source, lease, counters, active)));
    }

    // An app that switches protocols without being asked is broken.
    let (Some(body), Source::Here(connection)) = (raw, source) else {
        return speak(worker, Word::Broken, active);
    };
    let app = future::ready(Ok(connection.into_tunnel()));
    parts.status = StatusCode::OK;
    parts.headers.remove(CONNECTION);

    let protocol = parts.headers.remove(UPGRADE).unwrap_or_else(|| HeaderValue::from_static(""));
    head::upgraded(&mut parts.headers, protocol);
    let (feed, reply) = Raw::new();
    carry(app, feed, body, counters, lease, (Rc::clone(sender), active));

    Response::from_parts(parts, Reply::Raw(reply))
}

fn word_for(failed: &Failed, broken_by: Option<By>) -> Word {
    match failed.problem {
        Problem::NothingReady if !failed.sent => Word::Gone,
        Problem::TimedOut => Word::Late,
        Problem::Malformed(_) => Word::Malformed,
        _ if !failed.sent => Word::Unreachable,
        _ if broken_by == Some(By::PooledConnection) => Word::Stale,
        _ => Word::Broken,
    }
}

/// Builds an error response from the proxy itself.
fn speak(worker: &Worker, word: Word, active: Active) -> Response<Reply> {
    let mut response = Response::new(Reply::Page { page: None::<Bytes>, _active: active });
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    head::mark_problem(response.headers_mut(), word, worker.table().map(|table| table.version));
    response
}
