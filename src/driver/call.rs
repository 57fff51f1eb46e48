//! The driver's unary calls, over the frontend's connection.

use crate::{Driver, Error, Frontend};
use nodectl_proto::raw::RawClient;
use nodectl_proto::rpc::Method;
use prost::Message;
use prost::bytes::Bytes;
use std::time::Duration;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// Lets the transport or the server report a deadline first, since they know more.
const DEADLINE_GRACE: Duration = Duration::from_secs(1);

impl<F: Frontend> Driver<F> {
    pub(crate) async fn call<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        message: &Q,
        metadata: MetadataMap,
        timeout: Duration,
    ) -> Result<R, F::Error> {
        let api = self.frontend.connect().await?;
        let reply = unary(api, method.name, message.encode_to_vec(), metadata, timeout).await;
        reply.and_then(decode).map_err(|status| self.fail(Error::Call(status)))
    }
}

pub(crate) async fn unary(
    api: RawClient,
    method: &str,
    message: Vec<u8>,
    metadata: MetadataMap,
    timeout: Duration,
) -> Result<Bytes, Status> {
    let mut head = tonic::Request::from_parts(metadata, Default::default(), ());
    head.set_timeout(timeout);
    let headers = head.into_parts().0.into_headers();
    let api = RawClient::new(move |mut request| {
        request.headers_mut().extend(headers.clone());
        tower::Service::call(&mut api.clone(), request)
    });

    let replies = api.call(method, vec![message.into()], false);
    let reply =
        async { replies.await?.message().await?.ok_or_else(|| Status::internal("the reply is missing")) };
    match tokio::time::timeout(timeout + DEADLINE_GRACE, reply).await {
        Ok(reply) => reply,
        Err(_) => Err(Status::deadline_exceeded("the cluster did not answer in time")),
    }
}

pub(crate) fn decode<R: Message + Default>(encoded: Bytes) -> Result<R, Status> {
    R::decode(encoded).map_err(|error| Status::internal(format!("could not decode the reply: {error}")))
}
