//! Protobuf conversions for grants and tenant commands.

use super::members::{hash, owners_from_wire, owners_to_wire};
use crate::convert::{Error, hex_u128, known, name, required};
use crate::v1;
use crate::v1::tenant_change::{
    Authentication, GrantChange, Kind, Limits, OwnCreation, Redemption, RoleChange, SessionEnd,
    TokenSessionEnd, TokenTakeover, UserRemoval,
};
use nodectl_model::ids::{AppName, TenantName};
use nodectl_model::sign_in::{External, Profile};
use nodectl_model::tenant::change::TenantChange;
use nodectl_model::tenant::quota::Quota;
use nodectl_model::tenant::reservation::Reservation;
use nodectl_model::tenant::rights::{Grant, Membership, Role};

impl From<Role> for v1::TenantRole {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Deployer => Self::Deployer,
            Role::Owner => Self::Owner,
        }
    }
}

pub fn role(value: i32, field: &str) -> Result<Role, Error> {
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

impl v1::Token {
    /// Empty for a cluster-wide token.
    pub fn grants(&self) -> impl Iterator<Item = &v1::Grant> {
        self.grant.iter().chain(&self.more_grants)
    }

    /// Whether it admits other people, and not its creator's own computers or programs.
    pub fn is_invitation(&self) -> bool {
        self.kind() == v1::TokenKind::Operator && self.uses_left.is_some() && !self.is_personal
    }
}

impl v1::UserView {
    /// Each grant with the time at which it expires.
    pub fn grants_with_expiry(&self) -> impl Iterator<Item = (&v1::Grant, Option<u64>)> {
        self.grants.iter().enumerate().map(|(index, grant)| {
            let at_ms = self.grant_expiries_ms.get(index);
            (grant, at_ms.copied().filter(|at_ms| *at_ms > 0))
        })
    }
}

impl From<&Membership> for v1::TenantMembership {
    fn from(membership: &Membership) -> Self {
        Self {
            grant: Some((&membership.grant).into()),
            token_id: membership.token.clone(),
            expires_at_ms: membership.expires_at.map(crate::convert::ms),
            adds_to_groups: membership.adds_to_groups,
        }
    }
}

impl TryFrom<v1::TenantMembership> for Membership {
    type Error = Error;
    fn try_from(membership: v1::TenantMembership) -> Result<Self, Error> {
        Ok(Self {
            grant: required(membership.grant, "grant")?,
            token: membership.token_id,
            expires_at: membership.expires_at_ms.map(crate::convert::timestamp),
            adds_to_groups: membership.adds_to_groups,
        })
    }
}

impl From<&External> for v1::ExternalIdentity {
    fn from(external: &External) -> Self {
        let Profile { issuer, subject, name, email, groups } = external.profile.clone();
        let groups = groups.into_iter().collect();
        Self { issuer, subject, name, email, groups, expires_at_ms: crate::convert::ms(external.expires_at) }
    }
}

impl From<v1::ExternalIdentity> for External {
    fn from(identity: v1::ExternalIdentity) -> Self {
        let v1::ExternalIdentity { issuer, subject, name, email, groups, expires_at_ms } = identity;
        let profile = Profile { issuer, subject, name, email, groups: groups.into_iter().collect() };
        Self { profile, expires_at: crate::convert::timestamp(expires_at_ms) }
    }
}

impl From<Quota> for v1::Quota {
    fn from(quota: Quota) -> Self {
        let Quota { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes } = quota;
        Self { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes }
    }
}

impl From<v1::Quota> for Quota {
    fn from(quota: v1::Quota) -> Self {
        let v1::Quota { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes } =
            quota;
        Self { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes }
    }
}

impl From<Reservation> for v1::QuotaUsage {
    fn from(usage: Reservation) -> Self {
        let Reservation { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes } =
            usage;
        Self { cpu_milli, memory_bytes, instances, builds, image_bytes, volumes, volume_bytes }
    }
}

impl From<&TenantChange> for v1::TenantChange {
    fn from(change: &TenantChange) -> Self {
        let limits = |tenant: &TenantName, quota: &Quota| Limits {
            tenant: tenant.to_string(),
            quota: Some((*quota).into()),
        };
        let kind = match change {
            TenantChange::Create { tenant, quota } => Kind::Create(limits(tenant, quota)),
            TenantChange::CreateOwn { tenant, user } => {
                Kind::CreateOwn(OwnCreation { tenant: tenant.to_string(), user_id: format!("{user:032x}") })
            }
            TenantChange::SetQuota { tenant, quota } => Kind::SetQuota(limits(tenant, quota)),
            TenantChange::Remove { tenant } => Kind::Remove(tenant.to_string()),
            TenantChange::Undelete { tenant, quota } => Kind::Undelete(limits(tenant, quota)),
            TenantChange::Purge { tenant, created_at } => Kind::Purge(v1::tenant_change::Purge {
                tenant: tenant.to_string(),
                created_at_ms: created_at.unix_ms,
            }),
            TenantChange::Join { user, token, secret_hash } => Kind::Join(Redemption {
                user_id: format!("{user:032x}"),
                token_id: token.clone(),
                secret_hash: bytes::Bytes::copy_from_slice(secret_hash),
            }),
            TenantChange::SetRole { user, tenant, role } => Kind::SetRole(RoleChange {
                user_id: format!("{user:032x}"),
                tenant: tenant.to_string(),
                role: v1::TenantRole::from(*role).into(),
            }),
            TenantChange::SetGrant { user, tenant, app, role } => Kind::SetGrant(GrantChange {
                user_id: format!("{user:032x}"),
                tenant: tenant.to_string(),
                app: app.as_ref().map(ToString::to_string),
                role: role.map(|role| v1::TenantRole::from(role).into()),
            }),
            TenantChange::RemoveUser { user, tenant } => Kind::RemoveUser(UserRemoval {
                user_id: format!("{user:032x}"),
                tenant: tenant.as_ref().map(ToString::to_string),
            }),
            TenantChange::RevokeToken { id } => Kind::RevokeToken(id.clone()),
            TenantChange::SignIn { new_id, external } => Kind::SignIn(Authentication {
                new_user_id: format!("{new_id:032x}"),
                identity: Some(v1::ExternalIdentity::from(&**external)),
            }),
            TenantChange::EndSession { user, expires_at_ms } => Kind::EndSession(SessionEnd {
                user_id: format!("{user:032x}"),
                expires_at_ms: *expires_at_ms,
            }),
            TenantChange::EndTokenSession { token, expires_at_ms } => {
                Kind::EndTokenSession(TokenSessionEnd {
                    token_id: token.clone(),
                    expires_at_ms: *expires_at_ms,
                })
            }
            TenantChange::TakeOverToken { id, owners } => {
                Kind::TakeOverToken(TokenTakeover { token_id: id.clone(), owners: owners_to_wire(owners) })
            }
            TenantChange::KeepingOwner(change) => return Self { keeps_owner: true, ..Self::from(&**change) },
        };

        Self { kind: Some(kind), keeps_owner: false }
    }
}

impl TryFrom<v1::TenantChange> for TenantChange {
    type Error = Error;
    fn try_from(change: v1::TenantChange) -> Result<Self, Error> {
        if change.keeps_owner {
            let inner = Self::try_from(v1::TenantChange { keeps_owner: false, ..change })?;
            return Ok(Self::KeepingOwner(Box::new(inner)));
        }

        let tenant = |text: &str| name(TenantName::new(text), "tenant");
        Ok(match change.kind.ok_or_else(|| Error::unknown("kind", "is of an unknown kind"))? {
            Kind::Create(limits) => Self::Create {
                tenant: tenant(&limits.tenant)?,
                quota: limits.quota.unwrap_or_default().into(),
            },
            Kind::CreateOwn(creation) => Self::CreateOwn {
                tenant: tenant(&creation.tenant)?,
                user: hex_u128(&creation.user_id, "user_id")?,
            },
            Kind::SetQuota(limits) => Self::SetQuota {
                tenant: tenant(&limits.tenant)?,
                quota: limits.quota.unwrap_or_default().into(),
            },
            Kind::Remove(text) => Self::Remove { tenant: tenant(&text)? },
            Kind::Undelete(limits) => Self::Undelete {
                tenant: tenant(&limits.tenant)?,
                quota: limits.quota.unwrap_or_default().into(),
            },
            Kind::Purge(purge) => Self::Purge {
                tenant: tenant(&purge.tenant)?,
                created_at: crate::convert::timestamp(purge.created_at_ms),
            },
            Kind::Join(join) => Self::Join {
                user: hex_u128(&join.user_id, "user_id")?,
                secret_hash: hash(&join.secret_hash, "secret_hash")?,
                token: join.token_id,
            },
            Kind::SetRole(change) => Self::SetRole {
                user: hex_u128(&change.user_id, "user_id")?,
                tenant: tenant(&change.tenant)?,
                role: role(change.role, "role")?,
            },
            Kind::SetGrant(change) => Self::SetGrant {
                user: hex_u128(&change.user_id, "user_id")?,
                tenant: tenant(&change.tenant)?,
                app: change.app.map(|app| name(AppName::new(&app), "app")).transpose()?,
                role: change.role.map(|value| role(value, "role")).transpose()?,
            },
            Kind::RemoveUser(removal) => Self::RemoveUser {
                user: hex_u128(&removal.user_id, "user_id")?,
                tenant: removal.tenant.as_deref().map(tenant).transpose()?,
            },
            Kind::RevokeToken(id) => Self::RevokeToken { id },
            Kind::SignIn(signed_in) => Self::SignIn {
                new_id: hex_u128(&signed_in.new_user_id, "new_user_id")?,
                external: Box::new(External::from(
                    signed_in.identity.ok_or_else(|| Error::missing("identity"))?,
                )),
            },
            Kind::EndTokenSession(end) => {
                Self::EndTokenSession { token: end.token_id, expires_at_ms: end.expires_at_ms }
            }
            Kind::TakeOverToken(taken) => {
                Self::TakeOverToken { id: taken.token_id, owners: owners_from_wire(&taken.owners)? }
            }
            Kind::EndSession(end) => Self::EndSession {
                user: hex_u128(&end.user_id, "user_id")?,
                expires_at_ms: end.expires_at_ms,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tenant_change_round_trips() {
        let tenant = || TenantName::new("billing").unwrap();
        let quota = Quota { cpu_milli: Some(0), instances: Some(3), volumes: Some(2), ..Quota::default() };
        let profile = Profile {
            issuer: "i".into(),
            subject: "s".into(),
            name: "n".into(),
            email: Some("e".into()),
            groups: ["g".into()].into(),
        };
        let external = Box::new(External { profile, expires_at: crate::convert::timestamp(5) });
        for change in [
            TenantChange::Create { tenant: tenant(), quota },
            TenantChange::SetQuota { tenant: tenant(), quota },
            TenantChange::CreateOwn { tenant: tenant(), user: 7 },
            TenantChange::Remove { tenant: tenant() },
            TenantChange::Join { user: 7, token: "t".into(), secret_hash: [3; 32] },
            TenantChange::SetRole { user: u128::MAX, tenant: tenant(), role: Role::Deployer },
            TenantChange::RemoveUser { user: 7, tenant: Some(tenant()) },
            TenantChange::RemoveUser { user: 7, tenant: None },
            TenantChange::SignIn { new_id: 7, external },
            TenantChange::EndSession { user: 7, expires_at_ms: 5 },
            TenantChange::EndTokenSession { token: "t".into(), expires_at_ms: 5 },
            TenantChange::SetGrant { user: 1, tenant: tenant(), app: None, role: None },
            TenantChange::SetGrant {
                user: 1,
                tenant: tenant(),
                app: AppName::new("shop").ok(),
                role: Some(Role::Viewer),
            },
            TenantChange::TakeOverToken { id: "t".into(), owners: vec![7, u128::MAX] },
            TenantChange::KeepingOwner(Box::new(TenantChange::RevokeToken { id: "t".into() })),
        ] {
            assert_eq!(TenantChange::try_from(v1::TenantChange::from(&change)), Ok(change));
        }
    }
}
