//! Creates, attaches, copies and removes managed databases. The server does the work, and the database's page
//! follows it.

use super::dialogs::{checkbox, deploy_checkbox, dialog, dialog_url};
use super::{Outcome, is_checked, number, roll, rolled, unknown_action};
use crate::pages::Context;
use crate::widgets::{self, input, local_time, quote};
use crate::{log_search, states};
use maud::{Markup, html};
use nodectl_model::database::Engine;
use nodectl_model::syntax::quantity::parse_bytes;
use nodectl_proto::{rpc, v1};
use tonic::Status;

pub(super) const ACTIONS: [&str; 7] =
    ["db-create", "db-attach", "db-detach", "db-backup", "db-fork", "db-restore", "db-remove"];

pub(super) async fn open_dialog(action: &str, context: &Context) -> Result<Markup, Status> {
    let (name, app) = (context.field("name"), context.field("app"));
    let word =
        |value: &str, placeholder: &str| if value.is_empty() { placeholder.to_owned() } else { quote(value) };
    let (database, of_app) = (word(name, "NAME"), format!("-a {}", word(app, "APP")));

    let (verb, title, command, body) = match action {
        "db-create" => ("Create", "New database".to_owned(), "add postgres NAME".to_owned(), create_fields()),
        "db-attach" => {
            let title = format!("Attach {}", if name.is_empty() { "a database" } else { name });
            ("Attach", title, format!("attach {database} {of_app}"), attach_fields(context).await?)
        }
        "db-detach" => {
            let body = html! {
                (deploy_checkbox())
            };
            ("Detach", format!("Detach {name} from {app}"), format!("detach {database} {of_app}"), body)
        }
        "db-backup" => {
            let body =
                html! { p { (name) " is backed up continuously. Its newest commits are uploaded now." } };
            ("Back up", format!("Back up {name}"), format!("backups {database}"), body)
        }
        "db-fork" => {
            let body = html! {
                p { "A new database gets a copy of the present data. " (name) " keeps serving." }
                (input("New database", "new", &format!("{name}-copy"), "", true))
            };
            ("Fork", format!("Fork {name}"), format!("fork {database} NEW"), body)
        }
        "db-restore" => {
            let title = format!("Restore {}", if name.is_empty() { "a database" } else { name });
            ("Restore", title, format!("restore {database}"), restore_fields(context).await?)
        }
        "db-remove" => {
            let body = html! {
                (input("Type its name to confirm", "confirm", "", "", true))
            };
            ("Remove", format!("Remove {name}"), format!("rm {database}"), body)
        }
        _ => return Err(unknown_action()),
    };
    let is_destructive = matches!(verb, "Detach" | "Remove");
    Ok(dialog(&title, &dialog_url(context), body, &format!("db {command}"), verb, is_destructive))
}

fn create_fields() -> Markup {
    html! {
        div class="columns" {
            (input("Name", "name", "", "main", true))
            label { "Engine" select name="engine" {
                option value="postgres" { "Postgres" } option value="valkey" { "Valkey (Redis)" }
            } }
        }
        details { summary { "Size and image" } div class="fields" {
            div class="columns" {
                (input("Memory", "memory", "", "such as 1GB", false))
                label { "Members" select name="members" {
                    option value="" { "Automatic" } option { "1" } option value="3" { "3, for failover" }
                } }
            }
            (input("Image", "image", "", "the official one", false))
        } }
    }
}

async fn attach_fields(context: &Context) -> Result<Markup, Status> {
    let databases = context.databases("").await?;
    let apps = context.apps().iter().filter(|status| !status.is_database).map(states::app_name);
    Ok(html! {
        @if context.field("name").is_empty() {
            label { "Database" select name="name" { @for it in &databases { option { (it.name) } } } }
        }
        @if context.field("app").is_empty() {
            label {
                "App, which need not be deployed yet"
                input name="app" list="apps" required spellcheck="false" autocomplete="off" autocapitalize="off";
            }
            datalist id="apps" { @for app in apps { option value=(app) {} } }
        }
        (input("Variable", "variable", "", "DATABASE_URL, or REDIS_URL for Valkey", false))
        @if databases.len() > 1 { (checkbox("replace", "Detach the database that has this variable now", false)) }
        (deploy_checkbox())
    })
}

