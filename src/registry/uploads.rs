//! Blob uploads: monolithic, chunked, and mounted from another repository.
//!
//! An upload lives on the server that started it. Its id is `NODE.RANDOM`, so that any other
//! server behind the same load balancer can forward to that one.

use super::batches::send_in_batches;
use super::blobs::Content;
use super::quota::UploadLimit;
use super::{Call, PREFIX, Reply, error_response, response, unsupported};
use crate::blocking;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::BodyExt;
use nodectl_base::clock;
use nodectl_base::fair_queue::{self, Owner, TRANSFERS};
use nodectl_base::requests::{header_text, query};
use nodectl_images::registry::catalog::{Kind, Record, Repository};
use nodectl_images::registry::route::chunk_range;
use nodectl_images::registry::{Code, Error, OciDigest};
use nodectl_images::{BlobWriter, Limits};
use nodectl_model::ids::NodeId;
use nodectl_proto::raw::TENANT_KEY;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedMutexGuard, mpsc};
use tonic::body::Body;

/// Unfinished uploads; each holds an open file.
const UNFINISHED: fair_queue::Limits = fair_queue::Limits { per_tenant: 512, total: 2048, reserve: 0 };
/// Idle timeout between two requests of an upload.
const ABANDONED_AFTER: Duration = Duration::from_secs(15 * 60);
/// Idle timeout between two chunks of a request body.
const STALLED_AFTER: Duration = Duration::from_secs(120);
/// Batches buffered between the network and the disk; each has less than a megabyte.
const BATCHES_AHEAD: usize = 4;

/// Time spent on the body of a refused request.
const DRAIN_WITHIN: Duration = Duration::from_secs(1);

type Sessions = BTreeMap<(Repository, String), Arc<tokio::sync::Mutex<Session>>>;

#[derive(Default)]
pub(super) struct Uploads(Mutex<Sessions>);

struct Session {
    /// `None` once the upload is complete, cancelled or failed.
    writer: Option<BlobWriter>,
    last_used: Instant,
}

impl Uploads {
    pub fn discard_abandoned(&self) {
        self.sessions().retain(|_, session| match session.try_lock() {
            Ok(idle) => idle.writer.is_some() && idle.last_used.elapsed() < ABANDONED_AFTER,
            Err(_in_use) => true,
        });
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.0.lock().expect("no panic while it is locked")
    }
}

impl Call<'_> {
    pub(super) async fn start_upload(&self, body: &mut Body) -> Reply {
        if let Some(content) = self.mount_source().await? {
            self.record(Kind::Blob, &content).await?;
            return Ok(self.created("blobs", &content.digest));
        }

        let (uploads, replicas) = (&self.registry.uploads, &self.registry.replicas);
        uploads.discard_abandoned();
        let owners: Vec<Owner> = uploads.sessions().keys().map(|(it, _)| (&it.tenant).into()).collect();
        if let Err(reason) = UNFINISHED.admit(&self.owner(), &owners) {
            return Err(Code::TooManyRequests.error(format!("too many unfinished uploads: {reason}")));
        }

        let images = replicas.images.clone();
        let writer = Some(blocking(move || images.create_blob()).await?);
        let session = Arc::new(tokio::sync::Mutex::new(Session { writer, last_used: Instant::now() }));
        if query(self.request, "digest").is_some() {
            return self.finish_upload(session.lock_owned().await, body).await;
        }

        let id = format!("{}.{:032x}", replicas.node, clock::random_u128());
        uploads.sessions().insert((self.repository.clone(), id.clone()), session);
        Ok(self.upload_status(StatusCode::ACCEPTED, &id, 0))
    }

    /// A mount that cannot be honoured becomes an ordinary upload. Without `from`, the source is
    /// any repository that the caller may read.
    async fn mount_source(&self) -> Result<Option<Content>, Error> {
        let digest = query(self.request, "mount").and_then(|text| OciDigest::parse(&text).ok());
        let Some(digest) = digest else { return Ok(None) };

        let mut sources: BTreeSet<Repository> = match query(self.request, "from") {
            Some(name) => Repository::parse(self.repository.tenant.clone(), &name).into_iter().collect(),
            None => Repository::all(&self.state),
        };
        sources.retain(|source| source.tenant == self.repository.tenant && self.client.owns(&source.name));

        for source in sources {
            if let Some(content) = self.find(&source, Kind::Blob, &digest).await? {
                return Ok(Some(content));
            }
        }

        Ok(None)
    }

    pub(super) async fn continue_upload(&self, id: &str, body: &mut Body) -> Reply {
        let owner: NodeId =
            id.split_once('.').and_then(|(node, _)| node.parse().ok()).ok_or_else(unknown_upload)?;
        if owner != self.registry.replicas.node {
            return self.forward(owner, body).await;
        }

        let session =
            self.registry.uploads.sessions().get(&(self.repository.clone(), id.to_owned())).cloned();
        let mut session = session.ok_or_else(unknown_upload)?.lock_owned().await;
        let size_of = |session: &Session| {
            session.writer.as_ref().map(BlobWriter::size_bytes).ok_or_else(unknown_upload)
        };

        let size = size_of(&session)?;
        match self.request.method {
            Method::GET | Method::HEAD => Ok(self.upload_status(StatusCode::NO_CONTENT, id, size)),
            Method::DELETE => {
                session.writer = None;
                Ok(response(StatusCode::NO_CONTENT, []))
            }
            Method::PATCH | Method::PUT if !self.is_next_chunk(size) => {
                let message = format!("the chunk must start at byte {size} and have the length of its range");
                let mut refusal = error_response(Code::RangeInvalid.error(message));
                let position = self.upload_status(refusal.status(), id, size).into_parts().0.headers;
                refusal.headers_mut().extend(position);
                Ok(refusal)
            }
            Method::PATCH => {
                let session = append(session, body, self.owner(), self.upload_limit()).await?;
                Ok(self.upload_status(StatusCode::ACCEPTED, id, size_of(&session)?))
            }
            Method::PUT => self.finish_upload(session, body).await,
            _ => Err(unsupported()),
        }
    }

    fn owner(&self) -> Owner {
        (&self.repository.tenant).into()
    }

    fn is_next_chunk(&self, offset: u64) -> bool {
        let length =
            header_text(self.request, header::CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
        header_text(self.request, header::CONTENT_RANGE).is_none_or(|text| {
            chunk_range(text).is_some_and(|range| {
                range.start == offset && length.is_none_or(|length| length == range.end - offset)
            })
        })
    }

    async fn finish_upload(&self, session: OwnedMutexGuard<Session>, body: &mut Body) -> Reply {
        let digest = OciDigest::parse(&query(self.request, "digest").unwrap_or_default())?;
        let writer = append(session, body, self.owner(), self.upload_limit())
            .await?
            .writer
            .take()
            .ok_or_else(unknown_upload)?;
        let content = Content::commit(writer, digest, Record::default()).await?;
        self.record(Kind::Blob, &content).await?;
        self.evict_untagged().await?;
        Ok(self.created("blobs", &content.digest))
    }

    async fn forward(&self, owner: NodeId, body: &mut Body) -> Reply {
        self.state.nodes.get(&owner).and_then(|node| node.raft_id).ok_or_else(unknown_upload)?;
        let mut request = Request::new(std::mem::take(body));
        *request.method_mut() = self.request.method.clone();
        *request.uri_mut() = self.request.uri.clone();

        for name in [header::CONTENT_LENGTH, header::CONTENT_RANGE] {
            request.headers_mut().extend(self.request.headers.get(&name).map(|value| (name, value.clone())));
        }

        let tenant = HeaderValue::from_bytes(self.repository.tenant.as_str().as_bytes())
            .expect("a name is valid in a header");
        request.headers_mut().insert(TENANT_KEY, tenant);
        Ok(self.registry.replicas.send(owner, request).await?)
    }

    fn upload_status(&self, status: StatusCode, id: &str, size: u64) -> Response<Body> {
        let location = format!("{PREFIX}/{}/blobs/uploads/{id}", self.name);
        let range = format!("0-{}", size.saturating_sub(1));
        response(status, [("location", location), ("range", range), ("docker-upload-uuid", id.to_owned())])
    }
}

