//! Plans and deploys an image, a repository or a manifest. The forms are in `pages/new_app.rs`.

use super::repository;
use crate::actions::{
    Action, Declared, Form, Outcome, Work, apps::variables, consents, dialog, optional_number, plan, respond,
    view,
};
use crate::client::encode;
use crate::identity::Right::AppDeployer;
use crate::pages::Context;
use crate::widgets;
use crate::{Repository, states};
use data_encoding::BASE64URL_NOPAD;
use http::Response;
use maud::html;
use nodectl_driver::Shown;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, deploy_request::Source};
use prost::Message;
use std::time::Duration;
use tonic::Status;
use tonic::body::Body;

pub(super) const ACTIONS: &[Action] =
    &[Action::new("plan", AppDeployer, plan).without_dry_run(), Action::new("deploy", AppDeployer, deploy)];

fn plan(form: &mut Form) -> Declared {
    Ok(Work::Steps(Box::pin(submit_source(Context::clone(&form.context())))))
}

pub(super) async fn submit_source(context: Context) -> Result<Response<Body>, Status> {
    let outcome = match context.field("from") {
        "template" | "compose" => Box::pin(dialog("deploy-project", &context)).await?,
        "repository" if is_fetched_by_server(&context) => {
            Box::pin(dialog("deploy-repository", &context)).await?
        }
        _ => Box::pin(plan_app(&context)).await?,
    };
    Ok(respond(&context, outcome))
}

/// `nodectl dashboard` clones on the user's machine instead, unless the form has a token.
pub(super) fn is_fetched_by_server(context: &Context) -> bool {
    context.builder.is_none() || context.is_checked("token")
}

async fn plan_app(context: &Context) -> Result<Outcome, Status> {
    let is_build = context.field("from") == "repository";
    let build = is_build.then(|| context.builds.begin(context, &repository::app_of(context), None));
    let planned = plan_dialog(context).await;

    // Keeps the form of any plan, because its rollout may still fail.
    let build = build.or_else(|| Some(context.builds.begin(context, &planned.as_ref().ok()?.0, None)));
    let result = planned.map(|(_, dialog)| dialog);
    if let Some(build) = build {
        build.finish(result.clone());
    }
    result
}

/// The app's name, and the dialog of [`deploy`]. That carries the exact request, so that it deploys what was planned.
async fn plan_dialog(context: &Context) -> Result<(String, Outcome), Status> {
    let mut request = source(context, true).await?;
    request.env = variables::parse(context.field("env"))?;
    request.set_tag_policy(v1::TagPolicy::Follow);
    let driver = context.client.driver();
    let plan = driver.plan_app(v1::DeployRequest { values: true, ..request.clone() }).await?;
    request.use_planned_image(&plan);

    let mut next = context.clone();
    next.fields.0.insert("request".to_owned(), BASE64URL_NOPAD.encode(&request.encode_to_vec()));
    next.fields.0.insert("title".to_owned(), format!("Plan for {}", plan.app));
    if plan.compared_with.is_some() {
        next.fields.0.insert("existing".to_owned(), plan.app.clone());
    }
    let mut form = Form::opening(&next);
    describe(&mut form, &plan);
    deploy(&mut form)?;
    Ok((plan.app, Outcome::Dialog(form.render(crate::actions::find("deploy")?))))
}

/// The request for the form's source. For a plan, no build runs that could change the app's data.
async fn source(context: &Context, is_plan: bool) -> Result<v1::DeployRequest, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let port = optional_number("the port", context.field("port"))?;
    let source = match (context.field("from"), &context.builder) {
        ("repository", Some(build)) => {
            let repository = Repository {
                tenant: context.feed.tenant.clone(),
                url: field("url"),
                reference: field("ref"),
                directory: field("directory").trim_matches('/').to_owned(),
                app: field("app"),
                port,
                is_plan,
            };
            return build(repository).await.map_err(Status::invalid_argument);
        }
        ("manifest", _) => {
            let text = context.field("manifest").to_owned();
            Source::Manifest(v1::ManifestSource { file_name: "nodectl.toml".to_owned(), text })
        }
        _ => Source::Image(v1::ImageSource { image: field("image"), app: field("app"), port }),
    };
    Ok(v1::DeployRequest { source: Some(source), ..Default::default() })
}

