//! Deploys the services of a project, in the order that `model::operation::project_rollout` decides.

use super::{Effect, precedence};
use crate::Error;
use crate::attempt::{Attempt, Progress, waiting};
use nodectl_model::ClusterState;
use nodectl_model::app::precedence::changes_source;
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, DeploymentId};
use nodectl_model::operation::project_rollout::{
    HEAD_START, ProjectRollout, Service, State, may_need_others, next_to_start,
};
use nodectl_model::operation::{Plan, Rollout};
use std::sync::Arc;

/// After a failure, the rollouts that have started finish, and no other starts.
pub(super) fn next(attempt: &mut Attempt, mut plan: ProjectRollout) -> Result<Progress, Error> {
    for service in plan.services.iter_mut().filter(|service| service.state == State::Started) {
        observe(attempt, service);
    }
    attempt.operation.plan = Plan::ProjectRollout(plan.clone());

    if let Some(index) = next_to_start(&plan.services) {
        if attempt.state.cancellation_of(&attempt.operation).is_some() {
            return waiting("");
        }
        let service = &plan.services[index];
        if candidates(attempt, service)
            .iter()
            .any(|it| !it.status.is_over() && may_be_edit(attempt, service, it))
        {
            return waiting(format!("rolling out {}", service.app));
        }
        start(attempt, &mut plan, index)?;
        attempt.save_plan(Plan::ProjectRollout(plan))?;
        return Ok(Progress::Continue);
    }

    let apps_in = |states: &[State]| {
        let services = plan.services.iter().filter(|service| states.contains(&service.state));
        services.map(|service| service.app.as_str()).collect::<Vec<_>>().join(", ")
    };
    let started = apps_in(&[State::Started]);
    let unstarted = apps_in(&[State::Pending, State::Postponed]);
    let failed = apps_in(&[State::Failed]);
    let is_detached = plan.detaches && unstarted.is_empty();

    if !started.is_empty() && !is_detached {
        waiting(format!("rolling out {started}"))
    } else if !failed.is_empty() {
        Err(Error::Conflict(format!(
            "the rollout of {failed} failed; the services that were deployed keep running"
        )))
    } else if !unstarted.is_empty() {
        Err(Error::Invalid(format!("the dependencies of {unstarted} form a cycle")))
    } else {
        Ok(Progress::Done)
    }
}

/// Updates a service from the state of its rollout.
fn observe(attempt: &Attempt, service: &mut Service) {
    let state = &attempt.state;
    let key = attempt.operation.app_key(&service.app);
    let rollout = attempt.operation.rollout_of(&service.app);
    let deployment =
        rollout.and_then(|it| state.deployments.get(&(key.clone(), DeploymentId(it.deployment))));
    let Some((rollout, deployment)) = rollout.zip(deployment) else {
        service.state = State::Failed;
        return;
    };

    let instances: Vec<_> = state.instances_of(&key).filter(|it| it.release == deployment.release).collect();
    let has_exited = !instances.is_empty() && instances.iter().all(|it| it.observed.has_exited());
    // A crashing instance starts again and again, so its age counts instead of its latest start.
    service.is_running |= !service.is_one_shot
        && instances.iter().any(|it| {
            let since = if it.observed.attempt > 1 { Some(it.created_at) } else { it.observed.started_at };
            since.is_some_and(|since| attempt.now().since(since) >= HEAD_START)
        });

    service.state = match deployment.status {
        DeploymentStatus::Running => State::Started,
        DeploymentStatus::Done if service.is_one_shot || has_exited => State::Completed,
        DeploymentStatus::Done => State::Deployed,
        DeploymentStatus::Failed | DeploymentStatus::Reverted if rollout.may_retry => State::Postponed,
        _ => State::Failed,
    };
}

