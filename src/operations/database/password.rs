//! Replaces the password of the app's role and those of apps' own databases, and rolls the apps out.
//!
//! ```text
//! add a temporary role ─► roll the apps to it ─► change the password ─► roll them back ─► drop the role
//! ```
//! At every step, each app has a login that works. The logins are chosen at the start, so a repeated step sets the
//! same ones.

use super::roll_out::Urgency;
use super::{database_of, roll_out};
use crate::attempt::{Attempt, Progress, unknown_step, waiting};
use crate::effect::{DatabaseEffect, Login, Sql, TemporaryRoles};
use crate::kinds::{Declaration, LONG_TIMEOUT, STEP_TIMEOUT, Undo};
use crate::{Effect, Error};
use nodectl_model::ClusterState;
use nodectl_model::app::DeploymentStatus;
use nodectl_model::app::secret::SecretId;
use nodectl_model::cluster::node::NodeStatus;
use nodectl_model::database::{Credential, Database};
use nodectl_model::ids::AppKey;
use nodectl_model::instance::{Desired, Phase};
use nodectl_model::operation::{self, DatabasePassword, Plan, Step};
use nodectl_model::task::{self, job};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// A one-off command may be a forgotten shell, which must not hold the database for long.
const COMMAND_WAIT: Duration = Duration::from_mins(10);

pub(crate) const STEPS: &[Declaration] = &[
    (
        Step::AddTemporaryLogin,
        Undo::Steps(&[Step::RestoreLogin, Step::RollOutApps, Step::DropTemporaryLogin]),
        STEP_TIMEOUT,
    ),
    (Step::RollOutApps, Undo::Nothing, LONG_TIMEOUT),
    (Step::ChangePassword, Undo::Impossible, STEP_TIMEOUT),
    (Step::DropTemporaryLogin, Undo::Impossible, STEP_TIMEOUT),
    (Step::RestoreLogin, Undo::Impossible, STEP_TIMEOUT),
];

pub(crate) fn steps(plan: &DatabasePassword) -> Vec<Step> {
    use Step::*;
    if plan.revokes_first {
        vec![ChangePassword, RollOutApps, DropTemporaryLogin]
    } else {
        vec![AddTemporaryLogin, RollOutApps, ChangePassword, RollOutApps, DropTemporaryLogin]
    }
}

pub(crate) fn next(attempt: &mut Attempt, mut plan: DatabasePassword, step: Step) -> Result<Progress, Error> {
    let database = database_of(attempt, &plan.database, &plan.database_id)?;

    match step {
        Step::AddTemporaryLogin => {
            attempt.execute(&database, Sql::CreateTemporaryRole)?;
            give_to_apps(attempt, &database, Login::Temporary, "a temporary login")?;
        }
        Step::ChangePassword => {
            let changed_at: String = attempt.select(&database, Sql::SetNewPassword)?;
            if plan.revokes_first {
                end_sessions(attempt, &database, None, Some(changed_at.clone()))?;
            }
            plan.changed_at = Some(changed_at);
            attempt.operation.plan = Plan::DatabasePassword(plan);
            give_to_apps(attempt, &database, Login::New, "the new password")?;
        }
        Step::RestoreLogin => {
            give_to_apps(attempt, &database, Login::Previous, "the old password, which still works")?
        }
        Step::RollOutApps => {
            let apps = apps_to_roll_out(attempt, &database);
            if plan.revokes_first {
                return roll_out::next(attempt, &apps, Urgency::OldUrlIsDead);
            }
            // Another roll during the wait below would deploy config that was only saved.
            if !apps.iter().all(|app| has_rolled_out(attempt, app)) {
                let progress = roll_out::next(attempt, &apps, Urgency::Routine)?;
                if progress != Progress::Done {
                    return Ok(progress);
                }
            }
            if let Some(instance) = stopping_instance(&attempt.state, &apps) {
                return waiting(format!("{instance} is stopping, and may still use the previous login"));
            }
            return match work_with_outdated_login(attempt, &apps) {
                Some(work) => {
                    waiting(format!("{work} still uses the previous login: wait for it, or cancel it"))
                }
                None => roll_out::next(attempt, &apps, Urgency::Routine),
            };
        }
        Step::DropTemporaryLogin => {
            // After an undo, apps may be back on the temporary role of an abandoned change.
            let roles = if plan.changed_at.is_some() { TemporaryRoles::All } else { TemporaryRoles::Own };
            end_sessions(attempt, &database, Some(roles), plan.changed_at)?;
            attempt.execute(&database, Sql::DropRoles(roles))?;
        }
        _ => return unknown_step(step),
    }
    Ok(Progress::Done)
}

