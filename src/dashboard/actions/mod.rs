//! Changes at `/ui/do/ACTION`. GET returns the dialog that asks first, and POST calls the API.
//!
//! Replies are JSON: `html` is a dialog to show, `message` and `location` report success, and
//! `error` a failure. A success with warnings also has `html`, which the page shows instead.

mod backup_store;
mod builds;
mod connection;
mod databases;
mod dependencies;
mod deploy;
mod dialogs;
mod edits;
mod jobs;
mod operations;
mod plan;
mod project;
mod project_removal;
mod projects;
mod quota;
mod receivers;
mod redeploy;
mod repository;
mod stacks;
mod tenants;
mod volumes;

use super::http;
use super::pages::Context;
use super::widgets;
use super::wording::for_browser;
use ::http::{Response, StatusCode};
use maud::Markup;
use nodectl_base::background;
use nodectl_proto::rpc;
use nodectl_proto::v1::{self, rolled_app::What};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tonic::body::Body;
use tonic::{Code, Status};

#[derive(Clone)]
pub(super) enum Outcome {
    Dialog(Markup),
    Done(String),
    /// A message, and the page to open.
    Moved(String, String),
}

pub(super) async fn open_dialog(action: &str, context: &Context) -> Response<Body> {
    let dialog = if edits::ACTIONS.contains(&action) {
        edits::open_dialog(action, context).await
    } else if action == "build-result" {
        return respond(context, builds::result(context));
    } else if action == redeploy::ACTION {
        Box::pin(redeploy::open_dialog(context)).await
    } else if action == backup_store::ACTION {
        Box::pin(backup_store::open_dialog(context)).await
    } else if connection::ACTIONS.contains(&action) {
        Ok(connection::open_dialog(action, context))
    } else if databases::ACTIONS.contains(&action) {
        Box::pin(databases::open_dialog(action, context)).await
    } else if dependencies::ACTIONS.contains(&action) {
        dependencies::open_dialog(action, context)
    } else if operations::ACTIONS.contains(&action) {
        operations::open_dialog(action, context)
    } else if project::ACTIONS.contains(&action) {
        Box::pin(project::open_dialog(action, context)).await
    } else if stacks::ACTIONS.contains(&action) {
        Box::pin(stacks::open_dialog(action, context)).await
    } else if volumes::ACTIONS.contains(&action) {
        volumes::open_dialog(action, context).await
    } else {
        dialogs::render(action, context).await
    };
    respond(context, dialog.map(Outcome::Dialog))
}

/// Runs the action in a task of its own, so that closing the page never leaves a change half made.
pub(super) async fn perform(action: String, mut context: Context) -> Response<Body> {
    context.client = context.client.for_action(plan::intent(&context));
    if let Some(action) = action.strip_prefix("try/") {
        return http::json(&plan::dry_run(action, &context).await);
    }

    let task = background::spawn(async move { dispatch(&action, &context).await });
    task.await
        .unwrap_or_else(|_| http::error(StatusCode::INTERNAL_SERVER_ERROR, "the action failed unexpectedly"))
}

async fn dispatch(action: &str, context: &Context) -> Response<Body> {
    let result = match action {
        "plan" if repository::is_for_server(context) => match repository::deploy(context).await {
            Ok(stream) => return stream,
            Err(error) => Err(error),
        },
        "plan" if projects::is_project(context) => match Box::pin(projects::plan(context)).await {
            Ok(response) => return response,
            Err(error) => Err(error),
        },
        _ if project::ACTIONS.contains(&action) => match Box::pin(project::perform(action, context)).await {
            Ok(response) => return response,
            Err(error) => Err(error),
        },
        _ => Box::pin(run(action, context)).await,
    };
    respond(context, result)
}

