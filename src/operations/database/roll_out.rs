//! The step that gives apps their database's present URL, and waits for their rollouts.

use crate::attempt::{Attempt, Progress, waiting};
use crate::effect::Rolled;
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::{App, DeploymentStatus, Stage};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, DeploymentId};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Urgency {
    /// The previous URL still works, so each app follows its own strategy.
    Routine,
    /// The step supersedes other rollouts, and leaves no requests behind a canary.
    OldUrlIsDead,
}

pub(super) fn next(attempt: &mut Attempt, apps: &[AppKey], urgency: Urgency) -> Result<Progress, Error> {
    // One app's failure must not leave the others with a URL that no longer works.
    let mut failure = None;
    let mut pending = Vec::new();
    for key in apps {
        match roll_out(attempt, key, urgency) {
            Err(Error::Pending) => return Err(Error::Pending),
            Ok(true) => {}
            Ok(false) => pending.push(key.to_string()),
            Err(error) => failure = failure.or(Some(error)),
        }
    }

    if !pending.is_empty() {
        return waiting(format!("rolling out {}", pending.join(", ")));
    }
    failure.map_or(Ok(Progress::Done), Err)
}

/// Returns whether the app is done.
fn roll_out(attempt: &mut Attempt, key: &AppKey, urgency: Urgency) -> Result<bool, Error> {
    let state = &attempt.state.clone();
    let Some(app) = state.app(key).filter(|app| !app.removing) else { return Ok(true) };
    let supersedes = urgency == Urgency::OldUrlIsDead;
    let own = attempt.operation.rollout_of(&key.app).map(|rollout| DeploymentId(rollout.deployment));

    // The end of a later deployment says nothing about the URL, so the app's release is then compared again.
    if let Some(last) = state.deployments_of(key).last().filter(|last| Some(last.id) == own) {
        return match last.status {
            DeploymentStatus::Running => {
                if supersedes && last.stage == Stage::Trial && !last.promoted && last.paused_at.is_none() {
                    attempt.propose(Action::Promote { app: key.clone() })?;
                }
                Ok(false)
            }
            DeploymentStatus::Done => Ok(true),
            // As for an app that was stopped before its rollout.
            DeploymentStatus::Cancelled if app.stopped => Ok(true),
            _ => Err(Error::Conflict(format!(
                "the rollout of {key} v{} failed: {}",
                last.release, last.message
            ))),
        };
    }
    if app.deployment.is_some() && !supersedes {
        return Ok(false);
    }
    // A release on top of somebody's canary would promote their code too. A restart also gives the present URL.
    if has_unpromoted_release(state, app) {
        if !has_restarted(attempt, app) {
            attempt.propose(Action::Restart { app: key.clone(), process: None, slot: None })?;
        }
        return Ok(false);
    }

    match attempt.query::<Rolled>(Effect::Roll { app: key.clone(), force: supersedes })? {
        Rolled::Started(rollout) => {
            attempt.operation.rollouts.push(rollout);
            // A new leader would take an unrecorded canary for somebody else's.
            attempt.save()?;
            Ok(false)
        }
        Rolled::Refused(reason) => Err(Error::Conflict(format!("app {key} {reason}"))),
        // A stopped app's instances get the present URL when they start.
        Rolled::Skipped => Ok(app.stopped || app.deployment.is_none()),
    }
}

/// Whether a canary or blue-green deployment is running, and has yet to be promoted.
fn has_unpromoted_release(state: &ClusterState, app: &App) -> bool {
    let running = app.deployment.and_then(|id| state.deployments.get(&(app.key.clone(), id)));
    let release =
        running.filter(|it| it.stage != Stage::Rollout).and_then(|it| state.release(&app.key, it.release));
    release.is_some_and(|release| release.spec.deploy.strategy.tries_first())
}

/// Whether every instance from before this step is being replaced.
fn has_restarted(attempt: &Attempt, app: &App) -> bool {
    let mut current = attempt.state.instances_of(&app.key).filter(|it| it.generation == app.generation);
    current.all(|instance| attempt.now().since(instance.created_at) <= attempt.elapsed())
}
