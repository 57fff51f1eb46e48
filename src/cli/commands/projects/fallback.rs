//! Takes the steps around a project's rollouts in this process: when the plan is too large for an operation, and when
//! no app changes, so that only the record is written.

use super::check::Checked;
use super::step::{State, Step};
use super::{manage, operation, record, rollout, secrets};
use crate::client::{Client, request};
use crate::failure;
use crate::output::Out;
use nodectl_project::compose::template::{Record, Request, files_record_name};
use nodectl_project::compose::{Secret, Source};
use nodectl_proto::v1;
use std::process::ExitCode;

pub async fn run(
    checked: &mut Checked,
    stored: Option<&Request>,
    rollouts: v1::ProjectRolloutRequest,
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let Checked { source, project, steps, .. } = checked;
    let undo_advice = match stored {
        Some(stored) => Box::pin(begin(stored, steps, client, out)).await?,
        None => None,
    };
    secrets::store(project, &checked.secrets.changed, client).await?;
    let record_name = match stored {
        Some(stored) => Some(stored.record.secret_name(&project.name)),
        None => Box::pin(store_files(source, client)).await?,
    };

    let is_idle = steps.iter().all(|step| step.state == State::Unchanged);
    let mut code =
        if is_idle { ExitCode::SUCCESS } else { Box::pin(roll_out(rollouts, steps, client, out)).await? };
    if let Some(stored) = stored.filter(|_| code != ExitCode::SUCCESS) {
        handle_failure(stored, steps, client).await?;
        undo_advice.iter().for_each(|advice| out.note(advice));
    }

    if code == ExitCode::SUCCESS && !checked.removed.is_empty() {
        code = manage::remove_apps(&checked.removed, false, client, out).await?;
    }
    if code == ExitCode::SUCCESS {
        // The leader has kept the unused secrets that a rollback needs.
        let is_kept = |name: &str| {
            record_name.as_deref() == Some(name)
                || (is_idle && name != files_record_name(&project.name))
                || project.apps.iter().flat_map(|app| &app.secrets).any(|secret| secret.name == name)
        };
        secrets::remove_unused(&project.name, is_kept, client).await;
    }
    Ok(code)
}

async fn roll_out(
    message: v1::ProjectRolloutRequest,
    steps: &mut [Step],
    client: &Client,
    out: &Out,
) -> anyhow::Result<ExitCode> {
    let v1::ProjectRolloutRequest { detach, is_from_record, .. } = message;
    match operation::submit(message, client).await {
        Ok(Some(started)) => operation::run(started, steps, client, out).await,
        Ok(None) => Ok(rollout::run(steps, detach, client, out).await),
        // The caller has stored the new record, and must take it back.
        Err(error) if is_from_record => {
            operation::skip_pending(steps);
            Ok(failure::report(&error))
        }
        Err(error) => Err(error),
    }
}

/// Comes between the plan and the first change, so that a refused deploy leaves the record as it was.
/// Returns the advice on undoing the update, if it made a backup.
async fn begin(
    stored: &Request,
    steps: &[Step],
    client: &Client,
    out: &Out,
) -> anyhow::Result<Option<String>> {
    let undo_advice =
        if record::needs_backup(stored, steps) { back_up(stored, client, out).await? } else { None };
    if stored.previous.as_ref().is_some_and(|previous| *previous != stored.record) {
        store(&stored.project, &stored.record, client).await?;
    }
    Ok(undo_advice)
}

async fn back_up(stored: &Request, client: &Client, out: &Out) -> anyhow::Result<Option<String>> {
    let project = &stored.project;
    out.note(format!("backing up {project} before the update"));
    let message = v1::BackUpProjectRequest {
        project: project.clone(),
        no_stop: stored.is_backup_optional,
        ..Default::default()
    };
    match super::backups::create(message, client, out).await {
        Ok(id) => {
            let advice =
                format!("to undo the update with its data: nodectl project restore {project} --id {id}");
            out.note(&advice);
            Ok(Some(advice))
        }
        Err(error) if stored.is_backup_optional => {
            crate::confirm::warn(&[format!("the backup failed, so this update has none: {error:#}")]);
            Ok(None)
        }
        Err(error) => {
            Err(error
                .context("the backup failed, so nothing was updated; `project update --no-backup` skips it"))
        }
    }
}

/// Stores the record of a deploy from files, and returns its secret's name. The deploy does not depend on it.
async fn store_files(source: &Source, client: &Client) -> anyhow::Result<Option<String>> {
    let record = Record::of_files(source, tempfile::tempdir()?.path());
    let name = record.secret_name(&source.name);
    let message = request(v1::SetSecretRequest {
        tenant: String::new(),
        name: name.clone(),
        value: serde_json::to_vec(&record)?,
        roll: Some(v1::RollRequest::default()),
    });
    let Err(status) = client.secrets().await?.set(message).await else { return Ok(Some(name)) };

    // A token for single apps may set none of the tenant's secrets.
    if status.code() != tonic::Code::PermissionDenied {
        crate::confirm::warn(&[format!("could not store the project's record: {}", status.message())]);
    }
    Ok(None)
}

/// If the project still runs as before, the next change must not repeat the failed one.
async fn handle_failure(stored: &Request, steps: &[Step], client: &Client) -> anyhow::Result<()> {
    let is_as_before = steps.iter().any(|step| step.was_up)
        && steps.iter().all(|step| matches!(step.state, State::Unchanged | State::Failed | State::Skipped));
    match stored.previous.as_ref().filter(|_| is_as_before) {
        Some(previous) => store(&stored.project, previous, client).await,
        None => Ok(()),
    }
}

async fn store(project: &str, record: &Record, client: &Client) -> anyhow::Result<()> {
    let secret = Secret { name: record.secret_name(project), value: serde_json::to_vec(record)? };
    secrets::set(&secret, false, client).await.map(drop)
}