/// The actions whose reply is not a stream.
async fn run(action: &str, context: &Context) -> Result<Outcome, Status> {
    match action {
        "plan" => deploy::plan(context).await,
        "build-cancel" => builds::cancel(context),
        "deploy" => deploy::deploy(context).await,
        "rollback" => deploy::roll_back(context).await,
        redeploy::ACTION => Box::pin(redeploy::perform(context)).await,
        backup_store::ACTION => Box::pin(backup_store::perform(context)).await,
        "scale" => scale(context).await,
        "remove" => remove(context).await,
        "config-set" | "config-unset" => change_config(context, action == "config-set").await,
        "secret-set" => set_secret(context).await,
        "cordon" | "uncordon" | "drain" => set_node_mode(context, action).await,
        _ if edits::ACTIONS.contains(&action) => Box::pin(edits::perform(action, context)).await,
        _ if jobs::ACTIONS.contains(&action) => {
            Box::pin(jobs::perform(action, context)).await.map(Outcome::Done)
        }
        _ if dependencies::ACTIONS.contains(&action) => {
            Box::pin(dependencies::perform(action, context)).await
        }
        _ if connection::ACTIONS.contains(&action) => Box::pin(connection::perform(action, context)).await,
        _ if databases::ACTIONS.contains(&action) => Box::pin(databases::perform(action, context)).await,
        _ if operations::ACTIONS.contains(&action) => Box::pin(operations::perform(action, context)).await,
        _ if stacks::ACTIONS.contains(&action) => Box::pin(stacks::perform(action, context)).await,
        _ if volumes::ACTIONS.contains(&action) => Box::pin(volumes::perform(action, context)).await,
        _ if receivers::ACTIONS.contains(&action) => Box::pin(receivers::perform(action, context)).await,
        _ if tenants::ACTIONS.contains(&action) => tenants::perform(action, context).await,
        _ => call(action, context).await.map(Outcome::Done),
    }
}

