//! A gRPC client for encoded messages: one call path for every method, over any transport.

use crate::policy;
use bytes::{Buf, BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use http::{Request, Response};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tower::ServiceExt;

/// Request metadata that lets a read-only method answer from the server's own state, without a quorum.
pub const STALE_KEY: &str = "nodectl-stale";
/// Request metadata with the tenant of a request whose message names none.
pub const TENANT_KEY: &str = "nodectl-tenant";
/// Response metadata for a login: the addresses of the cluster's servers, separated by commas.
pub const SERVERS_KEY: &str = "nodectl-servers";
/// Request metadata that lets a client repeat a write, and get the first result.
pub const REQUEST_ID_KEY: &str = "nodectl-request-id";
/// Request metadata with the fingerprint of a dry run. The call is refused unless that is still its plan.
pub const PLAN_KEY: &str = "nodectl-plan";
/// Metadata of that refusal, with the fingerprint of the present plan.
pub const PLAN_CHANGED_KEY: &str = "nodectl-plan-changed";

type Exchange = BoxFuture<'static, Result<Response<Body>, Status>>;

#[derive(Clone)]
pub struct RawClient(Arc<dyn Fn(Request<Body>) -> Exchange + Send + Sync>);

impl RawClient {
    /// A client that passes its HTTP requests to `send`.
    pub fn new(send: impl Fn(Request<Body>) -> Exchange + Send + Sync + 'static) -> Self {
        Self(Arc::new(send))
    }

    pub fn from_channel(channel: Channel) -> Self {
        Self::new(move |request| {
            let response = channel.clone().oneshot(request);
            Box::pin(async move { response.await.map_err(|_| Status::unavailable("no server is reachable")) })
        })
    }

    /// A client whose calls act in `tenant`. An empty name leaves the choice to the server.
    pub fn with_tenant(&self, tenant: &str) -> Self {
        if tenant.is_empty() {
            return self.clone();
        }

        let inner = self.clone();
        let tenant = http::HeaderValue::from_bytes(tenant.as_bytes()).ok();
        Self::new(move |mut request| {
            let Some(tenant) = tenant.clone() else {
                return Box::pin(async { Err(Status::invalid_argument("invalid tenant name")) });
            };
            request.headers_mut().insert(TENANT_KEY, tenant);
            (inner.0)(request)
        })
    }

    /// A client whose calls are refused unless their plan has this fingerprint. An empty one confirms nothing.
    pub fn with_plan(&self, fingerprint: &str) -> Self {
        if fingerprint.is_empty() {
            return self.clone();
        }

        let inner = self.clone();
        let fingerprint = http::HeaderValue::from_bytes(fingerprint.as_bytes()).ok();
        Self::new(move |mut request| {
            let Some(fingerprint) = fingerprint.clone() else {
                return Box::pin(async { Err(Status::invalid_argument("invalid fingerprint of a plan")) });
            };
            request.headers_mut().insert(PLAN_KEY, fingerprint);
            (inner.0)(request)
        })
    }

    /// A client whose writes carry the request id in the `headers` of an HTTP request, if it has one. The second
    /// and later writes add their number to it.
    pub fn with_request_id_of(&self, headers: &http::HeaderMap) -> Self {
        let id = headers.get(REQUEST_ID_KEY).or_else(|| headers.get("idempotency-key"));
        let Some(id) = id.filter(|id| !id.is_empty()).cloned() else { return self.clone() };

        let inner = self.clone();
        let writes = AtomicU32::new(0);
        Self::new(move |mut request| {
            if policy::find_path(request.uri().path()).is_some_and(policy::Method::takes_request_id) {
                let suffix = match writes.fetch_add(1, Ordering::Relaxed) {
                    0 => String::new(),
                    number => format!("/{number}"),
                };
                let id = http::HeaderValue::from_bytes(&[id.as_bytes(), suffix.as_bytes()].concat());
                request
                    .headers_mut()
                    .insert(REQUEST_ID_KEY, id.expect("the suffix keeps a header value valid"));
            }
            (inner.0)(request)
        })
    }

    /// Calls `method`, such as `Apps/List`, and returns the encoded replies.
    pub fn call(
        &self,
        method: &str,
        messages: Vec<Bytes>,
        is_stale: bool,
    ) -> BoxFuture<'static, Result<Streaming<Bytes>, Status>> {
        self.call_streaming(method, Box::pin(futures_util::stream::iter(messages)), is_stale)
    }

    /// As [`Self::call`], with messages that arrive during the call.
    pub fn call_streaming(
        &self,
        method: &str,
        messages: BoxStream<'static, Bytes>,
        is_stale: bool,
    ) -> BoxFuture<'static, Result<Streaming<Bytes>, Status>> {
        let path = http::uri::PathAndQuery::try_from(format!("/nodectl.v1.{method}"));
        let mut client =
            tonic::client::Grpc::new(self.clone()).max_decoding_message_size(super::STATUS_BYTES_MAX);
        let mut request = tonic::Request::new(Messages(messages));
        if is_stale {
            request.metadata_mut().insert(STALE_KEY, MetadataValue::from_static("true"));
        }

        Box::pin(async move {
            let path = path.map_err(|_| Status::unimplemented("invalid method name"))?;
            Ok(client.streaming(request, path, RawCodec).await?.into_inner())
        })
    }
}

impl tower::Service<Request<Body>> for RawClient {
    type Response = Response<Body>;
    type Error = Status;
    type Future = Exchange;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Exchange {
        (self.0)(request)
    }
}

/// Hides the lifetime of the boxed stream, which would keep the compiler from proving that a call is `Send`.
struct Messages(BoxStream<'static, Bytes>);

impl futures_util::Stream for Messages {
    type Item = Bytes;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        futures_util::StreamExt::poll_next_unpin(&mut self.0, cx)
    }
}

pub(crate) struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        let length = buffer.remaining();
        Ok(Some(buffer.copy_to_bytes(length)))
    }
}
