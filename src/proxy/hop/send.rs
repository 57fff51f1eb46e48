//! Sends one request attempt to a remote instance through its node's proxy.

use super::super::stats::count;
use super::super::worker::Worker;
use super::head::{self, Word};
use super::peer::{Peer, Stream, Unreachable};
use super::raw::Raw;
use crate::model::ids::ViewVersion;
use crate::proxy::http::body::{Outgoing, Source};
use crate::proxy::http::pages::Problem;
use crate::proxy::upstream::backend::{Backend, Lease};
use crate::proxy::upstream::exchange::{
    By, Failure, UpstreamRequest, UpstreamResponse, error_chain, in_time,
};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use std::rc::Rc;
use std::time::Duration;

/// How often it is looked whether a request that waits for a node in doubt can go elsewhere.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// `another` says whether a good backend would be left.
///
/// # Errors
/// There is no answer of the app.
pub async fn attempt(
    worker: &Rc<Worker>,
    lease: Lease,
    peer: &Rc<Peer>,
    ask: &UpstreamRequest,
    another: impl Fn() -> bool,
) -> Result<UpstreamResponse, Failure> {
    let limits = worker.limits();
    let backend = Rc::clone(lease.backend());
    let request = head::request(ask, backend.key).map_err(|error| {
        tracing::debug!(%error, "a request cannot be represented in HTTP/2");
        Failure::Final(Problem::Malformed("its target or host can't be passed on"))
    })?;
    let tls = worker.hops.tls();
    let connected = peer.stream(tls.as_ref(), limits.connect_timeout);
    let stream = tokio::select! {
        connected = connected => connected,
        // It may be that the handshake hangs; nothing was sent.
        () = doubted(peer, &another) => return Err(Failure::NotSent(Problem::Unreachable)),
    };
    let stream = stream
        .inspect_err(|error| ask.record_cause(format!("could not reach the instance's node: {error}")))
        .map_err(|error| unreachable(peer, &error))?;
    let (feed, body) = match ask.upgrade {
        true => {
            let (feed, raw) = Raw::new();
            (Some(feed), Outgoing::Raw(raw))
        }
        false => (None, ask.body()),
    };
    count(&backend.requests, 1);
    let request = request.map(|()| body);
    let mut sender = stream.sender();
    let mut sent =
        std::pin::pin!(in_time(sender.try_send_request(request), ask.timeout(worker), ask.upload.as_deref()));
    let answered = tokio::select! {
        biased;
        answered = &mut sent => answered,
        () = doubted(peer, || ask.may_happen_twice() && another()) => {
            return Err(Failure::Doubted);
        }
    };
    match answered {
        None => Err(Failure::Final(Problem::TimedOut)),
        Some(Ok(response)) => {
            if let Some(cause) = head::cause(response.headers()) {
                ask.record_cause(cause);
            }
            let mut response = read(&backend, worker, response)?;
            let held = match ask.may_happen_twice() && !ask.upgrade && !ask.settings.has_idle_timeout {
                true => whole_if_short(&mut response, peer, &another).await?,
                false => Vec::new(),
            };
            Ok(UpstreamResponse {
                held,
                ..UpstreamResponse::new(response, Source::There(stream), lease, feed)
            })
        }
        Some(Err(error)) => {
            ask.record_cause(format!(
                "the request to the instance's node failed: {}",
                error_chain(error.error())
            ));
            Err(broken(peer, &stream, error))
        }
    }
}

/// An answer of so many bytes is waited for.
const SHORT: u64 = 16 << 10;

/// The body of an answer that says how short it is. Should its node die before all of it is here, another can
/// still be asked: once its head is passed on, a client would see it cut off.
async fn whole_if_short(
    response: &mut Response<Incoming>,
    peer: &Peer,
    another: impl Fn() -> bool,
) -> Result<Vec<Bytes>, Failure> {
    let mut held = Vec::new();
    let mut left = response.body().size_hint().exact().filter(|length| *length <= SHORT).unwrap_or(0);
    // The answer to HEAD names a length and has no body.
    while left > 0 && !response.body().is_end_stream() {
        let frame = tokio::select! {
            biased;
            frame = response.body_mut().frame() => frame,
            () = doubted(peer, &another) => return Err(Failure::Doubted),
        };
        let Some(Ok(frame)) = frame else { return Err(Failure::Broken(By::Node)) };
        if let Ok(data) = frame.into_data() {
            left = left.saturating_sub(data.len() as u64);
            held.push(data);
        }
    }
    Ok(held)
}

/// Ends when the peer is in doubt and `move_on` says so, which is asked again and again.
async fn doubted(peer: &Peer, move_on: impl Fn() -> bool) {
    loop {
        peer.doubted().await;
        if move_on() {
            return;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(super) fn unreachable(peer: &Peer, error: &Unreachable) -> Failure {
    // What this proxy lacks itself says nothing of the peer.
    if matches!(error, Unreachable::Io(_)) && peer.failed() {
        tracing::debug!(node = %peer.node, %error, "could not reach a peer");
    }
    Failure::NotSent(Problem::Unreachable)
}

/// What the owner's proxy says itself is taken out of the answers.
pub(super) fn read(
    backend: &Backend,
    worker: &Worker,
    response: Response<Incoming>,
) -> Result<Response<Incoming>, Failure> {
    let Some((word, table)) = head::said(response.headers()) else {
        backend.answered();
        return Ok(response);
    };
    Err(match word {
        Word::Gone => {
            // What only this node sees has no number among the others.
            let ours = worker.table().map(|table| ViewVersion { own: 0, ..table.version });
            if table >= ours {
                // It knows what we know, or more: it is gone until we know more.
                backend.set_stale(true);
                Failure::NotSent(Problem::NothingReady)
            } else {
                backend.refused();
                Failure::NotYet
            }
        }
        Word::Unreachable => {
            // Its own node hears of it from its own proxy.
            backend.refused();
            Failure::Refused
        }
        Word::Broken => Failure::Broken(By::App),
        Word::Late => Failure::Final(Problem::TimedOut),
        Word::Malformed => Failure::Final(Problem::Malformed("it cannot be represented in HTTP/1.1")),
    })
}

pub(super) fn broken(
    peer: &Peer,
    stream: &Stream,
    mut error: hyper::client::conn::TrySendError<Request<Outgoing>>,
) -> Failure {
    let unsent = error.take_message().is_some();
    let error = error.into_error();
    if unsent || is_beyond_the_end(&error) {
        stream.retire();
        return Failure::Closed;
    }
    // RFC 9113 §8.7.
    if h2(&error).is_some_and(|error| error.reason() == Some(h2::Reason::REFUSED_STREAM)) {
        return Failure::NotSent(Problem::Unreachable);
    }
    if !is_of_connection(&error) {
        return Failure::Broken(By::App);
    }
    if peer.failed() {
        tracing::debug!(node = %peer.node, %error, "a peer broke a connection");
    }
    Failure::Broken(By::Node)
}

fn h2(error: &hyper::Error) -> Option<&h2::Error> {
    std::error::Error::source(error).and_then(|source| source.downcast_ref())
}

/// The connection was ending, and took no streams from this one on (RFC 9113 §6.8).
fn is_beyond_the_end(error: &hyper::Error) -> bool {
    h2(error).is_some_and(|e| e.is_go_away() && e.is_remote() && e.reason() == Some(h2::Reason::NO_ERROR))
}

/// Not of this stream alone.
fn is_of_connection(error: &hyper::Error) -> bool {
    h2(error).is_none_or(|error| !error.is_reset())
}
