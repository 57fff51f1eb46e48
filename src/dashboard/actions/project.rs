//! The actions on a project's page: values, passwords, updates, backups, restores and its removal.

use super::dialogs::{checkbox, dialog, dialog_url, result};
use super::{Outcome, builds, is_checked, project_removal, projects, respond};
use crate::pages::{self, Context};
use crate::states;
use crate::widgets::{self, input, quote};
use http::Response;
use maud::{Markup, html};
use nodectl_proto::{rpc, v1};
use tonic::Status;
use tonic::body::Body;

pub(super) const ACTIONS: [&str; 6] =
    ["project-set", "project-update", "project-backup", "project-restore", "project-passwords", "project-rm"];

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let project = context.field("project");
    let mut command = format!("{} {}", action.replace('-', " "), quote(project));
    let (verb, body) = match action {
        "project-rm" => return Ok(project_removal::open_dialog(context)),
        "project-passwords" => {
            let apps = context.apps_of_project(project);
            let app = apps.first().map_or("APP", |status| states::app_name(status));
            let body = html! { p { "The audit log records that you have read them." } };
            let title = format!("Generated passwords of {project}");
            return Ok(dialog(
                &title,
                &dialog_url(context),
                body,
                &format!("exec -a {app} env"),
                "Reveal",
                false,
            ));
        }
        "project-backup" => (
            "Back up",
            checkbox("stop", "Stop the project even if its volumes are on one node (--stop)", false),
        ),
        "project-restore" => {
            command = format!("{command} --id {}", quote(context.field("id")));
            let body = html! {
                (input("Make a copy instead (--to)", "to", "", "a new name", false))
                p data-unless="to" {
                    "The project stops, and starts as it was at the backup. Its present data is backed up first."
                }
                p data-if="to" hidden { "A new project gets the backup's data. " (project) " stays as it is." }
                div data-if="to" hidden {
                    (checkbox("share_databases", "Let it use the same managed databases (--share-databases)", false))
                }
            };
            ("Restore", body)
        }
        _ => {
            let summary =
                context.client.write(rpc::projects::INSPECT, deploy_request(action, context)?).await?;
            let body = html! {
                (pages::projects::summary(&summary))
                label { "Values" textarea name="variables" rows="3" spellcheck="false" placeholder="KEY=value, one a line" {} }
                @if summary.template.is_some() { (input("Domain", "host", "", "unchanged", false)) }
                pre class="output" role="log" tabindex="0" aria-label="Output" {}
            };
            (if action == "project-update" { "Update" } else { "Change" }, body)
        }
    };
    Ok(dialog(&format!("{verb} {project}"), &dialog_url(context), body, &command, verb, verb == "Restore"))
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Response<Body>, Status> {
    let field = |name: &str| context.field(name).trim().to_owned();
    let project = field("project");
    let tenant = String::new();
    let operation = match action {
        "project-rm" => return Ok(respond(context, project_removal::perform(context).await)),
        "project-passwords" => return Ok(respond(context, reveal_passwords(context, &project).await)),
        "project-backup" => {
            let request = v1::BackUpProjectRequest {
                tenant,
                project,
                stop: is_checked(context, "stop"),
                no_stop: false,
            };
            context.client.write(rpc::project_backups::CREATE, request).await?
        }
        "project-restore" if field("to") == project => {
            return Err(Status::invalid_argument(format!(
                "a copy needs another name than {project}; leave the field empty to restore {project} itself"
            )));
        }
        "project-restore" => {
            let request = v1::RestoreProjectRequest {
                tenant,
                project,
                id: field("id"),
                new_name: field("to"),
                share_databases: is_checked(context, "share_databases"),
                ..Default::default()
            };
            context.client.write(rpc::project_backups::RESTORE, request).await?
        }
        _ => {
            let replies =
                context.client.start(rpc::projects::DEPLOY, deploy_request(action, context)?).await?;
            let build = context.builds.begin(context, &project, None);
            return Ok(builds::detach(
                context,
                build.clone(),
                Box::pin(projects::record(build, Vec::new(), replies)),
            ));
        }
    };
    let message = format!("Started operation {}.", operation.id);
    let page = widgets::url(&format!("projects/{}", operation.subject), &[]);
    Ok(respond(context, Ok(Outcome::Moved(message, page))))
}

async fn reveal_passwords(context: &Context, project: &str) -> Result<Outcome, Status> {
    let request = v1::GetProjectRequest { tenant: String::new(), project: project.to_owned() };
    let reply = context.client.write(rpc::project_passwords::REVEAL, request).await?;
    let body = html! {
        @for (name, value) in &reply.values {
            p class="password" {
                span class="dim" { (name) } code { (value) }
                button type="button" class="quiet" data-copy aria-label={ "Copy " (name) } { "Copy" }
            }
        }
        p class="dim" {
            @if reply.values.is_empty() { "Its template has generated none." }
            @else { "These do not follow a later change in an app or in its config." }
        }
    };
    Ok(Outcome::Dialog(result(&format!("Generated passwords of {project}"), body, None)))
}

fn deploy_request(action: &str, context: &Context) -> Result<v1::DeployProjectRequest, Status> {
    Ok(v1::DeployProjectRequest { update: action == "project-update", ..projects::request(context)? })
}
