//! Deploys a template or a Compose file, after showing its images, ports and volumes, and its plan.

use super::builds;
use crate::actions::{Outcome, apps::variables, consents, plan, respond, words};
use crate::builds::Build;
use crate::client::{Replies, encode};
use crate::pages::{Context, projects};
use crate::{states, widgets};
use futures_util::StreamExt;
use http::Response;
use maud::html;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

pub(super) async fn plan(context: &Context) -> Result<Response<Body>, Status> {
    let request = request(context)?;
    let summary = context.client.write(rpc::projects::INSPECT, request.clone()).await?;
    if !summary.refusals.is_empty() {
        return Err(Status::invalid_argument(summary.refusals.join("\n")));
    }
    if context.is_checked("confirmed") {
        return start(context, &summary.project, request, summary.warnings).await;
    }

    let facts = html! {
        @if !context.apps_of_project(&summary.project).is_empty() {
            p class="banner" { "The project " (summary.project) " already exists." }
        }
        (projects::summary(&summary))
    };
    let dialog =
        plan::confirmation(context, &summary.project, facts, rpc::projects::DEPLOY.name, encode(request));
    Ok(respond(context, Ok(dialog.await?)))
}

fn request(context: &Context) -> Result<v1::DeployProjectRequest, Status> {
    let mut variables = variables::parse(context.field("variables"))?;
    for (name, value) in &context.fields.0 {
        // An empty field keeps the default, the generated value or that of the last deploy.
        if let Some(name) = name.strip_prefix("variable.").filter(|_| !value.is_empty()) {
            variables.insert(name.to_owned(), value.clone());
        }
    }

    let field = |name: &str| context.field(name).trim().to_owned();
    let mut request = v1::DeployProjectRequest {
        project: field("project"),
        template: field("template"),
        compose: context.field("compose").replace("\r\n", "\n"),
        host: field("host"),
        publish: words(context.field("publish")),
        remove_orphans: context.is_checked("remove_orphans"),
        variables,
        ..Default::default()
    };
    request.accept_codes(consents::posted(context));
    Ok(request)
}

/// Starts the deploy if its plan still holds, and follows it. `shown` are the warnings that the user has confirmed.
pub(in crate::actions) async fn start(
    context: &Context,
    project: &str,
    request: v1::DeployProjectRequest,
    shown: Vec<String>,
) -> Result<Response<Body>, Status> {
    let replies =
        context.client.with_plan(context.field("plan")).start(rpc::projects::DEPLOY, request).await?;
    let build = context.builds.begin(context, project, None);
    Ok(builds::detach(context, build.clone(), Box::pin(record(context.clone(), build, shown, replies))))
}

async fn record(
    context: Context,
    build: Arc<Build>,
    shown: Vec<String>,
    mut replies: Replies<v1::DeployProjectOutput>,
) -> Result<Outcome, Status> {
    let mut warnings = Vec::new();
    while let Some(output) = replies.next().await {
        let output = output?;
        build.write(&String::from_utf8_lossy(&output.data));
        warnings.extend(output.warnings);
    }

    Ok(finished(&context, &build.app).await?.with_remarks(&warnings, &shown.join("\n")))
}

/// The outcome of a deploy of the app or project `name` whose output has ended. Its rollouts may not have.
pub(super) async fn finished(context: &Context, name: &str) -> Result<Outcome, Status> {
    let mut apps = context.client.write(rpc::apps::LIST, v1::ListAppsRequest::default()).await?.apps;
    let is_in_project = |app: &v1::AppStatus| app.project.as_ref().is_some_and(|it| it.name == name);
    let page = match apps.iter().any(is_in_project) {
        true => widgets::url("apps", &[("q", name)]),
        false => format!("/ui/apps/{name}"),
    };

    apps.retain(|app| is_in_project(app) || states::app_name(app) == name);
    let unfinished: Vec<&str> =
        apps.iter().filter(|app| states::rollout(app).is_some()).map(states::app_name).collect();
    let message = match unfinished.join(", ").as_str() {
        "" => format!("Deployed {name}."),
        names => format!("The rollout of {names} has not finished. Its page shows what it waits for."),
    };
    Ok(Outcome::Moved(message, page))
}
