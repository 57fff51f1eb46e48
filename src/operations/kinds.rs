//! The list of the kinds of operation. To add one, give it a [`Plan`], its holds in `model::operation`, a module
//! here, and a row in `tests/cluster/operations/interruptions.rs`.

use crate::attempt::{Attempt, Progress};
use crate::database::{password, replacement};
use crate::{Error, data_rollback, node_leave, node_restart, project_data, project_rollout, volume_move};
use nodectl_model::operation::{Plan, Step};
use std::time::Duration;

/// Outlasts a failover, a reboot or the pull of an image.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_mins(15);
/// For steps that grow with the data, or that wait for rollouts, which have deadlines of their own.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_hours(48);

/// A step with its undo, and the time after which it has failed if it still waits.
pub(crate) type Declaration = (Step, Undo, Duration);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Undo {
    Steps(&'static [Step]),
    /// The step changes nothing that must be reverted, or the undo of an earlier step covers it.
    Nothing,
    /// The operation can only go forward at this step, or the step is itself part of an undo.
    Impossible,
}

pub(crate) fn steps(plan: &Plan) -> Vec<Step> {
    match plan {
        Plan::DatabaseReplacement(plan) => replacement::steps(plan),
        Plan::DatabasePassword(plan) => password::steps(plan),
        Plan::ProjectRollout(plan) => project_rollout::steps(plan),
        Plan::ProjectData(plan) => project_data::steps(plan),
        Plan::NodeRestart(plan) => node_restart::steps(plan),
        Plan::NodeLeave(_) => node_leave::steps(),
        Plan::VolumeMove(_) => volume_move::steps(),
        Plan::DataRollback(_) => data_rollback::steps(),
    }
}

/// Attempts a step. A new leader repeats the current step, so each must be safe to repeat.
pub(crate) fn next(attempt: &mut Attempt, step: Step) -> Result<Progress, Error> {
    match attempt.operation.plan.clone() {
        Plan::DatabaseReplacement(plan) => replacement::next(attempt, plan, step),
        Plan::DatabasePassword(plan) => password::next(attempt, plan, step),
        Plan::ProjectRollout(plan) => project_rollout::next(attempt, plan, step),
        Plan::ProjectData(plan) => project_data::next(attempt, plan, step),
        Plan::NodeRestart(plan) => node_restart::next(attempt, plan, step),
        Plan::NodeLeave(plan) => node_leave::next(attempt, plan, step),
        Plan::VolumeMove(plan) => volume_move::next(attempt, plan, step),
        Plan::DataRollback(plan) => data_rollback::next(attempt, plan, step),
    }
}

/// `None` if the kind has no such step.
pub(crate) fn declaration(plan: &Plan, step: Step) -> Option<Declaration> {
    let find = |all: &[Declaration]| all.iter().find(|(declared, ..)| *declared == step).copied();
    match plan {
        Plan::DatabaseReplacement(_) => find(replacement::STEPS),
        Plan::DatabasePassword(_) => find(password::STEPS),
        Plan::ProjectRollout(_) => find(project_rollout::STEPS),
        Plan::ProjectData(_) => find(project_data::STEPS),
        Plan::NodeRestart(plan) => find(&node_restart::declarations(plan)),
        Plan::NodeLeave(_) => find(node_leave::STEPS),
        Plan::VolumeMove(_) => find(volume_move::STEPS),
        Plan::DataRollback(_) => find(data_rollback::STEPS),
    }
}

pub(crate) fn timeout(plan: &Plan, step: Step) -> Duration {
    declaration(plan, step).map_or(STEP_TIMEOUT, |(_, _, timeout)| timeout)
}
