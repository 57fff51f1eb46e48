//! Writes audit entries for calls.
//!
//! A change's entry is proposed while its handler runs, so that the two commit together instead of one
//! after the other. The entry starts as successful, and is amended if the call fails.

use super::entry::{self, with_error};
use super::subject::{self, Subject};
use super::writer::{Receipt, Writer};
use crate::api::auth::Call;
use crate::api::{MESSAGE_BYTES_MAX, Store};
use crate::clock;
use crate::model::audit::{AuditEntry, AuditOutcome};
use crate::model::cluster::features::LEVEL_2;
use crate::model::ids::TenantName;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::{Code, Status};

/// The longest that a reply waits for its entry: enough for an election. The entry stays queued.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// For calls that work without a quorum.
const SHORT_WAIT_MAX: Duration = Duration::from_secs(1);

/// These expose data or run commands. They are recorded even if they change nothing, and their outcome
/// is that of their start.
const SESSIONS: [&str; 5] =
    ["Cluster/Backup", "Instances/Exec", "Registry/Save", "Tasks/Start", "VolumeData/Export"];
/// These are not read-only, but change nothing of interest.
const UNRECORDED: [&str; 2] = ["Access/Renew", "Apps/Plan"];

/// A compression flag and the message's length.
const GRPC_HEADER_BYTES: usize = 5;

type Handler = Box<dyn FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>> + Send>;

#[derive(Clone)]
pub(in crate::api) struct Recorder {
    store: Arc<dyn Store>,
    writer: Writer,
    /// Starts at random to differ between servers, and counts up to order entries of one millisecond.
    next_id: Arc<AtomicU64>,
}

impl Recorder {
    pub fn spawn(store: Arc<dyn Store>, stopping: &CancellationToken) -> Self {
        Self {
            writer: Writer::spawn(store.clone(), stopping.clone()),
            store,
            next_id: Arc::new(AtomicU64::new(clock::random_u64() >> 1)),
        }
    }

    /// Runs a gRPC call through `handle`, and records it if it is a change or was refused.
    pub async fn observe(&self, call: &Call, request: Request<Body>, handle: Handler) -> Response<Body> {
        // The server that forwards a call has recorded it.
        if entry::is_node(&call.caller) {
            return handle(request).await;
        }
        if !is_recorded(&call.method, call.rule.is_read_only) {
            let response = handle(request).await;
            if let Some(error) = error_in(response.headers()).filter(|it| it.code() == Code::PermissionDenied)
            {
                self.record_refusal(call, "", error.message());
            }
            return response;
        }
        let (parts, body) = request.into_parts();
        let (message, body) = peek(body).await;
        let subject =
            subject::of_request(&call.method, &message, &self.store.view().state).unwrap_or_default();
        drop(message);
        let response = handle(Request::from_parts(parts, body));
        if entry::is_admitted(call, &subject) && call.check_rule().is_ok() {
            self.observe_change(self.entry(call, &subject), response).await
        } else {
            self.observe_unauthorized(call, subject, response).await
        }
    }

    /// Records a change that was not a gRPC call, such as a push. Durable when this returns, if the
    /// cluster has a quorum.
    pub async fn record(&self, call: &Call, target: &str) {
        let entry = self.entry(call, &subject::of_push(target));
        self.wait(self.writer.submit(entry), wait_limit(&call.method)).await;
    }

    /// Records a refusal without waiting. An unauthenticated caller has no grants.
    pub fn record_refusal(&self, call: &Call, target: &str, reason: &str) {
        let entry = self.entry(call, &subject::of_push(target));
        self.writer.count_refusal(with_error(entry, &Status::permission_denied(reason)));
    }

