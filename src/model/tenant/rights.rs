//! Roles, and the rights of a login or token.

use crate::command::Rejection;
use crate::ids::{AppName, TenantName};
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
}

/// A login's grant. Revoking the token that gave it removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    pub grant: Grant,
    pub token: String,
    /// `None`: never.
    pub expires_at: Option<Timestamp>,
}

impl Membership {
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }
}

/// Everything that a caller may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rights {
    Administrator,
    /// At most one grant for each tenant. The first names the default tenant of the caller.
    Member(Vec<Grant>),
}

impl Rights {
    /// The rights of a token or SSH key. One without a grant is valid for the whole cluster.
    pub fn of_grant(grant: Option<&Grant>) -> Self {
        grant.map_or(Rights::Administrator, |grant| Rights::Member(vec![grant.clone()]))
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
        grants.iter().any(|grant| {
            grant.tenant == *tenant
                && grant.role >= role
                && (grant.app.is_none() || grant.app.as_ref() == app)
        })
    }
}
