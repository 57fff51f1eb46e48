//! Concrete body types for proxied requests and responses. Frames are handed on one at a time, so
//! that each side's flow control reaches the other, unless the route buffers them (`buffer/`).

pub use super::active::Active;
use super::buffer::response::ReadAhead;
use super::headers;
use super::received::{Received, poll_http2};
use crate::account::ClientDelay;
use crate::account::response::OpenCall;
use crate::cache::InMemory;
use crate::hop::{Raw, Stream};
use crate::long_responses::Progress;
use crate::routing::compress::Gzip;
use crate::routing::forward_auth;
use crate::stats::{ServiceCounters, count};
use crate::tick;
use crate::upstream::backend::Lease;
use crate::upstream::idle_timeout::IdleTimeout;
use crate::upstream::{h2c, http1};
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use nodectl_base::errors;
use nodectl_model::routes::grpc;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

/// Bytes of a request body buffered for a retry. A hop's owner reads nothing before its gate admits the
/// request, so at most the stream's window, the chunk that overran it and the next chunk can have been sent
/// before a refusal.
const REPLAY_BYTES: usize = crate::hop::STREAM_WINDOW as usize + 2 * super::connection::MAX_HEAD_BYTES;
/// The total for all uploads of a worker. Beyond it, uploads cannot be retried once they have started.
const REPLAY_BYTES_IN_ALL: usize = 32 << 20;

/// Strips proxy-internal fields and identity headers from a trailers frame.
fn passed(frame: Frame<Bytes>) -> Frame<Bytes> {
    match frame.into_trailers() {
        Ok(mut trailers) => {
            headers::remove_ours(&mut trailers);
            headers::remove_identity(&mut trailers);
            Frame::trailers(trailers)
        }
        Err(frame) => frame,
    }
}

