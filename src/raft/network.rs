//! Sends openraft's requests to other servers over the `Raft` service. The server side is in
//! `serve.rs`.

use super::storage::encryption::Encryption;
use super::storage::snapshot::SnapshotFile;
use super::types::{
    Member, TypeConfig, Vote, append_to_wire, log_id_to_wire, optional_log_id, stored_membership_to_wire,
    vote_from_wire, vote_to_wire,
};
use futures_util::{Stream, StreamExt};
use nodectl_base::background::blocking;
use nodectl_model::backoff::Backoff;
use nodectl_model::ids::NodeId;
use nodectl_pki::mesh::Dialer;
use nodectl_proto::v1;
use nodectl_proto::v1::raft_client::RaftClient;
use openraft::alias::SnapshotOf;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, OptionalSend, RaftNetworkV2};
use std::future::Future;
use std::io::Read;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

/// Far above the size of any append request or command.
pub(super) const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// Size of a snapshot chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Delay between attempts to reach an unreachable server.
const PAUSE: Duration = Duration::from_millis(100);
/// Snapshot chunks buffered for sending. There is no need to fill a 100 ms, 1 Gbit/s path.
const CHUNKS_AHEAD: usize = 8;

type BoxStream<'s, T> = Pin<Box<dyn Stream<Item = T> + Send + 's>>;
type BoxFuture<'s, T> = Pin<Box<dyn Future<Output = T> + Send + 's>>;
type Appended = AppendResult<TypeConfig>;

/// Creates the client for each server. `dialer` is `None` in a cluster without networking.
#[derive(Clone)]
pub(super) struct Network {
    dialer: Option<Dialer>,
    /// Response timeout.
    timeout: Duration,
    encryption: Encryption,
}

impl Network {
    pub fn new(dialer: Option<Dialer>, timeout: Duration, encryption: Encryption) -> Self {
        Self { dialer, timeout, encryption }
    }
}

/// The client for one server.
pub(super) struct Peer {
    raft_id: u64,
    channel: Option<Channel>,
    timeout: Duration,
    encryption: Encryption,
    /// Carries the heartbeats. A call for each would take three packets each way instead of one.
    kept: Option<AppendCall>,
}

/// An open `Append` call with no request outstanding.
struct AppendCall {
    requests: mpsc::Sender<v1::AppendRequest>,
    /// Never locked; it only makes [`Peer`] `Sync`.
    replies: Mutex<tonic::Streaming<v1::AppendReply>>,
}

/// The connection to a Raft member.
pub(super) fn channel(dialer: &Dialer, member: &Member) -> Option<Channel> {
    let node: NodeId = member.node_id.parse().ok()?;
    if !member.address.is_empty() && !dialer.known().contains_key(&node) {
        dialer.know(node, vec![member.address.clone()]);
    }
    Some(dialer.channel(node))
}

pub(super) fn client(channel: Channel) -> RaftClient<Channel> {
    RaftClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, member: &Member) -> Peer {
        let channel = self.dialer.as_ref().and_then(|dialer| channel(dialer, member));
        Peer {
            raft_id: target,
            channel,
            timeout: self.timeout,
            encryption: self.encryption.clone(),
            kept: None,
        }
    }
}

impl Peer {
    fn client(&self) -> Result<RaftClient<Channel>, Unreachable<TypeConfig>> {
        self.channel.clone().map(client).ok_or_else(|| {
            Unreachable::new(&AnyError::error(format!("the address of server {} is unknown", self.raft_id)))
        })
    }

    /// Runs a request with the timeout `limit`.
    async fn call<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<TypeConfig>> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.failed(&status)),
            Err(_) => Err(self.failed(&Status::deadline_exceeded("timed out"))),
        }
    }

    /// Sends one request on the kept call, or else on a new one. A call that fails or is cancelled is not kept, so
    /// a late reply cannot be taken for that of the next request.
    async fn append_one(&mut self, request: v1::AppendRequest) -> Result<Appended, RPCError<TypeConfig>> {
        if let Some(call) = self.kept.take()
            && call.requests.try_send(request.clone()).is_ok()
            && let Ok(result) = self.receive(call).await
        {
            return Ok(result);
        }

        let (requests, stream) = mpsc::channel(1);
        let _ = requests.try_send(request);
        let mut client = self.client()?;
        let replies = self.call(self.timeout, client.append(ReceiverStream::new(stream))).await?;
        self.receive(AppendCall { requests, replies: Mutex::new(replies) }).await
    }

    async fn receive(&mut self, mut call: AppendCall) -> Result<Appended, RPCError<TypeConfig>> {
        let reply = tokio::time::timeout(self.timeout, call.replies.get_mut().message()).await;
        let reply = reply.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        let reply =
            reply.map_err(|status| self.failed(&status))?.ok_or_else(|| malformed("it is missing"))?;

        // The server ends the call after a conflict or a higher vote.
        let result = appended(reply).map_err(malformed)?;
        self.kept = result.is_ok().then_some(call);
        Ok(result)
    }

    /// Reports every failure as `Unreachable`, so that openraft backs off instead of retrying at once.
    fn failed(&self, status: &Status) -> RPCError<TypeConfig> {
        let text = format!("server {}: {} ({:?})", self.raft_id, status.message(), status.code());
        Unreachable::new(&AnyError::error(text)).into()
    }
}

