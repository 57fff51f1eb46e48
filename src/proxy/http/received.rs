//! Reads a body from hyper, and requires its real end.
//!
//! hyper ends an HTTP/2 body without an error when the stream is reset with NO_ERROR. RFC 9113 §8.1 allows
//! that code only after END_STREAM, but Node.js and others also send it for a body that they abandon.

use super::body::Cut;
use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// As nginx's `lingering_time`. A client that is still sending then has not begun another request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the next frame of an HTTP/2 body.
pub fn poll_http2(body: &mut Incoming, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
    Poll::Ready(match ready!(Pin::new(&mut *body).poll_frame(cx)) {
        None if !body.is_end_stream() => Some(Err(Cut::Aborted)),
        frame => frame.map(|frame| frame.map_err(Cut::from)),
    })
}

/// The body of a request of any HTTP version.
#[derive(Debug)]
pub struct Received {
    /// `None` only during the drop.
    body: Option<Incoming>,
    is_http2: bool,
    drains_when_dropped: bool,
}

impl Received {
    pub fn new(body: Incoming, version: Version) -> Self {
        Self { body: Some(body), is_http2: version == Version::HTTP_2, drains_when_dropped: false }
    }

    /// Has the rest read and discarded if the app stops reading, so that an HTTP/1 connection stays usable.
    pub fn drain_when_dropped(&mut self) {
        self.drains_when_dropped = true;
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        match (self.is_http2, &mut self.body) {
            (true, Some(body)) => poll_http2(body, cx),
            (false, Some(body)) => Pin::new(body).poll_frame(cx).map_err(Cut::from),
            (_, None) => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        // Outside a runtime the process is ending anyway.
        if self.drains_when_dropped
            && let Some(mut body) = self.body.take().filter(|body| !body.is_end_stream())
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                let drain = async { while let Some(Ok(_)) = body.frame().await {} };
                let _ = tokio::time::timeout(DRAIN_TIMEOUT, drain).await;
            });
        }
    }
}
