//! Deploys a template or a Compose file, after showing its images, ports and volumes, and its plan.

use super::builds;
use crate::actions::{Action, Declared, Form, Outcome, Work, apps::variables, consents, words};
use crate::builds::Build;
use crate::client::{Replies, encode};
use crate::identity::Right::Deployer;
use crate::pages::{Context, projects};
use crate::{states, widgets};
use futures_util::StreamExt;
use http::Response;
use nodectl_proto::{rpc, v1};
use std::sync::Arc;
use tonic::Status;
use tonic::body::Body;

pub(super) const ACTIONS: &[Action] =
    &[Action::reading("deploy-project", Deployer, |form| Box::pin(confirm(form)))];

/// The dialog that follows the page's form.
async fn confirm(form: &mut Form) -> Declared {
    let context = form.context();
    let mut request = request(&context)?;
    let mut summary = context.client.write(rpc::projects::INSPECT, request.clone()).await?;
    if !summary.refusals.is_empty() {
        return Err(Status::invalid_argument(summary.refusals.join("\n")));
    }

    let project = summary.project.clone();
    form.name("Deploy", &project, "deploy");
    form.extends_page = true;
    form.parameter("from");
    form.option("--template", &request.template);
    form.option("-f", if request.template.is_empty() { "compose.yaml" } else { "" });
    form.option("--project-name", &project);
    request.remove_orphans = form.consent("--remove-orphans", "Remove the services that it no longer has");
    request.accepted_findings = consents::accepted(form);

    if context.apps_of_project(&project).is_empty() {
        let services = widgets::plural(summary.services.len(), "service");
        form.summary(format!("Creates the project {project}, with {services}."));
    } else {
        form.warn(format!("the project {project} already exists"));
    }
    for warning in std::mem::take(&mut summary.warnings) {
        form.warn(warning);
    }
    form.show(projects::summary(&summary));
    form.output();

    let encoded = encode(request.clone());
    let steps = Box::pin(async move { start(&context, &project, request).await });
    Ok(Work::Stream { method: rpc::projects::DEPLOY.name, request: encoded, steps })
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
    Ok(v1::DeployProjectRequest {
        project: field("project"),
        template: field("template"),
        compose: context.field("compose").replace("\r\n", "\n"),
        host: field("host"),
        publish: words(context.field("publish")),
        variables,
        ..Default::default()
    })
}

/// Starts the deploy if its plan still holds, and follows it.
pub(in crate::actions) async fn start(
    context: &Context,
    project: &str,
    request: v1::DeployProjectRequest,
) -> Result<Response<Body>, Status> {
    let replies =
        context.client.with_plan(context.field("plan")).start(rpc::projects::DEPLOY, request).await?;
    let build = context.builds.begin(context, project, None);
    Ok(builds::detach(context, build.clone(), Box::pin(record(context.clone(), build, replies))))
}

async fn record(
    context: Context,
    build: Arc<Build>,
    mut replies: Replies<v1::DeployProjectOutput>,
) -> Result<Outcome, Status> {
    let mut warnings = Vec::new();
    while let Some(output) = replies.next().await {
        let output = output?;
        build.write(&String::from_utf8_lossy(&output.data));
        warnings.extend(output.warnings);
    }

    Ok(finished(&context, &build.app).await?.with_remarks(&context, &warnings, context.field("shown")))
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
