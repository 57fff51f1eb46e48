//! The actions on a project's page: values, passwords, updates, backups, restores and its removal.

use super::variables;
use crate::actions::{Action, Declared, Form, Outcome, Work, call, consents, deploys::projects};
use crate::client::encode;
use crate::identity::Right::Deployer;
use crate::{pages, states, widgets};
use maud::html;
use nodectl_proto::{rpc, v1};

pub(super) const ACTIONS: &[Action] = &[
    Action::reading("project-set", Deployer, |form| Box::pin(deploy(form, false))),
    Action::reading("project-update", Deployer, |form| Box::pin(deploy(form, true))),
    Action::new("project-backup", Deployer, back_up),
    Action::new("project-restore", Deployer, restore).destructive(),
    Action::new("project-passwords", Deployer, reveal_passwords).without_dry_run(),
    Action::reading("project-rm", Deployer, |form| Box::pin(remove(form))).destructive(),
];

async fn deploy(form: &mut Form, update: bool) -> Declared {
    let context = form.context();
    let project = match update {
        true => form.subject("Update", "project", "project update"),
        false => form.subject("Change", "project", "project set"),
    };
    let mut request = v1::DeployProjectRequest { project, update, ..Default::default() };
    let summary = context.client.write(rpc::projects::INSPECT, request.clone()).await?;
    form.show(widgets::list(&summary.changes));
    form.details(pages::projects::summary(&v1::ProjectSummary { changes: Vec::new(), ..summary.clone() }));

    let text = form.input("variables", "Values").hint("KEY=value, one a line").lines(3).verbatim();
    request.variables = variables::parse(&text)?;
    for (name, value) in &request.variables {
        form.argument(&format!("{name}={value}"));
    }
    if summary.template.is_some() {
        request.host = form.input("host", "Domain").hint("unchanged").option("--host");
    }
    if update {
        request.accepted_findings = consents::accepted_with(form, "--leave-volumes");
        request.no_backup = form.consent("--no-backup", "Update without a backup");
        request.remove_orphans =
            form.consent("--remove-orphans", "Remove the services that it no longer has");
    }
    form.output();

    let encoded = encode(request.clone());
    let steps = Box::pin(async move { projects::start(&context, &summary.project, request).await });
    Ok(Work::Stream { method: rpc::projects::DEPLOY.name, request: encoded, steps })
}

fn back_up(form: &mut Form) -> Declared {
    let project = form.subject("Back up", "project", "project backup");
    let stop = form.switch("--stop", "Stop the project during the backup");
    let request = v1::BackUpProjectRequest { project, stop, ..Default::default() };
    Ok(call(rpc::project_backups::CREATE, request, started))
}

fn restore(form: &mut Form) -> Declared {
    let request = v1::RestoreProjectRequest {
        project: form.subject("Restore", "project", "project restore"),
        id: form.parameter("id"),
        new_name: form.input("to", "Make a copy instead").hint("a new name").option("--to"),
        share_databases: form.consent("--share-databases", "Let the copy use the same managed databases"),
        in_place: form.consent("--in-place", "Delete the present volumes once they are backed up"),
        skip_space_check: form.consent("--ignore-space", "Try although the data seems not to fit"),
        partial: form.consent("--partial", "Leave the volumes whose data is out of reach as they are"),
        ..Default::default()
    };
    form.option("--id", &request.id);

    let project = &request.project;
    if request.new_name == *project {
        form.object(format!(
            "a copy needs another name than {project}; leave the field empty to restore {project} itself"
        ));
    }
    Ok(call(rpc::project_backups::RESTORE, request, started))
}

fn started(operation: v1::Operation) -> Outcome {
    Outcome::Moved(
        format!("Started operation {}.", operation.id),
        format!("/ui/projects/{}", operation.subject),
    )
}

async fn remove(form: &mut Form) -> Declared {
    let project = form.subject("Remove", "project", "project rm");
    form.confirm_by_typing(&project);
    let context = form.context();
    let apps: Vec<&str> = context.apps_of_project(&project).into_iter().map(states::app_name).collect();
    let volumes = super::lifecycle::trash_volumes(form, &apps).await;

    let outcome = Outcome::Moved(format!("Removing {project}."), widgets::url("apps", &[]));
    let request = v1::RemoveProjectRequest { project, volumes, ..Default::default() };
    Ok(call(rpc::project_lifecycle::REMOVE, request, |_| outcome))
}

fn reveal_passwords(form: &mut Form) -> Declared {
    let project = form.subject("Reveal", "project", "");
    let title = format!("Generated passwords of {project}");
    form.title.clone_from(&title);
    form.summary("Shows the passwords, and the audit log records that you have read them.");

    let request = v1::GetProjectRequest { tenant: String::new(), project };
    Ok(call(rpc::project_passwords::REVEAL, request, move |reply| {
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
        Outcome::report(&title, body)
    }))
}
