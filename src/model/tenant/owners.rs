//! Finds the changes that would leave a tenant without an owner.

use super::change::TenantChange;
use super::rights::{Membership, Role};
use crate::ClusterState;
use crate::cluster::features::LEVEL_8;
use crate::cluster::members::TokenKind;
use crate::command::Rejection;
use crate::ids::TenantName;
use crate::time::Timestamp;
use std::collections::BTreeMap;

/// Only a tenant's most durable kind of owner counts: one that expires is no successor to one that does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Durability {
    /// A token for the dashboard or the JSON API.
    Token,
    ExpiringLogin,
    Login,
}

impl ClusterState {
    /// The tenants that `change` would take the last owner from.
    pub fn tenants_losing_last_owner(&self, change: &TenantChange, now: Timestamp) -> Vec<TenantName> {
        let mut revoked = self.tokens_left_after(change);
        revoked.retain(|id| self.feature_level >= LEVEL_8 && !self.tokens[id].is_invitation());
        if let TenantChange::RevokeToken { id } = change {
            revoked.insert(id.clone());
        }

        let mut owners = Vec::new();
        // An expired sign-in leaves its memberships in place, but its user may never be admitted again.
        for user in self.operators.values().filter(|user| user.rights(now).is_some()) {
            let is_owner = |held: &&Membership| held.grant.role == Role::Owner && !held.has_expired(now);
            for held in user.memberships.iter().flatten().filter(is_owner) {
                let kind =
                    if held.expires_at.is_some() { Durability::ExpiringLogin } else { Durability::Login };
                let ends = ends_ownership(change, user.id, held) || revoked.contains(&held.token);
                owners.push((&held.grant.tenant, kind, !ends));
            }
        }

        for token in self.tokens.values() {
            let is_usable = token.kind == TokenKind::Operator
                && token.uses_left.is_none()
                && token.trust.is_none()
                && token.expires_at.is_none_or(|at| now < at);
            if let Some(grant) = token.grant.as_ref().filter(|grant| is_usable && grant.role == Role::Owner) {
                owners.push((&grant.tenant, Durability::Token, !revoked.contains(&token.id)));
            }
        }

        let mut best: BTreeMap<&TenantName, (Durability, bool)> = BTreeMap::new();
        for (tenant, kind, stays) in owners {
            let known = best.entry(tenant).or_insert((kind, stays));
            *known = (*known).max((kind, stays));
        }
        best.into_iter().filter(|(_, (_, stays))| !stays).map(|(tenant, _)| tenant.clone()).collect()
    }

    /// Refuses a change that takes the last owner from a tenant.
    pub fn check_owner_remains(&self, change: &TenantChange, now: Timestamp) -> Result<(), Rejection> {
        match self.tenants_losing_last_owner(change, now).first() {
            None => Ok(()),
            Some(tenant) => Err(Rejection::Conflict(format!(
                "tenant {tenant} would lose its last owner, and only an administrator can appoint a new one: \
                 first make another user an owner with `nodectl user set USER owner`, or use --force"
            ))),
        }
    }
}

