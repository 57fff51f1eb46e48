//! The deploy of a project.
//!
//! ```text
//! back-up-project ─► stage-secrets ─► deploy-services ─► commit-record ─► prune
//!                    restore-secrets ◄───┘ failure
//! ```
//! A plan of version 0.5 has only `deploy-services`.

mod backup;
mod precedence;
mod prune;
mod services;

pub use services::restarts;

use crate::Error;
use crate::attempt::{Attempt, Progress, unknown_step};
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use nodectl_model::ids::AppKey;
use nodectl_model::operation::Step;
use nodectl_model::operation::project_rollout::ProjectRollout;

pub(crate) const STEPS: &[Declaration] = &[
    (Step::BackUpProject, Undo::Nothing, LONG_TIMEOUT),
    (Step::StageSecrets, Undo::Steps(&[Step::RestoreSecrets]), STEP_TIMEOUT),
    // A failed rollout reverts itself. One that succeeded stays, because it may have migrated data.
    (Step::DeployServices, Undo::Nothing, LONG_TIMEOUT),
    (Step::CommitRecord, Undo::Impossible, STEP_TIMEOUT),
    (Step::Prune, Undo::Impossible, STEP_TIMEOUT),
    (Step::RestoreSecrets, Undo::Impossible, STEP_TIMEOUT),
];

pub enum Effect {
    /// `Number`: the deployment's id. Deploys the service at this position in the plan.
    Deploy {
        index: usize,
    },
    /// Starts a backup of the project, as another operation.
    StartBackup {
        may_stop: bool,
    },
    /// Stores the secrets of the input. Running releases keep their versions.
    StageSecrets,
    /// Gives each staged secret that no service has taken the value that the services run with.
    RestoreSecrets,
    CommitRecord,
    /// Removes an app, and keeps its volumes.
    Remove(AppKey),
    /// Removes the project's secrets that neither a service nor its rollback needs.
    PruneSecrets,
}

impl From<Effect> for crate::Effect {
    fn from(effect: Effect) -> Self {
        Self::Rollout(effect)
    }
}

pub(crate) fn steps(plan: &ProjectRollout) -> Vec<Step> {
    let Some(deploy) = &plan.deploy else { return vec![Step::DeployServices] };
    let all = [
        (Step::BackUpProject, deploy.backup.is_some()),
        (Step::StageSecrets, deploy.stages_secrets || commits_early(plan)),
        (Step::DeployServices, true),
        (Step::CommitRecord, deploy.has_record),
        (Step::Prune, true),
    ];
    all.into_iter().filter_map(|(step, is_needed)| is_needed.then_some(step)).collect()
}

pub(crate) fn next(attempt: &mut Attempt, plan: ProjectRollout, step: Step) -> Result<Progress, Error> {
    match (step, &plan.deploy) {
        (Step::DeployServices, _) => return services::next(attempt, plan),
        (Step::BackUpProject, Some(deploy)) => return backup::next(attempt, &plan.name, deploy.backup),
        (Step::Prune, Some(deploy)) => return prune::next(attempt, deploy),
        (Step::StageSecrets, _) => {
            attempt.perform(Effect::StageSecrets)?;
            if commits_early(&plan) {
                attempt.perform(Effect::CommitRecord)?;
            }
        }
        (Step::CommitRecord, _) => {
            if let Some(error) = try_effect(attempt, Effect::CommitRecord)? {
                attempt.operation.fail_at_end(&format!(
                    "the services are deployed, but the project's record was not stored: {error}"
                ));
            }
        }
        (Step::RestoreSecrets, _) => {
            if let Some(error) = try_effect(attempt, Effect::RestoreSecrets)? {
                attempt.operation.note(format!("warning: could not restore the project's secrets: {error}"));
            }
        }
        _ => return unknown_step(step),
    }
    Ok(Progress::Done)
}

/// If nothing runs, no good record can be lost, and `project set` needs the new one to repair a failed first deploy.
fn commits_early(plan: &ProjectRollout) -> bool {
    plan.deploy.as_ref().is_some_and(|deploy| deploy.has_record && deploy.orphans.is_empty())
        && plan.services.iter().all(|service| !service.was_up)
}

/// Returns a lasting failure as a value, since a blocked operation would refuse the deploy that repairs it.
fn try_effect(attempt: &mut Attempt, effect: Effect) -> Result<Option<Error>, Error> {
    match attempt.perform(effect) {
        Err(error @ Error::Unavailable(_)) => Err(error),
        result => Ok(result.err()),
    }
}
