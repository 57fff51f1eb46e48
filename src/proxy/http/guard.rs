//! Wraps a client socket for hyper: validates HTTP/1 framing (`framing.rs`) and records activity so
//! that the worker's sweep can close slow clients. Sweeping ten times a second is cheaper than a
//! hyper timer per request and also detects stalled writes.
//!
//! A violation never reaches hyper. The offending byte is replaced by NUL, which hyper rejects in any head or
//! chunk size with 400 and a close. An end-of-head marker follows, because hyper would otherwise not parse a
//! head that arrived in parts, and nothing more is read. Then, as whenever a connection ends mid-request, the
//! socket is drained briefly before it is closed: closing with unread bytes would reset the connection and
//! could discard the response.

use super::framing::{Position, Scanner};
use super::send;
use crate::cache::{BodyFile, FILE_BYTES_MIN};
use crate::{stream, tick};
use futures_util::FutureExt;
use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

const LINGER: Duration = Duration::from_secs(1);
/// Copying this much costs less than writev(2), which passes through the kernel's file layer as send(2) does not.
const JOINED_WRITE_BYTES: usize = 4096;

/// The activity of a client connection. Used by one thread; the fields are atomic only because hyper requires
/// upgradable connections to be `Send`.
#[derive(Debug, Default)]
pub struct Watched {
    phase: AtomicU8,
    /// When the phase began, or the wait in it (see `proxy/tick.rs`).
    since_ms: AtomicU64,
    /// When a write began to wait for the client; 0 while none does.
    write_waits_since_ms: AtomicU64,
    /// Requests in flight.
    active: AtomicU64,
    /// Requests that hyper has handed over.
    requests: AtomicU64,
    /// The number of the request whose body broke the framing; 0 = none.
    broken_body: AtomicU64,
    /// Bytes are no longer HTTP/1: after an upgrade.
    raw: AtomicBool,
    /// A request is queued with its body unread, so a disconnect would otherwise go unnoticed.
    may_leave: AtomicBool,
    /// hyper's last read had to wait, so it has used all input but the start of a head or of a chunk.
    is_starved: AtomicBool,
    /// hyper has written since its last complete flush.
    is_writing: AtomicBool,
    /// The guard withholds the rest of a head that has too many fields for this hyper connection.
    has_large_head: AtomicBool,
    /// The next write starts a response whose end only the close of the connection marks.
    begins_close_delimited: AtomicBool,
    /// The connection is HTTP/1 without TLS, so a response's bytes reach the socket as they are.
    is_plain: AtomicBool,
    /// The client has asked for the connection to end after the current response.
    is_last_request: AtomicBool,
    /// The file of the last large body from the cache.
    file: Mutex<Weak<BodyFile>>,
}

/// Enables client disconnect detection until it is dropped.
#[derive(Debug)]
pub struct LeavingWatch(Arc<Watched>);

impl Drop for LeavingWatch {
    fn drop(&mut self) {
        self.0.may_leave.store(false, Relaxed);
    }
}

/// The state of a connection, for the sweep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Between,
    Head,
    /// Waiting for request body bytes from the client.
    Body,
    Raw,
}

impl Watched {
    /// A client that has just connected.
    pub fn new() -> Arc<Self> {
        let watched = Self::default();
        watched.since_ms.store(tick::now_ms(), Relaxed);
        Arc::new(watched)
    }

    pub fn phase(&self) -> Phase {
        match self.phase.load(Relaxed) {
            0 => Phase::Between,
            1 => Phase::Head,
            2 => Phase::Body,
            _ => Phase::Raw,
        }
    }

    pub fn in_phase_ms(&self) -> u64 {
        tick::now_ms().saturating_sub(self.since_ms.load(Relaxed))
    }

    pub fn write_waits_ms(&self) -> u64 {
        match self.write_waits_since_ms.load(Relaxed) {
            0 => 0,
            since => tick::now_ms().saturating_sub(since),
        }
    }

    /// Whether the client has only just connected, and its first request is probably on its way.
    pub fn is_opening(&self) -> bool {
        /// Enough for a TLS handshake and a request from the other side of the world.
        const OPENING_MS: u64 = 2000;
        self.requests.load(Relaxed) == 0 && self.phase() != Phase::Raw && self.in_phase_ms() < OPENING_MS
    }

    pub fn is_active(&self) -> bool {
        self.active.load(Relaxed) > 0
    }

    pub fn has_large_head(&self) -> bool {
        self.has_large_head.load(Relaxed)
    }

