//! Turns a handler panic into an error for that call, so the node keeps running.

use futures_util::FutureExt;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

#[derive(Clone, Copy, Debug)]
pub(crate) struct CatchLayer;

impl<S> Layer<S> for CatchLayer {
    type Service = Catch<S>;
    fn layer(&self, inner: S) -> Catch<S> {
        Catch { inner }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Catch<S> {
    inner: S,
}

impl<S, R> Service<R> for Catch<S>
where
    S: Service<R, Response = http::Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: R) -> Self::Future {
        // Unwind safety: shared state (the store, the host) is behind poisoning locks or in separate tasks,
        // so a panic leaves it as a cancelled call would.
        let call = AssertUnwindSafe(self.inner.call(request)).catch_unwind();
        Box::pin(async move {
            call.await.unwrap_or_else(|_| {
                tracing::error!("an API call panicked");
                let status =
                    Status::internal("internal error in nodectl: see the node's log, and please report it");
                Ok(status.into_http())
            })
        })
    }
}
