//! Deploys the services of a project, in the order that `model::operation::project_rollout` decides.

use super::start::check_size;
use super::waiting;
use crate::public::workloads::{deploy, target};
use crate::{Api, Fault, auth, tenant};
use nodectl_controller::operations::{Attempt, Progress};
use nodectl_model::app::{Deployment, DeploymentStatus};
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, DeploymentId, TenantName};
use nodectl_model::operation::project_rollout::{
    HEAD_START, ProjectRollout, Service, State, may_need_others, next_to_start,
};
use nodectl_model::operation::{Plan, Rollout};
use nodectl_proto::v1;
use prost::Message;
use std::sync::Arc;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

/// The input must fit into one log entry.
const INPUT_BYTES_MAX: usize = 512 << 10;

#[nodectl_macros::async_impl]
impl v1::project_rollouts_server::ProjectRollouts for Api {
    async fn start(
        &self,
        request: Request<v1::ProjectRolloutRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let plan = Plan::ProjectRollout(read_plan(&tenant, &request)?);
        self.state_for_operations().await?;

        check_size(&plan, request.services.len())?;
        let input = Zeroizing::new(request.encode_to_vec());
        if input.len() > INPUT_BYTES_MAX {
            return Err(Status::unimplemented("the manifests are too large for one operation"));
        }
        if !request.is_from_record {
            self.drop_project_text(&AppKey {
                tenant: tenant.clone(),
                app: target::app_name(&request.project)?,
            })
            .await?;
        }
        Ok(Response::new(self.start_operation(Some(&tenant), plan, &input).await?))
    }
}

fn read_plan(tenant: &TenantName, request: &v1::ProjectRolloutRequest) -> Result<ProjectRollout, Fault> {
    if request.services.is_empty() {
        return Err(Fault::Invalid("a project needs at least one service".into()));
    }

    let mut services: Vec<Service> = Vec::new();
    for given in &request.services {
        let app = target::app_name(&given.app)?;
        auth::check_app(&AppKey { tenant: tenant.clone(), app: app.clone() })?;
        if services.iter().any(|earlier| earlier.app == app || earlier.name == given.name) {
            return Err(Fault::Invalid(format!("service {:?} or its app {app} is listed twice", given.name)));
        }
        if let Some(deployed) = given.deploy.as_ref().map(deploy::app_of_request).transpose()?
            && deployed != app
        {
            return Err(Fault::Invalid(format!(
                "service {:?} has the app {app}, but deploys {deployed}",
                given.name
            )));
        }

        services.push(Service {
            name: given.name.clone(),
            app,
            waits_for: given.waits_for.clone(),
            waits_for_start: given.waits_for_start.clone(),
            peers: given.peers.clone(),
            is_one_shot: given.is_one_shot,
            has_one_attempt: given.has_one_attempt,
            was_up: given.was_up,
            state: if given.deploy.is_some() { State::Pending } else { State::Unchanged },
            is_running: false,
            first_deployment: given.deployment,
            error: String::new(),
        });
    }
    Ok(ProjectRollout {
        name: target::app_name(&request.project)?.to_string(),
        services,
        detaches: request.detach,
        deploy: None,
    })
}

/// After a failure, the rollouts that have started finish, and no other starts.
pub(super) async fn perform(
    api: &Api,
    attempt: &mut Attempt,
    mut plan: ProjectRollout,
) -> Result<Progress, Fault> {
    for service in plan.services.iter_mut().filter(|service| service.state == State::Started) {
        observe(attempt, service);
    }
    attempt.operation.plan = Plan::ProjectRollout(plan.clone());

    while let Some(index) = next_to_start(&plan.services) {
        if attempt.state.cancellation_of(&attempt.operation).is_some() {
            return waiting("");
        }
        start(api, attempt, &mut plan, index).await?;
        attempt.save_plan(Plan::ProjectRollout(plan.clone())).await?;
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
        Err(Fault::Conflict(format!(
            "the rollout of {failed} failed; the services that were deployed keep running"
        )))
    } else if !unstarted.is_empty() {
        Err(Fault::Invalid(format!("the dependencies of {unstarted} form a cycle")))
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
async fn start(
    api: &Api,
    attempt: &mut Attempt,
    plan: &mut ProjectRollout,
    index: usize,
) -> Result<(), Fault> {
    if skip_if_overridden(attempt, &mut plan.services[index]) {
        return Ok(());
    }

    let key = attempt.operation.app_key(&plan.services[index].app);
    let next = attempt.state.deployments_of(&key).last().map_or(0, |deployment| deployment.id.0 + 1);
    let mut first = *plan.services[index].first_deployment.get_or_insert(next);
    attempt.save_plan(Plan::ProjectRollout(plan.clone())).await?;

    if find_deployment(attempt, &key, first).is_none() {
        let request = deploy_request(api, attempt, index)?;
        match Box::pin(api.deploy_app(request)).await {
            Ok(reply) => first = reply.deployment,
            Err(fault) => {
                // After a change of leader, the next one finds out whether the deploy took effect.
                attempt.refresh().await?;
                if !skip_if_overridden(attempt, &mut plan.services[index]) {
                    plan.services[index].refuse(&fault.to_string());
                }
                return Ok(());
            }
        }
        attempt.failpoint(&format!("deploy-{key}")).await;
        attempt.refresh().await?;
    }

    let deployment = find_deployment(attempt, &key, first);
    let deployment = deployment.ok_or_else(|| Fault::NotFound(format!("app {key} was removed")))?;
    for action in restarts(attempt, &deployment) {
        api.store.propose(&api.by(), action).await?;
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
fn skip_if_overridden(attempt: &mut Attempt, service: &mut Service) -> bool {
    const CAUSE: &str = "it was deployed, stopped or removed after this deploy began";
    if !attempt.state.is_overridden(&attempt.operation, &attempt.operation.app_key(&service.app)) {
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

fn find_deployment(attempt: &Attempt, key: &AppKey, first: u64) -> Option<Arc<Deployment>> {
    attempt.state.deployments_of(key).find(|deployment| deployment.id.0 >= first).cloned()
}

fn deploy_request(api: &Api, attempt: &Attempt, index: usize) -> Result<v1::DeployRequest, Fault> {
    let unreadable = || Fault::Internal("the operation's deploy requests are unreadable".into());
    let input = v1::ProjectRolloutRequest::decode(api.operation_input(attempt)?.as_slice())
        .map_err(|_| unreadable())?;
    let request =
        input.services.into_iter().nth(index).and_then(|service| service.deploy).ok_or_else(unreadable)?;
    Ok(v1::DeployRequest { tenant: String::new(), ..request })
}

/// A deploy of the same release keeps its instances, so those that have failed for good need a restart.
fn restarts(attempt: &Attempt, deployment: &Deployment) -> Vec<Action> {
    let instances = attempt.state.instances_of(&deployment.app);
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