    /// Whether hyper's HTTP/1 connection holds nothing but the start of the next head, and so can be replaced.
    pub fn is_at_rest(&self) -> bool {
        // The scanner is ahead of hyper by the withheld bytes, which begin inside a head.
        let is_before_body = self.has_large_head() || self.phase() == Phase::Between;
        is_before_body
            && self.is_starved.load(Relaxed)
            && !self.is_writing.load(Relaxed)
            && !self.raw.load(Relaxed)
            && !self.is_active()
    }

    /// Counts a new request and returns its number, starting at 1.
    pub fn request_begins(&self) -> u64 {
        self.active.store(self.active.load(Relaxed) + 1, Relaxed);
        let number = self.requests.load(Relaxed) + 1;
        self.requests.store(number, Relaxed);
        number
    }

    pub fn request_ends(&self) {
        self.active.store(self.active.load(Relaxed).saturating_sub(1), Relaxed);
        if self.phase() == Phase::Between {
            self.since_ms.store(tick::now_ms(), Relaxed);
        }
    }

    /// From now on each flush of an HTTP/1 connection fails if the client has closed it.
    pub fn watch_for_leaving(self: &Arc<Self>) -> LeavingWatch {
        self.may_leave.store(true, Relaxed);
        LeavingWatch(Arc::clone(self))
    }

    /// A client has not stalled while the proxy leaves its request body unread.
    pub fn restart_body_timeout(&self) {
        if self.phase() == Phase::Body {
            self.since_ms.store(tick::now_ms(), Relaxed);
        }
    }

    pub fn broke_body_of(&self, request: u64) -> bool {
        self.broken_body.load(Relaxed) == request
    }

    /// From the next write on, the connection is reset unless hyper completes the response. An HTTP/1.0 client
    /// would take a normal close for the end of the body, also if the app or this process had died.
    pub fn begins_close_delimited_body(&self) {
        self.begins_close_delimited.store(true, Relaxed);
    }

    /// Lets the end of the last response share a packet with the end of the connection.
    pub fn set_last_request(&self, is_last: bool) {
        self.is_last_request.store(is_last, Relaxed);
    }

    /// Has the next body sent from its file, if this connection can do that.
    pub fn offer_file(&self, file: impl FnOnce() -> Option<Arc<BodyFile>>) {
        if self.is_plain.load(Relaxed)
            && let Some(file) = file()
        {
            *self.file.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&file);
        }
    }

    fn offered_file(&self) -> Option<Arc<BodyFile>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner).upgrade()
    }

    /// Whether hyper holds the rest of the last response, and shuts the socket down once that is written.
    fn is_about_to_close(&self) -> bool {
        self.is_last_request.load(Relaxed) && !self.is_active() && !self.raw.load(Relaxed)
    }

    /// From now on the bytes are the upgraded protocol's.
    pub fn becomes_raw(&self) {
        self.raw.store(true, Relaxed);
        self.phase.store(3, Relaxed);
    }

    fn enter(&self, phase: u8) {
        if self.phase.load(Relaxed) != phase {
            self.phase.store(phase, Relaxed);
            self.since_ms.store(tick::now_ms(), Relaxed);
        }
    }

    fn read_something(&self, position: Position) {
        match position {
            Position::Between => self.enter(0),
            // The whole head has one deadline, which a trickle of bytes does not extend.
            Position::Head => self.enter(1),
            Position::Body => {
                self.phase.store(2, Relaxed);
                self.since_ms.store(tick::now_ms(), Relaxed);
            }
        }
    }
}

/// A client's byte stream: TCP, or TLS over it.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send + 'static {
    fn socket(&self) -> &TcpStream;

    /// Whether its bytes go to the socket unchanged.
    fn is_plain(&self) -> bool {
        false
    }

    /// Whether the client chose HTTP/2 in its TLS handshake.
    fn has_chosen_http2(&self) -> bool {
        false
    }
}

impl Transport for TcpStream {
    fn socket(&self) -> &TcpStream {
        self
    }

    fn is_plain(&self) -> bool {
        true
    }
}

impl<T: Transport> Transport for tokio_rustls::server::TlsStream<T> {
    fn socket(&self) -> &TcpStream {
        self.get_ref().0.socket()
    }

    fn has_chosen_http2(&self) -> bool {
        matches!(self.get_ref().1.alpn_protocol(), Some(b"h2"))
    }
}

