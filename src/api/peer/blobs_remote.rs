//! Client for another node's Blobs service.

use crate::MESSAGE_BYTES_MAX;
use crate::host::{Freed, HostError};
use bytes::Bytes;
use nodectl_base::chunks;
use nodectl_images::Peer;
use nodectl_model::ids::{Digest, NodeId};
use nodectl_proto::v1;
use std::collections::BTreeSet;
use std::io::{self, Read};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Status};
use v1::blobs_client::BlobsClient;

/// Idle timeout, after which another node is tried. Longer than the server's timeouts for a reader permit and
/// for fetching on a worker's behalf.
const SILENCE: Duration = Duration::from_secs(20);
/// Timeout for `Has`, which only checks a directory.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for `Collect`, which may remove gigabytes of small files.
const COLLECT_WITHIN: Duration = Duration::from_secs(600);
/// Chunks buffered ahead of the writer.
const AHEAD: usize = 4;

/// The blobs of another node.
#[derive(Clone)]
pub struct RemoteBlobs {
    client: BlobsClient<Channel>,
    /// Display name: `node-2 (zone b)`.
    name: String,
    runtime: Handle,
}

impl RemoteBlobs {
    /// Must be called within the runtime that is to do the work.
    pub fn new(channel: Channel, name: String) -> Self {
        let client = BlobsClient::new(channel)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { client, name, runtime: Handle::current() }
    }

    /// Returns the `images` that the node holds completely.
    ///
    /// # Errors
    /// The node is unreachable.
    pub async fn holds(&self, images: Vec<Digest>) -> Result<BTreeSet<Digest>, HostError> {
        let mut client = self.client.clone();
        let digests = images.iter().map(Digest::to_string).collect();
        let call = client.has(v1::HasRequest { digests });
        match tokio::time::timeout(ANSWER_WITHIN, call).await {
            Ok(Ok(reply)) => {
                Ok(reply.into_inner().images.iter().filter_map(|text| Digest::new(text).ok()).collect())
            }
            Ok(Err(status)) => Err(self.to_host_error(&status)),
            Err(_) => Err(self.silent()),
        }
    }

    /// Returns once the node has stored the image durably. `progress` receives the bytes transferred.
    ///
    /// # Errors
    /// The node could not store the image, or is unreachable.
    pub async fn keep(
        &self,
        image: &Digest,
        from: &[NodeId],
        mut progress: impl FnMut(u64),
    ) -> Result<(), HostError> {
        let mut client = self.client.clone();
        let from_node_ids = from.iter().map(NodeId::to_string).collect();
        let request = v1::KeepRequest { image: image.to_string(), from_node_ids };
        let within = tokio::time::timeout(SILENCE, client.keep(request)).await;
        let mut steps =
            within.map_err(|_| self.silent())?.map_err(|status| self.to_host_error(&status))?.into_inner();
        loop {
            let step = tokio::time::timeout(SILENCE, steps.message()).await.map_err(|_| self.silent())?;
            match step.map_err(|status| self.to_host_error(&status))? {
                Some(step) => progress(step.bytes),
                None => return Ok(()),
            }
        }
    }

    /// Frees content on the node that neither `keep` nor the node itself needs.
    ///
    /// # Errors
    /// The node is unreachable, or the collection failed.
    pub async fn collect(&self, keep: &BTreeSet<Digest>, dry_run: bool) -> Result<Freed, HostError> {
        let mut client = self.client.clone();
        let keep = keep.iter().map(Digest::to_string).collect();
        let call = client.collect(v1::CollectRequest { keep, dry_run });
        match tokio::time::timeout(COLLECT_WITHIN, call).await {
            Ok(Ok(reply)) => {
                let v1::CollectReply { blobs, layers, bytes } = reply.into_inner();
                Ok(Freed { blobs, layers, bytes, missed: Vec::new() })
            }
            Ok(Err(status)) => Err(self.to_host_error(&status)),
            Err(_) => Err(self.silent()),
        }
    }

    fn silent(&self) -> HostError {
        HostError::Unable(format!("node {} does not answer", self.name))
    }

    fn to_host_error(&self, status: &Status) -> HostError {
        let text = format!("node {}: {}", self.name, error_message(status));
        match status.code() {
            Code::NotFound => HostError::NotFound(text),
            Code::ResourceExhausted => HostError::Exhausted(text),
            Code::InvalidArgument => HostError::Invalid(text),
            Code::Internal => HostError::Failed(text),
            _ => HostError::Unable(text),
        }
    }
}

/// Returns the node's error message, or a generic one for a transport failure.
fn error_message(status: &Status) -> String {
    // For a failed connection, tonic says only "transport error"; the cause is in its sources.
    let is_transport = std::error::Error::source(status).is_some();
    if is_transport { "it can't be reached".to_owned() } else { status.message().to_owned() }
}

impl Peer for RemoteBlobs {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn open(&self, digest: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let (sender, mut receiver) = mpsc::channel(AHEAD);
        let request = v1::FetchRequest { digest: digest.to_string(), offset };
        self.runtime.spawn(receive(self.client.clone(), request, sender));
        Ok(Box::new(chunks::Reader::new(move || match receiver.blocking_recv() {
            Some(result) => result.map_err(io::Error::other),
            None => Err(io::Error::other("this node is stopping")),
        })))
    }
}

type ChunkResult = Result<Option<Bytes>, String>;

/// Forwards chunks until the end, marked by `None`, or until the receiver is dropped.
async fn receive(
    mut client: BlobsClient<Channel>,
    request: v1::FetchRequest,
    sender: mpsc::Sender<ChunkResult>,
) {
    let silent = || Err(format!("no data received for {} seconds", SILENCE.as_secs()));
    let mut chunks = match tokio::time::timeout(SILENCE, client.fetch(request)).await {
        Ok(Ok(chunks)) => chunks.into_inner(),
        Ok(Err(status)) => return drop(sender.send(Err(error_message(&status))).await),
        Err(_) => return drop(sender.send(silent()).await),
    };
    loop {
        let piece = tokio::select! {
            () = sender.closed() => return,
            next = tokio::time::timeout(SILENCE, chunks.message()) => match next {
                Ok(Ok(chunk)) => Ok(chunk.map(|chunk| chunk.data)),
                Ok(Err(status)) => Err(error_message(&status)),
                Err(_) => silent(),
            },
        };

        let is_last = !matches!(piece, Ok(Some(_)));
        if sender.send(piece).await.is_err() || is_last {
            return;
        }
    }
}
