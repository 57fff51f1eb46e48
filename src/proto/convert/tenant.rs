//! Protobuf conversions for grants and tenant commands.

use super::{Error, known, name, required};
use crate::model::ids::{AppName, TenantName};
use crate::model::tenant::change::TenantChange;
use crate::model::tenant::rights::{Grant, Membership, Role};
use crate::proto::v1;

impl From<Role> for v1::TenantRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Deployer => Self::Deployer,
            Role::Owner => Self::Owner,
        }
    }
}

pub(crate) fn role(value: i32, field: &str) -> Result<Role, Error> {
    match known(value, field)? {
        v1::TenantRole::Viewer => Ok(Role::Viewer),
        v1::TenantRole::Deployer => Ok(Role::Deployer),
        v1::TenantRole::Owner => Ok(Role::Owner),
        v1::TenantRole::Unknown => Err(Error::missing(field)),
    }
}

impl From<&Grant> for v1::Grant {
    fn from(grant: &Grant) -> Self {
        Self {
            tenant: grant.tenant.to_string(),
            role: v1::TenantRole::from(grant.role).into(),
            app: grant.app.as_ref().map(ToString::to_string),
        }
    }
}

impl TryFrom<v1::Grant> for Grant {
    type Error = Error;
    fn try_from(grant: v1::Grant) -> Result<Self, Error> {
        Ok(Self {
            tenant: name(TenantName::new(&grant.tenant), "tenant")?,
            role: role(grant.role, "role")?,
            app: grant.app.map(|app| name(AppName::new(&app), "app")).transpose()?,
        })
    }
}

impl From<&Membership> for v1::TenantMembership {
    fn from(membership: &Membership) -> Self {
        Self { grant: Some((&membership.grant).into()), token_id: membership.token.clone() }
    }
}

impl TryFrom<v1::TenantMembership> for Membership {
    type Error = Error;
    fn try_from(membership: v1::TenantMembership) -> Result<Self, Error> {
        Ok(Self { grant: required(membership.grant, "grant")?, token: membership.token_id })
    }
}

impl From<&TenantChange> for v1::TenantChange {
    fn from(change: &TenantChange) -> Self {
        match *change {}
    }
}

impl TryFrom<v1::TenantChange> for TenantChange {
    type Error = Error;
    fn try_from(_change: v1::TenantChange) -> Result<Self, Error> {
        Err(Error::unknown("change", "is of an unknown kind"))
    }
}