impl<T: Transport> Transport for Box<T> {
    fn socket(&self) -> &TcpStream {
        T::socket(self)
    }

    fn is_plain(&self) -> bool {
        T::is_plain(self)
    }

    fn has_chosen_http2(&self) -> bool {
        T::has_chosen_http2(self)
    }
}

/// The socket of a client.
#[derive(Debug)]
pub struct Guard<S: Transport> {
    /// Taken only by `drop`.
    stream: Option<S>,
    /// Read before the protocol was known.
    prefix: Vec<u8>,
    /// `None` for HTTP/2, which has its own framing.
    scanner: Option<Scanner>,
    refused: bool,
    /// Bytes that have been scanned, and that hyper reads next.
    scanned: Vec<u8>,
    /// Bytes that follow `scanned` once hyper accepts a large head.
    withheld: Vec<u8>,
    admits_large_heads: bool,
    is_flushing: bool,
    resets_when_dropped: bool,
    watched: Arc<Watched>,
}

impl<S: Transport> Guard<S> {
    pub fn new(stream: S, prefix: Vec<u8>, http1: bool, watched: Arc<Watched>) -> Self {
        let scanner = http1.then(Scanner::default);
        watched.is_plain.store(http1 && stream.is_plain(), Relaxed);
        if !http1 {
            watched.phase.store(0, Relaxed);
        }

        Self {
            stream: Some(stream),
            prefix,
            scanner,
            refused: false,
            scanned: Vec::new(),
            withheld: Vec::new(),
            admits_large_heads: false,
            is_flushing: false,
            resets_when_dropped: false,
            watched,
        }
    }

    /// Releases the head that is being withheld, if any. Returns whether this client has ever sent such a head.
    pub fn admit_large_head(&mut self) -> bool {
        if self.watched.has_large_head.swap(false, Relaxed) {
            self.admits_large_heads = true;
            self.scanned.extend(std::mem::take(&mut self.withheld));
        }
        self.admits_large_heads
    }

    /// Takes back the start of a head that hyper has read. Empty lines before it mean nothing, and would keep
    /// hyper from closing an idle connection.
    pub fn with_unread(mut self, bytes: &[u8]) -> Self {
        self.scanned.splice(..0, bytes.trim_ascii_start().iter().copied());
        self
    }

    /// Ready when a read may return something new, provided that the last one had to wait.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.watched.has_large_head() {
            return Poll::Ready(());
        }
        // The read reports an error.
        self.stream().socket().poll_read_ready(cx).map(drop)
    }

    fn stream(&mut self) -> Pin<&mut S> {
        Pin::new(self.stream.as_mut().expect("only drop takes the stream"))
    }

    fn check(&mut self, buf: &mut ReadBuf<'_>, before: usize) {
        let Some(scanner) = &mut self.scanner else { return };
        if self.watched.raw.load(Relaxed) {
            return;
        }

        let fresh = &mut buf.filled_mut()[before..];
        match scanner.scan(fresh) {
            Ok(()) => self.watched.read_something(scanner.position()),
            Err(violation) => {
                fresh[violation.at] = 0;
                if violation.in_body {
                    self.watched.broken_body.store(scanner.heads(), Relaxed);
                }
                tracing::debug!(why = violation.why, "refused a request");
                self.refused = true;
                buf.set_filled(before + violation.at + 1);
            }
        }

        let large_head_at = scanner.large_head_at().filter(|_| !self.admits_large_heads);
        let escaped = scanner.escape_targets(&buf.filled()[before..]);
        if escaped.is_none() && large_head_at.is_none() && !self.refused {
            return;
        }

        self.scanned = escaped.unwrap_or_else(|| buf.filled()[before..].to_vec());
        if self.refused {
            self.scanned.extend_from_slice(b"\r\n\r\n");
        }
        if let Some(at) = large_head_at {
            self.withheld = self.scanned.split_off(at);
            self.watched.has_large_head.store(true, Relaxed);
        }

        buf.set_filled(before);
        take_into(&mut self.scanned, buf);
    }

    fn poll_checked(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        if self.scanned.is_empty() && self.watched.has_large_head() {
            if !self.watched.raw.load(Relaxed) {
                // No waker is needed: the connection's task looks for this state after each poll.
                return Poll::Pending;
            }
            self.admit_large_head();
        }
        if self.refused || !self.scanned.is_empty() {
            take_into(&mut self.scanned, buf);
            return Poll::Ready(Ok(()));
        }

        if self.prefix.is_empty() {
            ready!(self.stream().poll_read(cx, buf))?;
        } else {
            take_into(&mut self.prefix, buf);
        }

        self.check(buf, before);
        // An empty read would mean the end of the stream.
        if buf.filled().len() == before && self.watched.has_large_head() {
            Poll::Pending
        } else {
            Poll::Ready(Ok(()))
        }
    }
}

