//! Has a server deploy a repository. The work goes on without the form, which only follows its output.
//!
//! The response has one JSON object a line: any number with `output`, then one as for other actions.

use super::{Outcome, deploy, is_checked, reply};
use crate::builds::Build;
use crate::client::Replies;
use crate::pages::Context;
use crate::{http, widgets};
use ::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_base::background;
use nodectl_proto::{rpc, v1};
use serde_json::json;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// `nodectl dashboard` clones on the user's machine instead, unless the form has a token.
pub(super) fn is_for_server(context: &Context) -> bool {
    context.field("from") == "repository" && (context.builder.is_none() || is_checked(context, "token"))
}

pub(super) async fn deploy(context: &Context) -> Result<Response<Body>, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let app = app_of(context);
    // There is no plan to confirm, as with `git push`.
    if context.app(&app).is_some() && !is_checked(context, "replace") {
        return Err(Status::failed_precondition(format!(
            "{app} already exists: choose another name, or tick the box that replaces its release"
        )));
    }

    let request = v1::DeployRepositoryRequest {
        tenant: String::new(),
        app: app.clone(),
        url: field("url"),
        reference: field("ref"),
        directory: field("directory"),
        token: field("token"),
        allow_http: is_checked(context, "allow_http"),
        port: deploy::port(context)?,
        env: deploy::variables(context.field("env"))?,
    };
    let replies = context.client.start(rpc::git_deploys::DEPLOY, request).await?;

    let cancel = CancellationToken::new();
    let build = context.builds.begin(context, &app, Some(cancel.clone()));
    let response = follow(context.clone(), &build);
    let context = context.clone();
    background::spawn(async move {
        let result = cancel.run_until_cancelled(record(&context, &build, replies)).await;
        build.finish(result.unwrap_or_else(|| Err(Status::cancelled("the build was cancelled"))));
    });
    Ok(response)
}

async fn record(
    context: &Context,
    build: &Build,
    mut replies: Replies<v1::DeployRepositoryOutput>,
) -> Result<Outcome, Status> {
    while let Some(output) = replies.next().await {
        build.write(&String::from_utf8_lossy(&output?.data));
    }

    // The output also has the warnings of compilers, so these come from the release.
    let request = v1::AppRequest { app: build.app.clone(), ..Default::default() };
    let releases = context.client.write(rpc::apps::RELEASES, request).await.unwrap_or_default().releases;
    let serving = releases.into_iter().find(|release| release.state == "serving").unwrap_or_default();
    let message = super::with_warnings(format!("Deployed {}.", build.app), &serving.warnings);
    Ok(Outcome::Moved(message, widgets::url(&format!("apps/{}", build.app), &[])))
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

/// The app that the form names, or else the one that is named after its repository.
pub(super) fn app_of(context: &Context) -> String {
    match context.field("app").trim() {
        "" => app_name(context.field("url"), context.field("directory")),
        app => app.to_owned(),
    }
}

/// The last name in the directory or else the URL, as a DNS label.
fn app_name(url: &str, directory: &str) -> String {
    let path = format!("{}/{}", url.trim().split(['?', '#']).next().unwrap_or_default(), directory.trim());
    let name = path.rsplit(['/', ':']).find(|name| !matches!(*name, "" | "." | "..")).unwrap_or_default();
    let label =
        name.trim_end_matches(".git").to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    label.trim_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_app_is_named_after_its_directory_or_repository() {
        assert_eq!(app_name("https://git.test/team/My_Shop.git/", ""), "my-shop");
        assert_eq!(app_name("https://git.test/team/shop?tab=code", "."), "shop");
        assert_eq!(app_name("https://git.test/team/shop", "services/api/"), "api");
        assert_eq!(app_name("https://git.test/team/shop", "../.."), "shop");
    }
}