async fn restore_fields(context: &Context) -> Result<Markup, Status> {
    let name = context.field("name");
    let request = v1::ListDatabaseArchivesRequest { name: name.to_owned(), ..Default::default() };
    // It reads the store, which may take longer than a page waits.
    let archives = context.client.write(rpc::database_archives::LIST, request).await?;
    if archives.windows.is_empty() && (!name.is_empty() || archives.names.is_empty()) {
        return Err(Status::not_found(format!("There is no backup to restore yet. {}", archives.problem)));
    }

    Ok(html! {
        p { "A new database gets the data of an earlier time." }
        @if !archives.problem.is_empty() { p class="banner" { (widgets::prose(&archives.problem)) } }
        @if name.is_empty() {
            label { "Backups of" select name="name" { @for name in &archives.names { option { (name) } } } }
        }
        @for it in &archives.windows {
            p class="dim" { "Restorable from " (local_time(it.from_ms)) " to " (local_time(it.until_ms)) }
        }
        label { "Your local time, or empty for the latest" input type="datetime-local" name="at" step="1" data-flag="--at"; }
        @if name.is_empty() {
            (input("New database (--name)", "new", "", "the same name, if that was removed", false))
        } @else {
            div data-unless="keep_name" { (input("New database (--name)", "new", &format!("{name}-restored"), "", true)) }
            (checkbox("keep_name", &format!("Instead, restart {name} on that data; its present data stays as a second database (--keep-name)"), false))
        }
        @if archives.windows.len() != 1 {
            (checkbox("accept_data_loss", "If the backups have a gap before that time, stop at the gap (--accept-data-loss)", false))
        }
    })
}

pub(super) async fn perform(action: &str, context: &Context) -> Result<Outcome, Status> {
    let (client, field) = (&context.client, |name: &str| context.field(name).trim().to_owned());
    let name = field("name");
    let new_name = Some(field("new")).filter(|new| !new.is_empty()).unwrap_or_else(|| name.clone());
    let copy =
        v1::CopyDatabaseRequest { name: name.clone(), new_name: new_name.clone(), ..Default::default() };

    let (headline, notes) = match action {
        "db-create" => {
            let reply = client.write(rpc::databases::CREATE, create_request(context)?).await?;
            (format!("Creating {name}."), reply.notes)
        }
        "db-fork" => {
            let reply = client.write(rpc::database_archives::FORK, copy).await?;
            (format!("Forking {name} into {new_name}."), reply.notes)
        }
        "db-restore" => {
            let at_us = log_search::time_ms(&field("at"), &field("zone"))?.map(|at_ms| at_ms * 1000);
            let accept_data_loss = is_checked(context, "accept_data_loss");
            let request = v1::CopyDatabaseRequest { at_us, accept_data_loss, ..copy };
            if is_checked(context, "keep_name") {
                let request = v1::CopyDatabaseRequest { new_name: String::new(), ..request };
                let operation: v1::Operation = client.write(rpc::database_admin::RESTORE, request).await?;
                let message =
                    format!("Restoring {name}. Its present data becomes {}.", operation.destination);
                return Ok(Outcome::Moved(message, widgets::url("operations", &[])));
            }
            let reply = client.write(rpc::database_archives::RESTORE, request).await?;
            (
                format!("Restoring {name} as of {} into {new_name}.", widgets::rfc_3339(reply.as_of_ms)),
                reply.notes,
            )
        }
        "db-backup" => return back_up(context, name).await,
        "db-attach" | "db-detach" => return change_attachment(context, action == "db-attach").await,
        "db-remove" => {
            super::check_typed(context, &name)?;
            let request = v1::RemoveDatabaseRequest { name: name.clone(), ..Default::default() };
            let notes = client.write(rpc::databases::REMOVE, request).await?.notes;
            let message = [vec![format!("Removing {name}.")], notes].concat().join("\n");
            return Ok(Outcome::Moved(message, widgets::url("databases", &[])));
        }
        _ => return Err(unknown_action()),
    };
    Ok(Outcome::Moved([vec![headline], notes].concat().join("\n"), format!("/ui/databases/{new_name}")))
}

