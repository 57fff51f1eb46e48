//! The SelfService service: users' own tenants. Its alert destinations are in `alerts/destinations.rs`.

use super::parse_name;
use super::users::caller_login;
use crate::auth;
use crate::{Api, Fault};
use nodectl_model::ClusterState;
use nodectl_model::cluster::records::SELF_SERVICE;
use nodectl_model::command::Action;
use nodectl_model::event::{EventKind, Notice};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::self_service::{POLICY, Policy};
use nodectl_proto::{convert, v1};
use tonic::{Request, Response, Status};

/// With names of 40 bytes, the policy stays within the size of a setting.
const RESERVED_NAMES_MAX: usize = 1000;

#[nodectl_macros::async_impl]
impl v1::self_service_server::SelfService for Api {
    async fn get(
        &self,
        _: Request<v1::GetSelfServiceRequest>,
    ) -> Result<Response<v1::SelfServiceStatus>, Status> {
        let state = self.view(false).await?.state;
        let mut status =
            v1::SelfServiceStatus { policy: Some(to_wire(&state.self_service())), obstacle: String::new() };

        if !auth::is_administrator() {
            status.policy.iter_mut().for_each(|policy| policy.reserved_names.clear());
            status.obstacle = creator(&state).err().map(|fault| fault.to_string()).unwrap_or_default();
        }
        Ok(Response::new(status))
    }

    async fn set(
        &self,
        request: Request<v1::SelfServicePolicy>,
    ) -> Result<Response<v1::SelfServicePolicy>, Status> {
        Ok(Response::new(to_wire(&self.store_self_service(request.into_inner()).await?)))
    }

    async fn create_tenant(
        &self,
        request: Request<v1::CreateOwnTenantRequest>,
    ) -> Result<Response<v1::CreateTenantReply>, Status> {
        let user = creator(&self.view(false).await?.state)?;
        self.change_tenant(TenantChange::CreateOwn { tenant: parse_name(&request.get_ref().name)?, user })
            .await?;
        Ok(Response::new(v1::CreateTenantReply {}))
    }

    async fn remove_tenant(
        &self,
        request: Request<v1::RemoveOwnTenantRequest>,
    ) -> Result<Response<v1::RemoveTenantReply>, Status> {
        let v1::RemoveOwnTenantRequest { tenant, purge } = request.into_inner();
        Ok(Response::new(self.remove_own_tenant(&tenant, purge).await?))
    }

    async fn list_destinations(
        &self,
        _: Request<v1::ListAlertDestinationsRequest>,
    ) -> Result<Response<v1::AlertDestinationList>, Status> {
        crate::tenant("")?;
        let destinations = nodectl_controller::alert::destination::list(&self.view(false).await?.state);
        Ok(Response::new(v1::AlertDestinationList { destinations }))
    }

    async fn add_destination(
        &self,
        request: Request<v1::AlertDestination>,
    ) -> Result<Response<v1::AlertDestinationChange>, Status> {
        Ok(Response::new(self.allow_destination(&request.get_ref().destination).await?))
    }

    async fn remove_destination(
        &self,
        request: Request<v1::AlertDestination>,
    ) -> Result<Response<v1::AlertDestinationChange>, Status> {
        Ok(Response::new(self.disallow_destination(&request.get_ref().destination).await?))
    }
}

impl Api {
    async fn store_self_service(&self, message: v1::SelfServicePolicy) -> Result<Policy, Fault> {
        let state = self.view(false).await?.state;
        let current = state.self_service();
        let policy = from_wire(message, &current)?;
        if policy == current {
            return Ok(policy);
        }

        let message = if policy.is_on {
            format!("users may create tenants, {} each, with {}", policy.tenants_per_user, policy.quota)
        } else {
            "users may not create tenants".to_owned()
        };
        let change = SELF_SERVICE.set(POLICY, &policy).if_version(state.setting_version(POLICY));
        let notice = Notice {
            kind: EventKind::AccessChanged,
            app: None,
            target: "cluster".into(),
            node: None,
            message,
            fact: None,
        };
        let action = Action::Record { changes: vec![change], notices: vec![notice] };
        self.store.propose(&self.by(), action).await?;

        Ok(policy)
    }

    async fn remove_own_tenant(&self, name: &str, purge: bool) -> Result<v1::RemoveTenantReply, Fault> {
        let tenant = crate::tenant(name)?;
        // An empty name selects the current tenant, which must not be removed by accident.
        parse_name(name)?;
        if self.view(false).await?.state.tenant(&tenant).creator.is_none() {
            return Err(Fault::Denied(format!(
                "no user created tenant {tenant}, so removing it is only for cluster administrators"
            )));
        }

        self.remove_tenant_and_data(tenant, purge).await
    }
}

/// The caller's login, if it may create a tenant. `apply` checks again.
fn creator(state: &ClusterState) -> Result<u128, Fault> {
    if auth::is_administrator() {
        return Err(Fault::Invalid("an administrator owns no tenant: use Tenants/Create".into()));
    }
    let user = caller_login(state).ok_or_else(|| {
        Fault::Denied("a token cannot own a tenant: log in with an invitation or single sign-on".into())
    })?;

    state.check_may_create_tenant(user).map_err(|refusal| Fault::Denied(refusal.to_string()))?;
    Ok(user.id)
}

fn from_wire(message: v1::SelfServicePolicy, current: &Policy) -> Result<Policy, Fault> {
    if message.reserved_names.len() > RESERVED_NAMES_MAX {
        return Err(Fault::Invalid(format!("the limit is {RESERVED_NAMES_MAX} reserved names")));
    }
    if message.is_on && message.tenants_per_user == 0 {
        return Err(Fault::Invalid("the number of tenants per user must be at least 1".into()));
    }

    let role = match message.role {
        0 => current.role,
        role => {
            convert::cluster::tenant::role(role, "role").map_err(|error| Fault::Invalid(error.to_string()))?
        }
    };
    Ok(Policy {
        is_on: message.is_on,
        tenants_per_user: message.tenants_per_user.max(1),
        role,
        quota: message.quota.map_or(current.quota, Into::into),
        reserved_names: message
            .reserved_names
            .iter()
            .map(|name| parse_name(name))
            .collect::<Result<_, _>>()?,
    })
}

fn to_wire(policy: &Policy) -> v1::SelfServicePolicy {
    v1::SelfServicePolicy {
        is_on: policy.is_on,
        tenants_per_user: policy.tenants_per_user,
        role: v1::TenantRole::from(policy.role).into(),
        quota: Some(policy.quota.into()),
        reserved_names: policy.reserved_names.iter().map(ToString::to_string).collect(),
    }
}
