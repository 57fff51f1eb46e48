//! Counts an app's response: in the ledgers of its service and its release, in the metrics and in the access log.
//!
//! A gRPC call has the HTTP status 200 whatever its result. It counts as the HTTP status that its own status stands
//! for, and that status may come only in the trailers.

use super::{Entry, Ledger};
use crate::http::body::{Active, Reply, Upload};
use crate::stats::ServiceCounters;
use crate::upstream::exchange::UpstreamRequest;
use http::header::CONTENT_TYPE;
use http::{Response, StatusCode};
use nodectl_model::routes::grpc;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Context;
use std::time::{Duration, Instant};
use tokio::time::Sleep;

/// A call that is still open this long after its head counts as a success, since a subscription may never end.
const ESTABLISHED_AFTER: Duration = Duration::from_secs(5);
/// A call with a later deadline is taken for a subscription, which may well have nothing to say until then.
const HANG_TIMEOUT_MAX: Duration = Duration::from_secs(60);
const HUNG: &str = "the app sent no message until the call's deadline: DEADLINE_EXCEEDED";

/// The status as which a response counts, as far as its head tells.
pub fn status_of_head<B>(response: &Response<B>) -> StatusCode {
    grpc_status_of_head(response).map_or(response.status(), grpc::Status::http_status)
}

fn grpc_status_of_head<B>(response: &Response<B>) -> Option<grpc::Status> {
    // The media type comes first, because a standard header is the cheaper one to look up. gRPC-Web has this prefix too.
    let media_type = response.headers().get(CONTENT_TYPE)?;
    if response.status() != StatusCode::OK || !media_type.as_bytes().starts_with(b"application/grpc") {
        return None;
    }
    grpc::Status::of(response.headers())
}

/// A request whose response has begun, and is not counted yet.
#[derive(Debug)]
pub struct Answered {
    /// The client's request, and the attempt at a release.
    pub entries: [Entry; 2],
    pub counters: Rc<ServiceCounters>,
    pub began: Instant,
    pub head_at: Instant,
}

impl Answered {
    /// Counts the response now, or leaves that to its body if it is a gRPC call without a status yet.
    pub fn count(mut self, response: &mut Response<Reply>, request: &UpstreamRequest) {
        let grpc_status = grpc_status_of_head(response);
        let status = grpc_status.map_or(response.status(), grpc::Status::http_status);
        let is_open = status == StatusCode::OK && grpc_status.is_none() && grpc::is_grpc(response.headers());

        match response.body_mut() {
            Reply::Download(download) if is_open => {
                download.call = Some(Box::new(OpenCall::new(self, request)));
            }
            body => {
                self.close(status);
                if let Some(grpc_status) = grpc_status
                    && let Reply::Download(download) = body
                {
                    log_status(&mut download.active, grpc_status);
                }
            }
        }
    }

    fn close(&mut self, status: StatusCode) {
        for entry in &mut self.entries {
            std::mem::take(entry).answered(status, self.head_at);
        }
        self.counters.answered(status, self.head_at - self.began);
    }
}

/// A gRPC call whose status is still to come.
#[derive(Debug)]
pub struct OpenCall {
    answered: Answered,
    ledgers: [Option<Rc<Ledger>>; 2],
    upload: Option<Rc<Upload>>,
    /// If the call ends after this, it has hung until its deadline. `None` once the app has sent a message.
    hung_at: Option<Instant>,
    /// `None` once the call is counted.
    until_established: Option<Pin<Box<Sleep>>>,
}

impl OpenCall {
    fn new(mut answered: Answered, request: &UpstreamRequest) -> Self {
        let ledgers = answered.entries.each_mut().map(Entry::end_wait);
        let hung_at = match grpc::timeout(&request.headers) {
            // The client's timer started before the request arrived.
            Some(timeout) if timeout <= HANG_TIMEOUT_MAX => Some(answered.began + timeout * 9 / 10),
            _ => None,
        };
        let until_established = Some(Box::pin(tokio::time::sleep(ESTABLISHED_AFTER)));
        Self { answered, ledgers, upload: request.upload.clone(), hung_at, until_established }
    }

    /// Counts the call once it is established, and wakes the task for that.
    pub fn poll_established(&mut self, cx: &mut Context<'_>) {
        if self.hung_at.is_none()
            && self.until_established.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready())
        {
            self.count_once(StatusCode::OK);
        }
    }

    pub fn handle_message(&mut self) {
        self.hung_at = None;
    }

    /// Records that the client has left, which is a failure only if the call has hung.
    pub fn cancel(&mut self, active: &mut Active) {
        if self.has_hung() {
            self.count_once(grpc::Status::DEADLINE_EXCEEDED.http_status());
            log_status(active, grpc::Status::DEADLINE_EXCEEDED);
            active.record(|outcome| outcome.cause = Some(HUNG.to_owned()));
        }
    }

    /// Records the end of the response. Without a status, the stream broke or the app forgot its trailers.
    /// `is_leaving` tells that the instance is being stopped.
    pub fn end(&mut self, status: Option<grpc::Status>, is_leaving: bool, active: &mut Active) {
        let is_cancelled = self.upload.as_ref().is_some_and(|upload| upload.is_broken());
        // Every healthy deploy ends the subscriptions of the old instances.
        let is_displaced = is_leaving && self.answered.head_at.elapsed() >= ESTABLISHED_AFTER;
        if status.is_none() && (is_cancelled || self.has_hung()) {
            return self.cancel(active);
        }
        if is_displaced {
            return;
        }

        let status = status.unwrap_or(grpc::Status::INTERNAL);
        let counted = status.http_status();
        // The late failure of an established call is one more request, so that no interval has more errors than those.
        if !self.count_once(counted) && counted.is_server_error() {
            self.ledgers.iter().flatten().for_each(|ledger| ledger.count_outcome(true, None));
            self.answered.close(counted);
        }
        log_status(active, status);
    }

    /// An app need not answer while its client is still sending.
    fn has_hung(&self) -> bool {
        self.hung_at.is_some_and(|at| at <= Instant::now())
            && self.upload.as_ref().is_none_or(|upload| upload.is_read() && !upload.is_broken())
    }

    /// Returns false if the call was already counted.
    fn count_once(&mut self, status: StatusCode) -> bool {
        let is_first = self.until_established.take().is_some();
        if is_first {
            self.answered.close(status);
        }
        is_first
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.count_once(StatusCode::OK);
    }
}

fn log_status(active: &mut Active, status: grpc::Status) {
    active.record(|outcome| {
        outcome.status = Some(status.http_status().as_u16());
        outcome.grpc_status = Some(status);
        if status.http_status().is_server_error() {
            outcome.cause.get_or_insert_with(|| format!("the app returned this status: {status}"));
        }
    });
}