/// Starts a service's rollout, or finds the one that an earlier leader or deploy has started.
fn start(attempt: &mut Attempt, plan: &mut ProjectRollout, index: usize) -> Result<(), Error> {
    if skip_if_overridden(attempt, plan, index) {
        return Ok(());
    }

    let key = attempt.operation.app_key(&plan.services[index].app);
    let next = attempt.state.deployments_of(&key).last().map_or(0, |deployment| deployment.id.0 + 1);
    plan.services[index].first_deployment.get_or_insert(next);
    attempt.save_plan(Plan::ProjectRollout(plan.clone()))?;

    let service = &plan.services[index];
    let own = candidates(attempt, service).into_iter().find(|it| !may_be_edit(attempt, service, it));
    let mut first = own.as_ref().map_or(next, |deployment| deployment.id.0);
    if own.is_none() {
        match attempt.query::<u64>(Effect::Deploy { index }) {
            Ok(deployment) => first = deployment,
            Err(error) => {
                // After a change of leader, the next one finds out whether the deploy took effect.
                attempt.refresh()?;
                if !skip_if_overridden(attempt, plan, index) {
                    plan.services[index].refuse(&error.to_string());
                }
                return Ok(());
            }
        }
        attempt.failpoint(&format!("deploy-{key}"))?;
        attempt.refresh()?;
    }

    let deployment = find_deployment(attempt, &key, first);
    let deployment = deployment.ok_or_else(|| Error::NotFound(format!("app {key} was removed")))?;
    for action in restarts(&attempt.state, &deployment) {
        attempt.propose(action)?;
    }

    let release = attempt.state.release(&key, deployment.release);
    attempt.operation.rollouts.push(Rollout {
        reused: release.is_some_and(|release| release.created_at < deployment.started_at),
        app: key.app,
        release: deployment.release.0,
        deployment: deployment.id.0,
        may_retry: may_need_others(&plan.services, index),
    });
    plan.services[index].state = State::Started;
    plan.services[index].first_deployment = None;
    Ok(())
}

/// Leaves out a service that a later command has deployed, stopped or removed. Returns whether it did.
fn skip_if_overridden(attempt: &mut Attempt, plan: &mut ProjectRollout, index: usize) -> bool {
    const CAUSE: &str = "it was deployed, stopped or removed after this deploy began";
    let service = &mut plan.services[index];
    let key = attempt.operation.app_key(&service.app);
    // After `first_deployment` is set, a new deployment may be its own.
    let has_changed = service.first_deployment.is_none()
        && plan.deploy.as_ref().is_some_and(|deploy| precedence::has_changed(&attempt.state, deploy, &key));
    if !has_changed && !attempt.state.is_overridden(&attempt.operation, &key) {
        return false;
    }

    // Other services must not start without their migration.
    if service.is_one_shot {
        service.refuse(CAUSE);
    } else {
        service.state = State::Skipped;
        attempt.operation.note(format!("warning: skipped {}, because {CAUSE}", service.app));
    }
    true
}

/// The deployments that an earlier leader may have started for the service.
fn candidates(attempt: &Attempt, service: &Service) -> Vec<Arc<Deployment>> {
    let Some(first) = service.first_deployment else { return Vec::new() };
    let key = attempt.operation.app_key(&service.app);
    attempt.state.deployments_of(&key).filter(|it| it.id.0 >= first).cloned().collect()
}

/// Whether a `config set` may have started it. The service is then deployed after it, unless it must run only once.
fn may_be_edit(attempt: &Attempt, service: &Service, deployment: &Deployment) -> bool {
    !service.is_one_shot
        && deployment.started_at >= attempt.operation.started_at
        && !changes_source(&attempt.state, deployment)
}

fn find_deployment(attempt: &Attempt, key: &AppKey, first: u64) -> Option<Arc<Deployment>> {
    attempt.state.deployments_of(key).find(|deployment| deployment.id.0 >= first).cloned()
}

/// A deploy of the same release keeps its instances, so those that have failed for good need a restart.
pub fn restarts(state: &ClusterState, deployment: &Deployment) -> Vec<Action> {
    let instances = state.instances_of(&deployment.app);
    let kept =
        instances.filter(|it| it.release == deployment.release && it.created_at < deployment.started_at);
    let failed = kept
        .filter(|it| !deployment.status.is_over() && it.observed.has_exited() && it.observed.failures > 0);
    failed
        .map(|it| Action::Restart {
            app: it.app.clone(),
            process: Some(it.process.clone()),
            slot: Some(it.slot),
        })
        .collect()
}
