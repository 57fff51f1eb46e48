//! Ends the request and response bodies of a call whose caller loses its rights.

use crate::auth::Call;
use crate::auth::authorizer::{Authorizer, Principal};
use bytes::Bytes;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use nodectl_model::tenant::rights::Rights;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Sleep;
use tonic::Status;
use tonic::body::Body;

/// The time by which an idle stream can outlive its credentials.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A call, with the rights that it started with. A plain HTTP request has an empty lease as an extension
/// until its handler authenticates it.
#[derive(Clone, Default)]
pub(crate) struct Lease(Arc<OnceLock<(Authorizer, Principal, Call)>>);

impl Lease {
    pub fn start(&self, authorizer: Authorizer, principal: Principal, call: &Call) {
        self.0.get_or_init(|| (authorizer, principal, call.clone()));
    }

    /// `body`, which fails after a revocation.
    pub fn guard(&self, body: Body) -> Body {
        self.wrap(body, false)
    }

    /// The body of a gRPC response, which ends with an error status after a revocation.
    pub fn guard_replies(&self, body: Body) -> Body {
        self.wrap(body, true)
    }

    fn wrap(&self, body: Body, has_trailers: bool) -> Body {
        Body::new(Guarded {
            body: Some(body),
            lease: self.clone(),
            has_trailers,
            has_data: false,
            timer: None,
        })
    }

    fn check(&self) -> Result<(), Status> {
        let Some((authorizer, principal, call)) = self.0.get() else { return Ok(()) };
        let now = authorizer.rights_of(principal).ok_or_else(revoked)?;
        let is_kept = match &call.rights {
            Rights::Administrator => now == Rights::Administrator,
            Rights::Member(grants) => {
                // Until the handler has read its request, the call may be for any of the caller's tenants.
                let authorized = call.authorized();
                let tenants = &authorized.tenants;
                let mut used = grants.iter().filter(|it| tenants.is_empty() || tenants.contains(&it.tenant));

                // A database is lost once another app uses it too.
                let view = authorizer.store.shared_view();
                let mut databases = authorized.apps.iter().filter(|key| view.state.database(key).is_some());
                used.all(|grant| now.allows(&grant.tenant, grant.app.as_ref(), grant.role))
                    && databases.all(|key| now.allows_app(&view.state, key, call.required_role()))
            }
        };
        if is_kept {
            Ok(())
        } else {
            Err(Status::permission_denied("one of your roles was revoked or reduced"))
        }
    }
}

pub(crate) fn revoked() -> Status {
    Status::unauthenticated("the credentials were revoked or have expired")
}

struct Guarded {
    /// `None` after a revocation.
    body: Option<Body>,
    lease: Lease,
    has_trailers: bool,
    has_data: bool,
    /// Started when the body first waits, so that a short call needs no timer.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Guarded {
    fn is_check_due(&mut self, cx: &mut Context<'_>) -> bool {
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(RECHECK_INTERVAL)));
        if timer.as_mut().poll(cx).is_pending() {
            return false;
        }
        self.timer = None;
        cx.waker().wake_by_ref();
        true
    }
}

impl http_body::Body for Guarded {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let polled = http_body::Body::poll_frame(Pin::new(body), cx);
        let must_check = match &polled {
            // The first frame is exempt, so that a caller who revokes itself receives the reply.
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => std::mem::replace(&mut self.has_data, true),
            // A handler fails when its input is cut off, and the revocation is the cause to report.
            Poll::Ready(Some(Ok(frame))) => frame.trailers_ref().is_some_and(reports_error),
            Poll::Ready(_) => false,
            Poll::Pending => self.is_check_due(cx),
        };
        let Some(status) = must_check.then(|| self.lease.check()).and_then(Result::err) else {
            return polled;
        };

        self.body = None;
        if !self.has_trailers {
            return Poll::Ready(Some(Err(status)));
        }

        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(http_body::Body::size_hint).unwrap_or_default()
    }
}

fn reports_error(trailers: &HeaderMap) -> bool {
    Status::from_header_map(trailers).is_some_and(|status| status.code() != tonic::Code::Ok)
}