/// Listing a database's backups first uploads its newest WAL.
async fn back_up(context: &Context, name: String) -> Result<Outcome, Status> {
    let request = v1::ListDatabaseArchivesRequest { name: name.clone(), ..Default::default() };
    let archives = context.client.write(rpc::database_archives::LIST, request).await?;
    if !archives.problem.is_empty() {
        return Err(Status::failed_precondition(format!("{name} is not backed up: {}", archives.problem)));
    }

    let unfinished =
        || Status::failed_precondition(format!("the first full backup of {name} has not finished"));
    let until_ms = archives.windows.last().ok_or_else(unfinished)?.until_ms;
    Ok(Outcome::Done(format!("{name} is backed up until {}.", widgets::rfc_3339(until_ms))))
}

fn create_request(context: &Context) -> Result<v1::CreateDatabaseRequest, Status> {
    let given = |name: &str| Some(context.field(name).trim()).filter(|text| !text.is_empty());
    let memory_bytes = given("memory").map(parse_bytes).transpose();
    Ok(v1::CreateDatabaseRequest {
        name: given("name").unwrap_or_default().to_owned(),
        engine: given("engine").unwrap_or("postgres").to_owned(),
        members: given("members").map(|text| number("the number of members", text)).transpose()?,
        image: given("image").unwrap_or_default().to_owned(),
        memory_bytes: memory_bytes
            .map_err(|problem| Status::invalid_argument(format!("invalid memory: {problem}")))?,
        ..Default::default()
    })
}

async fn change_attachment(context: &Context, attaches: bool) -> Result<Outcome, Status> {
    let (client, field) = (&context.client, |name: &str| context.field(name).trim().to_owned());
    let (name, app) = (field("name"), field("app"));
    let request = v1::AttachDatabaseRequest {
        name: name.clone(),
        app: app.clone(),
        variable: field("variable"),
        roll: roll(context),
        ..Default::default()
    };

    let reply = match attaches {
        true if is_checked(context, "replace") => replace(context, request).await?,
        true => client.write(rpc::databases::ATTACH, request).await?,
        false => client.write(rpc::databases::DETACH, request).await?,
    };
    let headline = match (reply.changed, attaches) {
        (false, _) => "Nothing changed.".to_owned(),
        (true, true) => format!("Attached {name} to {app} as {}.", reply.variable),
        (true, false) => format!("Detached {name} from {app}."),
    };
    Ok(Outcome::Done([vec![headline], rolled(&reply.apps), reply.notes].concat().join("\n")))
}

/// Moves a variable to another database in one rollout, so that the app never runs without it.
async fn replace(
    context: &Context,
    request: v1::AttachDatabaseRequest,
) -> Result<v1::AttachDatabaseReply, Status> {
    let (client, databases) = (&context.client, context.databases("").await?);
    let is_valkey =
        databases.iter().any(|it| it.name == request.name && it.engine == Engine::Valkey.as_str());
    let engine = if is_valkey { Engine::Valkey } else { Engine::Postgres };
    let variable =
        if request.variable.is_empty() { engine.variable() } else { request.variable.as_str() }.to_owned();
    let held =
        v1::DatabaseAttachment { app: request.app.clone(), variable: variable.clone(), is_explicit: true };
    let request = v1::AttachDatabaseRequest { variable, ..request };
    let Some(old) = databases.iter().find(|it| it.name != request.name && it.attachments.contains(&held))
    else {
        return client.write(rpc::databases::ATTACH, request).await;
    };

    let old = v1::AttachDatabaseRequest { name: old.name.clone(), roll: None, ..request.clone() };
    let was_attached = client.write(rpc::databases::DETACH, old.clone()).await?.changed;
    let reply = client.write(rpc::databases::ATTACH, request).await;
    if let Err(error) = &reply
        && was_attached
        && client.write(rpc::databases::ATTACH, old.clone()).await.is_err()
    {
        let message = format!(
            "{}; {} is detached, so attach it again before the next deploy",
            error.message(),
            old.name
        );
        return Err(Status::new(error.code(), message));
    }
    reply
}
