//! Plans and deploys an image, a repository or a manifest, and rolls back.

use super::dialogs::{checkbox, dialog, leave_volumes_checkbox};
use super::{Outcome, is_checked, number, repository};
use crate::Repository;
use crate::pages::Context;
use crate::widgets::{self, plural, quote};
use data_encoding::BASE64URL_NOPAD;
use maud::{Markup, html};
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, deploy_request::Source};
use prost::Message;
use std::collections::BTreeMap;
use tonic::Status;

/// Shows the plan. The dialog carries the exact request, so that confirming deploys what was planned.
pub(super) async fn plan(context: &Context) -> Result<Outcome, Status> {
    let is_build = context.field("from") == "repository";
    let build = is_build.then(|| context.builds.begin(context, &repository::app_of(context), None));
    let planned = plan_dialog(context).await;

    // Keeps the form of any plan, because its rollout may still fail.
    let build = build.or_else(|| Some(context.builds.begin(context, &planned.as_ref().ok()?.0, None)));
    let result = planned.map(|(_, dialog)| Outcome::Dialog(dialog));
    if let Some(build) = build {
        build.finish(result.clone());
    }
    result
}

/// Returns the app's name too.
async fn plan_dialog(context: &Context) -> Result<(String, Markup), Status> {
    let env = variables(context.field("env"))?;
    let (mut request, mut command) = source(context).await?;
    command.extend(env.iter().map(|(name, value)| format!(" -e {}", quote(&format!("{name}={value}")))));
    request.env = env;
    request.set_tag_policy(v1::TagPolicy::Follow);

    let plan =
        context.client.write(rpc::apps::PLAN, v1::DeployRequest { values: true, ..request.clone() }).await?;
    if !plan.tag_refusal.is_empty() {
        return Err(Status::failed_precondition(plan.tag_refusal));
    }
    request.use_planned_image(&plan);
    let body = html! {
        (describe(&plan))
        input type="hidden" name="request" value=(BASE64URL_NOPAD.encode(&request.encode_to_vec()));
        input type="hidden" name="replaces" value=[plan.compared_with];
        input type="hidden" name="shown" value=(plan.notes.join("\n"));
        @if !plan.left_volumes.is_empty() { (leave_volumes_checkbox()) }
        @if plan.compared_with.is_some() { (checkbox("force", "Supersede a rollout in progress (--force)", false)) }
    };
    let title = format!("Plan for {} v{}", plan.app, plan.release);

    let dialog = dialog(&title, "/ui/do/deploy", body, &command, "Deploy", plan.compared_with.is_some());
    Ok((plan.app, dialog))
}

/// The request for the form's source, and the equivalent command.
async fn source(context: &Context) -> Result<(v1::DeployRequest, String), Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let port = port(context)?;

    let mut command = "deploy".to_owned();
    for (name, flag) in
        [("image", "image"), ("url", "repo"), ("ref", "ref"), ("app", "name"), ("port", "port")]
    {
        if !field(name).is_empty() {
            command += &format!(" --{flag} {}", quote(&field(name)));
        }
    }

    let source = match context.field("from") {
        "repository" => {
            let build = context.builder.as_ref().ok_or_else(super::unknown_action)?;
            let directory = field("directory").trim_matches('/').to_owned();
            if !directory.is_empty() {
                command += &format!(" {}", quote(&directory));
            }

            let (tenant, reference) = (context.feed.tenant.clone(), field("ref"));
            let repository =
                Repository { tenant, url: field("url"), reference, directory, app: field("app"), port };
            return Ok((build(repository).await.map_err(Status::invalid_argument)?, command));
        }
        "manifest" => {
            command += " -f nodectl.toml";
            let text = context.field("manifest").to_owned();
            Source::Manifest(v1::ManifestSource { file_name: "nodectl.toml".to_owned(), text })
        }
        _ => Source::Image(v1::ImageSource { image: field("image"), app: field("app"), port }),
    };

    Ok((v1::DeployRequest { source: Some(source), ..Default::default() }, command))
}

pub(super) fn port(context: &Context) -> Result<Option<u32>, Status> {
    let text = Some(context.field("port").trim()).filter(|text| !text.is_empty());
    text.map(|text| number("the port", text)).transpose()
}