/// The reason that an outgoing body ended early.
#[derive(Debug, thiserror::Error)]
pub enum Cut {
    #[error(transparent)]
    Client(#[from] hyper::Error),
    #[error(transparent)]
    App(#[from] http1::Error),
    #[error("the body does not have its announced length")]
    WrongLength,
    #[error("the sender aborted the body before its end")]
    Aborted,
    /// The request is being retried on another backend.
    #[error("another attempt has taken over")]
    Abandoned,
    #[error("the body exceeds the route's max_body")]
    TooLarge,
    #[error("the app sent nothing within the route's idle_timeout")]
    Idle,
    #[error("the instance is stopping")]
    Stopping,
    #[error("the connection broke")]
    Raw(#[from] std::io::Error),
}

/// A client's request body. Shared with the request's task, which can restart it as long as everything read
/// so far is still buffered.
#[derive(Debug)]
pub struct Upload {
    body: RefCell<Received>,
    length: Option<u64>,
    kept: RefCell<ReplayBuffer>,
    /// The current attempt, which alone may read from the body.
    attempt: Cell<u32>,
    /// Index of the next buffered piece to send. After the last piece, reading continues from the body.
    next: Cell<usize>,
    bytes_read: Cell<u64>,
    touched: Cell<bool>,
    ended: Cell<bool>,
    broken: Cell<bool>,
    max_bytes: u64,
    /// The names that only an authenticator may send.
    trusted_headers: Option<Rc<BTreeSet<String>>>,
    too_large: Cell<bool>,
    progress_ms: Cell<u64>,
    client_delay: Rc<ClientDelay>,
    counters: Rc<ServiceCounters>,
}

/// The start of a request body, kept for a retry.
#[derive(Debug)]
struct ReplayBuffer {
    pieces: Vec<Piece>,
    bytes: usize,
    /// Everything read so far is buffered.
    whole: bool,
    in_all: Rc<Cell<usize>>,
}

#[derive(Clone, Debug)]
enum Piece {
    Data(Bytes),
    Trailers(HeaderMap),
}

impl ReplayBuffer {
    fn keep(&mut self, frame: &Frame<Bytes>) {
        if !self.whole {
            return;
        }

        let length = frame.data_ref().map_or(0, Bytes::len);
        if self.bytes + length > REPLAY_BYTES || self.in_all.get() + length > REPLAY_BYTES_IN_ALL {
            self.whole = false;
            return self.forget();
        }

        self.bytes += length;
        self.in_all.set(self.in_all.get() + length);
        if let Some(data) = frame.data_ref() {
            self.pieces.push(Piece::Data(data.clone()));
        } else if let Some(trailers) = frame.trailers_ref() {
            self.pieces.push(Piece::Trailers(trailers.clone()));
        }
    }

    fn forget(&mut self) {
        self.in_all.set(self.in_all.get() - self.bytes);
        self.bytes = 0;
        self.pieces = Vec::new();
    }
}

impl Drop for ReplayBuffer {
    fn drop(&mut self) {
        self.forget();
    }
}

impl Upload {
    /// `in_all` counts the bytes buffered by all uploads of the worker.
    pub fn new(body: Received, counters: Rc<ServiceCounters>, in_all: Rc<Cell<usize>>) -> Self {
        let length = body.size_hint().exact();
        let kept = ReplayBuffer { pieces: Vec::new(), bytes: 0, whole: true, in_all };
        Self {
            body: RefCell::new(body),
            length,
            kept: RefCell::new(kept),
            attempt: Cell::new(0),
            next: Cell::new(0),
            bytes_read: Cell::new(0),
            touched: Cell::new(false),
            ended: Cell::new(false),
            broken: Cell::new(false),
            max_bytes: u64::MAX,
            trusted_headers: None,
            too_large: Cell::new(false),
            progress_ms: Cell::new(tick::now_ms()),
            client_delay: Rc::default(),
            counters,
        }
    }

    /// Makes the body fail before it passes on more than `max_bytes`.
    pub fn limited_to(self, max_bytes: Option<u64>) -> Self {
        Self { max_bytes: max_bytes.unwrap_or(u64::MAX), ..self }
    }

    /// Keeps these fields out of the trailers, which some apps merge into the headers.
    pub fn without_claims(self, trusted_headers: Option<Rc<BTreeSet<String>>>) -> Self {
        Self { trusted_headers, ..self }
    }

    pub fn is_too_large(&self) -> bool {
        self.too_large.get()
    }

    /// Restarts the body for a new attempt, and invalidates earlier attempts.
    pub fn begin(self: &Rc<Self>) -> Outgoing {
        self.end_attempt();
        self.next.set(0);
        Outgoing::Upload { upload: Rc::clone(self), attempt: self.attempt.get(), sent: 0 }
    }

    /// Keeps the current attempt from reading more. HTTP/2 sends a body from a task that outlives its request, and
    /// that task could overflow the replay buffer after the decision to retry.
    pub fn end_attempt(&self) {
        self.attempt.set(self.attempt.get() + 1);
    }

    /// The length in bytes, if the client declared it.
    pub fn length(&self) -> Option<u64> {
        self.length
    }

    /// Whether the client aborted the body or framed it wrongly, in which case no backend is at fault.
    pub fn is_broken(&self) -> bool {
        self.broken.get()
    }

    /// Whether any of the body has been read.
    pub fn is_touched(&self) -> bool {
        self.touched.get()
    }

    pub fn client_delay(&self) -> Rc<ClientDelay> {
        Rc::clone(&self.client_delay)
    }

    pub fn bytes_read(&self) -> u64 {
        self.bytes_read.get()
    }

    /// Whether all of the body has been read from the client.
    pub fn is_read(&self) -> bool {
        self.ended.get() || self.body.borrow().is_end_stream()
    }

    /// See [`Received::poll_buffer`].
    pub fn poll_buffer(&self, cx: &mut Context<'_>) -> Poll<Result<bool, Cut>> {
        self.body.borrow_mut().poll_buffer(cx)
    }

    /// See [`Received::drain_when_dropped`].
    pub fn drain_when_dropped(&self) {
        self.body.borrow_mut().drain_when_dropped();
    }

    /// Whether the body can be sent again from its start. After an error, hyper reports a clean end, so a retry
    /// would pass an aborted body off as complete.
    pub fn is_whole(&self) -> bool {
        self.kept.borrow().whole && !self.is_broken()
    }

    /// Stops buffering once a response has arrived, since no retry will follow.
    pub fn settle(&self) {
        let mut kept = self.kept.borrow_mut();
        kept.whole = false;
        // The response may arrive in the middle of a replay; the remaining pieces must still be sent.
        let left = kept.pieces.split_off(self.next.replace(0));
        kept.forget();
        kept.pieces = left;
    }

    /// Milliseconds since the body was last read.
    pub fn quiet_ms(&self) -> u64 {
        tick::now_ms().saturating_sub(self.progress_ms.get())
    }
}

/// The request body sent to a backend.
#[derive(Debug)]
pub enum Outgoing {
    Empty,
    Upload {
        upload: Rc<Upload>,
        attempt: u32,
        sent: u64,
    },
    /// Raw bytes of a tunnelled connection.
    Raw(Raw),
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        let (upload, attempt, sent) = match self.get_mut() {
            Outgoing::Empty => return Poll::Ready(None),
            Outgoing::Raw(raw) => return raw.poll(cx).map(|frame| frame.map(|f| f.map_err(Cut::from))),
            Outgoing::Upload { upload, attempt, sent } => (upload, attempt, sent),
        };
        if *attempt != upload.attempt.get() {
            return Poll::Ready(Some(Err(Cut::Abandoned)));
        }

        let again = upload.kept.borrow().pieces.get(upload.next.get()).cloned();
        if let Some(piece) = again {
            upload.next.set(upload.next.get() + 1);
            return Poll::Ready(Some(Ok(match piece {
                Piece::Data(data) => {
                    *sent += data.len() as u64;
                    Frame::data(data)
                }
                Piece::Trailers(trailers) => Frame::trailers(trailers),
            })));
        }

        let frame = Pin::new(&mut *upload.body.borrow_mut()).poll_frame(cx);
        upload.client_delay.handle_poll(frame.is_pending(), tick::now);
        let mut frame = ready!(frame).map(|frame| frame.map(passed));
        if let Some(trusted) = &upload.trusted_headers
            && let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            forward_auth::remove_trailing_claims(trusted, trailers);
        }
        upload.touched.set(true);
        upload.ended.set(frame.as_ref().is_none_or(|frame| frame.as_ref().is_ok_and(Frame::is_trailers)));
        upload.progress_ms.set(tick::now_ms());
        upload.broken.set(matches!(frame, Some(Err(_))) || upload.is_broken());

        if let Some(Ok(frame)) = &frame {
            let mut kept = upload.kept.borrow_mut();
            kept.keep(frame);
            upload.next.set(kept.pieces.len());
            if let Some(data) = frame.data_ref() {
                *sent += data.len() as u64;
                upload.bytes_read.set(*sent);
                count(&upload.counters.bytes_in, data.len() as u64);
            }

            if *sent > upload.max_bytes {
                upload.too_large.set(true);
                upload.broken.set(true);
                return Poll::Ready(Some(Err(Cut::TooLarge)));
            }
        }

        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Outgoing::Empty => true,
            Outgoing::Raw(_) => false,
            Outgoing::Upload { upload, .. } => {
                upload.next.get() >= upload.kept.borrow().pieces.len() && upload.body.borrow().is_end_stream()
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Outgoing::Empty => SizeHint::with_exact(0),
            Outgoing::Raw(_) => SizeHint::default(),
            Outgoing::Upload { upload, sent, .. } => match upload.length {
                Some(length) => SizeHint::with_exact(length.saturating_sub(*sent)),
                None => SizeHint::default(),
            },
        }
    }
}

/// A backend's response body, with the connection or stream that carries it.
#[derive(Debug)]
pub enum Source {
    /// Returned to the backend's pool if the exchange ends cleanly.
    Here(Box<http1::Connection>),
    Multiplexed {
        body: Incoming,
        /// The reference counts the stream.
        _connection: Rc<h2c::Connection>,
    },
    There {
        /// Data that was read ahead; it is sent first.
        held: VecDeque<Bytes>,
        body: Incoming,
        stream: Stream,
    },
}

impl Source {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        match self {
            Self::Here(connection) => connection.poll_frame(cx).map_err(Cut::from),
            Self::There { held, .. } if !held.is_empty() => {
                Poll::Ready(held.pop_front().map(Frame::data).map(Ok))
            }
            Self::Multiplexed { body, .. } | Self::There { body, .. } => poll_http2(body, cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Here(connection) => connection.is_end_stream(),
            Self::Multiplexed { body, .. } => body.is_end_stream(),
            Self::There { held, body, .. } => held.is_empty() && body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Here(connection) => connection.size_hint(),
            Self::Multiplexed { body, .. } => body.size_hint(),
            Self::There { held, body, .. } => {
                let held = held.iter().map(|data| data.len() as u64).sum::<u64>();
                let left = body.size_hint();
                left.exact().map_or(left, |left| SizeHint::with_exact(held + left))
            }
        }
    }
}

/// A response body on its way to a client, counted for its service and its backend.
#[derive(Debug)]
pub struct Download {
    /// `None` after the end of the body.
    source: Option<(Source, Lease)>,
    progress: Progress,
    counters: Rc<ServiceCounters>,
    pub call: Option<Box<OpenCall>>,
    pub active: Active,
}

impl Download {
    pub fn new(source: Source, lease: Lease, counters: Rc<ServiceCounters>, active: Active) -> Self {
        Self { source: Some((source, lease)), progress: Progress::begin(), counters, call: None, active }
    }

