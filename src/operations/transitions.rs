//! The changes to a record when an operation fails, is cancelled, or is found in a restored cluster.

use crate::Error;
use crate::kinds::{self, Undo};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::operation::{CANCELLATION, Cancellation, Cause, Operation, Plan, Status, Step};
use nodectl_model::time::Timestamp;

/// Starts the undo of a failed or cancelled operation, or else has it wait for a person.
pub fn fail(operation: &mut Operation, error: &Error, now: Timestamp) {
    let cause = if matches!(error, Error::Cancelled { .. }) { Cause::Cancellation } else { Cause::Failure };
    match undo_steps(operation) {
        Some(steps) => operation.begin_undo(steps, cause, &error.to_string(), now),
        None => operation.block(&error.to_string()),
    }
}

/// The changes that ask the leader to cancel an active operation, or that abandon a blocked one.
pub fn cancel(
    state: &ClusterState,
    operation: &mut Operation,
    request: Cancellation,
    now: Timestamp,
) -> Result<Vec<SettingChange>, Error> {
    let is_blocked = operation.blocked.is_some();
    if is_blocked && request.abandons {
        operation.abandon("", now);
        return Ok(operation.write(state));
    }

    let refusal = if is_blocked {
        "cannot be undone now: resume it, or end it as it is with --abandon"
    } else if request.abandons && !matches!(operation.plan, Plan::NodeLeave(_)) {
        "only a blocked one can be abandoned"
    } else if operation.can_undo() || operation.status == Status::Undoing {
        return Ok(vec![CANCELLATION.set(operation.cancellation_key(), &request)]);
    } else {
        "can no longer be undone"
    };
    Err(Error::Conflict(format!("{operation}, and {refusal}")))
}

/// The record is from a backup, so its progress may not match the machines or the restored data.
pub fn handle_restore(operation: &mut Operation, incarnation: u64, now: Timestamp) {
    const CAUSE: &str = "the cluster was restored during the operation";
    operation.incarnation = incarnation;

    match operation.plan {
        // Starting over gives the database and its apps one password, whichever each of them has now.
        Plan::DatabasePassword(_) => {
            operation.status = Status::Running;
            operation.failure.clear();
            operation.cause = None;
            operation.steps = vec![Step::ChangePassword, Step::RollOutApps, Step::DropTemporaryLogin];
            operation.go_to(0, now);
            operation.blocked = Some(CAUSE.to_owned());
        }
        _ if !operation.plan.database_replacements().is_empty() => {
            fail(operation, &Error::Conflict(CAUSE.into()), now);
            operation.blocked.get_or_insert_with(|| "the new database may have newer data".to_owned());
        }
        // The move may have finished after the backup, so an undo could delete the newest data.
        Plan::VolumeMove(_) => operation.abandon(CAUSE, now),
        _ if operation.can_undo() => fail(operation, &Error::Conflict(CAUSE.into()), now),
        _ if operation.status == Status::Running => operation.abandon(CAUSE, now),
        _ => {}
    }
}

/// `None` if it is too late. A step that its kind does not declare cannot be undone.
fn undo_steps(operation: &Operation) -> Option<Vec<Step>> {
    if !operation.can_undo() {
        return None;
    }

    let mut steps = Vec::new();
    for step in operation.begun_steps().iter().rev() {
        let (_, undo, _) = kinds::declaration(&operation.plan, *step)?;
        match undo {
            Undo::Steps(undo) => steps.extend_from_slice(undo),
            Undo::Nothing => {}
            Undo::Impossible => return None,
        }
    }
    Some(steps)
}