fn malformed(description: impl std::fmt::Display) -> RPCError<TypeConfig> {
    NetworkError::new(&AnyError::error(format!("invalid response: {description}"))).into()
}

pub(super) fn appended(reply: v1::AppendReply) -> Result<Appended, String> {
    use v1::append_reply::Result as Reply;

    Ok(match reply.result {
        Some(Reply::Matched(matched)) => Ok(optional_log_id(matched.last).map_err(|e| e.to_string())?),
        Some(Reply::Conflict(at)) => {
            let at = super::types::log_id_from_wire(at).map_err(|e| e.to_string())?;
            Err(AppendError::Conflict { log_id: at, hint: None })
        }
        Some(Reply::HigherVote(vote)) => {
            Err(AppendError::HigherVote(vote_from_wire(vote).map_err(|e| e.to_string())?))
        }
        None => return Err("it is empty".into()),
    })
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<Appended, RPCError<TypeConfig>> {
        let mut responses = self.stream_append(futures_util::stream::iter([request]), option).await?;
        responses.next().await.ok_or_else(|| malformed("it is missing"))?
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut requests: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<Appended, RPCError<TypeConfig>>>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // A heartbeat.
            if requests.size_hint() == (1, Some(1))
                && let Some(request) = requests.next().await
            {
                let result = self.append_one(append_to_wire(self.raft_id, &request)).await;
                if result.is_err() {
                    tokio::time::sleep(PAUSE).await;
                }
                let responses = futures_util::stream::iter([Ok::<_, RPCError<TypeConfig>>(result?)]);
                return Ok(Box::pin(responses) as BoxStream<'s, _>);
            }

            let mut client = self.client()?;
            let to = self.raft_id;

            // Count requests and responses: a timeout is harmless while no request is outstanding.
            let sent = Arc::new(AtomicU64::new(0));
            let counter = sent.clone();
            let requests = requests.map(move |request| {
                counter.fetch_add(1, Ordering::Relaxed);
                append_to_wire(to, &request)
            });
            let replies = match self.call(self.timeout, client.append(requests)).await {
                Ok(replies) => replies,
                Err(error) => {
                    // Replication retries immediately despite the backoff. Without this pause, a server that
                    // refuses would get hundreds of requests a second.
                    tokio::time::sleep(PAUSE).await;
                    return Err(error);
                }
            };

            let peer: &Peer = self;
            let responses = futures_util::stream::unfold(Some((replies, 0u64)), move |state| {
                let sent = sent.clone();
                async move {
                    let (mut replies, came) = state?;
                    loop {
                        match tokio::time::timeout(peer.timeout, replies.message()).await {
                            Ok(Ok(Some(reply))) => {
                                let item = appended(reply).map_err(malformed);
                                let goes_on = matches!(item, Ok(Ok(_)));
                                return Some((item, goes_on.then_some((replies, came + 1))));
                            }
                            Ok(Ok(None)) => return None,
                            Ok(Err(status)) => return Some((Err(peer.failed(&status)), None)),
                            Err(_) if sent.load(Ordering::Relaxed) <= came => {}
                            Err(_) => {
                                let late = Status::deadline_exceeded("timed out");
                                return Some((Err(peer.failed(&late)), None));
                            }
                        }
                    }
                }
            });

            Ok(Box::pin(responses) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(request, option, false).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(request, option, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client()?;
        let (chunks, stream) = mpsc::channel(CHUNKS_AHEAD);

        let head = v1::SnapshotHead {
            to: self.raft_id,
            vote: Some(vote_to_wire(&vote)),
            last: snapshot.meta.last_log_id.as_ref().map(log_id_to_wire),
            membership: Some(stored_membership_to_wire(&snapshot.meta.last_membership)),
            size_bytes: snapshot.snapshot.size_bytes,
            hash: bytes::Bytes::copy_from_slice(&snapshot.snapshot.hash),
        };

        let encryption = self.encryption.clone();
        let path = snapshot.snapshot.path.clone();
        let file = blocking(move || encryption.open_snapshot(&path), std::io::Error::other)
            .await
            .map_err(|error| NetworkError::new(&AnyError::new(&error)))?;

        // The timeout applies to stalls only; the whole transfer may take any time.
        let timeout = self.timeout * 5;
        let (moved, mut stalled) = tokio::sync::watch::channel(());
        let sending = tokio::spawn(send_chunks(file, head, chunks, moved));
        let stream = ReceiverStream::new(stream);
        let call = async {
            let answer = client.snapshot(stream).await;
            // A full disk lasts longer than the usual backoff.
            if answer.as_ref().is_err_and(|status| status.code() == tonic::Code::ResourceExhausted) {
                tokio::time::sleep(timeout).await;
            }
            answer
        };

        let stall = async {
            while tokio::time::timeout(timeout, stalled.changed()).await.is_ok_and(|moved| moved.is_ok()) {}
            // The transfer finished or stalled. Allow more time for the install and the response.
            tokio::time::sleep(timeout * 4).await;
        };
        let result = tokio::select! {
            closed = cancel => Err(closed.into()),
            answer = call => answer.map_err(|status| self.failed(&status)).map_err(streaming),
            () = stall => Err(streaming(self.failed(&Status::deadline_exceeded("the snapshot transfer stalled")))),
        };
        sending.abort();

        let reply = result?.into_inner();
        let vote = vote_from_wire(reply.vote.unwrap_or_default())
            .map_err(|e| StreamingError::from(NetworkError::new(&AnyError::error(e.to_string()))))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let message = v1::TransferLeaderRequest {
            to: self.raft_id,
            from: Some(vote_to_wire(request.from_leader())),
            last: request.last_log_id().map(log_id_to_wire),
        };
        let reply = self.call(option.hard_ttl(), client.transfer_leader(message)).await?;
        if reply.refused.is_empty() { Ok(Ok(())) } else { Err(malformed(reply.refused)) }
    }

    fn backoff(&self) -> Option<openraft::network::Backoff> {
        // A server that restarts is back within the time of an election.
        const RETRY: Backoff = Backoff::from_millis(50, 250);
        let pauses = std::iter::successors(Some(RETRY.first), |pause| Some(RETRY.after(*pause)));
        Some(openraft::network::Backoff::new(pauses))
    }
}

fn streaming(error: RPCError<TypeConfig>) -> StreamingError<TypeConfig> {
    match error {
        RPCError::Unreachable(error) => StreamingError::Unreachable(error),
        RPCError::Network(error) => StreamingError::Network(error),
        RPCError::Timeout(error) => StreamingError::Timeout(error),
        RPCError::RemoteError(error) => NetworkError::new(&AnyError::error(error.to_string())).into(),
    }
}

async fn send_chunks(
    mut file: Box<dyn Read + Send>,
    head: v1::SnapshotHead,
    chunks: mpsc::Sender<v1::SnapshotChunk>,
    moved: tokio::sync::watch::Sender<()>,
) {
    let mut head = Some(head);
    loop {
        let read = move || {
            let mut data = vec![0; CHUNK_BYTES];
            let length = file.read(&mut data)?;
            data.truncate(length);
            Ok((file, data))
        };
        let Ok((rest, data)) = blocking(read, std::io::Error::other).await else { return };
        file = rest;
        if data.is_empty() && head.is_none() {
            return;
        }
        let chunk = v1::SnapshotChunk { head: head.take(), data: data.into() };
        if chunks.send(chunk).await.is_err() {
            return;
        }
        let _ = moved.send(());
    }
}

impl Peer {
    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
        pre: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client()?;
        let message = v1::VoteRequest {
            to: self.raft_id,
            vote: Some(vote_to_wire(&request.vote)),
            last: request.last_log_id.as_ref().map(log_id_to_wire),
            leadership_transfer: request.leadership_transfer_from.is_some(),
            pre,
            unreachable_leader: None,
        };
        let reply = self.call(option.hard_ttl(), client.vote(message)).await?;
        let vote = vote_from_wire(reply.vote.unwrap_or_default()).map_err(malformed)?;
        let last = optional_log_id(reply.last).map_err(malformed)?;
        Ok(VoteResponse::new(vote, last, reply.granted))
    }
}
