//! The `Network` service: a tenant's network policy and CIDR groups, and the apps that may reach the API.

use super::workloads::target;
use crate::auth;
use crate::{Api, Fault, tenant};
use nodectl_model::ClusterState;
use nodectl_model::cluster::settings::SettingChange;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, AppName, TenantName};
use nodectl_model::routes::internal::{API_HOST, apps_named_in};
use nodectl_model::routes::policy::Source;
use nodectl_proto::v1;
use std::net::SocketAddr;
use tonic::{Request, Response, Status};

type ApiCallersReply = Result<Response<v1::ApiCallers>, Status>;
type PolicyReply = Result<Response<v1::NetworkPolicy>, Status>;

#[nodectl_macros::async_impl]
impl v1::network_server::Network for Api {
    async fn get_policy(&self, request: Request<v1::GetNetworkPolicyRequest>) -> PolicyReply {
        let tenant = tenant(&request.get_ref().tenant)?;
        Ok(Response::new(policy(&self.view(false).await?.state, &tenant)))
    }

    async fn allow(&self, request: Request<v1::AllowanceRequest>) -> PolicyReply {
        let (callee, source) = allowance(request.get_ref())?;
        let plan = |state: &ClusterState| -> Result<SettingChange, Fault> {
            if !state.is_declared_service(&callee) {
                target::app(state, &callee.tenant, &callee.app)?;
            }
            // Members must not learn which other tenants exist.
            if auth::is_administrator() && !state.has_tenant(&source.tenant) {
                let name = &source.tenant;
                return Err(Fault::NotFound(format!("there is no tenant {name}: see `nodectl tenant ls`")));
            }
            Ok(state.plan_allow(&callee, &source)?)
        };

        self.change_policy(&callee.tenant, plan).await
    }

    async fn revoke(&self, request: Request<v1::AllowanceRequest>) -> PolicyReply {
        let (callee, source) = allowance(request.get_ref())?;
        self.change_policy(&callee.tenant, |state| Ok(state.plan_revoke(&callee, &source)?)).await
    }

    async fn set_options(&self, request: Request<v1::SetNetworkOptionsRequest>) -> PolicyReply {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        if request.egress.is_some() && request.remove_egress_limit {
            return Err(Fault::Invalid("give either egress or remove_egress_limit, not both".into()).into());
        }

        let plan = |state: &ClusterState| -> Result<SettingChange, Fault> {
            let mut options = state.network_options(&tenant);
            options.declared_callers_only =
                request.declared_callers_only.unwrap_or(options.declared_callers_only);
            if request.egress.is_some() || request.remove_egress_limit {
                options.egress = request.egress.as_ref().map(|limit| limit.groups.iter().cloned().collect());
            }
            Ok(state.plan_network_options(&tenant, &options)?)
        };

        self.change_policy(&tenant, plan).await
    }

    async fn set_group(&self, request: Request<v1::SetCidrGroupRequest>) -> PolicyReply {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        self.change_policy(&tenant, |state| {
            Ok(state.plan_set_group(&tenant, &request.name, &request.ranges)?)
        })
        .await
    }

    async fn remove_group(&self, request: Request<v1::RemoveCidrGroupRequest>) -> PolicyReply {
        let request = request.into_inner();
        let tenant = tenant(&request.tenant)?;
        self.change_policy(&tenant, |state| Ok(state.plan_remove_group(&tenant, &request.name)?)).await
    }

    async fn list_api_callers(&self, _request: Request<v1::ListApiCallersRequest>) -> ApiCallersReply {
        Ok(Response::new(api_callers(&self.view(false).await?.state)))
    }

    async fn allow_api(&self, request: Request<v1::ApiCallerRequest>) -> ApiCallersReply {
        let key = api_caller(request.get_ref())?;
        if self.gatekeeper.is_none() {
            let reason = "a standalone node (`nodectl dev`) has no tokens, so its apps cannot use the API: create a \
                          cluster with `nodectl init`";
            return Err(Fault::Conflict(reason.into()).into());
        }

        let state = self.view(false).await?.state;
        target::app(&state, &key.tenant, &key.app)?;
        self.change_api_callers(state.plan_allow_api(&key).map_err(Fault::from)?).await
    }

    async fn revoke_api(&self, request: Request<v1::ApiCallerRequest>) -> ApiCallersReply {
        let key = api_caller(request.get_ref())?;
        let state = self.view(false).await?.state;
        self.change_api_callers(state.plan_revoke_api(&key).map_err(Fault::from)?).await
    }

