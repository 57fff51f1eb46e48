//! Backs up a project before its deploy. The backup is an operation of its own, which this step starts and awaits.

use super::Effect;
use crate::Error;
use crate::attempt::{Attempt, Progress, waiting};
use nodectl_model::app::volume::copies::program;
use nodectl_model::operation::project_rollout::Backup;
use nodectl_model::operation::{Operation, Plan, Status};

pub(super) fn next(attempt: &mut Attempt, project: &str, kind: Option<Backup>) -> Result<Progress, Error> {
    let is_required = kind == Some(Backup::Required);
    attempt.announce(format!("backing up {project} before the update"))?;
    let cause = match find(attempt, project) {
        Some(backup) if backup.is_advancing() => {
            return waiting(format!("operation {} makes the backup", backup.id));
        }
        Some(backup) if backup.status == Status::Done => {
            note_result(&mut attempt.operation, &backup);
            return Ok(Progress::Done);
        }
        Some(backup) => backup.error(),
        None => match attempt.perform(Effect::StartBackup { may_stop: is_required }) {
            Ok(()) => return waiting("starting the backup"),
            Err(error @ Error::Unavailable(_)) => return Err(error),
            Err(error) => error.to_string(),
        },
    };

    if is_required {
        return Err(Error::Conflict(format!(
            "the backup failed, so nothing was updated; --no-backup skips it: {cause}"
        )));
    }
    attempt.operation.note(format!("warning: the backup failed, so this update has none: {cause}"));
    Ok(Progress::Done)
}

/// A backup that has started since the deploy, perhaps under an earlier leader.
fn find(attempt: &Attempt, project: &str) -> Option<Operation> {
    let deploy = &attempt.operation;
    // The input is written once, at the start. Log indexes keep their order when a clock is set back.
    let prefix = deploy.input_prefix();
    let started_at_index = attempt.state.settings_under(&prefix).next().map_or(0, |(_, part)| part.version);
    attempt.state.operations().into_iter().find(|it| {
        matches!(&it.plan, Plan::ProjectData(plan) if !plan.is_restore && plan.name == project)
            && it.tenant == deploy.tenant
            && it.version > started_at_index
    })
}

fn note_result(deploy: &mut Operation, backup: &Operation) {
    backup.notes.iter().for_each(|note| deploy.note(note));
    let program = backup.apps().first().map_or_else(|| "nodectl".to_owned(), program);
    deploy.note(format!(
        "to undo the update with its data: {program} project restore {} --id {}",
        backup.plan.subject(),
        backup.id
    ));
}
