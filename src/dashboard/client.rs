//! Typed calls over the viewer's API connection, and the driver's frontend.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::Map;
use nodectl_driver::{Answers, Driver, Event, Frontend, Risk};
use nodectl_proto::raw::RawClient;
use nodectl_proto::rpc::{Method, Stream};
use prost::Message;
use std::time::Duration;
use tonic::{Status, Streaming};

/// A page opens without the section that did not answer in this time.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A plan or a deploy may have to pull an image.
const WRITE_TIMEOUT: Duration = Duration::from_mins(15);

pub(super) type Replies<R> = Map<Streaming<Bytes>, fn(Result<Bytes, Status>) -> Result<R, Status>>;

#[derive(Clone)]
pub(super) struct Client {
    raw: RawClient,
}

impl Client {
    pub fn new(raw: RawClient) -> Self {
        Self { raw }
    }

    /// A client whose change is made only if its plan has this fingerprint, unless that is empty.
    pub fn with_plan(&self, fingerprint: &str) -> Self {
        Self::new(self.raw.with_plan(fingerprint))
    }

    pub fn driver(&self) -> Driver<Self> {
        Driver::new(self.clone(), Answers::default())
    }

    /// Reads the answering server's own state, which works without a quorum.
    pub async fn read<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Status> {
        decode(self.unary(method.name, encode(request), true, READ_TIMEOUT).await?)
    }

    pub async fn write<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Status> {
        decode(self.write_encoded(method.name, encode(request)).await?)
    }

    pub async fn write_encoded(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        self.unary(method, request, false, WRITE_TIMEOUT).await
    }

    /// Opens a stream. One that only reads works without a quorum.
    pub async fn stream<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, Stream<R>>,
        request: Q,
    ) -> Result<Replies<R>, Status> {
        let replies = self.raw.call(method.name, vec![encode(request)], true);
        // Opening logs waits for each unreachable node in turn.
        let replies =
            tokio::time::timeout(Duration::from_secs(60), replies).await.map_err(|_| timed_out())?;
        Ok(decode_each(replies?))
    }

    /// Starts a change that reports its progress.
    pub async fn start<Q: Message, R: Message + Default>(
        &self,
        method: Method<Q, Stream<R>>,
        request: Q,
    ) -> Result<Replies<R>, Status> {
        Ok(decode_each(self.raw.call(method.name, vec![encode(request)], false).await?))
    }

    /// A call whose requests arrive while it runs.
    pub async fn exchange<Q: Message + 'static, R: Message + Default>(
        &self,
        method: Method<Stream<Q>, Stream<R>>,
        requests: impl futures_util::Stream<Item = Q> + Send + 'static,
    ) -> Result<Replies<R>, Status> {
        let replies = self.raw.call_streaming(method.name, requests.map(encode).boxed(), false);
        Ok(decode_each(replies.await?))
    }

    /// The untyped call below all unary ones, so that its code exists once.
    pub async fn unary(
        &self,
        method: &str,
        request: Bytes,
        is_stale: bool,
        timeout: Duration,
    ) -> Result<Bytes, Status> {
        let replies = self.raw.call(method, vec![request], is_stale);
        let reply =
            async { replies.await?.message().await?.ok_or_else(|| Status::internal("the reply is missing")) };
        tokio::time::timeout(timeout, reply).await.unwrap_or_else(|_| Err(timed_out()))
    }
}

/// A dialog is one HTTP reply. So it renders the driver's results and not its events, and its boxes give the consents.
impl Frontend for Client {
    type Error = Status;

    fn connect(&self) -> BoxFuture<'_, Result<RawClient, Status>> {
        Box::pin(std::future::ready(Ok(self.raw.clone())))
    }

    fn show(&self, _: Event<'_>) -> Result<(), Status> {
        Ok(())
    }

    fn can_ask(&self) -> bool {
        false
    }

    fn ask(&self, _: &[Risk]) -> Result<bool, Status> {
        Ok(false)
    }

    fn fail(&self, error: nodectl_driver::Error, _: &Answers) -> Status {
        match error {
            nodectl_driver::Error::Call(status) => status,
            other => Status::new(other.code(), other.to_string()),
        }
    }
}

fn decode_each<R: Message + Default>(replies: Streaming<Bytes>) -> Replies<R> {
    let each: fn(Result<Bytes, Status>) -> Result<R, Status> = |reply| decode(reply?);
    replies.map(each)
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
