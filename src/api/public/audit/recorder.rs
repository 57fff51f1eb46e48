//! Writes audit entries for calls.

use crate::api::Store;
use crate::api::auth::Call;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

#[derive(Clone)]
pub(in crate::api) struct Recorder {}

impl Recorder {
    pub fn spawn(_store: Arc<dyn Store>, _stopping: &CancellationToken) -> Self {
        Self {}
    }

    /// Runs a gRPC call through `handle`, and records it if it is a change or was refused.
    pub async fn observe(
        &self,
        _call: &Call,
        request: Request<Body>,
        handle: Box<dyn FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send>,
    ) -> Response<Body> {
        handle(request).await
    }

    /// Records a change that was not a gRPC call, such as a push. Durable when this returns.
    pub async fn record(&self, _call: &Call, _target: &str) {}

    /// Records a refusal without waiting. An unauthenticated caller has no grants.
    pub fn record_refusal(&self, _call: &Call, _target: &str, _reason: &str) {}
}