    async fn explain_connection(
        &self,
        request: Request<v1::ExplainConnectionRequest>,
    ) -> Result<Response<v1::ConnectionExplanation>, Status> {
        let request = request.into_inner();
        let caller = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
        auth::check_app(&caller)?;

        let state = self.view(request.stale).await?.state;
        let app = target::app(&state, &caller.tenant, &caller.app)?;
        let with_port = request.to.parse::<SocketAddr>().ok();
        if let Some(ip) = with_port.map(|address| address.ip()).or_else(|| request.to.parse().ok()) {
            let (allowed, lines) = state.explain_address(app, ip, with_port.map(|address| address.port()));
            return Ok(Response::new(v1::ConnectionExplanation { allowed, lines }));
        }
        if let Some((_, rest)) = request.to.to_ascii_lowercase().split_once(API_HOST) {
            let port = rest.strip_prefix(':').and_then(|rest| rest.split('/').next()?.parse().ok());
            let (allowed, line) = state.explain_api_access(&caller, port);
            return Ok(Response::new(v1::ConnectionExplanation { allowed, lines: vec![line] }));
        }

        let callee = match (apps_named_in(&request.to, &caller.tenant).pop(), source(&request.to)) {
            (Some(key), _) => key,
            (None, Ok(Source { tenant, app: Some(app) })) => AppKey { tenant, app },
            (None, Err(_)) if request.to.contains('.') => {
                let reason =
                    "give an app, an internal name or an IP address; an egress limit knows no host names";
                return Err(Fault::Invalid(format!("cannot explain {:?}: {reason}", request.to)).into());
            }
            (None, Err(fault)) if request.to.contains('/') => return Err(fault.into()),
            _ => AppKey { tenant: caller.tenant.clone(), app: target::app_name(&request.to)? },
        };
        let (allowed, lines) = state.explain_connection(app, &callee);
        Ok(Response::new(v1::ConnectionExplanation { allowed, lines }))
    }
}

impl Api {
    async fn change_api_callers(&self, change: SettingChange) -> ApiCallersReply {
        self.store.propose(&self.by(), Action::ChangeSettings(vec![change])).await.map_err(Fault::from)?;
        Ok(Response::new(api_callers(&self.store.view().state)))
    }

    async fn change_policy(
        &self,
        tenant: &TenantName,
        plan: impl FnOnce(&ClusterState) -> Result<SettingChange, Fault> + Send,
    ) -> PolicyReply {
        let state = self.view(false).await?.state;
        if !state.has_tenant(tenant) {
            return Err(
                Fault::NotFound(format!("there is no tenant {tenant}: see `nodectl tenant ls`")).into()
            );
        }
        state.refuse_in_trial("network policies").map_err(Fault::from)?;
        let action = Action::ChangeSettings(vec![plan(&state)?]);
        self.store.propose(&self.by(), action).await.map_err(Fault::from)?;
        Ok(Response::new(policy(&self.store.view().state, tenant)))
    }
}

fn api_caller(request: &v1::ApiCallerRequest) -> Result<AppKey, Fault> {
    Ok(AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? })
}

fn api_callers(state: &ClusterState) -> v1::ApiCallers {
    let to_wire = |key: AppKey| v1::ApiCaller { tenant: key.tenant.to_string(), app: key.app.to_string() };
    v1::ApiCallers { callers: state.api_callers().into_iter().map(to_wire).collect() }
}

fn allowance(request: &v1::AllowanceRequest) -> Result<(AppKey, Source), Fault> {
    let callee = AppKey { tenant: tenant(&request.tenant)?, app: target::app_name(&request.app)? };
    Ok((callee, source(&request.source)?))
}

fn source(text: &str) -> Result<Source, Fault> {
    text.parse::<Source>().map_err(|error| Fault::Invalid(error.to_string()))
}

fn policy(state: &ClusterState, tenant: &TenantName) -> v1::NetworkPolicy {
    let options = state.network_options(tenant);
    let allowance =
        |(app, source): (AppName, Source)| v1::Allowance { app: app.to_string(), source: source.to_string() };
    let group = |name: String| v1::CidrGroup {
        ranges: state.cidr_group(tenant, &name).iter().flatten().map(ToString::to_string).collect(),
        used_by: state.cidr_group_users(tenant, &name),
        name,
    };
    v1::NetworkPolicy {
        tenant: tenant.to_string(),
        declared_callers_only: options.declared_callers_only,
        egress: options.egress.map(|groups| v1::EgressLimit { groups: groups.into_iter().collect() }),
        allowances: state.allowances(tenant).into_iter().map(allowance).collect(),
        approved: state.approved_callers(tenant).into_iter().map(allowance).collect(),
        groups: state.cidr_group_names(tenant).into_iter().map(group).collect(),
    }
}