impl<S: Transport> AsyncRead for Guard<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = this.poll_checked(cx, buf);
        this.watched.is_starved.store(polled.is_pending(), Relaxed);
        polled
    }
}

impl<S: Transport> AsyncWrite for Guard<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = if this.watched.is_about_to_close() && this.watched.is_plain.load(Relaxed) {
            send::poll_send_more(this.stream().socket(), cx, bytes)
        } else {
            this.stream().poll_write(cx, bytes)
        };
        this.note_write(polled)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if length <= JOINED_WRITE_BYTES {
            let mut joined = [MaybeUninit::uninit(); JOINED_WRITE_BYTES];
            let mut joined = ReadBuf::uninit(&mut joined);
            slices.iter().for_each(|slice| joined.put_slice(slice));
            return self.poll_write(cx, joined.filled());
        }

        let this = self.get_mut();
        if length >= FILE_BYTES_MIN
            && let Some(file) = this.watched.offered_file()
            && let Some(polled) = send::poll_send_file(this.stream().socket(), cx, slices, &file)
        {
            return this.note_write(polled);
        }

        let polled = this.stream().poll_write_vectored(cx, slices);
        this.note_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.watched.may_leave.load(Relaxed) && self.scanner.is_some() && self.has_left() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        // TLS may hold records that the socket has not taken yet.
        let this = self.get_mut();
        let polled = this.stream().poll_flush(cx);
        let was_waiting = std::mem::replace(&mut this.is_flushing, polled.is_pending());
        let polled = if was_waiting || polled.is_pending() { this.note_write(polled) } else { polled };
        this.watched.is_writing.store(polled.is_pending(), Relaxed);
        polled
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if std::mem::take(&mut this.resets_when_dropped) {
            stream::ends_well(this.stream().socket());
        }
        let polled = this.stream().poll_shutdown(cx);
        this.note_write(polled)
    }
}

impl<S: Transport> Guard<S> {
    /// Whether the client has closed its side, even if unread data remains. As in hyper, a client that
    /// half-closes is assumed not to want a response.
    fn has_left(&self) -> bool {
        let ready =
            self.stream.as_ref().and_then(|stream| stream.socket().ready(Interest::READABLE).now_or_never());
        ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()))
    }

    fn note_write<T>(&mut self, polled: Poll<T>) -> Poll<T> {
        if self.watched.begins_close_delimited.load(Relaxed) {
            self.watched.begins_close_delimited.store(false, Relaxed);
            self.resets_when_dropped = true;
            stream::resets_when_dropped(self.stream().socket());
        }

        self.watched.is_writing.store(true, Relaxed);
        let waits = &self.watched.write_waits_since_ms;
        match &polled {
            Poll::Pending if waits.load(Relaxed) == 0 => waits.store(tick::now_ms(), Relaxed),
            Poll::Pending => {}
            Poll::Ready(_) => waits.store(0, Relaxed),
        }
        polled
    }
}

impl<S: Transport> Drop for Guard<S> {
    fn drop(&mut self) {
        // Also applies after a 431, or a response sent before the whole body was read.
        let amid = self.scanner.as_ref().is_some_and(|scanner| scanner.position() != Position::Between);
        let unread =
            self.refused || self.watched.has_large_head() || (amid && self.watched.phase() != Phase::Raw);
        let (true, Some(stream)) = (unread, self.stream.take()) else { return };
        // Outside a runtime the process is ending anyway.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(tokio::time::timeout(LINGER, drain(stream)));
        }
    }
}

/// Moves as many bytes as fit, and frees the buffer once it is empty.
fn take_into(bytes: &mut Vec<u8>, buf: &mut ReadBuf<'_>) {
    let taken = bytes.len().min(buf.remaining());
    buf.put_slice(&bytes[..taken]);
    *bytes = bytes[taken..].to_vec();
}

/// Discards input until the client closes, having received the whole response.
async fn drain(mut stream: impl Transport) {
    let mut sink = [0; 4096];
    // An error ends the drain just as end of stream does.
    while matches!(stream.read(&mut sink).await, Ok(1..)) {}
}
