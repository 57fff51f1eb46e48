//! Users' memberships in tenants. A user is a login; a member's login ends with its last membership.

use super::rights::{Grant, Membership, Role};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::features::LEVEL_8;
use crate::cluster::members::{Operator, TokenKind};
use crate::command::{Rejection, Reply};
use crate::event::EventKind;
use crate::ids::TenantName;
use std::sync::Arc;

/// With the ID, a label fits the 40 bytes that a job run keeps of its author.
const LABEL_NAME_BYTES_MAX: usize = 31;

impl Operator {
    /// The first eight hex digits of the ID.
    pub(crate) fn short_id(&self) -> String {
        format!("{:08x}", self.id >> 96)
    }

    /// The name in events and records. Members choose their names freely, so theirs carry the ID:
    /// `ann#1a2b3c4d`.
    pub fn label(&self) -> String {
        if self.memberships.is_none() && self.external.is_none() {
            return self.name.clone();
        }
        // A name must not imitate an ID, reorder the text or push the real ID out of a column.
        let keep = |c: char| if c.is_alphanumeric() || ".-@".contains(c) { c } else { '_' };
        let name: String = self.name.chars().map(keep).collect();
        format!("{}#{}", &name[..name.floor_char_boundary(LABEL_NAME_BYTES_MAX)], self.short_id())
    }

    /// The highest grant in `tenant`. An administrator has none.
    pub fn grant_in(&self, tenant: &TenantName) -> Option<&Grant> {
        self.highest_membership(tenant).map(|held| &held.grant)
    }

    pub(super) fn highest_membership(&self, tenant: &TenantName) -> Option<&Membership> {
        let own = self.memberships.iter().flatten().filter(|held| held.grant.tenant == *tenant);
        own.max_by_key(|held| held.grant.role)
    }

    /// Whether revoking the token takes the login, or one of its memberships, away.
    pub fn depends_on_token(&self, id: &str) -> bool {
        match &self.memberships {
            Some(memberships) => memberships.iter().any(|membership| membership.token == id),
            None => self.token == id,
        }
    }
}

impl ClusterState {
    pub(super) fn join_tenant(
        &mut self,
        fx: &mut Effects<'_>,
        id: u128,
        token: &str,
        secret_hash: &[u8; 32],
    ) -> Result<Reply, Rejection> {
        let mut user = self.user(id)?;
        user.memberships.iter_mut().for_each(|all| all.retain(|held| !held.has_expired(self.now)));

        let invitation = self.usable_token(token, secret_hash, &[TokenKind::Operator])?;
        let Some(mut added) = invitation.memberships(self.now) else {
            return Err(Rejection::Invalid(format!(
                "the token {token} is not an invitation to a tenant: use it with `nodectl login`"
            )));
        };
        let grant = added[0].grant.clone();
        let has_several = self.feature_level >= LEVEL_8;
        let is_held = |new: &Membership| user.memberships.iter().flatten().any(|held| held.covers(new));
        if let Some(held) = user.grant_in(&grant.tenant).filter(|_| !has_several || added.iter().all(is_held))
        {
            return Err(Rejection::Conflict(format!(
                "you have the role {} in tenant {} already: an owner can change it with `nodectl user set`",
                held.role, held.tenant
            )));
        }

        let message = format!("{} joined tenant {} as {}", user.label(), grant.tenant, grant.role);
        let Some(memberships) = &mut user.memberships else {
            return Err(Rejection::Conflict(format!(
                "you are an administrator and need no invitation: use --tenant {}",
                grant.tenant
            )));
        };

        self.use_token(token, secret_hash, &[TokenKind::Operator])?;
        added.iter_mut().for_each(|new| new.adds_to_groups = has_several);
        memberships.extend(added);
        announce(fx, &user, message);
        self.operators.insert(id, Arc::new(user));

        Ok(Reply::Done)
    }

