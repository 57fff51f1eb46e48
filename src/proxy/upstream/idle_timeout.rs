//! Ends a response whose app stops sending.

use crate::http::body::{Cut, Reply};
use bytes::Bytes;
use http_body::{Body, Frame};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Sleep;

/// A body that fails after a pause of `timeout`.
#[derive(Debug)]
pub struct IdleTimeout {
    pub inner: Reply,
    timeout: Duration,
    /// Runs only while the app is awaited, so a slow client does not count.
    timer: Option<Pin<Box<Sleep>>>,
}

impl IdleTimeout {
    pub fn wrap(inner: Reply, timeout: Duration) -> Reply {
        Reply::Timed(Box::new(Self { inner, timeout, timer: None }))
    }

    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Cut>>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            self.timer = None;
            return Poll::Ready(frame);
        }

        ready!(
            self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(self.timeout))).as_mut().poll(cx)
        );
        if let Reply::Download(download) = &mut self.inner {
            download.record_error(&Cut::Idle);
        }

        Poll::Ready(Some(Err(Cut::Idle)))
    }
}