    pub fn record_error(&mut self, error: &dyn std::error::Error) {
        self.active
            .record(|outcome| outcome.cause = Some(format!("incomplete response: {}", errors::chain(error))));
        self.end_call(None);
    }

    fn end_call(&mut self, trailers: Option<&HeaderMap>) {
        if let Some(mut call) = self.call.take() {
            let is_leaving = self.source.as_ref().is_some_and(|(_, lease)| lease.backend().is_leaving());
            call.end(trailers.and_then(grpc::Status::of), is_leaving, &mut self.active);
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        let Some((source, lease)) = &mut self.source else { return Poll::Ready(None) };
        if let Some(call) = &mut self.call {
            call.poll_established(cx);
        }
        let polled =
            if lease.must_end(cx) { Some(Err(Cut::Stopping)) } else { ready!(source.poll_frame(cx)) };
        let frame = match polled {
            Some(Ok(frame)) => {
                self.progress.handle_data(lease.backend());
                frame
            }
            Some(Err(error)) => {
                self.record_error(&error);
                return Poll::Ready(Some(Err(error)));
            }
            None => {
                self.end_call(None);
                self.finish();
                return Poll::Ready(None);
            }
        };

        let Some(data) = frame.data_ref() else {
            self.end_call(frame.trailers_ref());
            return Poll::Ready(Some(Ok(passed(frame))));
        };
        count(&self.counters.bytes_out, data.len() as u64);
        self.active.record(|outcome| outcome.bytes += data.len() as u64);
        if let Some(call) = &mut self.call
            && !data.is_empty()
        {
            call.handle_message();
        }
        // hyper does not poll a body again after its last frame.
        if self.call.is_some() && self.source().is_some_and(Source::is_end_stream) {
            self.end_call(None);
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn source(&self) -> Option<&Source> {
        self.source.as_ref().map(|(source, _)| source)
    }

    fn finish(&mut self) {
        if let Some((Source::Here(connection), lease)) = self.source.take()
            && let Some(connection) = connection.finish()
        {
            lease.backend().give_back(connection);
        }
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if let Some(call) = &mut self.call {
            call.cancel(&mut self.active);
        }
        self.finish();
    }
}

/// The response body sent to a client.
#[derive(Debug)]
pub enum Reply {
    Empty {
        _active: Active,
    },
    /// Written by the proxy itself.
    Page {
        page: Option<Bytes>,
        _active: Active,
    },
    Download(Download),
    /// From a server, for the dashboard's host.
    Relayed {
        body: Incoming,
        _held: (crate::dashboard::Slot, Active),
    },
    Gzip(Box<Gzip>),
    Timed(Box<IdleTimeout>),
    Buffered(ReadAhead),
    InMemory(Box<InMemory>),
    /// Raw bytes of a tunnelled connection, sent to another proxy.
    Raw(Raw),
}

impl Body for Reply {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        match self.get_mut() {
            Reply::Empty { .. } => Poll::Ready(None),
            Reply::Gzip(gzip) => gzip.poll(cx),
            Reply::Relayed { body, .. } => {
                Pin::new(body).poll_frame(cx).map(|frame| frame.map(|f| f.map_err(Cut::from)))
            }
            Reply::Timed(timed) => timed.poll(cx),
            Reply::Buffered(buffered) => buffered.poll(cx),
            Reply::InMemory(body) => body.poll(cx),
            Reply::Raw(raw) => raw.poll(cx).map(|frame| frame.map(|f| f.map_err(Cut::from))),
            Reply::Page { page, .. } => Poll::Ready(page.take().map(|page| Ok(Frame::data(page)))),
            Reply::Download(download) => download.poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Reply::Empty { .. } => true,
            Reply::Raw(_) | Reply::Gzip(_) => false,
            Reply::Timed(timed) => timed.inner.is_end_stream(),
            Reply::Buffered(buffered) => buffered.is_end_stream(),
            Reply::InMemory(body) => body.is_end_stream(),
            Reply::Relayed { body, .. } => body.is_end_stream(),
            Reply::Page { page, .. } => page.is_none(),
            Reply::Download(download) => download.source().is_none_or(Source::is_end_stream),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Reply::Empty { .. } => SizeHint::with_exact(0),
            Reply::Raw(_) | Reply::Gzip(_) => SizeHint::default(),
            Reply::Timed(timed) => timed.inner.size_hint(),
            Reply::Buffered(buffered) => buffered.size_hint(),
            Reply::InMemory(body) => body.size_hint(),
            Reply::Relayed { body, .. } => body.size_hint(),
            Reply::Page { page, .. } => {
                SizeHint::with_exact(page.as_ref().map_or(0, |page| page.len() as u64))
            }
            Reply::Download(download) => download.source().map_or(SizeHint::with_exact(0), Source::size_hint),
        }
    }
}
