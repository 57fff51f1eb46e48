//! One code path for all unary RPCs, at both ends.
//!
//! tonic instantiates its transport for each pair of message types. `build.rs` rewrites the generated
//! unary methods to call [`serve`] and [`call`] instead, which know no message type. Only the conversions
//! of [`RequestMessage`] and [`ReplyMessage`] exist for each message, and only in this crate.

use crate::raw::RawCodec;
use bytes::Bytes;
use std::convert::Infallible;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{Codec, EnabledCompressionEncodings, EncodeBuf, Encoder};
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError};
use tonic::{Request, Response, Status};

/// The settings of a generated server, in the order that tonic takes them.
pub(crate) struct Limits {
    pub compression: (EnabledCompressionEncodings, EnabledCompressionEncodings),
    pub message_bytes: (Option<usize>, Option<usize>),
}

pub(crate) type Handler = Box<dyn FnOnce(Request<Bytes>) -> BoxFuture<Response<Outgoing>, Status> + Send>;

/// Answers one request with `handler`.
#[inline(never)]
pub(crate) fn serve<B>(
    limits: Limits,
    request: http::Request<B>,
    handler: Handler,
) -> BoxFuture<http::Response<Body>, Infallible>
where
    B: HttpBody + Send + 'static,
    B::Error: Into<StdError> + Send,
{
    Box::pin(async move {
        let mut server = tonic::server::Grpc::new(UnaryCodec)
            .apply_compression_config(limits.compression.0, limits.compression.1)
            .apply_max_message_size_config(limits.message_bytes.0, limits.message_bytes.1);
        Ok(server.unary(Once(Some(handler)), request).await)
    })
}

/// Sends one request to `path`, such as `/nodectl.v1.Apps/List`.
pub(crate) async fn call<T>(
    client: &mut tonic::client::Grpc<T>,
    path: &'static str,
    mut request: Request<Outgoing>,
) -> Result<Response<Bytes>, Status>
where
    T: GrpcService<Body>,
    T::Error: Into<StdError>,
    T::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
    <T::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
{
    client.ready().await.map_err(|error| not_ready(error.into()))?;

    let (service, method) = path[1..].split_once('/').expect("build.rs writes /service/method");
    request.extensions_mut().insert(tonic::GrpcMethod::new(service, method));
    client.unary(request, http::uri::PathAndQuery::from_static(path), UnaryCodec).await
}

fn not_ready(error: StdError) -> Status {
    Status::unknown(format!("Service was not ready: {error}"))
}

/// A message of any type. It is encoded straight into tonic's buffer, so no further copy of a secret is made.
pub(crate) struct Outgoing(Box<dyn Encode>);

trait Encode: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: prost::Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode_raw(buffer);
    }
}

pub(crate) trait RequestMessage: Sized {
    fn from_wire(request: Request<Bytes>) -> Result<Request<Self>, Status>;
    fn to_wire(request: Request<Self>) -> Request<Outgoing>;
}

pub(crate) trait ReplyMessage: Sized {
    fn from_wire(reply: Result<Response<Bytes>, Status>) -> Result<Response<Self>, Status>;
    fn to_wire(reply: Result<Response<Self>, Status>) -> Result<Response<Outgoing>, Status>;
}

/// Macros, not generic functions: those would be compiled again in each crate that calls them.
macro_rules! request_message {
    ($name:ident) => {
        impl RequestMessage for crate::v1::$name {
            #[inline(never)]
            fn from_wire(mut request: Request<Bytes>) -> Result<Request<Self>, Status> {
                let message = decode(request.get_mut())?;
                Ok(request.map(|_| message))
            }

            #[inline(never)]
            fn to_wire(request: Request<Self>) -> Request<Outgoing> {
                request.map(|message| Outgoing(Box::new(message)))
            }
        }
    };
}

macro_rules! reply_message {
    ($name:ident) => {
        impl ReplyMessage for crate::v1::$name {
            #[inline(never)]
            fn from_wire(reply: Result<Response<Bytes>, Status>) -> Result<Response<Self>, Status> {
                let mut reply = reply?;
                let message = decode(reply.get_mut())?;
                Ok(reply.map(|_| message))
            }

            #[inline(never)]
            fn to_wire(reply: Result<Response<Self>, Status>) -> Result<Response<Outgoing>, Status> {
                Ok(reply?.map(|message| Outgoing(Box::new(message))))
            }
        }
    };
}

include!(concat!(env!("OUT_DIR"), "/unary_messages.rs"));

/// `Internal` is the code that tonic's own codec gives an undecodable message.
fn decode<M: prost::Message + Default>(bytes: &mut Bytes) -> Result<M, Status> {
    M::decode(std::mem::take(bytes)).map_err(|error| Status::internal(error.to_string()))
}

struct Once(Option<Handler>);

impl tonic::server::UnaryService<Bytes> for Once {
    type Response = Outgoing;
    type Future = BoxFuture<Response<Outgoing>, Status>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0.take().expect("tonic calls a unary service once")(request)
    }
}

struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = Outgoing;
    type Decode = Bytes;
    type Encoder = UnaryCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> UnaryCodec {
        UnaryCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for UnaryCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, message: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.0.encode_into(buffer);
        Ok(())
    }
}
