//! Manages tenants and quotas. Users, tokens and trusts have their own files.

mod departures;
mod last_owner;
pub(crate) mod quota;
mod removal;
pub(crate) mod self_service;
mod tokens;
mod trusts;
mod users;

use crate::auth;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::command::Action;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::rights::{Grant, Rights};
use nodectl_proto::v1;
use std::cmp::Reverse;
use tonic::{Request, Response, Status};

#[nodectl_macros::async_impl]
impl v1::tenants_server::Tenants for Api {
    async fn create(
        &self,
        request: Request<v1::CreateTenantRequest>,
    ) -> Result<Response<v1::CreateTenantReply>, Status> {
        let v1::CreateTenantRequest { name, quota, undelete } = request.into_inner();
        let tenant = parse_name(&name)?;
        let quota = quota.unwrap_or_default().into();
        let change = if undelete {
            TenantChange::Undelete { tenant, quota }
        } else {
            TenantChange::Create { tenant, quota }
        };
        self.change_tenant(change).await?;
        Ok(Response::new(v1::CreateTenantReply {}))
    }

    async fn list(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Result<Response<v1::ListTenantsReply>, Status> {
        let state = self.view(false).await?.state;
        let tenants = list_tenants(&state, &caller_rights(), &request.into_inner().name)?;
        Ok(Response::new(v1::ListTenantsReply { tenants }))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveTenantRequest>,
    ) -> Result<Response<v1::RemoveTenantReply>, Status> {
        let v1::RemoveTenantRequest { name, purge } = request.into_inner();
        Ok(Response::new(self.remove_tenant_and_data(parse_name(&name)?, purge).await?))
    }

    async fn set_quota(
        &self,
        request: Request<v1::SetQuotaRequest>,
    ) -> Result<Response<v1::SetQuotaReply>, Status> {
        let v1::SetQuotaRequest { name, quota, replaces_all } = request.into_inner();
        let (tenant, mut limits) = (parse_name(&name)?, quota.unwrap_or_default().into());
        let state = self.view(false).await?.state;
        if !replaces_all {
            limits = quota::keep_unknown_limits(limits, state.tenant(&tenant).quota);
        }
        if self.is_dry_run {
            quota::report_change(&state, &tenant, limits);
        }

        self.change_tenant(TenantChange::SetQuota { tenant, quota: limits }).await?;
        Ok(Response::new(v1::SetQuotaReply {}))
    }

    async fn join(
        &self,
        request: Request<v1::JoinTenantRequest>,
    ) -> Result<Response<v1::JoinTenantReply>, Status> {
        Ok(Response::new(self.accept_invitation(request.into_inner()).await?))
    }

    async fn list_users(
        &self,
        request: Request<v1::ListUsersRequest>,
    ) -> Result<Response<v1::ListUsersReply>, Status> {
        Ok(Response::new(self.describe_users(request.into_inner()).await?))
    }

    async fn remove_user(
        &self,
        request: Request<v1::RemoveUserRequest>,
    ) -> Result<Response<v1::RemoveUserReply>, Status> {
        Ok(Response::new(self.revoke_user(request.into_inner()).await?))
    }

    async fn set_role(
        &self,
        request: Request<v1::SetRoleRequest>,
    ) -> Result<Response<v1::SetRoleReply>, Status> {
        Ok(Response::new(self.change_role(request.into_inner()).await?))
    }

    async fn who_am_i(
        &self,
        _request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIReply>, Status> {
        Ok(Response::new(self.describe_caller().await?))
    }
}

impl Api {
    async fn change_tenant(&self, change: TenantChange) -> Result<(), Fault> {
        self.store.propose(&self.by(), Action::ChangeTenant(change)).await?;
        Ok(())
    }
}

/// The tenant that a request for users or tokens addresses. `None` is the whole cluster: an
/// administrator in the default tenant, unless the message itself names that tenant.
fn addressed_tenant(field: &str) -> Result<Option<TenantName>, Fault> {
    let tenant = crate::tenant(field)?;
    let is_cluster = field.is_empty() && tenant.is_default() && caller_rights() == Rights::Administrator;
    Ok((!is_cluster).then_some(tenant))
}

/// Outside a call there are no rights.
fn caller_rights() -> Rights {
    auth::current().map_or(Rights::Member(Vec::new()), |call| call.rights.clone())
}

/// A role may be for an app that is yet to be deployed, but more often the name is mistyped.
fn missing_app_warnings(state: &ClusterState, grants: &[Grant]) -> Vec<String> {
    let keys =
        grants.iter().filter_map(|it| Some(AppKey { tenant: it.tenant.clone(), app: it.app.clone()? }));
    let missing = keys.filter(|key| state.app(key).is_none());
    missing.map(|key| format!("there is no app {key} yet; the role applies once there is")).collect()
}

pub(crate) fn parse_name(name: &str) -> Result<TenantName, Fault> {
    TenantName::new(name).map_err(|error| Fault::Invalid(error.to_string()))
}

/// The tenants that the caller has a role in; with a `name`, only that one.
fn list_tenants(state: &ClusterState, rights: &Rights, name: &str) -> Result<Vec<v1::TenantView>, Fault> {
    let mut visible: Vec<(TenantName, Option<&Grant>)> = match rights {
        Rights::Administrator => state.tenant_names().into_iter().map(|tenant| (tenant, None)).collect(),
        Rights::Member(grants) => grants.iter().map(|grant| (grant.tenant.clone(), Some(grant))).collect(),
    };
    visible.sort_by_key(|(tenant, grant)| {
        (tenant.clone(), Reverse(grant.map(|it| (it.app.is_none(), it.role))))
    });
    visible.dedup_by(|later, first| later.0 == first.0);

    if !name.is_empty() {
        let name = parse_name(name)?;
        visible.retain(|(tenant, _)| *tenant == name);
        if visible.is_empty() {
            return Err(Fault::NotFound(format!("there is no tenant {name}: see `nodectl tenant ls`")));
        }
    }

    Ok(visible.iter().map(|(tenant, grant)| tenant_view(state, tenant, *grant)).collect())
}

fn tenant_view(state: &ClusterState, name: &TenantName, grant: Option<&Grant>) -> v1::TenantView {
    v1::TenantView {
        name: name.to_string(),
        quota: Some(state.tenant(name).quota.into()),
        usage: Some(quota::usage(state, name).into()),
        apps: state.apps_of(name).count() as u32,
        created_at_ms: state.tenant_created_at(name).map(|at| at.unix_ms),
        grant: grant.map(Into::into),
        is_self_service: state.tenant(name).creator.is_some(),
    }
}