fn respond(context: &Context, result: Result<Outcome, Status>) -> Response<Body> {
    match result {
        Ok(outcome) => http::json(&reply(context, outcome)),
        Err(error) => {
            let status = match error.code() {
                Code::Unauthenticated => StatusCode::UNAUTHORIZED,
                Code::PermissionDenied => StatusCode::FORBIDDEN,
                Code::NotFound => StatusCode::NOT_FOUND,
                Code::InvalidArgument | Code::ResourceExhausted => StatusCode::BAD_REQUEST,
                Code::FailedPrecondition => StatusCode::CONFLICT,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            http::error(status, &for_browser(error.message()))
        }
    }
}

fn reply(context: &Context, outcome: Outcome) -> Value {
    let scope = context.scope();
    let (message, location) = match outcome {
        Outcome::Dialog(html) => return json!({"html": scope.apply(html).into_string()}),
        Outcome::Done(message) => (message, None),
        Outcome::Moved(message, location) => (message, Some(location)),
    };

    let message = with_remarks(context, &message);
    let mut reply = json!({"message": message});
    if message.lines().any(widgets::is_warning) {
        let body = widgets::message(&message);
        let dialog = dialogs::result("Finished with warnings", body, location.as_deref());
        reply["html"] = json!(scope.apply(dialog).into_string());
    }
    if let Some(location) = location {
        reply["location"] = json!(scope.location(&location));
    }
    reply
}

/// Adds the warnings and notes of the action's replies, except those that its dialog has shown.
fn with_remarks(context: &Context, message: &str) -> String {
    let plain = |text: &str| for_browser(text).replace('`', "");
    let mut message = message.to_owned();
    for remark in context.client.remarks() {
        let text = plain(remark.trim_start_matches("warning: "));
        let known = plain(&format!("{message}\n{}", context.field("shown")));
        if !text.lines().all(|line| known.contains(line.trim())) {
            message = format!("{message}\n{remark}");
        }
    }
    for_browser(&message)
}

fn unknown_action() -> Status {
    Status::not_found("there is no such action")
}

/// The actions that are one call with the fields as they are. Returns the message for the user.
async fn call(action: &str, context: &Context) -> Result<String, Status> {
    let (client, field) = (&context.client, |name: &str| context.field(name).to_owned());
    let (method, done) = match action {
        "stop" => (rpc::apps::STOP, "Stopping"),
        "start" => (rpc::apps::START, "Starting"),
        "promote" => (rpc::apps::PROMOTE, "Promoting the new release of"),
        "abort" => (rpc::apps::CANCEL_DEPLOYMENT, "Aborted the rollout of"),
        "pause" => (rpc::apps::PAUSE, "Paused the rollout of"),
        "resume" => (rpc::apps::RESUME, "Resumed the rollout of"),
        "restart" => {
            let request = v1::RestartRequest { target: field("target"), ..Default::default() };
            return Ok(report(
                client.write(rpc::apps::RESTART, request).await?,
                format!("Restarting {}.", field("target")),
            ));
        }
        "token-revoke" => {
            let request = v1::RevokeTokenRequest { id: field("id"), force: is_checked(context, "force") };
            client.write(rpc::tokens::REVOKE, request).await?;
            return Ok("Revoked the token.".to_owned());
        }
        "key-add" => {
            let app = if is_checked(context, "only_app") { field("app") } else { String::new() };
            let request = v1::AddSshKeysRequest { public_keys: field("key"), app, ..Default::default() };
            client.write(rpc::ssh_keys::ADD, request).await?;
            return Ok("Added the key.".to_owned());
        }
        "key-remove" => {
            client.write(rpc::ssh_keys::REMOVE, v1::RemoveSshKeysRequest { key: field("key") }).await?;
            return Ok("Removed the key.".to_owned());
        }
        "task-cancel" => {
            client
                .write(rpc::tasks::CANCEL, v1::TaskRequest { id: field("id"), ..Default::default() })
                .await?;
            return Ok("Cancelled the task.".to_owned());
        }
        "job-run" => {
            let request = v1::RunJobRequest { app: field("app"), job: field("job"), ..Default::default() };
            client.write(rpc::jobs::RUN, request).await?;
            return Ok(format!("Queued a run of {}.", field("job")));
        }
        "uptest-run" => {
            let request = v1::UptestRequest { target: field("target"), ..Default::default() };
            let runs = client.write(rpc::uptests::RUN, request).await?.runs;
            let passed = runs.iter().filter(|run| run.passed).count();
            return Ok(format!("{passed} of {} passed.", widgets::plural(runs.len(), "instance")));
        }
        "silence" => {
            let duration_ms = u64::from(number("the duration", context.field("hours"))?) * 3_600_000;
            let request = v1::SilenceAlertsRequest {
                alert_id: field("id"),
                duration_ms,
                reason: field("reason"),
                ..Default::default()
            };
            client.write(rpc::alerts::SILENCE, request).await?;
            return Ok("Silenced the alert.".to_owned());
        }
        "unsilence" => {
            client.write(rpc::alerts::UNSILENCE, v1::UnsilenceAlertsRequest { id: field("id") }).await?;
            return Ok("Ended the silence.".to_owned());
        }
        _ => return Err(unknown_action()),
    };

    let request = v1::AppRequest { app: field("app"), ..Default::default() };
    Ok(report(client.write(method, request).await?, format!("{done} {}.", field("app"))))
}

fn report(reply: v1::ChangeReply, done: String) -> String {
    if reply.changed { done } else { "Nothing changed.".to_owned() }
}

fn with_warnings(message: String, warnings: &[String]) -> String {
    let line = |warning: &String| format!("\nwarning: {}", warning.trim_start_matches("warning: "));
    warnings.iter().map(line).fold(message, |message, line| message + &line)
}

fn number(name: &str, text: &str) -> Result<u32, Status> {
    text.trim()
        .parse()
        .map_err(|_| Status::invalid_argument(format!("{name} must be a whole number, not {text:?}")))
}

/// Refuses unless the user has typed `name`.
fn check_typed(context: &Context, name: &str) -> Result<(), Status> {
    match plan::is_dry_run(context) || context.field("confirm").trim() == name {
        true => Ok(()),
        false => Err(Status::invalid_argument(format!("type {name} to confirm"))),
    }
}

fn is_checked(context: &Context, name: &str) -> bool {
    !context.field(name).is_empty()
}

async fn scale(context: &Context) -> Result<Outcome, Status> {
    let mut counts = BTreeMap::new();
    for (name, value) in &context.fields.0 {
        // A count that was left alone keeps following the manifest.
        if let Some(process) = name.strip_prefix("count.")
            && value != context.field(&format!("was.{process}"))
        {
            counts.insert(process.to_owned(), number("the count", value)?);
        }
    }

    if counts.is_empty() {
        return Ok(Outcome::Done("Nothing changed.".to_owned()));
    }

    let app = context.field("app");
    let request = v1::ScaleRequest {
        app: app.to_owned(),
        counts,
        waits: is_checked(context, "waits"),
        ..Default::default()
    };
    Ok(Outcome::Done(report(
        context.client.write(rpc::apps::SCALE, request).await?,
        format!("Scaling {app}."),
    )))
}

async fn remove(context: &Context) -> Result<Outcome, Status> {
    let app = context.field("app");
    check_typed(context, app)?;
    let request =
        v1::AppRequest { app: app.to_owned(), volumes: is_checked(context, "volumes"), ..Default::default() };
    context.client.write(rpc::apps::REMOVE, request).await?;
    Ok(Outcome::Moved(format!("Removing {app}."), widgets::url("apps", &[])))
}

fn config_key(context: &Context) -> Option<v1::ConfigKey> {
    Some(v1::ConfigKey {
        tenant: String::new(),
        owner: Some(v1::config_key::Owner::App(context.field("app").to_owned())),
    })
}

fn roll(context: &Context) -> Option<v1::RollRequest> {
    Some(v1::RollRequest { deploy: is_checked(context, "deploy"), ..Default::default() })
}

async fn change_config(context: &Context, is_set: bool) -> Result<Outcome, Status> {
    let name = context.field("name").trim().to_owned();
    let mut request =
        v1::ChangeConfigRequest { key: config_key(context), roll: roll(context), ..Default::default() };
    if is_set {
        request.set.insert(name.clone(), context.field("value").to_owned());
    } else {
        request.unset.push(name.clone());
    }

    let reply = context.client.write(rpc::config::CHANGE, request).await?;
    let headline = if reply.changed { format!("Changed {name}.") } else { format!("{name} is unchanged.") };
    Ok(Outcome::Done([vec![headline], rolled(&reply.apps)].concat().join("\n")))
}

/// As in the CLI, one trailing newline is not part of the value.
fn secret_value(context: &Context) -> Vec<u8> {
    let value = context.field("value");
    value.strip_suffix('\n').unwrap_or(value).as_bytes().to_vec()
}

async fn set_secret(context: &Context) -> Result<Outcome, Status> {
    let (name, value) = (context.field("name").trim(), secret_value(context));
    let request =
        v1::SetSecretRequest { tenant: String::new(), name: name.to_owned(), value, roll: roll(context) };
    let reply = context.client.write(rpc::secrets::SET, request).await?;
    let headline = format!("Secret {name} is at version {}.", reply.version);
    Ok(Outcome::Done([vec![headline], rolled(&reply.apps)].concat().join("\n")))
}

fn rolled(apps: &[v1::RolledApp]) -> Vec<String> {
    let line = |it: &v1::RolledApp| match &it.what {
        Some(What::Started(started)) => format!("Deploying {} v{}.", it.app, started.release),
        Some(What::Skipped(reason)) => format!("Not deployed: {} {reason}", it.app),
        Some(What::Refused(reason)) => format!("warning: not deployed: {} {reason}", it.app),
        Some(What::Pending(_)) | None => format!("{} gets it with its next deploy.", it.app),
    };
    apps.iter().map(line).collect()
}

async fn set_node_mode(context: &Context, action: &str) -> Result<Outcome, Status> {
    let node = context.field("node");
    let (cordoned, draining, done) = match action {
        "cordon" => (Some(true), None, "Cordoned"),
        "drain" => (Some(true), Some(true), "Draining"),
        _ => (Some(false), Some(false), "Uncordoned"),
    };
    let request = v1::SetNodeModeRequest { node: node.to_owned(), cordoned, draining, ..Default::default() };
    context.client.write(rpc::nodes::SET_MODE, request).await?;
    Ok(Outcome::Done(format!("{done} {node}.")))
}
