//! Writes audit entries for calls.
//!
//! A change's entry is part of the change's own command. A call that commits no command gets a
//! separate one. An entry starts as successful, and is amended if the call fails later.

use super::entry::{self, with_error};
use super::subject::{self, Subject};
use super::writer::{Receipt, Writer};
use super::{origin, other_subjects};
use crate::auth::{Call, Requirement};
use crate::schema::GRPC_HEADER_BYTES;
use crate::{MESSAGE_BYTES_MAX, Store};
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use nodectl_base::clock;
use nodectl_model::audit::{AuditEntry, AuditOutcome};
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::tenant::rights::Rights;
use nodectl_proto::policy::{self, Effect};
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

type Pending = BoxFuture<'static, Response<Body>>;
type Handler = Box<dyn FnOnce(Request<Body>) -> Pending + Send>;

#[derive(Clone)]
pub(crate) struct Recorder {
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
            return self.observe_read(call, request, handle).await;
        }

        let (parts, body) = request.into_parts();
        let (message, body) = peek(body).await;
        let subject =
            subject::of_request(&call.method, &message, &self.store.shared_view().state).unwrap_or_default();
        drop(message);

        let response = handle(Request::from_parts(parts, body));
        let has_role = call.rule.requires != Requirement::Authenticated
            && entry::is_admitted(call, &subject)
            && call.check_rule().is_ok();
        if !has_role {
            self.observe_unauthorized(call, subject, response).await
        } else if effect(&call.method) == Effect::OptionalCommand {
            self.observe_plan(self.entry(call, &subject), response).await
        } else {
            self.observe_change(self.entry(call, &subject), response).await
        }
    }

    /// Records a change that was not a gRPC call, such as a push. Durable when this returns, if the
    /// cluster has a quorum.
    pub async fn record(&self, call: &Call, target: &str) {
        let entry =
            self.entry(call, &Subject { is_whole_scope: target.is_empty(), ..subject::of_push(target) });
        self.wait(self.writer.submit(entry), wait_limit(&call.method)).await;
    }

    /// Runs `change`, whose command then carries an entry for `app`. The call itself names only the app's project.
    pub async fn with_entry_for_app<F: Future>(
        &self,
        method: &str,
        app: &AppKey,
        detail: &str,
        change: F,
    ) -> F::Output {
        let Some(entry) = self.entry_for_app(method, app, detail) else { return change.await };
        nodectl_controller::store::audit::offer(entry, change).await.0
    }

    /// Like [`Self::with_entry_for_app`], for a change that takes many commands.
    pub fn record_for_app(&self, method: &str, app: &AppKey, detail: &str) {
        if let Some(entry) = self.entry_for_app(method, app, detail) {
            drop(self.writer.submit(entry));
        }
    }

    fn entry_for_app(&self, method: &str, app: &AppKey, detail: &str) -> Option<AuditEntry> {
        let call = crate::auth::current()?;
        let subject = Subject { tenant: app.tenant.to_string(), ..subject::of_push(app.app.as_str()) };
        Some(AuditEntry { method: method.to_owned(), ..self.entry(&call, &subject.with(detail)) })
    }

    /// Records a refusal without waiting. An unauthenticated caller has no grants.
    pub fn record_refusal(&self, call: &Call, target: &str, reason: &str) {
        let entry = self.entry(call, &subject::of_push(target));
        self.writer.count_refusal(with_error(entry, &Status::permission_denied(reason)));
    }

    /// Records a read only if it is refused. The request is kept for its target, and decoded only then.
    async fn observe_read(&self, call: &Call, request: Request<Body>, handle: Handler) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let may_be_refused =
            call.rights != Rights::Administrator && call.rule.requires != Requirement::Authenticated;
        let (message, body) = if may_be_refused { peek(body).await } else { (Bytes::new(), body) };

        let response = handle(Request::from_parts(parts, body)).await;
        let entry = || self.entry(call, &other_subjects::of_read(&call.method, &message).unwrap_or_default());
        self.record_if_denied(entry, response)
    }

    fn record_if_denied(
        &self,
        entry: impl FnOnce() -> AuditEntry,
        response: Response<Body>,
    ) -> Response<Body> {
        if let Some(error) = error_in(response.headers()).filter(|it| it.code() == Code::PermissionDenied) {
            self.writer.count_refusal(with_error(entry(), &error));
        }
        response
    }

    /// Returns the response, and the entry as stored if the call did that with a command of its own.
    async fn offer(&self, entry: &AuditEntry, response: Pending) -> (Response<Body>, Option<AuditEntry>) {
        if self.is_below_floor() {
            return (response.await, None);
        }
        nodectl_controller::store::audit::offer(entry.clone(), response).await
    }

    async fn observe_plan(&self, entry: AuditEntry, response: Pending) -> Response<Body> {
        match self.offer(&entry, response).await {
            (response, Some(stored)) => self.observe_stored(stored, response),
            (response, None) => self.record_if_denied(|| entry, response),
        }
    }

    /// Amends a stored entry if its call failed afterwards.
    fn observe_stored(&self, entry: AuditEntry, response: Response<Body>) -> Response<Body> {
        if let Some(error) = error_in(response.headers()) {
            drop(self.writer.submit(with_error(entry, &error)));
        }
        response
    }

    async fn observe_change(&self, entry: AuditEntry, response: Pending) -> Response<Body> {
        let mut guard = InterruptionGuard { writer: &self.writer, entry: Some(&entry) };
        // An entry that no command will carry must not wait for the handler.
        let has_no_command = works_without_quorum(&entry.method) || effect(&entry.method) == Effect::OnNodes;
        let receipt = has_no_command.then(|| self.writer.submit(entry.clone()));
        let (response, stored) =
            if receipt.is_none() { self.offer(&entry, response).await } else { (response.await, None) };
        guard.entry = None;
        drop(guard);

        let (is_stored, entry) = (stored.is_some(), stored.unwrap_or(entry));
        if let Some(error) = error_in(response.headers()) {
            let receipt = self.writer.submit(with_error(entry, &error));
            if error.code() != Code::Unavailable {
                self.wait(receipt, SHORT_WAIT_MAX).await;
            }
            return response;
        }

        if !is_stored {
            let receipt = receipt.unwrap_or_else(|| self.writer.submit(entry.clone()));
            self.wait(receipt, wait_limit(&entry.method)).await;
        }
        if effect(&entry.method) == Effect::Session {
            return response;
        }

        // A stream reports its result in its last message, and its failure in the trailers.
        let writer = self.writer.clone();
        response.map(move |body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(result) =
                    frame.data_ref().and_then(|data| other_subjects::of_reply(&entry.method, data))
                {
                    drop(writer.submit(entry::with_result(entry.clone(), &result)));
                }
                if let Some(error) = frame.trailers_ref().and_then(error_in) {
                    drop(writer.submit(with_error(entry.clone(), &error)));
                }
                frame
            }))
        })
    }

    /// For a call that no role permits, which succeeds only if it redeems a valid token. Its failures
    /// count as refusals, so that they cannot displace a tenant's changes.
    async fn observe_unauthorized(&self, call: &Call, subject: Subject, response: Pending) -> Response<Body> {
        let mut entry = self.entry(call, &subject);
        if let Some(token) = &subject.token {
            entry.tenant = TenantName::new(&subject.tenant).ok();
            // The caller's earlier token belongs to another tenant.
            if !entry.origin.is_empty() {
                entry.origin = format!("token {token}");
            }
        }

        let (response, stored) = self.offer(&entry, response).await;
        if let Some(stored) = stored {
            return self.observe_stored(stored, response);
        }
        if let Some(error) = error_in(response.headers()) {
            let mut failure = with_error(self.entry(call, &subject), &error);
            if failure.outcome == AuditOutcome::Failed {
                failure.outcome = AuditOutcome::Refused;
            }
            self.writer.count_refusal(failure);
            return response;
        }

        self.observe_change(entry, Box::pin(std::future::ready(response))).await
    }

    fn entry(&self, call: &Call, subject: &Subject) -> AuditEntry {
        let entry = entry::describe(call, subject);
        let origin = origin::of_call(&*self.store, call, entry.tenant.as_ref());
        AuditEntry { id: self.next_id.fetch_add(1, Relaxed), at: self.store.now(), origin, ..entry }
    }

    async fn wait(&self, receipt: Receipt, limit: Duration) {
        if !self.is_below_floor() {
            let _ = tokio::time::timeout(limit, receipt).await;
        }
    }

    /// The log of such a cluster may refuse an entry. That must neither refuse nor delay a login, a join or
    /// `node rm`, so the entry waits in the writer's queue.
    fn is_below_floor(&self) -> bool {
        self.store.shared_view().state.is_below_floor()
    }
}

pub(super) fn is_recorded(method: &str, is_read_only: bool) -> bool {
    !is_read_only || policy::audit(method).is_some()
}

fn effect(method: &str) -> Effect {
    policy::audit(method).map_or(Effect::Command, |audit| audit.effect)
}

fn wait_limit(method: &str) -> Duration {
    if works_without_quorum(method) { SHORT_WAIT_MAX } else { WAIT_MAX }
}

fn works_without_quorum(method: &str) -> bool {
    matches!(effect(method), Effect::Session | Effect::WithoutQuorum) || method.starts_with("Dashboard/")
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
pub(crate) async fn peek(body: Body) -> (Bytes, Body) {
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