fn ends_ownership(change: &TenantChange, id: u128, held: &Membership) -> bool {
    match change {
        TenantChange::SetRole { user, tenant, role } => {
            *user == id && *tenant == held.grant.tenant && *role != Role::Owner
        }
        TenantChange::SetGrant { user, tenant, app: None, role } => {
            *user == id && *tenant == held.grant.tenant && *role != Some(Role::Owner)
        }
        TenantChange::RemoveUser { user, tenant } => {
            *user == id && tenant.as_ref().is_none_or(|tenant| *tenant == held.grant.tenant)
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::members::Token;
    use crate::command::{Action, Command};
    use crate::sign_in::External;
    use crate::tenant::rights::Grant;
    use std::sync::Arc;
    use std::time::Duration;

    const HOUR: Duration = Duration::from_secs(3600);

    fn apply(state: &mut ClusterState, action: Action) -> bool {
        state.apply(state.index + 1, &Command::new(state.now, "test", action)).0.into_result().is_ok()
    }

    fn add_token(state: &mut ClusterState, id: u128, login_lifetime: Option<Duration>) {
        let token = Token {
            id: id.to_string(),
            kind: TokenKind::Operator,
            secret_hash: [0; 32],
            created_at: state.now,
            created_by: String::new(),
            expires_at: None,
            uses_left: None,
            used: 0,
            grant: Some(Grant { tenant: TenantName::default_tenant(), role: Role::Owner, app: None }),
            login_lifetime,
            sponsor: None,
            owners: Vec::new(),
            ended_sessions: Vec::new(),
            is_personal: false,
            ends_logins: false,
            trust: None,
            more_grants: Vec::new(),
        };
        assert!(apply(state, Action::CreateToken(token)));
    }

    fn add_owner(state: &mut ClusterState, id: u128, login_lifetime: Option<Duration>) {
        add_token(state, id, login_lifetime);
        let login =
            Action::Login { token: id.to_string(), secret_hash: [0; 32], operator: id, name: "ann".into() };
        assert!(apply(state, login));
    }

    fn departures(user: u128) -> [TenantChange; 4] {
        let tenant = TenantName::default_tenant;
        [
            TenantChange::SetRole { user, tenant: tenant(), role: Role::Deployer },
            TenantChange::RemoveUser { user, tenant: Some(tenant()) },
            TenantChange::RemoveUser { user, tenant: None },
            TenantChange::RevokeToken { id: user.to_string() },
        ]
    }

    fn keeping_owner(change: &TenantChange) -> Action {
        Action::ChangeTenant(TenantChange::KeepingOwner(Box::new(change.clone())))
    }

    #[test]
    fn only_one_of_two_owners_can_step_down() {
        for (first, second) in departures(1).into_iter().zip(departures(2)) {
            let mut state = ClusterState::default();
            add_owner(&mut state, 1, None);
            add_owner(&mut state, 2, None);

            assert!(apply(&mut state, keeping_owner(&first)), "{first:?}");
            assert!(!apply(&mut state, keeping_owner(&second)), "{second:?}");
            assert!(apply(&mut state, Action::ChangeTenant(second)));
        }
    }

    #[test]
    fn an_expiring_login_or_a_token_is_no_successor() {
        let mut state = ClusterState::default();
        add_token(&mut state, 3, None);
        assert!(state.check_owner_remains(&departures(3)[3], state.now).is_err());

        add_owner(&mut state, 1, None);
        add_owner(&mut state, 2, Some(HOUR));
        for (user, is_allowed) in [(1, false), (2, true), (3, true)] {
            for change in departures(user) {
                assert_eq!(state.check_owner_remains(&change, state.now).is_ok(), is_allowed, "{change:?}");
            }
        }
    }

    #[test]
    fn an_expired_sign_in_is_no_successor() {
        let mut state = ClusterState::default();
        add_owner(&mut state, 1, None);
        add_owner(&mut state, 2, None);
        let expires_at = state.now.saturating_add(HOUR);
        let signed_in = Arc::make_mut(state.operators.get_mut(&2).unwrap());
        signed_in.external = Some(External { profile: Default::default(), expires_at });

        for change in departures(1) {
            assert!(state.check_owner_remains(&change, state.now).is_ok(), "{change:?}");
            assert!(state.check_owner_remains(&change, expires_at).is_err(), "{change:?}");
        }
    }

    #[test]
    fn a_new_login_removes_the_expired_ones() {
        let mut state = ClusterState::default();
        add_owner(&mut state, 1, Some(HOUR));
        add_owner(&mut state, 2, Some(2 * HOUR));

        state.now = state.now.saturating_add(HOUR);
        add_owner(&mut state, 3, None);

        assert_eq!(state.operators.keys().copied().collect::<Vec<_>>(), [2, 3]);
    }
}
