//! The part of the cluster that a listing may show to its caller.

use super::workloads::target;
use crate::{Fault, auth, tenant};
use nodectl_model::ClusterState;
use nodectl_model::app::App;
use nodectl_model::ids::{AppKey, TenantName};
use nodectl_model::tenant::rights::{Rights, Role};
use std::sync::Arc;

pub(crate) struct Scope {
    pub tenant: TenantName,
    rights: Rights,
}

/// An app or an outside service: both have routes, requests and alerts.
pub(crate) struct Routed {
    pub key: AppKey,
    pub number: u16,
    pub created_ms: u64,
}

impl Scope {
    /// The scope of the current call. `name` is the `tenant` field of its request.
    pub fn of(name: &str) -> Result<Self, Fault> {
        let rights = auth::current().map_or(Rights::Member(Vec::new()), |call| call.rights.clone());
        Ok(Self::new(tenant(name)?, rights))
    }

    pub fn new(tenant: TenantName, rights: Rights) -> Self {
        Self { tenant, rights }
    }

    /// An administrator who selects no other tenant also sees the cluster's records and all tenants.
    pub fn is_cluster(&self) -> bool {
        self.rights == Rights::Administrator && self.tenant.is_default()
    }

    pub fn shows(&self, key: &AppKey) -> bool {
        self.allows(key, Role::Viewer)
    }

    /// Whether `key` is in the scope, and the caller has `role` for it.
    pub fn allows(&self, key: &AppKey, role: Role) -> bool {
        self.is_cluster()
            || (key.tenant == self.tenant && auth::allows(&self.rights, &key.tenant, Some(&key.app), role))
    }

    /// Whether the caller has `role` for the whole tenant, as opposed to one app.
    pub fn allows_tenant(&self, role: Role) -> bool {
        auth::allows(&self.rights, &self.tenant, None, role)
    }

    /// The name of an app, with its tenant if that is not the selected one.
    pub fn name(&self, key: &AppKey) -> String {
        if key.tenant == self.tenant { key.to_string() } else { key.qualified() }
    }

    /// As [`Self::app`], but the name may also be that of an outside service.
    pub fn routed(&self, state: &ClusterState, name: &str) -> Result<Routed, Fault> {
        let key = AppKey { tenant: self.tenant.clone(), app: target::app_name(name)? };
        auth::check_app(&key)?;
        if let Some(service) = state.declared_service(&key) {
            return Ok(Routed { key, number: service.number, created_ms: service.created_at_ms });
        }

        let app = target::app(state, &key.tenant, &key.app)?;
        Ok(Routed { key: app.key.clone(), number: app.number, created_ms: app.created_at.unix_ms })
    }

    /// The app of that name in the tenant, if the caller has the call's role for it.
    pub fn app<'a>(&self, state: &'a ClusterState, name: &str) -> Result<&'a Arc<App>, Fault> {
        let key = AppKey { tenant: self.tenant.clone(), app: target::app_name(name)? };
        auth::check_app(&key)?;
        target::app(state, &key.tenant, &key.app)
    }
}
