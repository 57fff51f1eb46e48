//! Roles, and the rights of a login or token: any number of grants, of which the highest applies.

use crate::ClusterState;
use crate::command::Rejection;
use crate::ids::{AppKey, AppName, TenantName};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A role within a tenant. Each includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Reads status, logs and events.
    Viewer,
    /// Also deploys and operates apps.
    Deployer,
    /// Also manages the tenant's users, tokens and network policy.
    Owner,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Viewer => "viewer",
            Role::Deployer => "deployer",
            Role::Owner => "owner",
        })
    }
}

/// A role in one tenant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub tenant: TenantName,
    pub role: Role,
    /// Limits the role to one app.
    pub app: Option<AppName>,
}

impl Grant {
    /// An owner manages the whole tenant, so that role cannot be limited to an app.
    pub fn validate(&self) -> Result<(), Rejection> {
        match (&self.app, self.role) {
            (Some(app), Role::Owner) => Err(Rejection::Invalid(format!(
                "the role owner cannot be limited to app {app}: use viewer or deployer"
            ))),
            _ => Ok(()),
        }
    }

    /// Whether it gives `role` for `app`, or for the whole tenant if `app` is `None`.
    pub fn allows(&self, tenant: &TenantName, app: Option<&AppName>, role: Role) -> bool {
        self.tenant == *tenant && self.role >= role && (self.app.is_none() || self.app.as_ref() == app)
    }
}

/// `owner of billing`, or `deployer of billing/shop`.
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.role, self.tenant)?;
        self.app.iter().try_for_each(|app| write!(f, "/{app}"))
    }
}

/// A login's grant. Revoking the token that gave it removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    pub grant: Grant,
    pub token: String,
    /// `None`: never.
    pub expires_at: Option<Timestamp>,
    /// An invitation from before level 8 replaced the roles of the user's groups in its tenant, and still does.
    pub adds_to_groups: bool,
}

impl Membership {
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Whether `other` would add neither a right nor time.
    pub(crate) fn covers(&self, other: &Membership) -> bool {
        let Grant { tenant, role, app } = &other.grant;
        let lasts = self.expires_at.is_none_or(|own| other.expires_at.is_some_and(|at| at <= own));
        lasts && self.grant.allows(tenant, app.as_ref(), *role)
    }
}

/// Everything that a caller may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rights {
    Administrator,
    /// The first grant names the default tenant of the caller.
    Member(Vec<Grant>),
}

impl Rights {
    /// The rights of a token or a forwarded call. One without a grant is valid for the whole cluster.
    pub fn of_grants(grants: Vec<Grant>) -> Self {
        if grants.is_empty() { Rights::Administrator } else { Rights::Member(grants) }
    }

    /// The rights of a login at `now`. `None` once all its memberships have expired.
    pub fn of_memberships(memberships: Option<&[Membership]>, now: Timestamp) -> Option<Self> {
        let Some(memberships) = memberships else { return Some(Rights::Administrator) };
        let current = memberships.iter().filter(|membership| !membership.has_expired(now));
        let grants: Vec<Grant> = current.map(|membership| membership.grant.clone()).collect();
        (!grants.is_empty()).then_some(Rights::Member(grants))
    }

    /// The tenant of a request that names none.
    pub fn default_tenant(&self) -> TenantName {
        match self {
            Rights::Member(grants) if !grants.is_empty() => grants[0].tenant.clone(),
            _ => TenantName::default_tenant(),
        }
    }

    /// Whether the caller has `role` for `app`, or for the whole tenant if `app` is `None`.
    pub fn allows(&self, tenant: &TenantName, app: Option<&AppName>, role: Role) -> bool {
        let Rights::Member(grants) = self else { return true };
        grants.iter().any(|grant| grant.allows(tenant, app, role))
    }

    /// Whether the caller has `role` for the app or database `key`. A role for all of a database's apps covers it.
    pub fn allows_app(&self, state: &ClusterState, key: &AppKey, role: Role) -> bool {
        let is_granted = |key: &AppKey| self.allows(&key.tenant, Some(&key.app), role);
        is_granted(key) || state.only_users_of_database(key).is_some_and(|apps| apps.iter().all(is_granted))
    }
}
