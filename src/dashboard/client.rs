//! Typed calls over the viewer's API connection.

use crate::remarks;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::Map;
use nodectl_proto::raw::RawClient;
use nodectl_proto::rpc::{self, Method, Stream};
use nodectl_proto::{policy, v1};
use prost::Message;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tonic::{Status, Streaming};

/// A page opens without the section that did not answer in this time.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// A plan or a deploy may have to pull an image.
const WRITE_TIMEOUT: Duration = Duration::from_mins(15);

pub(super) type Replies<R> = Map<Streaming<Bytes>, fn(Result<Bytes, Status>) -> Result<R, Status>>;

/// The error of a confirmation whose plan is not the present one.
const PLAN_CHANGED: &str = "The plan has changed, so nothing was done. Check it, and confirm again.";

#[derive(Clone)]
pub(super) struct Client {
    raw: RawClient,
    /// Set while an action runs.
    action: Option<Arc<Mutex<Record>>>,
}

/// The treatment of an action's first change.
#[derive(Clone, Default)]
pub(super) enum Intent {
    #[default]
    Change,
    /// It is only tried, and then fails, which ends the action.
    DryRun,
    /// It is made if its plan still has this fingerprint.
    Confirm(String),
}

/// The changes of one action so far.
#[derive(Default)]
struct Record {
    intent: Intent,
    dry_run: Option<v1::DryRun>,
    remarks: Vec<String>,
}

impl Client {
    pub fn new(raw: RawClient) -> Self {
        Self { raw, action: None }
    }

    /// A client for one action.
    pub fn for_action(&self, intent: Intent) -> Self {
        Self {
            raw: self.raw.clone(),
            action: Some(Arc::new(Mutex::new(Record { intent, ..Record::default() }))),
        }
    }

    /// The plan of an action with [`Intent::DryRun`], if it got as far as a change.
    pub fn dry_run(&self) -> Option<v1::DryRun> {
        self.record()?.dry_run.clone()
    }

    /// The warnings and notes in the replies to the action's changes.
    pub fn remarks(&self) -> Vec<String> {
        self.record().map(|record| record.remarks.clone()).unwrap_or_default()
    }

    fn record(&self) -> Option<MutexGuard<'_, Record>> {
        Some(self.action.as_ref()?.lock().expect("no panic while it is held"))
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

    async fn write_encoded(&self, method: &str, request: Bytes) -> Result<Bytes, Status> {
        if policy::find_path(method).is_some_and(|known| matches!(known.access, policy::Access::Read(_))) {
            return self.unary(method, request, false, WRITE_TIMEOUT).await;
        }

        let intent = self.record().map(|record| record.intent.clone()).unwrap_or_default();
        match intent {
            Intent::Change => {}
            Intent::DryRun => {
                let dry_run = self.request_dry_run(method, request).await?;
                if let Some(mut record) = self.record() {
                    record.remarks = remarks::find(method, &dry_run.reply);
                    record.dry_run = Some(dry_run);
                }
                return Err(Status::cancelled("this was a dry run"));
            }
            Intent::Confirm(shown) => {
                if self.request_dry_run(method, request.clone()).await?.fingerprint != shown {
                    return Err(Status::failed_precondition(PLAN_CHANGED));
                }
            }
        }

        let reply = self.unary(method, request, false, WRITE_TIMEOUT).await?;
        if let Some(mut record) = self.record() {
            record.intent = Intent::Change;
            record.remarks.extend(remarks::find(method, &reply));
        }
        Ok(reply)
    }

    async fn request_dry_run(&self, method: &str, request: Bytes) -> Result<v1::DryRun, Status> {
        let request = encode(v1::DryRunRequest { method: method.to_owned(), request });
        decode(self.unary(rpc::dry_runs::SHOW.name, request, false, WRITE_TIMEOUT).await?)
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
