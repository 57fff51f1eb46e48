//! Tenants: who may act in one, what it may use, and who may connect to its apps.

pub(crate) mod change;
pub(crate) mod hosts;
pub(crate) mod network;
pub(crate) mod rights;

use super::ClusterState;
use super::app::App;
use super::ids::{AppKey, AppName, TenantName};
use std::sync::Arc;

/// The settings area that has one record for each tenant, by name.
pub(crate) const PREFIX: &str = "tenant/";

impl ClusterState {
    /// The default tenant always exists, with or without a record.
    pub(crate) fn has_tenant(&self, name: &TenantName) -> bool {
        name.is_default() || self.setting(&format!("{PREFIX}{name}")).is_some()
    }

    /// The apps of `tenant` in name order, without visiting other tenants.
    pub(crate) fn apps_of<'a>(&'a self, tenant: &TenantName) -> impl Iterator<Item = &'a Arc<App>> + use<'a> {
        let tenant = tenant.clone();
        let from_first = self.apps.range(AppKey { tenant: tenant.clone(), app: AppName::lowest() }..);
        from_first.map_while(move |(key, app)| (key.tenant == tenant).then_some(app))
    }
}