    pub(super) fn set_role(
        &mut self,
        fx: &mut Effects<'_>,
        id: u128,
        tenant: &TenantName,
        role: Role,
    ) -> Result<Reply, Rejection> {
        let mut user = self.user(id)?;
        let label = user.label();
        if user.has_group_role_in(tenant) {
            return Err(from_group(&label, tenant));
        }

        let mut grants = user.memberships.iter_mut().flatten().map(|membership| &mut membership.grant);
        let grant =
            grants.find(|grant| grant.tenant == *tenant).ok_or_else(|| not_a_member(&label, tenant))?;
        if grant.role == role {
            return Ok(Reply::Unchanged);
        }

        grant.role = role;
        grant.validate()?;
        announce(fx, &user, format!("{label} is now {role} in tenant {tenant}"));
        self.operators.insert(id, Arc::new(user));

        Ok(Reply::Done)
    }

    pub(super) fn remove_user(
        &mut self,
        fx: &mut Effects<'_>,
        id: u128,
        tenant: Option<&TenantName>,
    ) -> Result<Reply, Rejection> {
        let user = self.user(id)?;
        let Some(tenant) = tenant else {
            self.operators.remove(&id);
            announce(fx, &user, format!("login of {} removed", user.label()));
            return Ok(Reply::Done);
        };
        if user.grant_in(tenant).is_none() {
            return Err(not_a_member(&user.label(), tenant));
        }

        self.end_memberships(|user, membership| user == id && membership.grant.tenant == *tenant);
        announce(fx, &user, format!("{} removed from tenant {tenant}", user.label()));
        Ok(Reply::Done)
    }

    /// An expired membership gives no rights, but a CI system that logs in for each run leaves many.
    pub(crate) fn end_expired_memberships(&mut self) {
        let now = self.now;
        self.end_memberships(|_, membership| membership.has_expired(now));

        let administrators =
            self.operators.values().filter(|user| user.expires_at.is_some_and(|at| at <= now));
        for id in administrators.map(|user| user.id).collect::<Vec<_>>() {
            self.operators.remove(&id);
        }
    }

    /// Removes the memberships that `ends` selects, and each login that has none left.
    pub(crate) fn end_memberships(&mut self, ends: impl Fn(u128, &Membership) -> bool) {
        let affected: Vec<Arc<Operator>> = self
            .operators
            .values()
            .filter(|user| user.memberships.iter().flatten().any(|membership| ends(user.id, membership)))
            .cloned()
            .collect();
        for user in affected {
            let all = user.memberships.iter().flatten();
            let kept: Vec<Membership> =
                all.filter(|membership| !ends(user.id, membership)).cloned().collect();
            if kept.is_empty() {
                self.operators.remove(&user.id);
            } else {
                let changed = Operator { memberships: Some(kept), ..Operator::clone(&user) };
                self.operators.insert(user.id, Arc::new(changed));
            }
        }
    }

    pub(super) fn user(&self, id: u128) -> Result<Operator, Rejection> {
        let user = self.operators.get(&id).map(|user| Operator::clone(user));
        user.ok_or_else(|| Rejection::NotFound(format!("there is no user {id:032x}: see `nodectl user ls`")))
    }
}

pub(super) fn from_group(label: &str, tenant: &TenantName) -> Rejection {
    Rejection::Conflict(format!(
        "the role of {label} in tenant {tenant} comes from a group of the identity provider: change the user's \
         groups there, ask an administrator to use `nodectl user oidc map`, or add a role with an invitation"
    ))
}

pub(super) fn not_a_member(label: &str, tenant: &TenantName) -> Rejection {
    Rejection::NotFound(format!("{label} is not a member of tenant {tenant}: see `nodectl user ls`"))
}

pub(super) fn announce(fx: &mut Effects<'_>, user: &Operator, message: String) {
    fx.event(EventKind::AccessChanged, None, user.label(), message);
    fx.touched.members = true;
}
