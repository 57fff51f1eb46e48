//! One client's connection: HTTP/1.1, or HTTP/2 when it begins with its preface, on the same
//! port.

use super::body::Reply;
use super::forward::{self, Client};
use super::guard::{Guard, Transport, Watched};
use super::headers::Peer;
use super::signals::{Buffers, Signals};
use super::window::{GrowingWindows, STREAM_WINDOW};
use crate::inside::Entered;
use crate::tick;
use crate::worker::ConnectionRegistration;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use nodectl_base::http2::{JoinedFrames, connection_window, stream_window};
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};

/// RFC 9113 §3.4.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// At least the limits of nginx and Apache. Longer heads get 431.
pub const MAX_HEAD_BYTES: usize = 64 * 1024;
/// Header fields in one HTTP/1 message; hyper's default of 100 is too few for some apps.
pub const MAX_HEADER_FIELDS: usize = 1000;
/// hyper's default. Up to this many are parsed on the stack.
pub const USUAL_HEADER_FIELDS: usize = 100;
const MAX_STREAMS: u32 = 128;
/// With this many uploads that no app reads, a client's other uploads wait too. It limits the client's memory.
const UNREAD_UPLOADS_MAX: u32 = 16;
/// The longest wait for the other end to close. The same as `lingering_time` in nginx.
pub const LINGER: Duration = Duration::from_secs(30);

/// Serves a client until the connection ends, or is asked for a graceful shutdown. `inside` is set for a
/// container that connected to an app's internal address.
pub async fn serve<S: Transport>(
    registration: ConnectionRegistration,
    mut stream: S,
    peer: Peer,
    inside: Option<Entered>,
    watched: Arc<Watched>,
    signals: Rc<Signals>,
) {
    let (prefix, is_http2) = tokio::select! {
        opening = opening(&mut stream) => match opening {
            Ok(opening) => opening,
            // The client disconnected before its protocol was known.
            Err(_) => return,
        },
        () = signals.finishing() => return,
    };

    let worker = Rc::clone(&registration.worker);
    let client = Rc::new(Client {
        peer: Rc::new(peer),
        watched: Arc::clone(&watched),
        inside,
        _registration: registration,
    });
    // A drain also waits for a connection that lingers.
    let _registered = Rc::clone(&client);
    let mut guard = Guard::new(stream, prefix, !is_http2, Arc::clone(&watched));
    let asks = Rc::clone(&signals);
    let service = service_fn(move |request| {
        // An HTTP/1 response announces the close itself.
        if is_http2 && worker.ends_keep_alive() {
            asks.finish();
        }
        forward::handle(Rc::clone(&worker), Rc::clone(&client), request)
    });

    // Connection errors are the client's concern, so they are not logged.
    if is_http2 {
        let socket = TokioIo::new(JoinedFrames::server(GrowingWindows::server(&mut guard)));
        let mut connection = Box::pin(http2_builder().serve_connection(socket, service));
        let ended = drive(connection.as_mut(), &signals, |connection| connection.graceful_shutdown()).await;
        drop(connection);
        if ended.is_ok() {
            Box::pin(linger(&mut guard)).await;
        }
    } else {
        serve_http1(guard, service, &watched, &signals).await;
    }
}

