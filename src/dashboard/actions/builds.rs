//! Runs a deploy apart from the request that started it. The form only follows its output.
//!
//! The response has one JSON object a line: any number with `output`, then one as for other actions.

use super::{Outcome, reply};
use crate::builds::Build;
use crate::http;
use crate::pages::Context;
use ::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_base::background;
use serde_json::json;
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

/// `work` writes its output to `build`.
pub(super) fn detach(
    context: &Context,
    build: Arc<Build>,
    work: BoxFuture<'static, Result<Outcome, Status>>,
) -> Response<Body> {
    let response = follow(context.clone(), &build);
    background::spawn(async move {
        let result = build.cancel.clone().unwrap_or_default().run_until_cancelled(work).await;
        build.finish(result.unwrap_or_else(|| Err(Status::cancelled("the build was cancelled"))));
    });
    response
}

fn follow(context: Context, build: &Build) -> Response<Body> {
    let start = Some((context, build.progress.subscribe(), 0));
    let lines = futures_util::stream::unfold(start, |state| async move {
        let (context, mut changes, read_bytes) = state?;
        let progress = changes.wait_for(|it| it.written_bytes > read_bytes || it.end.is_some()).await.ok()?;
        let (output, written_bytes) = (progress.after(read_bytes).to_owned(), progress.written_bytes);
        let end = progress.end.clone().filter(|_| output.is_empty());
        drop(progress);

        Some(match end {
            None => (json!({"output": output}), Some((context, changes, written_bytes))),
            Some((_, Ok(outcome))) => (reply(&context, outcome), None),
            Some((_, Err(error))) => (json!({"error": error.message()}), None),
        })
    });
    let frames = lines.map(|line| Ok::<_, Status>(Frame::data(Bytes::from(format!("{line}\n")))));
    http::response(StatusCode::OK, "application/x-ndjson", Body::new(StreamBody::new(frames)))
}

pub(super) fn cancel(context: &Context) -> Result<Outcome, Status> {
    let build = find(context)?;
    let cancel = build.cancel.as_ref().filter(|_| build.is_running());
    cancel.ok_or_else(|| Status::failed_precondition("the build can no longer be cancelled"))?.cancel();
    Ok(Outcome::Done("Cancelled the build.".to_owned()))
}

/// The reply that the build's form got, or would have got.
pub(super) fn result(context: &Context) -> Result<Outcome, Status> {
    let end = find(context)?.progress.borrow().end.clone();
    end.ok_or_else(|| Status::failed_precondition("the build is still running"))?.1
}

fn find(context: &Context) -> Result<Arc<Build>, Status> {
    context
        .builds
        .find(context, context.field("id"))
        .ok_or_else(|| Status::not_found("there is no such build"))
}
