//! Deploys the services of a project, in the order that `model::operation::project_rollout` decides.

use super::start::check_size;
use crate::public::workloads::{deploy, target};
use crate::{Api, Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::operation::project_rollout::{ProjectRollout, Service, State};
use nodectl_model::operation::{Operation, Plan};
use nodectl_operations::Reply;
use nodectl_operations::project_rollout::Effect;
use nodectl_proto::v1;
use prost::Message;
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

pub(super) async fn perform(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    effect: Effect,
) -> Result<Reply, Fault> {
    let Effect::Deploy { index } = effect;
    let request = deploy_request(api, state, operation, index)?;
    Ok(Reply::Number(Box::pin(api.deploy_app(request)).await?.deployment))
}

fn deploy_request(
    api: &Api,
    state: &ClusterState,
    operation: &Operation,
    index: usize,
) -> Result<v1::DeployRequest, Fault> {
    let unreadable = || Fault::Internal("the operation's deploy requests are unreadable".into());
    let input = v1::ProjectRolloutRequest::decode(api.operation_input(state, operation)?.as_slice())
        .map_err(|_| unreadable())?;
    let request =
        input.services.into_iter().nth(index).and_then(|service| service.deploy).ok_or_else(unreadable)?;
    Ok(v1::DeployRequest { tenant: String::new(), ..request })
}