fn deploy(form: &mut Form) -> Declared {
    let context = form.context();
    let encoded = BASE64URL_NOPAD.decode(form.parameter("request").as_bytes()).ok();
    let request = encoded.and_then(|bytes| v1::DeployRequest::decode(bytes.as_slice()).ok());
    let mut request =
        request.ok_or_else(|| Status::invalid_argument("the plan is damaged: create it again"))?;

    form.name("Deploy", "", "deploy");
    form.title = form.parameter("title");
    let is_manifest = form.parameter("from") == "manifest";
    form.option("-f", if is_manifest { "nodectl.toml" } else { "" });
    for (name, flag) in
        [("image", "--image"), ("url", "--repo"), ("ref", "--ref"), ("app", "--name"), ("port", "--port")]
    {
        let value = form.parameter(name);
        form.option(flag, &value);
    }
    let directory = form.parameter("directory");
    form.argument(directory.trim_matches('/'));
    for (name, value) in &request.env {
        form.option("-e", &format!("{name}={value}"));
    }
    request.force = form.supersede();
    for id in consents::accepted(form) {
        request.accept(&id);
    }
    let existing = form.parameter("existing");
    if !existing.is_empty() {
        form.warn(format!("{existing} already exists"));
    }

    let encoded = encode(request.clone());
    let steps = Box::pin(async move {
        let outcome = Box::pin(send(&context, request)).await?;
        Ok(respond(&context, outcome))
    });
    Ok(Work::Stream { method: rpc::apps::DEPLOY.name, request: encoded, steps })
}

/// Adds the parts of a plan that the dry run lacks.
fn describe(form: &mut Form, plan: &v1::PlanReply) {
    if plan.compared_with.is_none() {
        form.details(html! { div data-first-plan { (widgets::differences(&plan.differences)) } });
    }
    let context = form.context();
    for reason in &plan.unplaced {
        form.show(view::message(&context, &format!("warning: not all instances can start yet: {reason}")));
    }
}

/// Builds the source if the plan has not, deploys, and opens the app's page once the feed has the app.
async fn send(context: &Context, mut request: v1::DeployRequest) -> Result<Outcome, Status> {
    let mut fingerprint = context.field("plan").to_owned();
    if request.is_unbuilt() {
        let planned = request.clone();
        check_plan(context, &planned).await?;
        request = with_build(request, source(context, false).await?)?;
        // In this order, the server also notices a change that follows the second check.
        fingerprint = fingerprint_of(context, &request).await?;
        check_plan(context, &planned).await?;
    }
    let reply = context.client.driver().send(&request, &Shown { fingerprint, ..Shown::default() }).await?;

    let mut changes = context.feed.snapshot.subscribe();
    let is_listed = changes.wait_for(|snapshot| {
        snapshot.status.iter().flat_map(|status| &status.apps).any(|app| states::app_name(app) == reply.app)
    });
    let _ = tokio::time::timeout(Duration::from_secs(2), is_listed).await;
    Ok(Outcome::deploying(&reply).with_remarks(context, &reply.notes, context.field("shown")))
}

async fn check_plan(context: &Context, request: &v1::DeployRequest) -> Result<(), Status> {
    let shown = context.field("plan");
    if !shown.is_empty() && shown != fingerprint_of(context, request).await? {
        return Err(Status::failed_precondition(plan::PLAN_CHANGED));
    }
    Ok(())
}

async fn fingerprint_of(context: &Context, request: &v1::DeployRequest) -> Result<String, Status> {
    let dry_run = plan::dry_run(context, rpc::apps::DEPLOY.name, encode(request.clone())).await?;
    Ok(dry_run.map(|it| it.fingerprint).unwrap_or_default())
}

/// `planned` with the image of `built`, unless the repository's manifest has changed between the two.
fn with_build(planned: v1::DeployRequest, built: v1::DeployRequest) -> Result<v1::DeployRequest, Status> {
    // Each clone has another directory, and so its manifest has another file name.
    let manifest = |request: &v1::DeployRequest| match &request.source {
        Some(Source::Manifest(manifest)) => Some(manifest.text.clone()),
        _ => None,
    };
    if manifest(&planned) != manifest(&built) {
        return Err(Status::failed_precondition(
            "the repository's manifest has changed since this plan: create it again",
        ));
    }
    let v1::DeployRequest { source, image_override, checkout, stored_files, .. } = built;
    Ok(v1::DeployRequest { source, image_override, checkout, stored_files, ..planned })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(text: &str, image: &str) -> v1::DeployRequest {
        let manifest = v1::ManifestSource { file_name: format!("/{image}/nodectl.toml"), text: text.into() };
        let source = Some(Source::Manifest(manifest));
        v1::DeployRequest { source, image_override: Some(image.into()), ..Default::default() }
    }

    #[test]
    fn a_build_after_the_plan_is_deployed_only_with_the_planned_manifest() {
        let planned =
            v1::DeployRequest { force: true, ..request("app = 'shop'", nodectl_proto::UNBUILT_IMAGE) };

        let sent = with_build(planned.clone(), request("app = 'shop'", "sha256:1")).unwrap();
        assert_eq!(sent.image_override.as_deref(), Some("sha256:1"));
        assert!(sent.force);
        assert!(with_build(planned, request("app = 'other'", "sha256:1")).is_err());
    }
}