    async fn observe_change(
        &self,
        entry: AuditEntry,
        response: BoxFuture<'static, Response<Body>>,
    ) -> Response<Body> {
        let receipt = self.writer.submit(entry.clone());
        let mut guard = InterruptionGuard { writer: &self.writer, entry: Some(&entry) };
        let response = response.await;
        guard.entry = None;
        drop(guard);
        if let Some(error) = error_in(response.headers()) {
            let receipt = self.writer.submit(with_error(entry, &error));
            if error.code() != Code::Unavailable {
                self.wait(receipt, SHORT_WAIT_MAX).await;
            }
            return response;
        }
        self.wait(receipt, wait_limit(&entry.method)).await;
        if SESSIONS.contains(&entry.method.as_str()) {
            return response;
        }
        // A stream reports its failure in the trailers.
        let writer = self.writer.clone();
        response.map(move |body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(error) = frame.trailers_ref().and_then(error_in) {
                    drop(writer.submit(with_error(entry.clone(), &error)));
                }
                frame
            }))
        })
    }

    /// For a caller without the required role. Nothing is proposed before the call has succeeded, as
    /// it does if it redeems a valid token.
    async fn observe_unauthorized(
        &self,
        call: &Call,
        subject: Subject,
        response: BoxFuture<'static, Response<Body>>,
    ) -> Response<Body> {
        let mut entry = self.entry(call, &subject);
        let response = response.await;
        if let Some(error) = error_in(response.headers()) {
            self.writer
                .count_refusal(AuditEntry { outcome: AuditOutcome::Refused, ..with_error(entry, &error) });
            return response;
        }
        if subject.token.is_some() {
            entry.tenant = TenantName::new(&subject.tenant).ok();
        }
        self.observe_change(entry, Box::pin(std::future::ready(response))).await
    }

    fn entry(&self, call: &Call, subject: &Subject) -> AuditEntry {
        let entry = entry::describe(call, subject);
        AuditEntry { id: self.next_id.fetch_add(1, Relaxed), at: self.store.now(), ..entry }
    }

    async fn wait(&self, receipt: Receipt, limit: Duration) {
        let level = self.store.view().state.feature_level;
        if level >= LEVEL_2 {
            let _ = tokio::time::timeout(limit, receipt).await;
        }
    }
}

pub(super) fn is_recorded(method: &str, is_read_only: bool) -> bool {
    SESSIONS.contains(&method) || !(is_read_only || UNRECORDED.contains(&method))
}

fn wait_limit(method: &str) -> Duration {
    let works_without_quorum =
        SESSIONS.contains(&method) || method.starts_with("Upgrades/") || method.starts_with("Dashboard/");
    if works_without_quorum { SHORT_WAIT_MAX } else { WAIT_MAX }
}

fn error_in(headers: &HeaderMap) -> Option<Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok)
}

/// Amends the entry if the client disconnects or the handler panics.
struct InterruptionGuard<'a> {
    writer: &'a Writer,
    entry: Option<&'a AuditEntry>,
}

impl Drop for InterruptionGuard<'_> {
    fn drop(&mut self) {
        if let Some(entry) = self.entry {
            drop(self.writer.submit(with_error(entry.clone(), &Status::cancelled(""))));
        }
    }
}

/// The first message of a request, and a body that still contains it. The message is empty if it is
/// incomplete or too large, which the handler will reject.
async fn peek(body: Body) -> (Bytes, Body) {
    let (mut frames, mut start, mut other_frame) =
        (StreamExt::fuse(BodyStream::new(body)), BytesMut::new(), None);
    let end_of_message = |start: &[u8]| {
        let length = start.get(1..)?.first_chunk::<4>()?;
        Some(GRPC_HEADER_BYTES + u32::from_be_bytes(*length) as usize)
    };
    let is_awaited =
        |end: usize, received: usize| received < end && end <= GRPC_HEADER_BYTES + MESSAGE_BYTES_MAX;
    while other_frame.is_none() && end_of_message(&start).is_none_or(|end| is_awaited(end, start.len())) {
        match frames.next().await.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => start.extend_from_slice(&data),
            Some(Ok(Err(trailers))) => other_frame = Some(Ok(trailers)),
            Some(Err(error)) => other_frame = Some(Err(error)),
            None => break,
        }
    }
    let start = start.freeze();
    let end = end_of_message(&start).filter(|end| *end <= start.len());
    let message = end.map(|end| start.slice(GRPC_HEADER_BYTES..end)).unwrap_or_default();
    let replayed = stream::iter(std::iter::once(Ok(Frame::data(start))).chain(other_frame));
    (message, Body::new(StreamBody::new(replayed.chain(frames))))
}
