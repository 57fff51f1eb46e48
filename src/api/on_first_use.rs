//! A gRPC service that is built by its first request, so that it costs no memory until then.

use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use tonic::server::NamedService;
use tower::util::Oneshot;
use tower::{Service, ServiceExt};

#[derive(Clone)]
pub(crate) struct OnFirstUse<S> {
    build: fn() -> S,
    built: Arc<OnceLock<S>>,
}

impl<S> OnFirstUse<S> {
    pub fn new(build: fn() -> S) -> Self {
        Self { build, built: Arc::new(OnceLock::new()) }
    }
}

impl<S: NamedService> NamedService for OnFirstUse<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for OnFirstUse<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        self.built.get_or_init(self.build).clone().oneshot(request)
    }
}
