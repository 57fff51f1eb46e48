//! An app's dependencies, and the limits on its connections.

use super::environment::Confinement;
use super::membership::Membership;
use crate::database::DatabaseUse;
use crate::ids::{AppKey, AppName, SecretName, TenantName};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSpec {
    pub depends_on: Vec<Dependency>,
    /// The manifest's environment, which selects approvals and their values. Set only if the app has requested
    /// one of its dependencies.
    pub environment: Option<String>,
    pub project: Option<Membership>,
    /// The manifest's `databases`.
    pub databases: Vec<DatabaseUse>,
    /// The release's databases by variable: those of the manifest and of `db attach`. Set with the config.
    pub attached: BTreeMap<String, AppName>,
    /// Only apps that list this one in `depends_on` may connect to it.
    pub declared_callers_only: bool,
    /// Set for a preview: within the cluster, it may connect only to itself and its dependencies.
    pub is_isolated: bool,
    /// Set only in the spec of a rehearsal's task, which is isolated too.
    pub is_rehearsal: bool,
    /// Set by a deploy in an environment that is not production.
    pub confinement: Option<Confinement>,
    /// `public = false`: the app gets no host under `localhost` or the cluster domain.
    pub is_private: bool,
    /// The CIDR groups that the app may connect to outside the cluster; `None` is no limit.
    pub egress: Option<BTreeSet<String>>,
    /// Variables for the app's dependents, without the prefix.
    pub published: BTreeMap<String, String>,
    /// Like `published`, but only for dependents in the same tenant, which pin their own versions.
    pub published_secrets: BTreeMap<String, SecretName>,
}

/// An entry of `depends_on`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Dependency {
    /// `None` is the tenant of the dependent app.
    pub tenant: Option<TenantName>,
    pub app: AppName,
    /// The name that its variables start with, in place of the app's.
    pub alias: Option<AppName>,
}

impl Dependency {
    /// An app of the dependent's tenant.
    pub fn local(app: AppName) -> Self {
        Self { tenant: None, app, alias: None }
    }

    pub fn key(&self, own: &TenantName) -> AppKey {
        AppKey { tenant: self.tenant.as_ref().unwrap_or(own).clone(), app: self.app.clone() }
    }

    /// The start of the names of its variables: `DB_`, `BILLING_API_`.
    pub fn variable_prefix(&self) -> String {
        let name = self.alias.as_ref().map_or_else(|| self.to_string(), ToString::to_string);
        format!("{name}_").to_ascii_uppercase().replace(['-', '/'], "_")
    }
}

/// As written in a manifest: `db`, `billing/api`, `search-staging as search`.
impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.tenant, &self.alias) {
            (Some(tenant), _) => write!(f, "{tenant}/{}", self.app),
            (None, Some(alias)) => write!(f, "{} as {alias}", self.app),
            (None, None) => write!(f, "{}", self.app),
        }
    }
}
