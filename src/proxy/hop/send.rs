//! Sends one request attempt to a remote instance through its node's proxy.

use super::super::stats::count;
use super::super::worker::Worker;
use super::head::{self, Word};
use super::peer::{Peer, Stream, Unreachable};
use super::raw::Raw;
use crate::http::body::{Outgoing, Source};
use crate::http::pages::Problem;
use crate::upstream::backend::{Backend, Lease};
use crate::upstream::exchange::{By, Failure, UpstreamRequest, UpstreamResponse, in_time};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use nodectl_base::errors;
use nodectl_model::ids::ViewVersion;
use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// Interval at which a request that waits on a suspected node checks for another backend.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Makes one attempt at a remote instance. `another` returns whether another healthy backend is available.
///
/// # Errors
/// The app did not respond.
pub async fn attempt(
    worker: &Rc<Worker>,
    lease: Lease,
    peer: &Rc<Peer>,
    upstream_request: &UpstreamRequest,
    another: impl Fn() -> bool,
) -> Result<UpstreamResponse, Failure> {
    let limits = worker.limits();
    let backend = Rc::clone(lease.backend());
    let request = head::request(upstream_request, backend.key).map_err(|error| {
        tracing::debug!(%error, "a request cannot be represented in HTTP/2");
        Failure::Final(Problem::Malformed("its target or host can't be passed on"))
    })?;

    let tls = worker.hops.tls();
    let earlier = upstream_request.broken.get();
    let connected = async {
        // A connection to a lost node looks open until the node is suspected, and would use up the repeat.
        if matches!(earlier.last, Some(By::Node | By::App)) {
            Box::pin(peer.probe(tls.as_ref(), limits.connect_timeout)).await?;
        }
        peer.stream(tls.as_ref(), limits.connect_timeout).await
    };
    let stream = tokio::select! {
        connected = connected => connected,
        // The handshake may be hanging; nothing was sent.
        () = until_abandoned(peer, &another) => return Err(Failure::NotSent(Problem::Unreachable)),
    };
    let stream = stream
        .inspect_err(|error| {
            upstream_request.record_cause(format!("could not reach the instance's node: {error}"))
        })
        .map_err(|error| unreachable(peer, &error))?;

    let (feed, body) = match upstream_request.upgrade {
        true => {
            peer.has_tunnelled.set(true);
            let (feed, raw) = Raw::new();
            (Some(feed), Outgoing::Raw(raw))
        }
        false => (None, upstream_request.body()),
    };
    count(&backend.requests, 1);

    // The last attempt waits for a suspected node, which may only be slow.
    let may_move_on = || earlier.allows_repeat(upstream_request.settings.retries) && another();
    let request = request.map(|()| body);
    let mut sender = stream.sender();
    let sent = pin!(sender.try_send_request(request));
    let answered = tokio::select! {
        biased;
        answered = in_time(sent, upstream_request.timeout(worker), upstream_request.upload.as_deref()) => answered,
        () = until_abandoned(peer, || upstream_request.is_repeatable() && may_move_on()) => {
            return Err(Failure::NodeSuspected);
        }
    };
    match answered {
        None => Err(Failure::Final(Problem::TimedOut)),
        Some(Ok(response)) => {
            if let Some(cause) = head::cause(response.headers()) {
                upstream_request.record_cause(cause);
            }

            let mut response = read(&backend, worker, response)?;
            let held = match upstream_request.is_repeatable()
                && !upstream_request.upgrade
                && !upstream_request.settings.has_idle_timeout
            {
                true => whole_if_short(&mut response, peer, &may_move_on).await?,
                false => VecDeque::new(),
            };
            let response = response.map(|body| Source::There { held, body, stream });
            Ok(UpstreamResponse::new(response, lease, feed))
        }
        Some(Err(error)) => {
            upstream_request.record_cause(format!(
                "the request to the instance's node failed: {}",
                errors::chain(error.error())
            ));
            Err(broken(peer, &stream, error))
        }
    }
}

/// Response bodies up to this size are read in full before they are forwarded.
const SHORT: u64 = 16 << 10;

/// Reads the whole body of a response that declares a short length. If the node dies meanwhile, another can
/// still be tried; once the head is forwarded, the client would see a truncated response.
async fn whole_if_short(
    response: &mut Response<Incoming>,
    peer: &Peer,
    another: impl Fn() -> bool,
) -> Result<VecDeque<Bytes>, Failure> {
    let mut held = VecDeque::new();
    let mut left = response.body().size_hint().exact().filter(|length| *length <= SHORT).unwrap_or(0);
    // A response to HEAD declares a length but has no body.
    while left > 0 && !response.body().is_end_stream() {
        let frame = tokio::select! {
            biased;
            frame = response.body_mut().frame() => frame,
            () = until_abandoned(peer, &another) => return Err(Failure::NodeSuspected),
        };
        let Some(Ok(frame)) = frame else { return Err(Failure::Broken(By::Node)) };
        if let Ok(data) = frame.into_data() {
            left = left.saturating_sub(data.len() as u64);
            held.push_back(data);
        }
    }

    Ok(held)
}

/// Waits until the peer is suspected or down and `move_on`, which is polled, returns true.
async fn until_abandoned(peer: &Peer, move_on: impl Fn() -> bool) {
    loop {
        peer.until_suspected().await;
        if move_on() {
            return;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

pub(super) fn unreachable(peer: &Peer, error: &Unreachable) -> Failure {
    // A local problem, such as a missing certificate, does not count against the peer.
    if matches!(error, Unreachable::Io(_)) && peer.failed() {
        tracing::debug!(node = %peer.node, %error, "could not reach a peer");
    }
    Failure::NotSent(Problem::Unreachable)
}

/// Returns the app's response, or converts a response generated by the owner's proxy into a failure.
pub(super) fn read(
    backend: &Backend,
    worker: &Worker,
    response: Response<Incoming>,
) -> Result<Response<Incoming>, Failure> {
    let Some((word, table)) = head::marked_problem(response.headers()) else {
        backend.answered();
        return Ok(response);
    };
    Err(refusal(backend, worker, word, table))
}

/// Records that the owner, whose table has this version, did not serve `backend`.
pub(super) fn refusal(backend: &Backend, worker: &Worker, word: Word, table: Option<ViewVersion>) -> Failure {
    match word {
        Word::Gone => {
            // The node-local part of a version is not comparable between nodes.
            let ours = worker.table().map(|table| ViewVersion { own: 0, ..table.version });
            if table >= ours {
                // The owner's table is at least as new as ours: skip the backend until the next table.
                backend.set_stale(true);
                Failure::NotSent(Problem::NothingReady)
            } else {
                backend.refused();
                Failure::OwnerLags
            }
        }
        Word::Unreachable => {
            // The owner's proxy reports this to its own node.
            backend.refused();
            Failure::Refused
        }
        Word::Broken => Failure::Broken(By::App),
        Word::Stale => Failure::Broken(By::PooledConnection),
        Word::Late => Failure::Final(Problem::TimedOut),
        Word::Malformed => Failure::Final(Problem::Malformed("it cannot be represented in HTTP/1.1")),
    }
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

/// Whether the connection was shutting down and did not accept this stream (RFC 9113 §6.8).
fn is_beyond_the_end(error: &hyper::Error) -> bool {
    h2(error).is_some_and(|e| e.is_go_away() && e.is_remote() && e.reason() == Some(h2::Reason::NO_ERROR))
}

/// Whether the error affects the whole connection rather than one stream.
fn is_of_connection(error: &hyper::Error) -> bool {
    h2(error).is_none_or(|error| !error.is_reset())
}