/// Stores the login that the apps' next releases get.
fn give_to_apps(
    attempt: &mut Attempt,
    database: &Arc<Database>,
    login: Login,
    description: &str,
) -> Result<(), Error> {
    attempt.refresh()?;
    attempt.perform(Effect::Database(database.clone(), DatabaseEffect::StoreLogin(login)))?;
    attempt.operation.note(format!("moving the apps to {description}"));
    Ok(())
}

/// An undo skips the apps that never left the old password. One of them may be the app that cannot be rolled out.
fn apps_to_roll_out(attempt: &Attempt, database: &Database) -> Vec<AppKey> {
    let Attempt { state, operation, .. } = attempt;
    let has_changed = |key: &AppKey| {
        let mut releases = state.app(key).into_iter().flat_map(|app| state.current_releases(app));
        releases.any(|release| release.created_at >= operation.started_at)
    };
    let mut apps = apps_with_login(state, database);
    apps.retain(|key| operation.status == operation::Status::Running || has_changed(key));
    apps
}

/// Whether this step's rollout of the app has succeeded, or the app needs none.
fn has_rolled_out(attempt: &Attempt, key: &AppKey) -> bool {
    let own = attempt.operation.rollout_of(&key.app).map(|rollout| rollout.deployment);
    let mut deployments = attempt.state.deployments_of(key);
    attempt.state.app(key).is_none_or(|app| app.stopped)
        || deployments.any(|it| Some(it.id.0) == own && it.status == DeploymentStatus::Done)
}

/// Names an instance that may be finishing a task within its grace period. One on a lost node may never report its end.
fn stopping_instance(state: &ClusterState, apps: &[AppKey]) -> Option<String> {
    let mut instances = apps.iter().flat_map(|app| state.instances_of(app));
    let stopping = instances.find(|instance| {
        instance.desired == Desired::Stop
            && instance.observed.phase != Phase::Stopped
            && state.nodes.get(&instance.node).is_some_and(|node| node.status == NodeStatus::Up)
    });
    stopping.map(|instance| instance.name())
}

/// Names a job's run or a one-off command that began before its app's rollout ended. The next step revokes its login.
fn work_with_outdated_login(attempt: &Attempt, apps: &[AppKey]) -> Option<String> {
    let Attempt { state, operation, .. } = attempt;
    // An undo keeps the login from before the operation.
    let from_ms =
        if operation.status == operation::Status::Running { 0 } else { operation.started_at.unix_ms };
    let is_outdated = |app: &AppKey, started_at_ms: u64| {
        let rolled_out_at = state.deployments_of(app).last().and_then(|deployment| deployment.finished_at);
        rolled_out_at.is_some_and(|at| (from_ms..=at.unix_ms).contains(&started_at_ms))
    };

    for (key, run) in state.all_job_runs(job::ACTIVE_PREFIX) {
        if apps.contains(&key.app) && run.started_at_ms.is_some_and(|at| is_outdated(&key.app, at)) {
            return Some(format!("run {} of job {}/{}", run.request.number, key.app, key.name));
        }
    }
    if attempt.elapsed() >= COMMAND_WAIT {
        return None;
    }
    for task in state.tasks() {
        let app =
            apps.iter().find(|key| key.tenant.as_str() == task.tenant && key.app.as_str() == task.owner);
        let is_running = task.kind == task::Kind::Run && task.observed_state(state) == task::State::Running;
        if is_running && app.is_some_and(|app| is_outdated(app, task.created_at_ms)) {
            return Some(format!("task {} of {}", task.id, task.owner));
        }
    }
    None
}

fn end_sessions(
    attempt: &mut Attempt,
    database: &Arc<Database>,
    of: Option<TemporaryRoles>,
    opened_before: Option<String>,
) -> Result<(), Error> {
    for warning in attempt.select::<Vec<String>>(database, Sql::EndSessions { of, opened_before })? {
        attempt.operation.note(format!("warning: {warning}"));
    }
    Ok(())
}

/// The apps whose releases have the database's password or one of its URLs.
pub fn apps_with_login(state: &ClusterState, database: &Database) -> Vec<AppKey> {
    let mut apps = BTreeSet::new();
    for credential in [Credential::Password, Credential::Url, Credential::ReplicaUrl] {
        apps.extend(state.apps_with_secret(&secret_id(database, credential)).into_keys());
    }
    for name in database.own.databases.keys() {
        let id = SecretId { tenant: database.key.tenant.clone(), name: database.url_secret(Some(name)) };
        apps.extend(state.apps_with_secret(&id).into_keys());
    }
    apps.into_iter().filter(|app| *app != database.key).collect()
}

pub fn secret_id(database: &Database, credential: Credential) -> SecretId {
    SecretId { tenant: database.key.tenant.clone(), name: database.secret(credential) }
}