/// Appends a request body. After a broken connection the bytes so far stay, so that the client
/// can resume; a full disk or an oversized blob ends the upload.
async fn append(
    mut session: OwnedMutexGuard<Session>,
    body: &mut Body,
    owner: Owner,
    quota: Option<UploadLimit>,
) -> Result<OwnedMutexGuard<Session>, Error> {
    let _slot = TRANSFERS.acquire(owner).await;
    let mut writer = session.writer.take().ok_or_else(unknown_upload)?;
    let (sender, mut pieces) = mpsc::channel::<Bytes>(BATCHES_AHEAD);
    let writing = blocking(move || {
        let limit = Limits::default().max_archive_bytes;
        while let Some(piece) = pieces.blocking_recv() {
            writer.write(&piece)?;
            quota.iter().try_for_each(|quota| quota.check(writer.size_bytes()))?;
            if writer.size_bytes() > limit {
                return Err(crate::Fault::TooLarge(format!("the blob exceeds the limit of {limit} bytes")));
            }
        }
        *session = Session { writer: Some(writer), last_used: Instant::now() };
        Ok(session)
    });

    let body = futures_util::stream::try_unfold(body, |body| async move {
        Ok::<_, Error>(next_piece(body).await?.map(|piece| (piece, body)))
    });
    let receiving = send_in_batches(body, sender);
    let (session, received) = tokio::join!(writing, receiving);
    received?;

    Ok(session?)
}

/// The next bytes of a request body; `None` at its end.
pub(super) async fn next_piece(body: &mut Body) -> Result<Option<Bytes>, Error> {
    match tokio::time::timeout(STALLED_AFTER, body.frame()).await.map(Option::transpose) {
        Ok(Ok(frame)) => Ok(frame.map(|frame| frame.into_data().unwrap_or_default())),
        Ok(Err(_)) | Err(_) => Err(Code::UploadInvalid.error("the request body stalled or broke off")),
    }
}

/// Discards the unread rest of a request body. Closing an HTTP/1.1 connection with unread data resets
/// it, and the client may then miss the response that tells it how to continue.
pub(super) async fn drain(body: &mut Body) {
    let discard = async move { while let Some(Ok(_)) = body.frame().await {} };
    _ = tokio::time::timeout(DRAIN_WITHIN, discard).await;
}

fn unknown_upload() -> Error {
    Code::UploadUnknown.error("the upload has ended, or its server restarted: start it again")
}