/// Serves HTTP/1 with a succession of hyper connections over one socket.
///
/// hyper keeps 16 KiB of buffers for an idle client, and allocates for every request if it is to accept
/// more than [`USUAL_HEADER_FIELDS`]. So it is dropped while the client is idle, and replaced by one with the
/// higher limit when the guard meets a head that needs it.
async fn serve_http1<S: Transport>(
    mut guard: Guard<S>,
    mut service: impl HttpService<Incoming, ResBody = Reply, Error = Infallible>,
    watched: &Watched,
    signals: &Signals,
) {
    loop {
        let builder = http1_builder(guard.admit_large_head());
        let mut connection = Box::new(builder.serve_connection(TokioIo::new(guard), service).with_upgrades());
        signals.buffers().set(Buffers::Held);

        let mut is_finishing = false;
        let has_ended = poll_fn(|cx| {
            while tick::with_one_reading(|| Pin::new(&mut *connection).poll(cx)).is_pending() {
                let is_unwanted = watched.has_large_head() || signals.buffers().get() == Buffers::Unwanted;
                if is_unwanted && watched.is_at_rest() {
                    return Poll::Ready(false);
                }
                if signals.poll_finish(cx).is_pending() || std::mem::replace(&mut is_finishing, true) {
                    return Poll::Pending;
                }
                Pin::new(&mut *connection).graceful_shutdown();
            }
            Poll::Ready(true)
        });
        if has_ended.await {
            return;
        }

        signals.buffers().set(Buffers::Absent);
        (guard, service) = {
            let Some(parts) = connection.into_parts() else { return };
            (parts.io.into_inner().with_unread(&parts.read_buf), parts.service)
        };

        // The next hyper connection also closes this one properly if it is to finish.
        poll_fn(
            |cx| if signals.poll_finish(cx).is_ready() { Poll::Ready(()) } else { guard.poll_readable(cx) },
        )
        .await;
    }
}

/// Reads the first bytes, and returns them with whether the client speaks HTTP/2.
async fn opening(stream: &mut impl Transport) -> io::Result<(Vec<u8>, bool)> {
    let mut bytes = Vec::with_capacity(2048);
    loop {
        if stream.read_buf(&mut bytes).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let length = bytes.len().min(PREFACE.len());
        if bytes[..length] != PREFACE[..length] {
            // After ALPN, anything else is an error of HTTP/2, and no request of HTTP/1 (RFC 9113 §3.4).
            return Ok((bytes, stream.has_chosen_http2()));
        }
        if length == PREFACE.len() {
            return Ok((bytes, true));
        }
    }
}

/// Polls an HTTP/2 connection until it ends. Calls `end` on it if it is asked to finish first.
pub async fn drive<C: Future>(
    mut connection: Pin<&mut C>,
    signals: &Signals,
    end: impl FnOnce(Pin<&mut C>),
) -> C::Output {
    tokio::select! {
        biased;
        output = &mut connection => return output,
        () = signals.finishing() => {}
    }
    end(connection.as_mut());
    connection.await
}

/// Discards input until the other end closes an HTTP/2 connection that this end has shut down.
///
/// The kernel may still hold the end of a response, and its reader sends WINDOW_UPDATE frames. A closed socket
/// would answer those with a reset, and drop the unsent data (RFC 9112 §9.6).
pub async fn linger(stream: &mut (impl AsyncRead + Unpin)) {
    if tokio::time::timeout(LINGER, tokio::io::copy(stream, &mut tokio::io::sink())).await.is_err() {
        tracing::debug!("the other end did not close a finished connection");
    }
}

fn http1_builder(has_large_heads: bool) -> http1::Builder {
    let mut builder = http1::Builder::new();
    // The worker's sweep enforces timeouts (see `guard.rs`).
    builder.header_read_timeout(None).max_buf_size(MAX_HEAD_BYTES).pipeline_flush(false);
    if has_large_heads {
        builder.max_headers(MAX_HEADER_FIELDS);
    }
    builder
}

/// Sets limits against known HTTP/2 denial-of-service attacks: many streams, rapid reset (CVE-2023-44487),
/// endless header lists and silent peers.
fn http2_builder() -> http2::Builder<LocalExecutor> {
    let mut builder = http2::Builder::new(LocalExecutor);
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .max_pending_accept_reset_streams(20)
        .max_local_error_reset_streams(256)
        .max_header_list_size(MAX_HEAD_BYTES as u32)
        .initial_stream_window_size(stream_window(STREAM_WINDOW))
        .initial_connection_window_size(connection_window(UNREAD_UPLOADS_MAX * STREAM_WINDOW))
        .max_send_buf_size(256 * 1024)
        .keep_alive_interval(Duration::from_secs(30))
        .keep_alive_timeout(Duration::from_secs(20));

    builder
}

/// Streams stay on their worker's thread.
#[derive(Clone, Copy, Debug)]
pub struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        let mut future = Box::pin(future);
        tokio::task::spawn_local(poll_fn(move |cx| tick::with_one_reading(|| future.as_mut().poll(cx))));
    }
}
