//! Reads a body from hyper, and requires its real end.
//!
//! hyper ends an HTTP/2 body without an error when the stream is reset with NO_ERROR. RFC 9113 §8.1 allows
//! that code only after END_STREAM, but Node.js and others also send it for a body that they abandon.

use super::body::Cut;
use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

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
    body: Incoming,
    is_http2: bool,
}

impl Received {
    pub fn new(body: Incoming, version: Version) -> Self {
        Self { body, is_http2: version == Version::HTTP_2 }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = Cut;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        if self.is_http2 {
            return poll_http2(&mut self.body, cx);
        }
        Pin::new(&mut self.body).poll_frame(cx).map_err(Cut::from)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
