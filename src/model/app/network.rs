//! An app's dependencies, and the limits on its connections.

use crate::model::ids::{AppKey, AppName, TenantName};
use std::collections::BTreeSet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSpec {
    pub depends_on: Vec<Dependency>,
    /// Only apps that list this one in `depends_on` may connect to it.
    pub declared_callers_only: bool,
    /// The CIDR groups that the app may connect to outside the cluster; `None` is no limit.
    pub egress: Option<BTreeSet<String>>,
}

/// An entry of `depends_on`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dependency {
    /// `None` is the tenant of the dependent app.
    pub tenant: Option<TenantName>,
    pub app: AppName,
}

impl Dependency {
    pub(crate) fn key(&self, own: &TenantName) -> AppKey {
        AppKey { tenant: self.tenant.as_ref().unwrap_or(own).clone(), app: self.app.clone() }
    }
}
