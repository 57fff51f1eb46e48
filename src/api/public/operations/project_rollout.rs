//! Starts the deploy of a project, and performs its effects. `operations::project_rollout` has its steps.

use super::project_deploy;
use super::start::check_size;
use crate::public::dry_runs::forecast;
use crate::public::workloads::rollout::deploy;
use crate::public::workloads::target;
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::finding::Finding;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::operation::project_rollout::{ProjectRollout, Service, State};
use nodectl_model::operation::{Operation, Plan};
use nodectl_operations::Reply;
use nodectl_operations::project_rollout::Effect;
use nodectl_proto::v1;
use prost::Message;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

/// The audit entries for single apps have the method that started the operation.
const METHOD: &str = "ProjectRollouts/Start";

#[nodectl_macros::async_impl]
impl v1::project_rollouts_server::ProjectRollouts for Api {
    async fn start(
        &self,
        request: Request<v1::ProjectRolloutRequest>,
    ) -> Result<Response<v1::Operation>, Status> {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        let mut plan = read_plan(&tenant, &request)?;
        let project = AppKey { tenant: tenant.clone(), app: target::app_name(&request.project)? };
        let state = self.view(false).await?.state;

        if let Some(given) = &request.deploy {
            project_deploy::complete_plan(&state, &project, &mut plan, given)?;
            project_deploy::check_not_superseded(
                &state,
                &project,
                given.began_at_index,
                request.is_from_record,
            )?;
        }

        if self.is_dry_run {
            Box::pin(rehearse(self, &project, &request)).await?;
        }
        if let Some(given) = request.deploy.as_ref().filter(|_| is_unchanged(&request, &plan)) {
            return Ok(Response::new(store_unchanged(self, &project, &plan, given).await?));
        }

        let plan = Plan::ProjectRollout(plan);
        check_size(&state, &plan, request.services.len())?;
        let input = Zeroizing::new(request.encode_to_vec());
        if !request.is_from_record && request.deploy.is_none() {
            self.drop_project_text(&project).await?;
        }
        Ok(Response::new(self.start_operation(Some(&tenant), plan, &input).await?))
    }
}

/// Whether the deploy has no step that takes time.
fn is_unchanged(request: &v1::ProjectRolloutRequest, plan: &ProjectRollout) -> bool {
    request.services.iter().all(|service| service.deploy.is_none())
        && plan.deploy.as_ref().is_some_and(|deploy| deploy.orphans.is_empty() && deploy.backup.is_none())
}

/// It needs no operation, which would displace the latest real deploy from the list of operations.
async fn store_unchanged(
    api: &Api,
    project: &AppKey,
    plan: &ProjectRollout,
    given: &v1::ProjectDeploy,
) -> Result<v1::Operation, Fault> {
    project_deploy::stage_secrets(api, project, given.clone()).await?;
    if plan.deploy.as_ref().is_some_and(|deploy| deploy.has_record) && !api.is_dry_run {
        project_deploy::commit_record(api, project, given.clone()).await?;
    }
    Ok(v1::Operation {
        tenant: project.tenant.to_string(),
        kind: "project-rollout".into(),
        subject: plan.name.clone(),
        state: "done".into(),
        ..Default::default()
    })
}

/// Performs the operation's effects on a dry run's copy of the state, without the waits between them.
async fn rehearse(api: &Api, project: &AppKey, request: &v1::ProjectRolloutRequest) -> Result<(), Fault> {
    let given = request.deploy.clone().unwrap_or_default();
    project_deploy::stage_secrets(api, project, given.clone()).await?;

    for service in request.services.iter().filter(|service| service.deployment.is_none()) {
        let Some(deploy) = service.deploy.clone() else { continue };
        let deploy = v1::DeployRequest { tenant: project.tenant.to_string(), ..deploy };
        match Box::pin(api.deploy_app(deploy)).await {
            Ok(reply) => forecast::add_findings(&Vec::from_iter(reply.findings.iter().map(Finding::from))),
            Err(fault) => {
                // The operation may still succeed, once the services before this one run.
                let effect = format!("{} is deployed, unless it is refused then.", service.app);
                forecast::add_effects([forecast::Effect::side(effect)]);
                forecast::add_warnings([format!("{} would be refused now: {fault}", service.app)]);
            }
        }
    }

    for app in &given.orphans {
        let app = AppKey { tenant: project.tenant.clone(), app: target::app_name(app)? };
        if let Err(error) = api.store.propose(&api.by(), Action::RemoveApp { app, volumes: false }).await {
            forecast::add_warnings([error.to_string()]);
        }
    }
    Ok(())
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

pub(super) async fn perform(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    effect: Effect,
) -> Result<Reply, Fault> {
    let unreadable = || Fault::Internal("the operation's deploy requests are unreadable".into());
    let input = v1::ProjectRolloutRequest::decode(api.operation_input(state, operation)?.as_slice())
        .map_err(|_| unreadable())?;
    let project = operation.app_key(&target::app_name(&input.project)?);
    let detail = format!("project {} operation {}", project.app, operation.id);
    let given = input.deploy.ok_or_else(unreadable);

    match effect {
        Effect::Deploy { index } => {
            let service = input.services.into_iter().nth(index).ok_or_else(unreadable)?;
            let app = operation.app_key(&target::app_name(&service.app)?);
            let request =
                v1::DeployRequest { tenant: String::new(), ..service.deploy.ok_or_else(unreadable)? };
            let reply = api
                .audit
                .with_entry_for_app(METHOD, &app, &detail, Box::pin(api.deploy_app(request)))
                .await?;
            return Ok(Reply::Number(reply.deployment));
        }
        Effect::Remove(app) => {
            let by = api.by();
            let removal = api.store.propose(&by, Action::RemoveApp { app: app.clone(), volumes: false });
            api.audit.with_entry_for_app(METHOD, &app, &format!("removed from {detail}"), removal).await?;
        }
        Effect::StartBackup { may_stop } => start_backup(api, &project, may_stop).await?,
        Effect::StageSecrets => project_deploy::stage_secrets(api, &project, given?).await?,
        Effect::RestoreSecrets => project_deploy::restore_secrets(api, state, &project, given?).await?,
        Effect::CommitRecord => project_deploy::commit_record(api, &project, given?).await?,
        Effect::PruneSecrets => project_deploy::prune_secrets(api, state, &project).await?,
    }
    Ok(Reply::Done)
}

async fn start_backup(api: &Api, project: &AppKey, may_stop: bool) -> Result<(), Fault> {
    let request = v1::BackUpProjectRequest {
        project: project.app.to_string(),
        no_stop: !may_stop,
        ..Default::default()
    };
    let started = v1::project_backups_server::ProjectBackups::create(api, Request::new(request)).await;
    started.map(drop).map_err(|status| match status.code() {
        tonic::Code::Unavailable => Fault::Unavailable(status.message().to_owned()),
        _ => Fault::Conflict(status.message().to_owned()),
    })
}
