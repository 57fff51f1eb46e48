//! HTTP/2 without TLS to an app on this node, as gRPC servers speak it. Requests share connections.

use crate::hop::STREAM_WINDOW;
use crate::http::body::{Outgoing, Source};
use crate::http::connection::LocalExecutor;
use crate::http::pages::Problem;
use crate::stats::count;
use crate::tick;
use crate::upstream::backend::{Backend, Lease};
use crate::upstream::exchange::{By, Failure, UpstreamRequest, UpstreamResponse, connect_failed, in_time};
use crate::worker::Worker;
use http::header::{CONNECTION, HOST};
use http::{Request, Uri, Version};
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use nodectl_base::errors;
use nodectl_base::http2::{JoinedFrames, connection_window, stream_window};
use std::cell::{Cell, RefCell};
use std::error::Error;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

/// The lowest stream limit that RFC 9113 §6.5.2 recommends to servers. Beyond it another connection is opened.
const MAX_STREAMS: u32 = 100;
const MAX_RESPONSE_HEAD_BYTES: u32 = 256 * 1024;
/// Below the keep-alive timeouts of common servers, not all of which announce their close with GOAWAY.
const IDLE_MS: u64 = 1_500;

/// One worker's connections to one backend.
#[derive(Debug, Default)]
pub struct Pool {
    connections: RefCell<Vec<Rc<Connection>>>,
    connecting: tokio::sync::Mutex<()>,
}

/// Each open stream holds one reference, and the pool another.
#[derive(Debug)]
pub struct Connection {
    sender: SendRequest<Outgoing>,
    has_answered: Cell<bool>,
    used_ms: Cell<u64>,
}

impl Pool {
    /// Lets each connection close after its last stream.
    pub fn clear(&self) {
        self.connections.borrow_mut().clear();
    }

    /// Drops connections that are closed or idle.
    pub fn sweep(&self, now_ms: u64) {
        self.connections.borrow_mut().retain(|connection| {
            if Rc::strong_count(connection) > 1 {
                connection.used_ms.set(now_ms);
            }
            !connection.sender.is_closed() && now_ms - connection.used_ms.get() < IDLE_MS
        });
    }

    async fn get(
        &self,
        backend: &Backend,
        port: Option<u16>,
        timeout: Duration,
    ) -> io::Result<Rc<Connection>> {
        if let Some(connection) = self.with_capacity() {
            return Ok(connection);
        }

        let _turn = tokio::time::timeout(timeout, self.connecting.lock()).await?;
        if let Some(connection) = self.with_capacity() {
            return Ok(connection);
        }

        let stream = backend.connect_port(port, timeout, true).await?;
        let (sender, driver) = Builder::new(LocalExecutor)
            .initial_stream_window_size(stream_window(STREAM_WINDOW))
            // Enough for all streams, so that one slow client cannot stall the others.
            .initial_connection_window_size(connection_window(MAX_STREAMS * STREAM_WINDOW))
            .max_send_buf_size(STREAM_WINDOW as usize)
            .max_header_list_size(MAX_RESPONSE_HEAD_BYTES)
            .handshake(TokioIo::new(JoinedFrames::client(stream)))
            .await
            .map_err(io::Error::other)?;

        // Its errors reach the open streams.
        tokio::task::spawn_local(driver);
        let connection = Rc::new(Connection {
            sender,
            has_answered: Cell::new(false),
            used_ms: Cell::new(tick::now_ms()),
        });
        self.connections.borrow_mut().push(Rc::clone(&connection));

        Ok(connection)
    }

    fn with_capacity(&self) -> Option<Rc<Connection>> {
        let is_usable =
            |c: &&Rc<Connection>| Rc::strong_count(c) <= MAX_STREAMS as usize && !c.sender.is_closed();
        self.connections.borrow().iter().find(is_usable).cloned().inspect(|c| c.used_ms.set(tick::now_ms()))
    }

    fn retire(&self, connection: &Rc<Connection>) {
        self.connections.borrow_mut().retain(|other| !Rc::ptr_eq(other, connection));
    }
}

/// Makes one attempt at an instance of this node.
///
/// # Errors
/// The app did not respond.
pub async fn attempt(
    worker: &Worker,
    lease: Lease,
    upstream_request: &UpstreamRequest,
) -> Result<UpstreamResponse, Failure> {
    let backend = Rc::clone(lease.backend());
    let port = upstream_request.settings.port;
    let unshared = Pool::default();
    let pool = if port.is_some() { &unshared } else { &backend.h2c };
    let connection = pool.get(&backend, port, upstream_request.connect_timeout(worker)).await;
    let connection =
        connection.map_err(|error| connect_failed(worker, &backend, upstream_request, &error))?;

    // The gate may have closed while the connection was made.
    if !backend.is_open() {
        return Err(Failure::NotSent(Problem::NothingReady));
    }

    let uses_tls = backend.outside.as_ref().is_some_and(|server| server.uses_tls());
    let request = request(upstream_request, if uses_tls { "https" } else { "http" })
        .map_err(|_| Failure::Final(Problem::Malformed("its target or host is not valid in HTTP/2")))?;
    count(&backend.requests, 1);

    let mut sender = connection.sender.clone();
    let mut error = match in_time(
        pin!(sender.try_send_request(request)),
        upstream_request.timeout(worker),
        upstream_request.upload.as_deref(),
    )
    .await
    {
        None => return Err(Failure::Final(Problem::TimedOut)),
        Some(Ok(response)) => {
            backend.answered();
            backend.load.record_local_response();
            connection.has_answered.set(true);
            return Ok(UpstreamResponse::new(
                response.map(|body| Source::Multiplexed { body, _connection: connection }),
                lease,
                None,
            ));
        }
        Some(Err(error)) => error,
    };

    let hint = if connection.has_answered.get() { "" } else { " (does the app speak h2c?)" };
    upstream_request.record_cause(format!("HTTP/2 request failed: {}{hint}", errors::chain(error.error())));
    let is_unsent = error.take_message().is_some();
    let cause = error.error().source().and_then(|source| source.downcast_ref::<h2::Error>());

    // RFC 9113 §8.7: in these two cases the app has not processed the request.
    let is_unprocessed = cause.is_some_and(|cause| {
        cause.reason() == Some(h2::Reason::REFUSED_STREAM)
            || (cause.is_go_away() && cause.is_remote() && cause.reason() == Some(h2::Reason::NO_ERROR))
    });
    if is_unsent || is_unprocessed {
        backend.h2c.retire(&connection);
        return Err(Failure::Closed);
    }
    if cause.is_some_and(h2::Error::is_reset) {
        return Err(Failure::Broken(By::App));
    }

    backend.h2c.retire(&connection);
    Err(Failure::Broken(if connection.has_answered.get() { By::PooledConnection } else { By::App }))
}

fn request(upstream_request: &UpstreamRequest, scheme: &str) -> Result<Request<Outgoing>, http::Error> {
    let mut headers = upstream_request.all_headers();
    headers.remove(CONNECTION);

    let host = headers.remove(HOST).filter(|host| !host.is_empty());
    let uri = Uri::builder()
        .scheme(scheme)
        .authority(host.as_ref().map_or(&b"localhost"[..], |host| host.as_bytes()))
        .path_and_query(upstream_request.uri.path_and_query().map_or("/", |target| target.as_str()))
        .build()?;
    let mut request = Request::builder()
        .method(&upstream_request.method)
        .uri(uri)
        .version(Version::HTTP_2)
        .body(upstream_request.body())?;
    *request.headers_mut() = headers;

    Ok(request)
}
