//! Adds, changes and removes one of the roles that a member has in a tenant.

use super::rights::{Grant, Membership, Role};
use super::users::{announce, from_group, not_a_member};
use crate::ClusterState;
use crate::apply::Effects;
use crate::cluster::members::Operator;
use crate::command::{Rejection, Reply};
use crate::ids::{AppName, TenantName};
use crate::sign_in::GROUP_TOKEN;
use crate::time::Timestamp;
use std::sync::Arc;

impl Operator {
    /// The login with `role` for `app`, or for the whole tenant if `app` is `None`. Without a `role`, it loses that one.
    ///
    /// A new role gets the token and the expiry of the membership that lasts longest, so it never outlasts them all.
    pub(super) fn with_grant(
        &self,
        tenant: &TenantName,
        app: Option<&AppName>,
        role: Option<Role>,
        now: Timestamp,
    ) -> Result<Operator, Rejection> {
        let mut memberships = self.memberships.clone().unwrap_or_default();
        if self.grant_in(tenant).is_none() {
            return Err(not_a_member(&self.label(), tenant));
        }

        // An expired role must not pass for the new one.
        if memberships.iter().any(|held| held.grant.tenant == *tenant && !held.has_expired(now)) {
            memberships.retain(|held| !held.has_expired(now));
        }

        let is_own = |held: &Membership| held.grant.tenant == *tenant && held.token != GROUP_TOKEN;
        let has_scope = |held: &Membership| held.grant.tenant == *tenant && held.grant.app.as_ref() == app;
        let is_changed = |held: &Membership| is_own(held) && has_scope(held);
        let exists = memberships.iter().any(is_changed);
        let of_group = memberships.iter().find(|held| has_scope(held) && !is_own(held));
        if of_group.is_some_and(|held| !exists || role.is_some_and(|role| role < held.grant.role)) {
            return Err(from_group(&self.label(), tenant));
        }

        let Some(role) = role else {
            if !exists {
                let label = self.label();
                return Err(Rejection::NotFound(format!("{label} has no such role: see `nodectl user ls`")));
            }
            memberships.retain(|held| !is_changed(held));
            return Ok(Operator { memberships: Some(memberships), ..self.clone() });
        };

        let grant = Grant { tenant: tenant.clone(), role, app: app.cloned() };
        grant.validate()?;
        if exists {
            memberships.iter_mut().filter(|held| is_changed(held)).for_each(|held| held.grant.role = role);
        } else {
            let own = memberships.iter().filter(|held| is_own(held));
            let longest = own.max_by_key(|held| (held.expires_at.is_none(), held.expires_at));
            let longest = longest.cloned().ok_or_else(|| from_group(&self.label(), tenant))?;
            memberships.push(Membership { grant, ..longest });
        }
        Ok(Operator { memberships: Some(memberships), ..self.clone() })
    }
}

impl ClusterState {
    pub(super) fn set_grant(
        &mut self,
        fx: &mut Effects<'_>,
        id: u128,
        tenant: &TenantName,
        app: Option<&AppName>,
        role: Option<Role>,
    ) -> Result<Reply, Rejection> {
        let before = self.user(id)?;
        let user = before.with_grant(tenant, app, role, self.now)?;
        if user == before {
            return Ok(Reply::Unchanged);
        }

        let scope = app.map_or_else(|| format!("in tenant {tenant}"), |app| format!("of {tenant}/{app}"));
        let message = match role {
            Some(role) => format!("{} is now {role} {scope}", user.label()),
            None => format!("{} is no longer a member {scope}", user.label()),
        };
        announce(fx, &user, message);

        if user.memberships.as_ref().is_some_and(Vec::is_empty) {
            self.operators.remove(&id);
        } else {
            self.operators.insert(id, Arc::new(user));
        }
        Ok(Reply::Done)
    }
}
