//! The server side of the `Raft` service. Each request carries the recipient's RaftId, and a server
//! with a different store rejects it.

use super::handle::Handle;
use super::network::MESSAGE_BYTES_MAX;
use super::silent_leader;
use super::storage::encryption::SnapshotForm;
use super::storage::snapshot::SnapshotFile;
use super::types::{
    SnapshotMeta, TypeConfig, append_from_wire, log_id_to_wire, optional_log_id, stored_membership_from_wire,
    vote_from_wire, vote_to_wire,
};
use futures_util::{Stream, StreamExt};
use nodectl_base::{background, durable};
use nodectl_proto::v1;
use nodectl_proto::v1::raft_server::{Raft, RaftServer};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{AppendError, TransferLeaderRequest, VoteRequest};
use std::path::Path;
use std::pin::Pin;
use tokio::io::AsyncWriteExt;
use tonic::{Request, Response, Status, Streaming};

/// The service of one server's store.
pub struct Service {
    store: Handle,
}

impl Service {
    pub fn new(store: Handle) -> RaftServer<Self> {
        RaftServer::new(Self { store })
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn check(&self, to: u64) -> Result<(), Status> {
        let ours = self.store.raft_id();
        if to == ours {
            Ok(())
        } else {
            Err(Status::failed_precondition(format!("this is server {ours}, not {to}")))
        }
    }
}

fn malformed(description: impl std::fmt::Display) -> Status {
    Status::invalid_argument(description.to_string())
}

fn ended(error: &Fatal<TypeConfig>) -> Status {
    Status::unavailable(format!("Raft has stopped on this server: {error}"))
}

fn failed<E: std::error::Error>(error: &RaftError<TypeConfig, E>) -> Status {
    Status::unavailable(error.to_string())
}

type Replies = Pin<Box<dyn Stream<Item = Result<v1::AppendReply, Status>> + Send>>;

#[tonic::async_trait]
impl Raft for Service {
    type AppendStream = Replies;

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Result<Response<Replies>, Status> {
        let (broken, raft_id) = (self.store.broken(), self.store.raft_id());
        let contact = self.store.inner.contact.clone();
        // An invalid request ends the stream, as if the connection had broken.
        let requests = request.into_inner().scan((), move |(), message| {
            if message.is_err() {
                broken.notify_one();
            } else {
                contact.heard();
            }
            let request = message.ok().filter(|message| message.to == raft_id).map(append_from_wire);
            let request = request.and_then(|request| {
                request.inspect_err(|error| tracing::warn!(%error, "invalid log entries")).ok()
            });
            std::future::ready(request)
        });

        let responses = self.store.engine().stream_append(requests).map(move |result| match result {
            Ok(Ok(last)) => Ok(reply(v1::append_reply::Result::Matched(v1::Matched {
                last: last.as_ref().map(log_id_to_wire),
            }))),
            Ok(Err(AppendError::Conflict { log_id: at, hint: _ })) => {
                Ok(reply(v1::append_reply::Result::Conflict(log_id_to_wire(&at))))
            }
            Ok(Err(AppendError::HigherVote(vote))) => {
                Ok(reply(v1::append_reply::Result::HigherVote(vote_to_wire(&vote))))
            }
            Err(error) => Err(ended(&error)),
        });

        Ok(Response::new(Box::pin(responses)))
    }

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Result<Response<v1::VoteReply>, Status> {
        let message = request.into_inner();
        self.check(message.to)?;

        let vote = vote_from_wire(message.vote.unwrap_or_default()).map_err(malformed)?;
        let last = optional_log_id(message.last).map_err(malformed)?;
        if let Some(leader) = message.unreachable_leader.filter(|_| message.pre) {
            let leader = vote_from_wire(leader).map_err(malformed)?;
            let granted = silent_leader::agrees(&self.store, &leader, last).await;
            return Ok(Response::new(v1::VoteReply {
                vote: Some(vote_to_wire(&leader)),
                granted,
                last: None,
            }));
        }

        let raft = self.store.engine();
        let mut request = VoteRequest::new(vote, last);
        if message.leadership_transfer {
            // The leader that hands over is that of the term before the candidate's. A later one keeps its lease.
            let followed = raft.metrics().borrow_watched().vote;
            let is_handing_over = followed.leader_id.term + 1 == vote.leader_id.term;
            request.leadership_transfer_from = is_handing_over.then_some(followed);
        }

        let response = if message.pre { raft.pre_vote(request).await } else { raft.vote(request).await };
        let response = response.map_err(|error| failed(&error))?;

        Ok(Response::new(v1::VoteReply {
            vote: Some(vote_to_wire(&response.vote)),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(log_id_to_wire),
        }))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        let mut chunks = request.into_inner();
        let first = chunks.message().await?.ok_or_else(|| malformed("the snapshot is empty"))?;
        let head = first.head.ok_or_else(|| malformed("the snapshot has no head"))?;
        self.check(head.to)?;

        let vote = vote_from_wire(head.vote.unwrap_or_default()).map_err(malformed)?;
        let last_log_id = optional_log_id(head.last).map_err(malformed)?;
        let last_membership =
            stored_membership_from_wire(head.membership.unwrap_or_default()).map_err(malformed)?;
        let hash: [u8; 32] = head.hash[..].try_into().map_err(|_| malformed("the snapshot has no hash"))?;
        let meta = SnapshotMeta { last_log_id, last_membership };
        let name = match &meta.last_log_id {
            Some(id) => format!("{:020}-{:010}-received.snapshot", id.index, id.leader_id.term),
            None => "empty-received.snapshot".to_owned(),
        };
        let path = self.store.snapshot_dir().join(&name);
        self.store.inner.snapshots.make_space(head.size_bytes).await.map_err(disk_failure)?;

        // The name is unique because two leaders may briefly send at the same time.
        let temporary =
            self.store.snapshot_dir().join(format!("{name}.{}.new", nodectl_base::clock::random_u128()));
        let form = self.store.inner.snapshots.encryption.snapshot_form();
        let received =
            receive(&mut chunks, first.data, &temporary, head.size_bytes, hash, &path, &form).await;
        if received.is_err() {
            let _ = tokio::fs::remove_file(&temporary).await;
        }
        received?;

        let snapshot = SnapshotFile { path, size_bytes: head.size_bytes, hash };
        let response = self
            .store
            .engine()
            .install_full_snapshot(vote, openraft::Snapshot { meta, snapshot })
            .await
            .map_err(|error| ended(&error))?;
        Ok(Response::new(v1::SnapshotReply { vote: Some(vote_to_wire(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderReply>, Status> {
        let message = request.into_inner();
        self.check(message.to)?;
        let from = vote_from_wire(message.from.unwrap_or_default()).map_err(malformed)?;
        let last = optional_log_id(message.last).map_err(malformed)?;
        let request = TransferLeaderRequest::new(from, self.store.raft_id(), last);
        let done =
            self.store.engine().handle_transfer_leader(request).await.map_err(|error| ended(&error))?;
        let refused = done.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(Response::new(v1::TransferLeaderReply { refused }))
    }

    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeReplies>, Status> {
        Ok(Response::new(self.store.propose_for_another(request.into_inner().commands).await))
    }

    async fn read_index(
        &self,
        _request: Request<v1::ReadIndexRequest>,
    ) -> Result<Response<v1::ReadIndexReply>, Status> {
        Ok(Response::new(self.store.read_index_for_another().await))
    }
}

fn reply(result: v1::append_reply::Result) -> v1::AppendReply {
    v1::AppendReply { result: Some(result) }
}

/// Writes the chunks to `temporary`, and renames it to `path` if the size and hash match those announced.
async fn receive(
    chunks: &mut Streaming<v1::SnapshotChunk>,
    first: bytes::Bytes,
    temporary: &Path,
    size_bytes: u64,
    hash: [u8; 32],
    path: &Path,
    form: &SnapshotForm,
) -> Result<(), Status> {
    let mut file = tokio::fs::File::create(temporary).await.map_err(disk_failure)?;
    let (mut hasher, mut written, mut data) = (blake3::Hasher::new(), 0u64, first);
    loop {
        written += data.len() as u64;
        if written > size_bytes {
            return Err(malformed("the snapshot is longer than was announced"));
        }
        hasher.update(&data);
        file.write_all(&form.encode(&data)).await.map_err(disk_failure)?;
        match chunks.message().await? {
            Some(chunk) => data = chunk.data,
            None => break,
        }
    }

    if written != size_bytes || *hasher.finalize().as_bytes() != hash {
        return Err(malformed("the snapshot is not the one that was announced"));
    }
    // Only `flush` reports a failure of the last write.
    file.flush().await.map_err(disk_failure)?;
    file.sync_all().await.map_err(disk_failure)?;

    let from = temporary.to_path_buf();
    let to = path.to_path_buf();
    background::blocking(move || durable::rename(from, to), std::io::Error::other).await.map_err(disk_failure)
}

fn disk_failure(error: std::io::Error) -> Status {
    tracing::warn!(%error, "could not store the leader's snapshot, so this server cannot catch up");
    Status::resource_exhausted(format!("could not keep the snapshot: {error}"))
}
