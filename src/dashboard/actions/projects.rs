//! Deploys a template or a Compose file, after showing the images, ports and volumes that it brings.
//!
//! The summary's button sends the page's form again, with `confirmed`, so that no reply contains a typed password.

use super::{Outcome, builds, deploy, is_checked, with_warnings};
use crate::builds::Build;
use crate::client::Replies;
use crate::pages::{Context, projects};
use crate::widgets;
use futures_util::StreamExt;
use http::Response;
use maud::html;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

pub(super) fn is_project(context: &Context) -> bool {
    matches!(context.field("from"), "template" | "compose")
}

pub(super) fn exists(context: &Context, project: &str) -> bool {
    context.apps().iter().any(|status| status.project.as_ref().is_some_and(|it| it.name == project))
}

pub(super) async fn plan(context: &Context) -> Result<Response<Body>, Status> {
    let request = request(context)?;
    let summary = context.client.write(rpc::projects::INSPECT, request.clone()).await?;
    if !summary.refusals.is_empty() {
        return Err(Status::invalid_argument(summary.refusals.join("\n")));
    }

    if is_checked(context, "confirmed") {
        let replies = context.client.start(rpc::projects::DEPLOY, request).await?;
        let build = context.builds.begin(context, &summary.project, None);
        return Ok(builds::detach(
            context,
            build.clone(),
            Box::pin(record(build, summary.warnings, replies)),
        ));
    }

    let dialog = html! { div class="fields" {
        h2 id="dialog-title" { "Plan for " (summary.project) }
        @if exists(context, &summary.project) {
            p class="banner" { "The project " (summary.project) " already exists. This replaces its releases." }
        }
        (projects::summary(&summary))
        div class="actions" {
            button type="button" data-close data-focus { "Cancel" }
            button type="button" class="primary" data-confirm { "Deploy" }
        }
    } };
    Ok(super::respond(context, Ok(Outcome::Dialog(dialog))))
}

pub(super) fn request(context: &Context) -> Result<v1::DeployProjectRequest, Status> {
    let mut variables = deploy::variables(context.field("variables"))?;
    for (name, value) in &context.fields.0 {
        // An empty field keeps the default, the generated value or that of the last deploy.
        if let Some(name) = name.strip_prefix("variable.").filter(|_| !value.is_empty()) {
            variables.insert(name.to_owned(), value.clone());
        }
    }

    let field = |name: &str| context.field(name).trim().to_owned();
    Ok(v1::DeployProjectRequest {
        project: field("project"),
        template: field("template"),
        compose: context.field("compose").replace("\r\n", "\n"),
        host: field("host"),
        publish: context.field("publish").split_whitespace().map(str::to_owned).collect(),
        variables,
        ..Default::default()
    })
}

/// `shown` are the warnings that the user has confirmed.
pub(super) async fn record(
    build: Arc<Build>,
    shown: Vec<String>,
    mut replies: Replies<v1::DeployProjectOutput>,
) -> Result<Outcome, Status> {
    while let Some(output) = replies.next().await {
        build.write(&String::from_utf8_lossy(&output?.data));
    }

    let output = build.progress.borrow().output.clone();
    let is_new =
        |line: &&str| widgets::is_warning(line) && !shown.iter().any(|it| line.contains(it.as_str()));
    let warnings: Vec<String> = output.lines().filter(is_new).map(str::to_owned).collect();
    Ok(deployed(&build.app, &warnings))
}

pub(super) fn deployed(project: &str, warnings: &[String]) -> Outcome {
    Outcome::Moved(
        with_warnings(format!("Deployed {project}."), warnings),
        widgets::url("apps", &[("q", project)]),
    )
}