pub(super) fn variables(text: &str) -> Result<BTreeMap<String, String>, Status> {
    nodectl_project::dotenv::parse(&text.trim_start_matches('\u{feff}').replace("\r\n", "\n")).map_err(
        |(line, problem)| Status::invalid_argument(format!("line {line} of the variables: {problem}")),
    )
}

fn describe(plan: &v1::PlanReply) -> Markup {
    let mut by_node: BTreeMap<&str, usize> = BTreeMap::new();
    for place in &plan.places {
        *by_node.entry(&place.node).or_default() += 1;
    }

    let places: Vec<String> =
        by_node.iter().take(20).map(|(node, count)| format!("{count} on {node}")).collect();
    let (warnings, notes): (Vec<String>, Vec<String>) =
        plan.notes.iter().cloned().partition(|note| widgets::is_warning(note));

    html! {
        @if let Some(release) = plan.compared_with {
            p class="banner" {
                (plan.app) " already exists. This replaces v" (release) " and stops "
                    (plural(plan.stopped as usize, "instance")) "."
            }
        }
        (widgets::differences(&plan.differences))
        @if !places.is_empty() {
            p {
                (plural(plan.places.len(), "instance")) ": " (places.join(", ")) @if by_node.len() >
                    places.len() { ", …" }
            }
        }
        @if !plan.moves.is_empty() { p { (plural(plan.moves.len(), "instance")) " of other apps would move." } }
        @if !plan.unplaced.is_empty() {
            div class="banner" { "These cannot be placed yet:" (widgets::list(&plan.unplaced)) }
        }
        @for warning in &warnings { p class="banner" { (warning) } }
        div class="dim" { (widgets::list(&notes)) }
    }
}

pub(super) async fn deploy(context: &Context) -> Result<Outcome, Status> {
    let encoded = BASE64URL_NOPAD.decode(context.field("request").as_bytes()).ok();
    let request = encoded.and_then(|bytes| v1::DeployRequest::decode(bytes.as_slice()).ok());
    let request = request.ok_or_else(|| Status::invalid_argument("the plan is damaged: create it again"))?;
    let request = v1::DeployRequest {
        force: is_checked(context, "force"),
        leave_volumes: is_checked(context, "leave_volumes"),
        ..request
    };

    let plan = context.client.write(rpc::apps::PLAN, request.clone()).await?;
    if plan.compared_with != context.field("replaces").parse().ok() {
        let message =
            format!("somebody has deployed or removed {} since this plan: create it again", plan.app);
        return Err(Status::failed_precondition(message));
    }
    Ok(started(context, context.client.write(rpc::apps::DEPLOY, request).await?).await)
}

pub(super) async fn roll_back(context: &Context) -> Result<Outcome, Status> {
    let request = v1::RollbackRequest {
        tenant: String::new(),
        app: context.field("app").to_owned(),
        release: Some(number("the release", context.field("release"))?.into()),
        force: is_checked(context, "force"),
        discard_edits: is_checked(context, "discard_edits"),
        with_secrets: is_checked(context, "with_secrets"),
        run_release_command: is_checked(context, "run_release_command"),
        restore_point: String::new(),
    };
    Ok(started(context, context.client.write(rpc::apps::ROLLBACK, request).await?).await)
}

/// Opens the app's page, once the feed has the app.
async fn started(context: &Context, reply: v1::DeployReply) -> Outcome {
    let mut changes = context.feed.snapshot.subscribe();
    let is_listed = changes.wait_for(|snapshot| {
        let mut apps = snapshot.status.iter().flat_map(|status| &status.apps);
        apps.any(|app| crate::states::app_name(app) == reply.app)
    });
    let _ = tokio::time::timeout(std::time::Duration::from_secs(2), is_listed).await;

    let message = format!("Deploying {} v{}.", reply.app, reply.release);
    Outcome::Moved(message, format!("/ui/apps/{}", reply.app))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_read_like_a_dotenv_file() {
        let read = variables("# note\r\nexport URL=\"postgres://db/x\"\r\nA=b\r\n").unwrap();
        assert_eq!((read["URL"].as_str(), read["A"].as_str()), ("postgres://db/x", "b"));
        assert!(variables("A=b\nnot an assignment").unwrap_err().message().starts_with("line 2 "));
    }
}
