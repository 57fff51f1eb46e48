//! Reads a response's body into the cache before its client gets it, so that a slow client delays no other.

use super::Miss;
use super::entry::{Entry, Head};
use super::store::{Charged, Key, STORE, TenantEntries};
use crate::http::body::{Cut, Reply};
use crate::tick;
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Response};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// RFC 9211.
pub const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// Larger than nearly every script and picture, and an eighth of the cache.
const BODY_BYTES_MAX: usize = 8 << 20;
/// A body that takes longer is streamed instead.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Keeps the work on one frame short, such as its encryption.
const FRAME_BYTES_MAX: usize = 512 << 10;

/// A response that may be stored.
#[derive(Debug)]
pub struct Fill {
    pub(super) entries: Arc<TenantEntries>,
    pub(super) key: Key,
    pub(super) head: Head,
}

/// Stores an instance's response if there is a `fill`, and says in `Cache-Status` what became of it.
pub async fn handle_response(
    response: Response<Reply>,
    miss: Option<Miss>,
    fill: Option<Box<Fill>>,
) -> Response<Reply> {
    let (mut parts, mut body) = response.into_parts();
    let was_stale = miss.as_ref().is_some_and(|miss| miss.stale.is_some());
    let is_miss = miss.is_some() || fill.is_some();

    let mut is_stored = false;
    if let Some(fill) = fill {
        let read = read(&mut body).await;
        if read.is_complete {
            let Fill { entries, key, head } = *fill;
            let entry = Arc::new(Entry::new(head, read.data.clone(), tick::now()));
            STORE.insert(&entries, key, &entry);
            entry.request_encodings();
            is_stored = true;
        }
        body = InMemory::before(read.data, read.next, body);
    }

    let status = match (was_stale, is_stored) {
        _ if !is_miss => "nodectl; fwd=bypass",
        (true, true) => "nodectl; fwd=stale; stored",
        (true, false) => "nodectl; fwd=stale",
        (false, true) => "nodectl; fwd=miss; stored",
        (false, false) => "nodectl; fwd=miss",
    };
    parts.headers.append(CACHE_STATUS, HeaderValue::from_static(status));
    Response::from_parts(parts, body)
}

type Polled = Result<Frame<Bytes>, Cut>;

/// The start of a body, or all of it.
struct Read {
    data: Bytes,
    /// The frame or the error at which reading stopped.
    next: Option<Polled>,
    is_complete: bool,
}

async fn read(body: &mut Reply) -> Read {
    let deadline = Instant::now() + READ_TIMEOUT;
    let announced = usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX);
    let mut data = Charged::new();
    let mut next = None;
    let mut is_complete = false;

    if announced <= BODY_BYTES_MAX && data.reserve(announced) {
        while let Ok(polled) = timeout_at(deadline, body.frame()).await {
            let more = polled.as_ref().and_then(|polled| polled.as_ref().ok()?.data_ref());
            if !more.is_some_and(|more| data.append(more, BODY_BYTES_MAX)) {
                is_complete = polled.is_none();
                next = polled;
                break;
            }
        }
    }
    Read { data: data.freeze(), next, is_complete }
}

/// A body whose start, or all of it, is in memory.
#[derive(Debug)]
pub struct InMemory {
    data: Bytes,
    next: Option<Polled>,
    /// Also keeps the request in flight.
    rest: Reply,
}

impl InMemory {
    pub(super) fn before(data: Bytes, next: Option<Polled>, rest: Reply) -> Reply {
        Reply::InMemory(Box::new(Self { data, next, rest }))
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Polled>> {
        if !self.data.is_empty() {
            let piece = self.data.split_to(self.data.len().min(FRAME_BYTES_MAX));
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        match self.next.take() {
            Some(next) => Poll::Ready(Some(next)),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    pub fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.next.is_none() && self.rest.is_end_stream()
    }

    pub fn size_hint(&self) -> SizeHint {
        match self.rest.size_hint().exact() {
            Some(rest) if self.next.is_none() => SizeHint::with_exact(self.data.len() as u64 + rest),
            _ => SizeHint::default(),
        }
    }
}
