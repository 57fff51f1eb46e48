//! Runs a deploy apart from the request that started it. The form only follows its output.
//!
//! The response has one JSON object a line: any number with `output`, then one as for other actions.

use crate::actions::outcome::{refusal, reply};
use crate::actions::{Action, Declared, Form, Outcome, Work, declare_again, respond};
use crate::builds::Build;
use crate::identity::Right::AppDeployer;
use crate::pages::Context;
use crate::{http, states};
use ::http::{Response, StatusCode};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use http_body::Frame;
use http_body_util::StreamBody;
use nodectl_base::{background, clock};
use nodectl_proto::{rpc, v1};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;

pub(super) const ACTIONS: &[Action] = &[
    Action::new("build-cancel", AppDeployer, cancel).without_dry_run().destructive(),
    Action::new("build-dismiss", AppDeployer, dismiss).without_dry_run(),
    Action::new("build-result", AppDeployer, result).without_dry_run(),
];

/// A release that was submitted just before the cancellation is recorded within this time.
const COMMIT_WAIT: Duration = Duration::from_millis(500);

/// `work` writes its output to `build`.
pub(super) fn detach(
    context: &Context,
    build: Arc<Build>,
    work: BoxFuture<'static, Result<Outcome, Status>>,
) -> Response<Body> {
    let response = follow(context.clone(), &build);
    let context = context.clone();
    background::spawn(async move {
        let result = build.cancel.clone().unwrap_or_default().run_until_cancelled(work).await;
        build.finish(match result {
            Some(result) => result,
            None => {
                abort_rollouts(&context, &build).await.and(Err(Status::cancelled("the deploy was cancelled")))
            }
        });
    });
    response
}

/// Closing a deploy's stream stops only its build. The cluster would finish a rollout that has started.
async fn abort_rollouts(context: &Context, build: &Build) -> Result<(), Status> {
    let unreported_since_ms = clock::now().unix_ms.saturating_sub(COMMIT_WAIT.as_millis() as u64);
    tokio::time::sleep(COMMIT_WAIT).await;
    cancel_project_rollout(context, build).await?;
    let apps = context.client.write(rpc::apps::LIST, v1::ListAppsRequest::default()).await?.apps;

    let mut deployed = Vec::new();
    for status in &apps {
        let app = states::app_name(status);
        // The build's output names its releases, except for one that was submitted at the last moment.
        let is_own = |it: &&v1::Deployment| {
            build.has_announced(app, it.release)
                || (is_by_viewer(context, it) && it.started_at_ms >= unreported_since_ms)
        };
        match deployment_of(build, status).filter(is_own).map(v1::Deployment::status) {
            Some(v1::DeploymentStatus::Running) => {
                let request = v1::AppRequest { app: app.to_owned(), ..Default::default() };
                context.client.write(rpc::apps::CANCEL_DEPLOYMENT, request).await?;
                build.write(&format!("aborted the rollout of {app}\n"));
            }
            Some(v1::DeploymentStatus::Done) => deployed.push(app),
            _ => {}
        }
    }

    if deployed.is_empty() {
        return Ok(());
    }
    let apps = deployed.join(", ");
    Err(Status::failed_precondition(format!(
        "too late to cancel the rollout of {apps}: roll back on the Deploys tab"
    )))
}

/// A tenant's member is recorded as `NAME#ID`.
fn is_by_viewer(context: &Context, deployment: &v1::Deployment) -> bool {
    deployment.by.split('#').next() == context.identity().name.split('#').next()
}

/// The cluster would otherwise go on with the project's other services.
async fn cancel_project_rollout(context: &Context, build: &Build) -> Result<(), Status> {
    let listed = context.client.write(rpc::operations::LIST, v1::ListOperationsRequest::default()).await?;
    for operation in listed.operations {
        let is_own = operation.subject == build.app
            && operation.started_at_ms >= build.started_at_ms
            && operation.rollouts.iter().any(|it| build.has_announced(&it.app, it.release));
        if is_own && operation.can_cancel {
            let request = v1::CancelOperationRequest { id: operation.id, ..Default::default() };
            context.client.write(rpc::operations::CANCEL, request).await?;
        }
    }
    Ok(())
}

/// The app's last deployment, if it is newer than the build and comes from a repository or the build's project.
fn deployment_of<'a>(build: &Build, status: &'a v1::AppStatus) -> Option<&'a v1::Deployment> {
    let deployment = status.deployment.as_ref().filter(|it| it.started_at_ms >= build.started_at_ms)?;
    let is_in_project = status.project.as_ref().is_some_and(|project| project.name == build.app);
    let is_from_repository = status.source.as_ref().is_some_and(|source| !source.url.is_empty());
    (is_in_project || (states::app_name(status) == build.app && is_from_repository)).then_some(deployment)
}

fn follow(context: Context, build: &Build) -> Response<Body> {
    let start = Some((context, build.progress.subscribe(), 0));
    let lines = futures_util::stream::unfold(start, |state| async move {
        let (context, mut changes, read_bytes) = state?;
        let (output, written_bytes, end) = {
            let progress =
                changes.wait_for(|it| it.written_bytes > read_bytes || it.end.is_some()).await.ok()?;
            (progress.after(read_bytes).to_owned(), progress.written_bytes, progress.end.clone())
        };
        let end = if output.is_empty() { end } else { None };

        Some(match end {
            None => (json!({"output": output}), Some((context, changes, written_bytes))),
            Some((_, Ok(outcome))) => (reply(&Form::posted(&context), outcome), None),
            Some((_, Err(error))) => (refusal(&declare_again(&context).await, &error), None),
        })
    });
    let frames = lines.map(|line| Ok::<_, Status>(Frame::data(Bytes::from(format!("{line}\n")))));
    http::response(StatusCode::OK, "application/x-ndjson", Body::new(StreamBody::new(frames)))
}

fn cancel(form: &mut Form) -> Declared {
    let context = form.context();
    let build = find(form)?;
    form.name("Stop", "the deploy", "");
    form.summary(format!("Stops the build of {}, and aborts its rollout if that has started.", build.app));
    Ok(Work::Steps(Box::pin(async move {
        let cancel = build.cancel.as_ref().filter(|_| build.is_running());
        cancel.ok_or_else(|| Status::failed_precondition("the build can no longer be cancelled"))?.cancel();
        Ok(respond(&context, Outcome::Done("Cancelling the deploy.".to_owned())))
    })))
}

fn dismiss(form: &mut Form) -> Declared {
    let context = form.context();
    let build = find(form)?;
    form.name("Dismiss", &format!("the deploy of {}", build.app), "");
    form.summary("Removes this notice, with its output and the values of its form.");
    Ok(Work::Steps(Box::pin(async move {
        context.builds.dismiss(&context, &build.id);
        Ok(respond(&context, Outcome::Done("Dismissed.".to_owned())))
    })))
}

/// The reply that the build's form got, or would have got.
fn result(form: &mut Form) -> Declared {
    let end = find(form)?.progress.borrow().end.clone();
    end.ok_or_else(|| Status::failed_precondition("the build is still running"))?.1.map(Work::View)
}

fn find(form: &mut Form) -> Result<Arc<Build>, Status> {
    let context = form.context();
    context
        .builds
        .find(&context, &form.parameter("id"))
        .ok_or_else(|| Status::not_found("there is no such build"))
}
