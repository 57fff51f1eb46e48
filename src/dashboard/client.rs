//! Typed calls over the viewer's API connection.

use bytes::Bytes;
use nodectl_proto::raw::RawClient;
use prost::Message;
use std::time::Duration;
use tonic::{Status, Streaming};

/// A page opens without the section that did not answer in this time.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A plan or a deploy may have to pull an image.
const WRITE_TIMEOUT: Duration = Duration::from_mins(15);

#[derive(Clone)]
pub(super) struct Client(pub RawClient);

impl Client {
    /// Reads the answering server's own state, which works without a quorum.
    pub async fn read<R: Message + Default>(&self, method: &str, request: impl Message) -> Result<R, Status> {
        decode(self.unary(method, encode(request), true, READ_TIMEOUT).await?)
    }

    pub async fn write<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> Result<R, Status> {
        decode(self.unary(method, encode(request), false, WRITE_TIMEOUT).await?)
    }

    pub async fn stream(&self, method: &str, request: Bytes) -> Result<Streaming<Bytes>, Status> {
        let replies = self.0.call(method, vec![request], true);
        // Opening logs waits for each unreachable node in turn.
        tokio::time::timeout(Duration::from_secs(60), replies).await.unwrap_or_else(|_| Err(timed_out()))
    }

    pub async fn unary(
        &self,
        method: &str,
        request: Bytes,
        is_stale: bool,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        let replies = self.0.call(method, vec![request], is_stale);
        let reply =
            async { replies.await?.message().await?.ok_or_else(|| Status::internal("the reply is missing")) };
        tokio::time::timeout(timeout, reply).await.unwrap_or_else(|_| Err(timed_out()))
    }
}

fn timed_out() -> Status {
    Status::deadline_exceeded("the cluster did not answer in time")
}

pub(super) fn encode(message: impl Message) -> Bytes {
    message.encode_to_vec().into()
}

pub(super) fn decode<R: Message + Default>(encoded: Bytes) -> Result<R, Status> {
    R::decode(encoded).map_err(|error| Status::internal(format!("could not decode the reply: {error}")))
}
