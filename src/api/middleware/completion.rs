//! The end of a public RPC: its deadline, its status code, and a write whose client has gone away.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::BodyExt;
use nodectl_controller::store::request::Progress;
use nodectl_model::routes::grpc;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

/// The time that a write gets to finish without its client: enough for an election and a few commands.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);
/// tonic also enforces the deadline, but reports CANCELLED. Its timer must fire after ours.
const DEADLINE_MARGIN: Duration = Duration::from_millis(2);

pub(super) type Pending = BoxFuture<'static, Response<Body>>;

/// The deadline in `grpc-timeout`.
pub(super) fn deadline(headers: &HeaderMap) -> Option<Instant> {
    Instant::now().checked_add(grpc::timeout(headers)?.saturating_sub(DEADLINE_MARGIN))
}

/// Gives a passed deadline and an oversized message the codes of gRPC's table, where tonic uses others.
pub(super) async fn with_standard_codes(call: Pending, deadline: Option<Instant>) -> Response<Body> {
    let response = match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, call).await,
        None => Ok(call.await),
    };
    // Released clients recognise this text.
    let Ok(mut response) = response else { return Status::deadline_exceeded("Timeout expired").into_http() };

    correct_size_code(response.headers_mut());
    response.map(|body| {
        Body::new(body.map_frame(|mut frame| {
            if let Some(trailers) = frame.trailers_mut() {
                correct_size_code(trailers);
            }
            frame
        }))
    })
}

/// No public handler returns OUT_OF_RANGE itself.
fn correct_size_code(headers: &mut HeaderMap) {
    if let Some(code) = headers.get_mut("grpc-status")
        && Code::from_bytes(code.as_bytes()) == Code::OutOfRange
    {
        *code = HeaderValue::from(Code::ResourceExhausted as i32);
    }
}

/// A write can be cancelled until it proposes a change. After that, a unary one finishes without its client.
pub(super) fn track_write(call: Pending, is_unary: bool) -> Pending {
    let progress = Arc::new(Progress::default());
    let call = progress.clone().track(call).boxed();
    if is_unary { FinishOnDrop { call: Some(call), progress }.boxed() } else { call }
}

struct FinishOnDrop {
    /// `None` once it has returned or panicked.
    call: Option<Pending>,
    progress: Arc<Progress>,
}

impl Future for FinishOnDrop {
    type Output = Response<Body>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut call = self.call.take().expect("a future is not polled after it has returned");
        let polled = call.poll_unpin(cx);
        if polled.is_pending() {
            self.call = Some(call);
        }
        polled
    }
}

impl Drop for FinishOnDrop {
    fn drop(&mut self) {
        if let Some(call) = self.call.take()
            && self.progress.has_proposed()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            tracing::debug!("finishing a write whose client has gone away");
            runtime.spawn(async move { drop(tokio::time::timeout(FINISH_TIMEOUT, call).await) });
        }
    }
}
