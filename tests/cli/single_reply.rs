//! A gRPC service that answers all its methods with one function, for services of which the tests need only one.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::server::NamedService;

/// tonic needs a type for each service's name, so a service is an index into this list.
const NAMES: [&str; 6] = [
    "nodectl.v1.VolumeLifecycle",
    "nodectl.v1.Operations",
    "nodectl.v1.Registry",
    "nodectl.v1.Logs",
    "nodectl.v1.Dns",
    "nodectl.v1.NodeMaintenance",
];
pub const VOLUME_LIFECYCLE: usize = 0;
pub const OPERATIONS: usize = 1;
pub const REGISTRY: usize = 2;
pub const LOGS: usize = 3;
pub const DNS: usize = 4;
pub const NODE_MAINTENANCE: usize = 5;

/// A flag for compression, and the message's length.
const FRAME_HEADER_BYTES: usize = 5;

#[derive(Clone)]
pub struct SingleReply<const SERVICE: usize>(Arc<dyn Fn(Bytes) -> Vec<u8> + Send + Sync>);

impl<const SERVICE: usize> SingleReply<SERVICE> {
    /// `()` stands for any request, and for an empty reply.
    pub fn new<Q, A>(answer: impl Fn(Q) -> A + Send + Sync + 'static) -> Self
    where
        Q: prost::Message + Default,
        A: prost::Message,
    {
        Self(Arc::new(move |request| answer(Q::decode(request).expect("a valid request")).encode_to_vec()))
    }
}

impl<const SERVICE: usize> NamedService for SingleReply<SERVICE> {
    const NAME: &'static str = NAMES[SERVICE];
}

impl<const SERVICE: usize> tower::Service<Request<Body>> for SingleReply<SERVICE> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let answer = self.0.clone();
        Box::pin(async move {
            let frame = request.into_body().collect().await.expect("a whole request").to_bytes();
            let reply = answer(frame.slice(FRAME_HEADER_BYTES..));

            let length = u32::try_from(reply.len()).expect("a short reply").to_be_bytes();
            let frame = Full::new(Bytes::from([&[0][..], &length, &reply].concat()));
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            let body = Body::new(frame.with_trailers(ready(Some(Ok(trailers)))));
            Ok(Response::builder()
                .header("content-type", "application/grpc")
                .body(body)
                .expect("a valid header"))
        })
    }
}
