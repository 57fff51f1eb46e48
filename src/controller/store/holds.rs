//! Names the operation that a task works for, and checks each proposal against the holds of all others.
//! `model::operation::holds` has the rules.

use nodectl_model::ClusterState;
use nodectl_model::command::{Command, Rejection};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::{Actor, Aspect, Subject};

tokio::task_local! {
    static OPERATION: String;
}

/// Runs the steps of the operation with this id. Tasks that they spawn do not act for it.
pub(crate) fn acting_for<F: Future>(id: String, steps: F) -> impl Future<Output = F::Output> {
    OPERATION.scope(id, steps)
}

/// The proposer of the current task's commands.
pub fn actor() -> Actor {
    Actor { operation: OPERATION.try_with(String::clone).ok() }
}

/// Returns the command to propose. It names its actor, so that `apply` repeats the check. The log of a cluster
/// below the floor may have no place for the name.
///
/// # Errors
/// Another operation holds one of its subjects.
pub fn admit(state: &ClusterState, command: Command) -> Result<Command, Rejection> {
    let actor = actor();
    state.check_holds(&command.action, &actor)?;
    Ok(Command { actor: (!state.is_below_floor()).then_some(actor), ..command })
}

/// Checks a change that has no command, or not yet.
///
/// # Errors
/// Another operation holds this aspect of the app.
pub fn check(state: &ClusterState, app: &AppKey, aspect: Aspect) -> Result<(), Rejection> {
    state.check_subjects(&[Subject::App(app.clone(), aspect)], &actor())
}
